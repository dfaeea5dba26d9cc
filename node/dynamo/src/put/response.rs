//! Reports an applied write to the log and to its client, according to the rules of the bucket's mode.

use std::sync::Arc;

use bytes::Bytes;
use quorate_model::{
    format_gate::PARTIAL_CONTEXTS,
    versions::{
        Context, Dot, HlcTimestamp, NewActorReason, OpId, VersionSet, counter::IncrementAckState,
        mode::WriteEffect,
    },
};
use quorate_runtime::{context::Cx, effect::observability_event::Event, replica::StoredRecord};
use quorate_wire::WriteReply;

use super::{coordinator_state::WriteCoordinator, replicate::Acks};
use crate::interface::{
    client_version::{oldest_first, to_version_with_conflicts},
    validate::EventualWrite,
};

/// The result of applying a write to the local record.
#[derive(Debug)]
pub(super) struct AppliedWrite {
    pub(super) stored: Arc<StoredRecord>,
    op: OpId,
    /// The new version. `None` if an earlier attempt had already applied the write.
    dot: Option<Dot>,
    /// For a document patch: the number of top-level fields added or removed.
    changes: Option<i64>,
}

impl AppliedWrite {
    /// Takes the result of the local replica, and emits its events.
    pub(super) fn new(
        cx: &mut Cx<'_>,
        write: &EventualWrite,
        stored: Arc<StoredRecord>,
        dot: Option<Dot>,
        rule: Option<NewActorReason>,
        changes: Option<i64>,
    ) -> Self {
        let version_set = &stored.record.version_set;
        if let Some(dot) = dot {
            cx.out.emit_event(Event::DotAllocated {
                key: write.record_key.clone(),
                dot,
                op: write.op,
                timestamp: new_version_timestamp(write, dot, version_set),
                window_end: version_set.mode_behavior().expiry_of_increment(dot),
                rule,
            });
        }
        let count = version_set.visible_values(cx.estimated_time_ms()).count();
        let level = write.bucket.info.siblings_warn as usize;
        // Warn only at multiples of the threshold. A warning for each write would fill the log.
        if count > 0 && count.is_multiple_of(level.max(1)) {
            let key = write.record_key.clone();
            cx.out.emit_event(Event::ManySiblings { key, count });
        }
        Self { stored, op: write.op, dot, changes }
    }

    /// Returns the response to a write that has met its quorum.
    pub(super) fn build_response(
        &self,
        cx: &Cx<'_>,
        WriteCoordinator { write, quorum, .. }: &WriteCoordinator,
        acks: &Acks,
    ) -> WriteReply {
        let cluster = cx.cluster;
        let now_ms = cx.cluster_time_ms().unwrap_or(0);
        // A new increment has already expired its counter's old time windows, but a deduplicated retry has
        // not.
        let expired_ms = if self.dot.is_some() { 0 } else { now_ms };
        let version_set = self.stored.record.version_set.state_visible_at(expired_ms);
        let context = version_set.context_at_time(now_ms);
        let siblings = version_set.versions_for_write_response(write.op, self.dot, now_ms);
        // Do not echo the values of a restore, which may be very large.
        let siblings = siblings.filter(|_| !matches!(write.effect, WriteEffect::Restore(_)));
        let primaries = quorum.count_primary_votes(|node| acks.has_replica_ack(node));
        let number = version_set.mode_behavior().numeric_value().or(self.changes);
        let seal = |context: &Context| {
            cluster.context_key.encode_with_mac(cluster.id, &write.record_key, context)
        };
        let mut reply = WriteReply {
            context: seal(&context),
            siblings: oldest_first(siblings, |dot, sibling| {
                to_version_with_conflicts(&version_set, dot, sibling, Some(dot) != self.dot)
            }),
            durable_on: cluster.member_names(acks.durable_nodes()),
            stored_on: cluster.member_names(acks.acknowledging_nodes()),
            primaries: u8::try_from(primaries).unwrap_or(u8::MAX),
            hinted: u8::try_from(acks.hint_holders().count()).unwrap_or(u8::MAX),
            op_id: Bytes::copy_from_slice(&write.op.id.to_be_bytes()),
            time_ms: now_ms,
            version: None,
            unread_context: None,
            own_context: None,
            resent: write.timing.retry.is_resent(),
            number: number.or_else(|| {
                let default = write.effect.coordination_rules().default_numeric_value;
                default.filter(|_| version_set.live_values(0).next().is_none())
            }),
        };
        if reply.lists_other_values()
            && PARTIAL_CONTEXTS.is_enabled_at_version(cluster.cluster_format_version())
        {
            let (mode, sent) = (version_set.mode_behavior(), (&write.effect, write.value.as_ref()));
            let own = mode.context_of_writer(context, write.op, &write.context, sent);
            reply.own_context = Some(seal(&own));
        }
        reply
    }

    /// Records that the write has met its quorum.
    pub(super) fn record_acknowledged(&self, cx: &mut Cx<'_>) {
        self.record_counter_ack_state(cx, IncrementAckState::Acknowledged);
    }

    /// Records that the write ends with an unknown outcome, so that its client may retry it.
    pub(super) fn record_unknown_outcome(&self, cx: &mut Cx<'_>) {
        self.record_counter_ack_state(cx, IncrementAckState::Unacknowledged);
    }

    fn record_counter_ack_state(&self, cx: &mut Cx<'_>, outcome: IncrementAckState) {
        if let Some(dot) = self.dot {
            cx.replica.counters.record_ack_state(dot, outcome);
        }
    }

    /// Whether a later local record still includes the write. GC or quarantine may have removed it.
    pub(super) fn is_included_in_record(&self, later: &StoredRecord) -> bool {
        let later = &later.record.version_set;
        let before = self.stored.record.version_set.version_vector();
        match self.dot {
            Some(dot) => later.version_vector().covers(dot),
            None => {
                later.find_applied_op(self.op).is_some() || later.version_vector().dominates(before)
            }
        }
    }
}

/// Returns the timestamp of the new version, even if a newer version has replaced it already.
fn new_version_timestamp(
    write: &EventualWrite,
    dot: Dot,
    version_set: &VersionSet,
) -> Option<HlcTimestamp> {
    let own = version_set.siblings().find(|(other, _)| *other == dot);
    let issued = version_set
        .ordering_timestamp()
        .map(|_| HlcTimestamp::from_unix_ms(write.timing.issued_ms));
    own.map_or_else(
        || issued.max(write.context.timestamp.map(HlcTimestamp::next)),
        |_| version_set.ordering_timestamp(),
    )
}
