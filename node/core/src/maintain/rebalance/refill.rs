//! Fetches from other replicas the records lost in damaged disk blocks. A lost token range is a *gap*.
//!
//! The node pulls the tokens of each gap from every other owner. A key that is absent within a gap
//! counts as unreadable, so each lost record is recovered like any damaged one. After the last
//! transfer, a key that is still absent is on no other replica either, and the node closes the gaps.
//!
//! Transfers start only in a stable ring. Ring changes and rebuilds do not wait for a gap: they pull
//! from every owner too, and this node sends what it has.
//!
//! Not decided here: what a gap is (`storage::gap`), and how one record is recovered
//! (`maintain::recover`).

use quorate_ring::{NodeId, Phase, RingEpoch};

use crate::{
    effect::{event::Event, notice::InternalEvent, outbox::Continuation},
    maintain::transfer::{
        plan::{self, Reason},
        queue::TransferQueue,
    },
    runtime::{context::Cx, operation::Operations},
    storage::{
        Ticket,
        gap::{Gap, Loss},
    },
};

/// The refill of this node's gaps.
#[derive(Debug, Default)]
pub(crate) struct Refill {
    /// The ring epoch and the gaps for which the transfers were planned.
    planned_for: Option<(RingEpoch, Vec<Gap>)>,
    /// The unreachable owner that the last `RefillWaits` event named.
    waits_for: Option<NodeId>,
    /// The id of the first store command issued after the last transfer. Scans with lower ids may
    /// miss the refetched records.
    complete_from: Option<Ticket>,
}

impl Refill {
    /// Starts the next transfers, or closes the gaps after the last one.
    pub(super) fn drive(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        queue: &mut TransferQueue,
    ) {
        if cx.cluster.gaps.is_empty() {
            *self = Self::default();
            return queue.cancel_plan(operations, Reason::Refill);
        }
        let is_stable = cx.cluster.config.phase == Phase::Stable;
        // A node that is not ready may not know all buckets yet, and would plan too few transfers.
        if !is_stable || !cx.cluster.ready || cx.replica.is_quarantining() {
            return;
        }
        let cluster = cx.cluster;
        let planned_for = Some((cluster.config.epoch, cluster.gaps.clone()));
        if self.planned_for != planned_for {
            *self = Self {
                planned_for,
                ..Self::default()
            };
            let placements = cluster.catalogue.placements();
            let transfers =
                plan::refill(&cluster.config.ring, cluster.me, &placements, &cluster.gaps);
            queue.replace_plan(cx, operations, Reason::Refill, transfers);
        }
        if queue.is_complete(Reason::Refill) {
            // An earlier scan may miss the refetched records, and only the gap tells its reader so.
            let complete_from = *self
                .complete_from
                .get_or_insert_with(|| cx.out.peek_ticket());
            if !cx.out.is_scanning_since_before(complete_from) {
                close_gaps(cx);
            }
            return;
        }
        queue.start_transfers(cx, operations, Reason::Refill);
        let sources = queue.remaining_sources(Reason::Refill);
        if let Some(&node) = sources.first()
            && !sources.iter().any(|source| cluster.reaches(*source))
            && self.waits_for.replace(node) != Some(node)
        {
            cx.out.event(Event::RefillWaits { node });
        }
    }
}

/// Deletes the stored markers of all lost token ranges (gaps), now that they are refetched. If the
/// disk is full, the next call of `drive` tries again.
fn close_gaps(cx: &mut Cx<'_>) {
    if !cx
        .out
        .is_writing(|then| matches!(then, Continuation::Refilled(_)))
    {
        for gap in &cx.cluster.gaps {
            cx.out.emit_urgent(InternalEvent::LossEnding(
                Loss::Gap(*gap),
                vec![gap.close()],
            ));
        }
    }
}
