//! Fetches the records of each gap from the other replicas, and reports what they cannot restore.
//!
//! The node pulls the tokens of each gap from every other owner. A key that is absent within a gap counts as
//! unreadable, so each lost record is recovered like any corrupt one. After the last transfer, the node
//! closes the parts of its gaps that another replica covers (`recoverable_ranges`), or that it does not own.
//!
//! The remainder is *lost*. It stays open, so that absent keys give an error, but the node accepts writes in
//! it and serves the records that it has (`suspect_records`). A lost range closes when an operator accepts
//! the loss, or when another replica turns out to be complete. Only the gaps are stored: after a restart, the
//! node determines again which parts are lost.
//!
//! During a ring change, the node refills its tokens in both rings, from the ring that serves
//! reads. It briefly delays the change for a gap in its new ranges, whose only intact replica may be leaving.
//! Ring changes and rebuilds do not wait for a lost range. Instead, a node *inherits* as a gap whatever its
//! sources do not cover, before it reports its transfers as complete.
//!
//! Not decided here: what a gap is (`gaps`), and how one record is recovered
//! (`corrupt_records`).

mod recoverable_ranges;
mod suspect_records;

use std::{collections::BTreeSet, time::Duration};

use quorate_gossip::Instant;
use quorate_model::storage::{
    BucketId, IoId,
    lost_range::{LostRangeChanges, LostTokenRange, RecordLossEvent},
};
use quorate_ring::{ClusterConfig, MemberId, Phase, RingEpoch, Token};
use quorate_runtime::{
    cluster::Cluster,
    context::Cx,
    effect::{
        internal_message::InternalEvent, observability_event::Event, outbox::AfterPersistAction,
    },
    local_copies::LocalCopies,
    message::maintenance::LOST_RANGES_MAX,
    operation_table::{Operations, StepOutcome},
    replica::OpHandle,
};
use quorate_wire::{ConditionKind, LossReport, LostRange, NodeCondition};

use self::{
    recoverable_ranges::{
        LostRangesByReplica, is_strong_bucket, lost_ranges_with_no_peer_copy, range_sets,
    },
    suspect_records::{RECOVERY_POLL_INTERVAL, RECOVERY_POLLS_MAX, SuspectRecordSweepOp},
};
use crate::{
    agreement::strong_version_floors::raise_version_floors,
    ring_changes::transfer::{
        plan::{self, TokenRangePull, TransferReason},
        queue::{PlanProgress, TransferQueue},
    },
};

/// How often a node with a lost range asks whether another replica has become complete.
const SOURCE_PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// How many times a node repeats pulls from sources that are starting, before it inherits a gap. It cannot
/// wait indefinitely: a source that has lost its disk stays incomplete until the ring change has ended.
const STARTING_SOURCE_RETRIES_MAX: u32 = 10;
/// How long a refill that is not transferring records delays a ring change. It may be waiting for a replica
/// that the change does not need, or that stays incomplete until the change has ended.
const RING_CHANGE_DELAY_MAX: Duration = Duration::from_secs(30);
/// A nonexistent bucket. Transferring it fetches no records, only the source's list of lost ranges.
const NONEXISTENT_PROBE_BUCKET: BucketId = BucketId(u64::MAX);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RefillPhase {
    #[default]
    Planning,
    Pulling,
    /// Scans the gaps for suspect records, since the given time.
    Sweeping(OpHandle, Instant),
    /// Waits for scans older than this I/O id to end, because they may miss refetched records.
    Closing(IoId),
    WaitingUntil(Instant),
    Probing,
}

/// Refetches the token ranges (gaps) that this node has lost to corruption.
#[derive(Debug, Default)]
pub(crate) struct LostRangeRefill {
    step: RefillPhase,
    /// The ring epoch and the gaps that `step` refers to. The refill restarts if either changes.
    planned_for: Option<(RingEpoch, Vec<LostTokenRange>)>,
    /// Whether the refill of these gaps has begun again after a slow sweep.
    has_repeated: bool,
    /// How many times pulls were repeated to avoid inheriting a gap, and when they may next be repeated.
    repeated_pulls: u32,
    next_pull_at: Option<Instant>,
    /// When the refill stops delaying a ring change; `None` while transfers make progress.
    delay_ends_at: Option<Instant>,
    /// The epoch in which an operator last accepted a loss.
    accepted_epoch: RingEpoch,
    /// The epoch in which this process found that the store has lost its last commits.
    lost_commits_epoch: Option<RingEpoch>,
    /// The unreachable owner that the last `GapRefillBlocked` event named.
    blocking_node: Option<MemberId>,
}

impl LostRangeRefill {
    /// Takes the next steps of the refill, and inherits the gaps of a ring change or a rebuild.
    pub(crate) fn drive(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        queue: &mut TransferQueue,
    ) {
        if is_lost_range_write_pending(cx) {
            return;
        }
        let cluster = cx.cluster;
        self.restart_if_plan_outdated(cx, operations, queue);
        self.adopt_ranges_lost_at_sources(cx, queue, TransferReason::RingChange);
        self.adopt_ranges_lost_at_sources(cx, queue, TransferReason::Rebuild);
        if cx.copies().gaps().is_empty() {
            return;
        }
        let is_transferring = !queue.remaining_sources(TransferReason::RingChange).is_empty()
            || self.step == RefillPhase::Pulling
                && queue.current_stall(TransferReason::Refill, cx.now.mono).is_none();
        let delay_ends_at = self.delay_ends_at.unwrap_or(cx.now.mono + RING_CHANGE_DELAY_MAX);
        self.delay_ends_at = (!is_transferring).then_some(delay_ends_at);
        // A node that is not ready may not know all buckets yet, and would plan too few transfers.
        if !cluster.ready
            || is_lost_range_write_pending(cx)
            || self.strong_loss_needs_new_config(cx)
        {
            return;
        }
        let is_probe = matches!(self.step, RefillPhase::WaitingUntil(due) if due <= cx.now.mono);
        if is_probe || self.step == RefillPhase::Planning {
            self.step = if is_probe { RefillPhase::Probing } else { RefillPhase::Pulling };
            let transfers = plan_transfers(cx, is_probe);
            queue.replace_plan(cx, operations, TransferReason::Refill, transfers);
        }
        if matches!(self.step, RefillPhase::Pulling | RefillPhase::Probing) {
            self.drive_transfers(cx, operations, queue);
        }
        if let RefillPhase::Sweeping(sweep, began) = self.step
            && operations.get::<SuspectRecordSweepOp>(sweep).is_none()
        {
            self.step = RefillPhase::Closing(cx.out.peek_io_id());
            // Recoveries may have timed out because another replica has lost the same keys meanwhile.
            let may_have_timed_out =
                began + RECOVERY_POLL_INTERVAL * RECOVERY_POLLS_MAX <= cx.now.mono;
            if may_have_timed_out && !std::mem::replace(&mut self.has_repeated, true) {
                self.restart(cx, operations);
            }
        }
        let RefillPhase::Closing(complete_from) = self.step else {
            return;
        };
        // Keep the gaps until earlier scans end: only a gap shows that such a scan may lack records.
        if !cx.out.has_scan_older_than(complete_from) {
            self.clear_resolved_lost_ranges(cx);
        }
    }

    /// Returns the progress of the ring change's transfers. The last one is not done while the old owners may
    /// still refill a gap in the ranges that this node pulls, so that reads do not switch to the new ring.
    pub(crate) fn ring_change_progress(
        &self,
        cluster: &Cluster,
        copies: &LocalCopies,
        queue: &TransferQueue,
    ) -> PlanProgress {
        let mut progress = queue.progress(TransferReason::RingChange);
        if progress.done == progress.total && self.delays_ring_change(cluster, copies) {
            progress.done = progress.done.saturating_sub(1);
        }
        progress
    }

    fn delays_ring_change(&self, cluster: &Cluster, copies: &LocalCopies) -> bool {
        cluster.config.phase == Phase::Moving
            && !copies.gaps().is_empty()
            && self.delay_ends_at.is_none_or(|end| cluster.now.mono < end)
            && {
                let sets = range_sets(cluster);
                let open = sets.difference(copies.gaps(), copies.lost_ranges());
                !sets.filter(&open, &[], is_pulled(cluster, TransferReason::RingChange)).is_empty()
            }
    }

    /// Forgets all progress, because this node's records are no longer trusted.
    pub(super) fn reset(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) {
        cx.replica.copies_mut().forget_refill();
        self.restart(cx, operations);
        // Otherwise each quarantine would cause another configuration that ends old Paxos rounds.
        *self = Self { lost_commits_epoch: self.lost_commits_epoch, ..Self::default() };
    }

    fn restart(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) {
        if let RefillPhase::Sweeping(sweep, _) = std::mem::take(&mut self.step) {
            operations.reschedule_or_remove(sweep, StepOutcome::Finished);
        }
        cx.replica.copies_mut().repeat_pulls();
        self.blocking_node = None;
    }

    fn restart_if_plan_outdated(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        queue: &mut TransferQueue,
    ) {
        let cluster = cx.cluster;
        let epoch = cluster.config.epoch;
        let gaps = cx.copies().gaps();
        if matches!(&self.planned_for, Some((of, planned)) if *of == epoch && planned == gaps) {
            return;
        }
        self.planned_for = Some((epoch, gaps.to_vec()));
        self.has_repeated = false;
        self.repeated_pulls = 0;
        self.delay_ends_at = None;
        self.restart(cx, operations);
        queue.cancel_plan(operations, TransferReason::Refill);
        let sets = range_sets(cluster);
        let new = cx.replica.copies_mut().begin_refill(&sets);
        if new.contains(&LostTokenRange::WHOLE_STORE) {
            self.lost_commits_epoch.get_or_insert(epoch);
        }
        queue.repeat_ring_change_transfers(operations, &sets.union(&new, &[]));
        let only_copies = lost_ranges_with_no_peer_copy(cx);
        cx.replica.copies_mut().declare_lost(&sets, &only_copies);
    }

    /// Records as local gaps the ranges that no source had completely, and then lets the transfers complete.
    fn adopt_ranges_lost_at_sources(
        &mut self,
        cx: &mut Cx<'_>,
        queue: &mut TransferQueue,
        reason: TransferReason,
    ) {
        let Some(reports) = queue.ranges_missing_at_sources(reason) else {
            return;
        };
        let cluster = cx.cluster;
        let phase =
            if reason == TransferReason::RingChange { Phase::Moving } else { Phase::Stable };
        if cluster.config.phase != phase {
            return;
        }
        let coverage = LostRangesByReplica::new(cx, reports);
        let uncovered = coverage.unrecoverable_ranges(is_pulled(cluster, reason));
        let sets = range_sets(cluster);
        let inherited = sets.difference(&uncovered, cx.copies().gaps());
        // Avoid inheriting a gap needlessly: in a strong bucket, gaps on two replicas count as data loss.
        let may_be_needless = !inherited.is_empty() && coverage.is_any_source_starting_up();
        if may_be_needless && self.repeated_pulls < STARTING_SOURCE_RETRIES_MAX {
            if self.next_pull_at <= Some(cx.now.mono) {
                self.next_pull_at = Some(cx.now.mono + SOURCE_PROBE_INTERVAL);
                self.repeated_pulls += 1;
                queue.repull_from_incomplete_sources(reason, &inherited);
            }
            return;
        }
        let inherited = cx.replica.copies_mut().inherit(&sets, &uncovered);
        if !inherited.is_empty() {
            let batch: Vec<_> = inherited.into_iter().map(LostTokenRange::put_marker).collect();
            let change = LostRangeChanges::from_write_batch(&batch);
            return cx.out.persist_node_state(batch, AfterPersistAction::Gaps(change));
        }
        if !uncovered.is_empty() && !coverage.is_any_source_starting_up() {
            cx.replica.copies_mut().declare_lost(&sets, &uncovered);
        }
        queue.on_source_losses_recorded(reason);
    }

    fn drive_transfers(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        queue: &mut TransferQueue,
    ) {
        let cluster = cx.cluster;
        let Some(reports) = queue.ranges_missing_at_sources(TransferReason::Refill) else {
            queue.start_transfers(cx, operations, TransferReason::Refill);
            let sources = queue.remaining_sources(TransferReason::Refill);
            if let Some(&node) = sources.first()
                && !sources.iter().any(|source| cluster.can_reach(*source))
                && self.blocking_node.replace(node) != Some(node)
            {
                cx.out.emit_event(Event::GapRefillBlocked { node });
            }
            return;
        };
        queue.cancel_plan(operations, TransferReason::Refill);
        let coverage = LostRangesByReplica::new(cx, reports);
        let is_owned = is_pulled(cluster, TransferReason::Refill);
        let uncovered = coverage.unrecoverable_local_gaps(is_owned);
        let is_provisional = !uncovered.is_empty() && coverage.is_any_source_starting_up();
        if is_provisional || cx.copies().has_found_uncovered(&uncovered) {
            self.step = RefillPhase::WaitingUntil(cx.now.mono + SOURCE_PROBE_INTERVAL);
        } else if self.step == RefillPhase::Probing {
            self.restart(cx, operations);
        } else {
            let formerly_lost =
                range_sets(cluster).filter(cx.copies().lost_ranges(), &[], is_owned);
            cx.replica.copies_mut().end_pulls(uncovered);
            self.start_suspect_record_sweep(cx, operations, &formerly_lost);
        }
    }

    /// Ends the recovery of the records that no other replica can confirm, and recovers refilled strong keys.
    fn start_suspect_record_sweep(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        formerly_lost: &[LostTokenRange],
    ) {
        let (cluster, copies, sets) = (cx.cluster, cx.copies(), range_sets(cx.cluster));
        // A node that becomes the only replica cannot recover records later. It has just merged all copies.
        let alone = sets.filter(copies.gaps(), &[], |bucket, token| {
            cluster.catalogue.placement(bucket).is_some_and(|placement| {
                cluster.config.ring.owners(Token::new(token), placement)[..] == [cluster.me]
            })
        });
        let lost =
            sets.without_strong_buckets(&[copies.lost_ranges(), formerly_lost, &alone].concat());
        // A strong key may vote without a recovery only after an accepted loss has ended old Paxos rounds.
        let ranges = sets.union(&lost, copies.accepted_loss());
        let covered = sets.difference(copies.gaps(), &[copies.lost_ranges(), &ranges].concat());
        let stays_open = sets.difference(copies.lost_ranges(), copies.accepted_loss());
        cx.replica.copies_mut().abandon(&sets, &ranges);
        let is_owned = is_pulled(cluster, TransferReason::Refill);
        let to_recover = sets.filter(&covered, &[], |bucket, token| {
            is_strong_bucket(cluster, Some(bucket)) && is_owned(bucket, token)
        });
        self.step = if ranges.is_empty() && to_recover.is_empty() {
            RefillPhase::Closing(cx.out.peek_io_id())
        } else {
            let handle = cx.out.new_op_handle();
            operations.register(
                handle,
                SuspectRecordSweepOp::new(handle, ranges, to_recover, stays_open, cx.now.mono),
            );
            RefillPhase::Sweeping(handle, cx.now.mono)
        };
    }

    /// Replaces the stored gaps by the lost ranges that are not accepted. If the disk is full, the next call
    /// of `drive` tries again.
    fn clear_resolved_lost_ranges(&mut self, cx: &mut Cx<'_>) {
        let copies = cx.copies();
        let before: BTreeSet<LostTokenRange> = copies.gaps().iter().copied().collect();
        let after = range_sets(cx.cluster).difference(copies.lost_ranges(), copies.accepted_loss());
        let after = BTreeSet::from_iter(after);
        let Some(&closed) = before.difference(&after).next() else {
            self.step = RefillPhase::WaitingUntil(cx.now.mono + SOURCE_PROBE_INTERVAL);
            return;
        };
        let removals = before.difference(&after).map(|gap| gap.delete_marker());
        let opens = after.difference(&before).map(|gap| gap.put_marker());
        let batch = removals.chain(opens).collect();
        cx.out.emit_urgent_internal_event(InternalEvent::ClearLossMarker(
            RecordLossEvent::Gap(closed),
            batch,
        ));
        cx.replica.copies_mut().narrow_gaps(after);
    }

    /// Begins to close the parts of `ranges` that are known to be lost. Repeating the call is harmless.
    pub(crate) fn accept_loss(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        ranges: &[LostRange],
    ) -> LossReport {
        let (cluster, sets) = (cx.cluster, range_sets(cx.cluster));
        let to_gap = |range: &LostRange| {
            let bucket = Some(BucketId(range.bucket_id));
            LostTokenRange { bucket, ..LostTokenRange::new(range.first, range.last) }
        };
        let named: Vec<LostTokenRange> = ranges.iter().take(LOST_RANGES_MAX).map(to_gap).collect();
        if cx.replica.copies_mut().accept_loss(&sets, &named) {
            self.accepted_epoch = cluster.config.epoch;
            self.restart(cx, operations);
        }
        let lost = sets.intersection(cx.copies().lost_ranges(), cx.copies().gaps());
        let lost = lost.into_iter().filter_map(|gap| {
            Some(LostRange {
                bucket: cluster.catalogue.name(gap.bucket?)?.to_owned(),
                bucket_id: gap.bucket?.0,
                first: gap.first,
                last: gap.last,
            })
        });
        LossReport {
            lost: lost.take(LOST_RANGES_MAX).collect(),
            is_pending: !sets.intersection(cx.copies().gaps(), &named).is_empty(),
        }
    }

    /// True if a loss of strong keys was accepted, and no later configuration has both ended all Paxos rounds
    /// and raised the version floors. Both are needed because the keys' promises and versions are lost.
    ///
    /// Lost commits need such a configuration too: the strong keys stay readable, so no recovery restores
    /// their promises.
    fn strong_loss_needs_new_config(&self, cx: &Cx<'_>) -> bool {
        let cluster = cx.cluster;
        let base = cluster.config.base_epoch;
        let is_fenced = |bucket| {
            self.accepted_epoch < base
                && cluster.catalogue.version_floor(bucket).gc_epoch == base.get() << 32
        };
        let may_lack_promises = self.lost_commits_epoch.is_some_and(|epoch| base <= epoch)
            && cx.copies().has_lost_commits()
            && cluster.catalogue.ids().any(|bucket| is_strong_bucket(cluster, Some(bucket)));
        may_lack_promises
            || cx.copies().accepted_loss().iter().any(|gap| {
                is_strong_bucket(cluster, gap.bucket) && !gap.bucket.is_some_and(is_fenced)
            })
    }

    /// Returns the configuration that must be chosen before an accepted loss of strong keys takes effect.
    pub(crate) fn config_accepting_strong_loss(&self, cx: &Cx<'_>) -> Option<ClusterConfig> {
        let cluster = cx.cluster;
        // A lost log keeps the node out of all reads, so it cannot wait for the end of a ring change.
        let may_propose = cluster.config.phase == Phase::Stable || cx.copies().has_lost_commits();
        (may_propose && self.strong_loss_needs_new_config(cx)).then(|| {
            let note = format!("{} has lost records", cluster.member_name(cluster.me));
            raise_version_floors(cx, cluster.config.with_suspended_members(&[], note))
        })
    }
}

/// Returns the health condition of a node that has lost ranges.
pub(crate) fn loss_condition(cluster: &Cluster, copies: &LocalCopies) -> Option<NodeCondition> {
    (!copies.lost_ranges().is_empty()).then(|| {
        let name = cluster.member_name(cluster.me);
        let message = format!(
            "{name} has lost a key range with a disk or to corruption, and too few replicas are intact to be \
             sure of its contents. Listings, strong keys and reads of absent keys in that range fail until \
             you run: quorate accept-loss {name}"
        );
        NodeCondition::warning(ConditionKind::DataLoss, message)
    })
}
/// Returns a predicate that is true if this node pulls a token of a bucket for `reason`.
fn is_pulled(cluster: &Cluster, reason: TransferReason) -> impl Fn(BucketId, u64) -> bool + Copy {
    move |bucket, token| {
        cluster.catalogue.placement(bucket).is_some_and(|placement| {
            reason.needs_records_at_token(&cluster.config, cluster.me, Token::new(token), placement)
        })
    }
}

fn is_lost_range_write_pending(cx: &Cx<'_>) -> bool {
    cx.out.has_pending_store_write(|then| matches!(then, AfterPersistAction::Gaps(_)))
}

/// Plans the transfers of each gap from the other replicas that serve reads of its bucket.
fn plan_transfers(cx: &Cx<'_>, is_probe: bool) -> Vec<TokenRangePull> {
    let (cluster, catalogue) = (cx.cluster, &cx.cluster.catalogue);
    let buckets: BTreeSet<_> = cx.copies().gaps().iter().map(|gap| gap.bucket).collect();
    let mut transfers = Vec::new();
    for bucket in buckets {
        let placements = match bucket {
            Some(bucket) => catalogue.placement(bucket).into_iter().collect(),
            None => catalogue.distinct_placements(),
        };
        let mut gaps = cx.copies().gaps().to_vec();
        gaps.retain(|gap| gap.bucket == bucket);
        transfers.extend(plan::plan_lost_range_transfers(
            &cluster.ring,
            cluster.second_ring.as_deref(),
            cluster.me,
            &placements,
            &gaps,
        ));
    }
    transfers.retain(|transfer| !cluster.config.dead.contains(&transfer.source));
    if is_probe {
        for transfer in &mut transfers {
            transfer.bucket = Some(NONEXISTENT_PROBE_BUCKET);
        }
        transfers.sort_by_key(|transfer| (transfer.first, transfer.last, transfer.source));
        transfers.dedup();
    }
    transfers
}
