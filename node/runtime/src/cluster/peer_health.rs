//! Decides which nodes new requests avoid. Avoidance only changes the order in which nodes are asked.
//!
//! For each node and kind of work, one request at a time is timed. A node is avoided when another node
//! completes a request of the same kind that was sent much later. Because this compares nodes with each
//! other, no peer is blamed when all are slow, or when this node is paused or isolated. The kinds are
//! separate because a node with a slow disk still responds to reads and heartbeats.
//!
//! An avoided node still receives replicated writes and latency probes. It is used again once it has kept up
//! with these for `AVOID_LAGGING_NODE_FOR`.

use std::time::Duration;

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_wire::Response;

use crate::{
    message::{
        Message, ReplicaKeyState, WriteAck,
        ring_change::RingMessage,
        strong_paxos::{StrongRequest, StrongVote},
    },
    replica::OpHandle,
};

/// A node may fall behind the others by this many usual response times, and at least by `LAG_THRESHOLD_MIN`.
const LAG_THRESHOLD_LATENCY_FACTOR: u32 = 4;
const LAG_THRESHOLD_MIN: Duration = Duration::from_millis(30);
/// Long enough to span the gaps between repeated stalls, and for heartbeats to detect a dead node.
const AVOID_LAGGING_NODE_FOR: Duration = Duration::from_secs(3);
/// The extra lag allowed for each whole 256 KiB of a record, which also delays the requests behind it.
const LAG_ALLOWANCE_PER_256_KIB: Duration = Duration::from_millis(25);
/// A Paxos proposer counts as active on a key for this long after its last proposal.
const PAXOS_PROPOSER_ACTIVE_FOR: Duration = Duration::from_millis(50);
/// How many keys' proposers are remembered. A hot key regains its slot with its next proposal.
const PAXOS_PROPOSER_CACHE_SLOTS: u64 = 64;

/// Returns the extra response time that a record of this size explains. It is zero below 256 KiB.
pub fn transfer_time_allowance(bytes: usize) -> Duration {
    LAG_ALLOWANCE_PER_256_KIB * u32::try_from(bytes >> 18).unwrap_or(u32::MAX)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum TimedRequestKind {
    Read,
    Write,
    Forward,
}

/// The health of the nodes in this site, including this node's own disk.
#[derive(Debug, Default)]
pub struct PeerHealth {
    /// The operation and send time of each request that is being timed.
    timed: LiteMap<(TimedRequestKind, MemberId), (OpHandle, Instant)>,
    /// The smoothed response time of all peers, for each kind of work.
    usual: [Duration; 3],
    /// When each node was last found to lag.
    lagged_at: LiteMap<MemberId, Instant>,
    /// When a large record was last transferred, and the extra lag that it explains.
    large_transfer: Option<(Instant, Duration)>,
    /// The token, sender and arrival time of recent Paxos proposals, by slot.
    proposals: LiteMap<u64, (u64, MemberId, Instant)>,
}

impl PeerHealth {
    /// True if the node has recently been unresponsive, or much slower than others.
    pub fn is_lagging(&self, node: MemberId, now: Instant) -> bool {
        self.lagged_at.get(&node).is_some_and(|at| now < *at + AVOID_LAGGING_NODE_FOR)
    }

    /// Returns how long the peers usually take to read or store a record, whichever is longer.
    pub fn usual_response_time(&self) -> Duration {
        self.usual[TimedRequestKind::Write as usize]
            .max(self.usual[TimedRequestKind::Read as usize])
    }

    /// Records that `proposer`, which may be this node, has proposed a state for the key with this token.
    pub fn record_paxos_proposer(&mut self, proposer: MemberId, token: u64, now: Instant) {
        self.proposals.insert(token % PAXOS_PROPOSER_CACHE_SLOTS, (token, proposer, now));
    }

    /// Returns the node that has just proposed a state for the strong key with this token.
    pub(crate) fn recent_paxos_proposer(&self, token: u64, now: Instant) -> Option<MemberId> {
        let &(proposed, node, at) = self.proposals.get(&(token % PAXOS_PROPOSER_CACHE_SLOTS))?;
        (proposed == token && now < at + PAXOS_PROPOSER_ACTIVE_FOR).then_some(node)
    }

    /// Starts timing a read, write or forwarded request, unless one of its kind to that node is being timed.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other requests may take arbitrarily long")]
    pub fn on_message_sent(&mut self, to: MemberId, message: &Message, now: Instant) {
        self.allow_lag_if_large_record(message, now);
        let (work, id) = match message {
            Message::Fetch { id, .. } => (TimedRequestKind::Read, *id),
            Message::Replicate { id, .. } | Message::Strong { id, .. } => {
                (TimedRequestKind::Write, *id)
            }
            Message::Forward(request) => (TimedRequestKind::Forward, request.id),
            _ => return,
        };
        self.timed.entry((work, to)).or_insert((OpHandle::from_rpc_id(id), now));
    }

    /// Ends the timing that a response completes, and updates which nodes are lagging.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other messages complete no timed request")]
    pub fn on_message_received(&mut self, from: MemberId, message: &Message, now: Instant) {
        // The size of a response is known only now, and may explain why it was late.
        if let Some(extra) = self.allow_lag_if_large_record(message, now) {
            self.lagged_at.retain(|node, at| *node != from || *at + extra < now);
        }
        let (work, id, is_success) = match message {
            Message::Fetched { id, .. } => (TimedRequestKind::Read, id, true),
            Message::Replicated { id, verdict } => (
                TimedRequestKind::Write,
                id,
                matches!(verdict, WriteAck::Durable | WriteAck::Stored),
            ),
            Message::StrongVoted { id, vote } => {
                (TimedRequestKind::Write, id, !matches!(vote, StrongVote::Rejected { .. }))
            }
            Message::BaseMissing { id, .. } => (TimedRequestKind::Write, id, false),
            Message::Forwarded { id, response } => {
                (TimedRequestKind::Forward, id, !matches!(**response, Response::Error(_)))
            }
            Message::Ring { message: RingMessage::StaleEpoch(_), .. } => {
                return self.timed.retain(|(_, node), _| *node != from);
            }
            _ => return,
        };
        // A response to a later operation counts too, so that one lost message or contended key is harmless.
        if let Some(&(timed, sent)) = self.timed.get(&(work, from))
            && timed <= OpHandle::from_rpc_id(*id)
        {
            self.timed.remove(&(work, from));
            // A rejection does not show how long the work takes.
            if is_success {
                self.mark_lagging_nodes(work, sent, now);
            }
        }
    }

    /// Times a write to the disk of this node, `me`, for comparison with the writes of its peers.
    pub fn on_local_write_started(&mut self, me: MemberId, now: Instant) {
        self.timed.entry((TimedRequestKind::Write, me)).or_insert((OpHandle(0), now));
    }

    /// Ends the timing that `on_local_write_started` began.
    pub fn on_local_write_finished(&mut self, me: MemberId) {
        self.timed.remove(&(TimedRequestKind::Write, me));
    }

    /// Marks the nodes that still owe a much older response than the one just received, requested at `sent`.
    fn mark_lagging_nodes(&mut self, work: TimedRequestKind, sent: Instant, now: Instant) {
        let took = now.since(sent);
        let usual = &mut self.usual[work as usize];
        // Cap the sample, because it may span a stall, or an idle period after a lost message.
        let sample = took.min((*usual).max(LAG_THRESHOLD_MIN) * LAG_THRESHOLD_LATENCY_FACTOR);
        *usual = (*usual * 7 + sample) / 8;
        let lag_max = (took.max(*usual) * LAG_THRESHOLD_LATENCY_FACTOR).max(LAG_THRESHOLD_MIN)
            + self.large_record_lag_allowance(now);
        self.timed.retain(|&(kind, node), &(_, since)| {
            let is_lagging = kind == work && since + lag_max < sent;
            if is_lagging {
                self.lagged_at.insert(node, now);
            }
            !is_lagging
        });
    }

    fn large_record_lag_allowance(&self, now: Instant) -> Duration {
        let recent = self.large_transfer.filter(|(at, extra)| now < *at + *extra * 2);
        recent.map_or(Duration::ZERO, |(_, extra)| extra)
    }

    /// If the message has a large record, allows extra lag for a while, and returns that lag.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other messages have no large record")]
    fn allow_lag_if_large_record(&mut self, message: &Message, now: Instant) -> Option<Duration> {
        let bytes = match message {
            Message::Replicate { record, .. }
            | Message::Strong { request: StrongRequest::Accept { record, .. }, .. }
            | Message::StrongVoted { vote: StrongVote::Promised { record, .. }, .. } => {
                record.len()
            }
            Message::Forward(request) => request.write.value.as_ref()?.len(),
            Message::Fetched { reply, .. } => match &reply.state {
                ReplicaKeyState::Present(record) => record.len(),
                _ => return None,
            },
            Message::Hint { body, .. } => body.estimated_size(),
            Message::Handoff { request, .. } => {
                request.records.iter().map(|it| it.record.len()).max()?
            }
            _ => return None,
        };
        let extra = Some(transfer_time_allowance(bytes)).filter(|extra| !extra.is_zero())?;
        if self.large_record_lag_allowance(now) <= extra {
            self.large_transfer = Some((now, extra));
        }
        Some(extra)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::member_id;

    #[test]
    fn one_late_response_does_not_hide_lagging_node() {
        let at = |ms| Instant::START + Duration::from_millis(ms);
        let mut health = PeerHealth::default();
        health.mark_lagging_nodes(TimedRequestKind::Write, at(0), at(60_000));
        health.on_local_write_started(member_id(1), at(60_000));
        health.mark_lagging_nodes(TimedRequestKind::Write, at(60_070), at(60_072));
        assert!(health.is_lagging(member_id(1), at(60_072)));
    }
}
