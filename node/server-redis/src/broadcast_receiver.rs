//! Receives the broadcasts of other nodes.
//!
//! Published messages wait in one queue, so they keep their order. If that queue is full, they are dropped:
//! a stream that is not read would use up the connection's window, and hold up replication.

use std::sync::Arc;

use quorate_server::front_end::BytePool;
use tokio::sync::mpsc;

use super::{peer_broadcast::Broadcast, shared_state::RedisFrontend};

/// The memory of a waiting message, in addition to its broadcast.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// Receives broadcasts until the node stops.
pub(super) fn start_receiving(frontend: &Arc<RedisFrontend>) {
    let (arrived, mut waiting) = mpsc::unbounded_channel();
    let pool = BytePool::new(frontend.host.buffers.budget.pubsub_peer_queue_bytes());
    // A weak reference avoids a cycle between the process and the front end.
    let weak = Arc::downgrade(frontend);
    frontend.host.process.set_broadcast_handler(move |from, bytes| {
        let Some(frontend) = weak.upgrade() else {
            return;
        };
        let size = bytes.len() + MESSAGE_OVERHEAD_BYTES;
        match Broadcast::decode(bytes) {
            Some(Broadcast::Published(_)) if frontend.channels.has_no_subscriptions() => {}
            Some(Broadcast::Published(_)) if pool.is_full() => {
                frontend.host.metrics.count_dropped_message("published");
            }
            // Ignore a send error: the node stops.
            Some(Broadcast::Published(message)) => {
                drop(arrived.send((message, pool.reserve_without_waiting(size))));
            }
            Some(Broadcast::ClaimTurn { key, turn }) => {
                frontend.key_queues.tables.for_key(key).contention.on_peer_claim(from, key, turn);
            }
            Some(Broadcast::ReleaseTurn { key }) => {
                frontend.key_queues.tables.for_key(key).contention.on_peer_release(from, key);
            }
            None => drop(frontend.host.metrics.undecodable_messages.inc()),
        }
    });
    let channels = frontend.channels.clone();
    let delivering = async move {
        while let Some((message, _lease)) = waiting.recv().await {
            // Broadcasts carry no user name, so all remote messages share the quota of the empty name.
            channels.deliver_locally("", message).await;
        }
    };
    frontend.host.process.spawn_until_stop(delivering);
}
