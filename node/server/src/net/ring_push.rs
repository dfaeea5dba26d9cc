//! Sends the new ring to all connected clients when it changes.
//!
//! A client with an old ring sends requests to the wrong nodes, which costs a hop each, and it
//! would learn of the change only by polling. The ring is sent on the stream that carries the
//! responses, under id 0, which no request has. Delivery is not guaranteed: a client that does not
//! keep up misses a ring, and gets the next one, or asks when it reconnects.

use std::sync::{Arc, Mutex, Weak};

use bytes::BytesMut;
use quorate_wire::{Response, RingReply};

use super::send_queue::SendQueue;

/// The connected clients, each represented by its first send queue.
#[derive(Debug, Default)]
pub(crate) struct ConnectedClients(Mutex<Vec<Weak<SendQueue>>>);

impl ConnectedClients {
    /// Adds a client. `send_queue` belongs to the stream on which the client sent its hello.
    pub(crate) fn add_client(&self, send_queue: &Arc<SendQueue>) {
        let mut send_queues = self.0.lock().expect("a panic ends the process");
        // Remove disconnected clients whenever the list would have to grow.
        if send_queues.len() == send_queues.capacity() {
            send_queues.retain(|send_queue| send_queue.strong_count() > 0);
            // Leave spare capacity, or each new client would cause another sweep.
            let live = send_queues.len();
            send_queues.reserve(live);
        }
        send_queues.push(Arc::downgrade(send_queue));
    }

    /// Sends every client the ring that `current` returns. It is called under the list's lock, so that an
    /// older ring cannot overtake a newer one.
    pub(crate) fn send_ring(&self, current: impl FnOnce() -> RingReply) {
        let send_queues = self.0.lock().expect("a panic ends the process");
        let response = Response::Ring(current());
        let mut frame = BytesMut::new();
        if let Err(error) = response.append_to(&mut frame, 0) {
            tracing::warn!(%error, "the ring cannot be sent to clients");
            return;
        }
        for send_queue in send_queues.iter().filter_map(Weak::upgrade) {
            // Skip clients that are gone or whose send queue is full.
            let _ = send_queue.try_push(|buffer| {
                buffer.extend_from_slice(&frame);
                Ok(())
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::pool::BytePool;

    #[test]
    fn ring_is_pushed_to_live_clients_and_dead_ones_are_pruned() {
        let clients = ConnectedClients::default();
        let send_queue = || {
            let send_queue = Arc::new(SendQueue::new(BytePool::new(1 << 20)));
            send_queue.start_accepting_frames();
            send_queue
        };
        let stays = send_queue();
        clients.add_client(&stays);
        for _ in 0..100 {
            clients.add_client(&send_queue());
        }
        clients.send_ring(RingReply::default);
        assert!(stays.pop_chunk().is_some());
        assert!(clients.0.lock().unwrap().len() < 10);
    }
}
