//! Sends the new ring to all connected clients when it changes.
//!
//! A client with an old ring sends requests to the wrong nodes, which costs a hop each, and it
//! would learn of the change only by polling. The ring is sent on the stream that carries the
//! answers, under id 0, which no request has. Delivery is not guaranteed: a client that does not
//! keep up misses a ring, and gets the next one, or asks when it reconnects.

use std::sync::{Arc, Mutex, Weak};

use bytes::BytesMut;
use quorate_wire::{Response, RingReply};

use super::lane::Lane;

/// The connected clients, each represented by its first lane (the send buffer of a QUIC stream).
#[derive(Debug, Default)]
pub(crate) struct Clients(Mutex<Vec<Weak<Lane>>>);

impl Clients {
    /// Adds a client. `lane` is the send buffer of the stream on which the client sent its hello.
    pub(crate) fn add(&self, lane: &Arc<Lane>) {
        let mut lanes = self.0.lock().expect("a panic ends the process");
        // Remove disconnected clients whenever the list would have to grow.
        if lanes.len() == lanes.capacity() {
            lanes.retain(|lane| lane.strong_count() > 0);
            // Without spare room, each new client would cause another sweep.
            let live = lanes.len();
            lanes.reserve(live);
        }
        lanes.push(Arc::downgrade(lane));
    }

    /// Sends every client the ring that `current` returns. It is called under the list's lock, so that an
    /// older ring cannot overtake a newer one.
    pub(crate) fn send_ring(&self, current: impl FnOnce() -> RingReply) {
        let lanes = self.0.lock().expect("a panic ends the process");
        let response = Response::Ring(current());
        let mut frame = BytesMut::new();
        if let Err(error) = response.append_to(&mut frame, 0) {
            tracing::warn!(%error, "the ring cannot be sent to clients");
            return;
        }
        for lane in lanes.iter().filter_map(Weak::upgrade) {
            // Skip clients that are gone or whose send buffer is full.
            let _ = lane.offer(|buffer| {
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
    fn everyone_who_is_there_is_told_and_nobody_else_is_remembered() {
        let clients = Clients::default();
        let lane = || {
            let lane = Arc::new(Lane::new(BytePool::new(1 << 20)));
            lane.open();
            lane
        };
        let stays = lane();
        clients.add(&stays);
        for _ in 0..100 {
            clients.add(&lane());
        }
        clients.send_ring(RingReply::default);
        assert!(stays.take().is_some());
        assert!(clients.0.lock().unwrap().len() < 10);
    }
}
