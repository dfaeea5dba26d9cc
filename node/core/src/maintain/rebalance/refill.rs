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
//! (`request::recover`).

use quorate_ring::{NodeId, Phase, RingEpoch};

use crate::{
    effect::{event::Event, notice::InternalEvent, outbox::Continuation},
    maintain::{
        lifecycle::rebuild,
        sync::pull::{PullOp, Range},
    },
    replica::OpHandle,
    runtime::{
        context::Cx,
        operation::{Flow, Operations},
    },
    storage::{
        Ticket,
        gap::{Gap, Loss},
    },
};

/// The transfers that refetch the token ranges lost with damaged disk blocks (gaps). One runs at a time.
#[derive(Debug, Default)]
pub(crate) struct Refill {
    /// The ring epoch and the lost token ranges for which the transfers were planned.
    of: Option<(RingEpoch, Vec<Gap>)>,
    /// The transfers that are not complete.
    tasks: Vec<Range>,
    running: Option<(OpHandle, Range)>,
    /// The unreachable owner that the last `RefillWaits` event named.
    waits_for: Option<NodeId>,
    /// The id of the first store command issued after the last transfer. Scans with lower ids may
    /// miss the refetched records.
    complete_from: Option<Ticket>,
}

impl Refill {
    /// Starts the next transfer of a lost token range (gap), or closes the gaps after the last transfer.
    pub(crate) fn drive(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) {
        if cx.cluster.gaps.is_empty() {
            *self = Self::default();
            return;
        }
        let is_stable = cx.cluster.config.phase == Phase::Stable;
        // A node that is not ready may not know all buckets yet, and would plan too few transfers.
        if !is_stable || !cx.cluster.ready || cx.replica.is_quarantining() {
            return;
        }
        let of = Some((cx.cluster.config.epoch, cx.cluster.gaps.clone()));
        if self.of != of {
            *self = Self {
                of,
                tasks: tasks(cx),
                ..Self::default()
            };
        }
        if let Some((key, range)) = self.running.filter(|(key, _)| operations.contains(*key)) {
            if cx.cluster.reaches(range.source) {
                return;
            }
            // This source is unreachable: cancel its transfer, pull from other owners, and retry it later.
            operations.settle(key, Flow::Over);
        }
        let Some(first) = self.tasks.first() else {
            // Keep the lost ranges (gaps) marked until all earlier store scans have ended. Such a
            // scan may miss the refetched records, and only the mark tells its reader so.
            let complete_from = *self
                .complete_from
                .get_or_insert_with(|| cx.out.next_ticket());
            if !cx.out.is_scanning_since_before(complete_from) {
                close(cx);
            }
            return;
        };
        if let Some(range) = self
            .tasks
            .iter()
            .find(|task| cx.cluster.reaches(task.source))
        {
            let key = cx.out.op_key();
            self.running = Some((key, *range));
            operations.run(key, PullOp::start(cx, key, *range));
        } else if self.waits_for.replace(first.source) != Some(first.source) {
            cx.out.event(Event::RefillWaits { node: first.source });
        }
    }

    /// Marks a range transfer as complete. Returns false if the transfer is not part of this refill.
    pub(crate) fn pulled(&mut self, key: OpHandle) -> bool {
        let Some((_, range)) = self.running.take_if(|(running, _)| *running == key) else {
            return false;
        };
        self.tasks.retain(|task| *task != range);
        true
    }
}

/// Returns the transfers that refetch the token ranges lost with damaged disk blocks (gaps).
fn tasks(cx: &Cx<'_>) -> Vec<Range> {
    let cluster = &cx.cluster;
    let mut tasks = Vec::new();
    for task in rebuild::tasks(&cluster.config, cluster.me, &cluster.catalogue.placements()) {
        let gaps = cluster.gaps.iter();
        let gaps = gaps.filter(|gap| gap.overlaps(task.first, task.last));
        tasks.extend(gaps.map(|gap| Range {
            first: task.first.max(gap.first),
            last: task.last.min(gap.last),
            ..task
        }));
    }
    tasks
}

/// Deletes the stored markers of all lost token ranges (gaps), now that they are refetched. If the
/// disk is full, the next call of `drive` tries again.
fn close(cx: &mut Cx<'_>) {
    if !cx
        .out
        .is_writing(|then| matches!(then, Continuation::Refilled(_)))
    {
        for gap in &cx.cluster.gaps {
            cx.out.emit_first(InternalEvent::LossEnding(
                Loss::Gap(*gap),
                vec![gap.close()],
            ));
        }
    }
}
