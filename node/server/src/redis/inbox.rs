//! Receives the notes of other nodes.
//!
//! Published messages wait in one queue, so they keep their order. If that queue is full, they are dropped:
//! a stream that is not read would use up the connection's window, and hold up replication.

use std::sync::Arc;

use tokio::sync::mpsc;

use super::{front::Front, notes::Note};
use crate::memory::pool::BytePool;

/// The memory of a waiting message, in addition to its note.
const WAITING_BYTES: usize = 128;

/// Receives notes until the node stops.
pub(super) fn open(front: &Arc<Front>) {
    let (arrived, mut waiting) = mpsc::unbounded_channel();
    let pool = BytePool::new(front.host.buffers.budget.relay_bytes());
    // The host must not keep the front alive, which keeps the host alive.
    let weak = Arc::downgrade(front);
    front.host.receive_notes(move |from, bytes| {
        let Some(front) = weak.upgrade() else { return };
        let size = bytes.len() + WAITING_BYTES;
        match Note::decode(bytes) {
            Some(Note::Published(_)) if front.channels.is_unused() => {}
            Some(Note::Published(_)) if pool.is_full() => front.host.metrics.dropped("published"),
            // Ignore a send error: the node stops.
            Some(Note::Published(message)) => drop(arrived.send((message, pool.charge(size)))),
            Some(Note::Claim { key, ticket }) => front.keys.turns.claimed(from, key, ticket),
            Some(Note::Release { key }) => front.keys.turns.released(from, key),
            None => drop(front.host.metrics.undecodable.inc()),
        }
    });
    let channels = front.channels.clone();
    let delivering = async move {
        while let Some((message, _lease)) = waiting.recv().await {
            // Notes name no user, so the messages of all other nodes share one.
            channels.deliver("", message).await;
        }
    };
    front
        .tasks
        .spawn(front.stop.clone().run_until_cancelled_owned(delivering));
}
