//! An outstanding anti-entropy request, which is retransmitted if the peer does not respond.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    message::{RpcId, anti_entropy::TreeMessage},
};

use super::responses::send;

/// How many times a request is sent without a response before its comparison fails.
const TRIES_MAX: u32 = 4;

/// Counts the keys that one comparison has found to differ, and what it has transferred.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SessionStats {
    pub(super) moved_keys: u64,
    pub(super) moved_bytes: u64,
    /// Number of keys that differed and are not known to be repaired.
    pub(super) behind_keys: u64,
    pub(super) passes: u8,
}

/// A request that is waiting for its response.
#[derive(Debug)]
pub(super) struct PendingRequest {
    peer: MemberId,
    pub(super) rpc: RpcId,
    pub(super) message: TreeMessage,
    pub(super) sent_at: Instant,
    pub(super) resend_at: Instant,
    tries: u32,
}

impl PendingRequest {
    pub(super) fn start(
        cx: &mut Cx<'_>,
        peer: MemberId,
        message: TreeMessage,
        stats: &mut SessionStats,
    ) -> Self {
        let now = cx.now.mono;
        let rpc = cx.out.new_op_handle().first_rpc_id();
        let mut request = Self { peer, rpc, message, sent_at: now, resend_at: now, tries: 0 };
        request.send(cx, stats);
        request
    }

    /// Repeats the request if its time is up. Fails after the last try.
    pub(super) fn resend_if_due(
        &mut self,
        cx: &mut Cx<'_>,
        stats: &mut SessionStats,
    ) -> Result<(), &'static str> {
        if self.resend_at <= cx.now.mono {
            if self.tries == TRIES_MAX {
                return Err("no response");
            }
            self.send(cx, stats);
        }
        Ok(())
    }

    fn send(&mut self, cx: &mut Cx<'_>, stats: &mut SessionStats) {
        self.tries += 1;
        self.resend_at = cx.now.mono + first_attempt_timeout(cx, self.peer) * self.tries;
        stats.moved_bytes += self.message.estimated_size() as u64;
        send(cx, self.peer, self.rpc, self.message.clone());
    }
}

/// Returns how long the first try of a request waits for its response.
pub(super) fn first_attempt_timeout(cx: &Cx<'_>, peer: MemberId) -> Duration {
    // The timeout is generous, because the peer fsyncs pushed records before responding, and may have other
    // batches queued. It is capped, because a lost request stalls this pair's repair until the timeout.
    (cx.rpc_timeout(peer) * 8).clamp(Duration::from_millis(500), Duration::from_secs(4))
}
