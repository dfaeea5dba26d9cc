//! Epoch fencing: stops nodes with different configurations from acting on each other's requests.
//!
//! For keys that a ring change moves, the node rejects messages sent under an older epoch, and does not
//! acknowledge writes that began under one. Messages sent under a newer epoch wait until this node has
//! fetched that configuration.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_dynamo::replica_side::resend_after_stale_epoch;
use quorate_model::storage::RecordKey;
use quorate_ring::{ClusterConfig, MemberId, RingEpoch, Token};
use quorate_runtime::{
    cluster::is_ring_member,
    context::Cx,
    effect::observability_event::{CoveragePoint, Event},
    message::{
        Message, RpcId,
        fetch_record::Fetch,
        hint::HintMessage,
        range_read::{EpochFence, RangeReadPurpose},
        ring_change::{ConfirmEpoch, RingMessage},
        strong_paxos::StrongRequest,
    },
    operation_table::Operations,
};

use super::decode_chosen_config;

/// Maximum number of messages that wait until this node has their sender's newer configuration.
const POSTPONED_MESSAGES_MAX: usize = 4_096;

/// The messages and writes that a change of the configuration has interrupted.
#[derive(Debug, Default)]
pub(crate) struct EpochFencing {
    postponed: VecDeque<(MemberId, Message)>,
    /// Peers' writes that were in progress here when this node adopted a new configuration. They must not be
    /// acknowledged if their key has moved. The value is the number of copies of the request received.
    fenced_writes: BTreeMap<(MemberId, RpcId), u32>,
    /// This node's messages that peers rejected because they have a newer cluster configuration.
    rejected: Vec<(MemberId, RpcId)>,
}

impl EpochFencing {
    /// True if this node may handle a peer's message under its current configuration. Otherwise
    /// postpones the message if its epoch is newer, and rejects it if it is older.
    pub(crate) fn admit_message_by_epoch(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        message: &Message,
    ) -> bool {
        if let Some(id) = stale_dropped_bucket_read_id(cx, message) {
            cx.reject_stale_config_epoch(from, id);
            return false;
        }
        let (id, epoch, fence) = match message {
            Message::Replicate { id, epoch, key, .. }
            | Message::Fetch { id, epoch, request: Fetch { key, .. } }
            | Message::Strong {
                id,
                epoch,
                request: StrongRequest::Prepare { key, .. } | StrongRequest::Accept { key, .. },
            }
            | Message::Hint { id, body: HintMessage::Store { epoch, key, .. } } => {
                (*id, *epoch, EpochFence::Token(key.token))
            }
            Message::Handoff { id, epoch, .. } | Message::FindAbsent { id, epoch, .. } => {
                (*id, *epoch, EpochFence::Ring)
            }
            Message::ReadRange { id, epoch, request } if request.fence != EpochFence::Off => {
                (*id, *epoch, request.fence)
            }
            Message::Ring {
                message: RingMessage::Prepare { epoch, .. } | RingMessage::Propose { epoch, .. },
                ..
            } => {
                // A node may vote on the configuration for an epoch only once it has adopted the
                // previous one.
                let before = RingEpoch::new(epoch.get().saturating_sub(1));
                if cx.cluster.config.epoch < before {
                    self.postpone_message(cx, from, message);
                    return false;
                }
                return true;
            }
            Message::Ring { message: RingMessage::Confirm(ConfirmEpoch { epoch }), .. }
                if *epoch > cx.cluster.config.epoch =>
            {
                self.postpone_message(cx, from, message);
                return false;
            }
            Message::Forward(_)
            | Message::Forwarded { .. }
            | Message::Replicated { .. }
            | Message::Receipt { .. }
            | Message::BaseMissing { .. }
            | Message::Fetched { .. }
            | Message::FoundAbsent { .. }
            | Message::ReadRange { .. }
            | Message::RangePage { .. }
            | Message::StaleIndexEntries { .. }
            | Message::Watch { .. }
            | Message::Watching { .. }
            | Message::Notify { .. }
            | Message::Status { .. }
            | Message::StatusReport { .. }
            | Message::Ring { .. }
            | Message::Members { .. }
            | Message::Announce { .. }
            | Message::Announced(_)
            | Message::Heartbeat { .. }
            | Message::HeartbeatResponse { .. }
            | Message::Gc { .. }
            | Message::StrongVoted { .. }
            | Message::Tree { .. }
            | Message::Hint { .. }
            | Message::Maintenance { .. }
            | Message::Redis { .. }
            | Message::Load(_)
            | Message::Watermark(_)
            | Message::Relay(_)
            | Message::Gossip(_) => return true,
        };
        let config = &cx.cluster.config;
        if config.epoch < epoch {
            cx.out.emit_event(Event::Covered(CoveragePoint::RequestPostponed));
            self.postpone_message(cx, from, message);
            return false;
        }
        // A node outside the ring rejects new hints, because it reports to the members that it holds no data.
        let is_fallback = matches!(message, Message::Hint { body: HintMessage::Store { .. }, .. });
        let is_admitted = fence.allows_request_epoch(config, epoch)
            && (!is_fallback || is_ring_member(config, cx.cluster.me));
        if !is_admitted {
            cx.reject_stale_config_epoch(from, id);
        }
        is_admitted
    }

    /// Keeps a message until this node has the sender's newer configuration, and asks the sender for it.
    fn postpone_message(&mut self, cx: &mut Cx<'_>, from: MemberId, message: &Message) {
        if self.postponed.len().is_multiple_of(64) {
            cx.send_ring_message(from, RpcId(0), RingMessage::FetchConfig);
        }
        if self.postponed.len() < POSTPONED_MESSAGES_MAX {
            self.postponed.push_back((from, message.clone()));
        }
    }

    /// Handles a peer's rejection of a message for an epoch mismatch. The message is resent once this node
    /// has the newer of the two configurations. Returns the peer's configuration if it is the newer one.
    pub(crate) fn on_epoch_mismatch_reply(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        from: MemberId,
        id: RpcId,
        bytes: &Bytes,
    ) -> Option<ClusterConfig> {
        let config = decode_chosen_config(cx, bytes)?;
        let theirs = config.epoch;
        let ours = cx.cluster.config.epoch;
        if ours < theirs {
            if self.rejected.len() < POSTPONED_MESSAGES_MAX {
                self.rejected.push((from, id));
            }
            return Some(config);
        }
        if theirs < ours {
            cx.send_config(from);
        }
        resend_after_stale_epoch(cx, operations, from, id);
        None
    }

    /// Marks the peers' writes in progress as begun under the previous configuration.
    pub(crate) fn on_config_adopted(&mut self, cx: &Cx<'_>) {
        self.fenced_writes.clear();
        for waiting in cx.replica.unacked_peer_writes() {
            *self.fenced_writes.entry(waiting).or_default() += 1;
        }
    }

    /// Takes this node's messages that peers rejected because it did not know the current
    /// configuration yet.
    pub(crate) fn take_messages_to_resend(&mut self) -> Vec<(MemberId, RpcId)> {
        std::mem::take(&mut self.rejected)
    }

    /// Takes the peers' messages that were postponed until a newer configuration is in force.
    pub(crate) fn take_postponed_messages(&mut self) -> VecDeque<(MemberId, Message)> {
        std::mem::take(&mut self.postponed)
    }

    /// True if a peer's write must not be acknowledged: it began under an older ring, in which its
    /// key may have had other owners.
    pub(crate) fn is_write_fenced(
        &mut self,
        cx: &Cx<'_>,
        node: MemberId,
        id: RpcId,
        record_key: &RecordKey,
    ) -> bool {
        !self.fenced_writes.is_empty()
            && self.take_fenced_write(node, id)
            && cx.cluster.config.fences_older_epochs(Token::new(record_key.token))
    }

    /// True if a peer's write was in progress when this node adopted the current configuration. Call
    /// it once per response to the write: it consumes an entry of `fenced_writes`.
    fn take_fenced_write(&mut self, node: MemberId, id: RpcId) -> bool {
        let Some(count) = self.fenced_writes.get_mut(&(node, id)) else {
            return false;
        };
        *count -= 1;
        if *count == 0 {
            self.fenced_writes.remove(&(node, id));
        }
        true
    }

    /// Returns the number of messages that wait for a newer configuration, and the limit on that number.
    pub(crate) fn postponed_count_and_limit(&self) -> (usize, usize) {
        (self.postponed.len(), POSTPONED_MESSAGES_MAX)
    }
}

/// Returns the request id if `message` reads a dropped bucket under an older epoch. A sender that has missed
/// a bulk load's swap would otherwise show its clients a half-deleted bucket generation.
fn stale_dropped_bucket_read_id(cx: &Cx<'_>, message: &Message) -> Option<RpcId> {
    let (id, epoch, bucket) = if let Message::Fetch { id, epoch, request } = message {
        (id, epoch, request.key.bucket)
    } else if let Message::ReadRange { id, epoch, request } = message
        && let RangeReadPurpose::Keys { bucket, .. }
        | RangeReadPurpose::Records { bucket, .. }
        | RangeReadPurpose::Items { collection: RecordKey { bucket, .. }, .. } = &request.kind
    {
        (id, epoch, *bucket)
    } else {
        return None;
    };
    (*epoch < cx.cluster.config.epoch && cx.cluster.catalogue.is_dropped(bucket)).then_some(*id)
}
