//! The member's side of garbage collection: votes, and deletes records when a round commits.
//!
//! The member checks each GC request against its current ring, and also responds to retransmissions.

use std::collections::{BTreeMap, BTreeSet};

use litemap::LiteMap;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::RecordKey,
    versions::{VersionSet, digest},
};
use quorate_ring::{MemberId, Phase, RingEpoch};
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    message::{
        Message, RpcId, TrafficClass,
        gc::{Candidate, GcAction, GcMessage, GcReadiness},
    },
    replica::{
        CompactionVoteRequest, CorruptionId, GcRequest, Job, JobRequester, JobResult, LocalRecord,
    },
};
use quorate_wire::Limit;

use super::{
    eligibility::{holds_hint_in_slot, is_past_gc_grace_period},
    queue::ROUND_KEYS_MAX,
};

/// Maximum number of GC vote and commit requests that wait for the local replica at a time.
const PENDING_REQUESTS_MAX: usize = 64;

#[derive(Debug)]
enum VoteOrCommitProgress {
    Vote {
        slot: u8,
        proposed: Vec<Candidate>,
        agreed: BTreeSet<RecordKey>,
        /// The highest Paxos round or version among the strongly consistent keys to purge. The new GC epoch
        /// must not be lower, because a deleted key's rounds and versions restart from it.
        min_gc_epoch: u64,
        /// True for the second vote, which only counters need.
        is_second_vote: bool,
    },
    Commit {
        gc_epoch: GcEpoch,
        done: u32,
    },
}

#[derive(Debug)]
struct PendingGcRequest {
    from: MemberId,
    rpc: RpcId,
    pending_jobs: usize,
    work: VoteOrCommitProgress,
}

/// Prepares this member's responses to the vote and commit requests of tombstone GC.
#[derive(Debug, Default)]
pub(crate) struct GcVoter {
    tasks: BTreeMap<u64, PendingGcRequest>,
    last_task_id: u64,
    /// For each slot, the last accepted GC request to raise its GC epoch: the node that asked, and the new
    /// value.
    last_fences: LiteMap<u8, (MemberId, GcEpoch)>,
    /// For each slot and initiator, the latest corruption that this node had detected when it first voted.
    corruption_at_vote: LiteMap<(u8, MemberId), CorruptionId>,
    /// True if the latest attempt to store the GC epochs found the disk full.
    pub(super) is_disk_full: bool,
}

impl GcVoter {
    /// Returns the number of GC requests in progress, and the limit on that number.
    pub(crate) fn request_count_and_limit(&self) -> (usize, usize) {
        (self.tasks.len(), PENDING_REQUESTS_MAX)
    }

    /// Starts to serve a vote or a commit. If `PENDING_REQUESTS_MAX` are in progress, drops the request; the
    /// initiator retries.
    pub(crate) fn on_vote_or_commit(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        body: GcMessage,
        readiness: GcReadiness,
    ) {
        if self.tasks.len() >= PENDING_REQUESTS_MAX {
            let limit = Limit::GcTasks;
            return cx.out.emit_event(Event::Rejected { limit });
        }
        let is_ready = readiness == GcReadiness::Ready;
        match body {
            GcMessage::Vote { slot, candidates, is_second_vote, .. } => {
                // A record corrupted between the two votes may have been replicated without the first vote.
                let corruption = cx.replica.last_corruption_id();
                let is_invalidated = is_second_vote
                    && self.corruption_at_vote.get(&(slot, from)) != Some(&corruption);
                if !is_second_vote {
                    self.corruption_at_vote.insert((slot, from), corruption);
                }
                if !is_ready || is_invalidated {
                    let body = GcMessage::Voted {
                        readiness,
                        gc_epoch: cx.replica.gc_epochs.epoch_of_slot(slot),
                        agreed: Vec::new(),
                    };
                    return send_gc_message(cx, from, id, body);
                }
                let work = VoteOrCommitProgress::Vote {
                    slot,
                    proposed: candidates.iter().take(ROUND_KEYS_MAX).cloned().collect(),
                    agreed: BTreeSet::new(),
                    min_gc_epoch: 0,
                    is_second_vote,
                };
                self.submit_key_jobs(cx, from, id, work, candidates);
            }
            GcMessage::Commit { slot, gc_epoch, candidates, .. } => {
                // Delete only if this node has raised its GC epoch for these keys. Otherwise it could merge
                // an old copy, and bring a deleted value back.
                if !is_ready || cx.replica.gc_epochs.epoch_of_slot(slot) < gc_epoch {
                    let body = GcMessage::Committed { done: 0 };
                    return send_gc_message(cx, from, id, body);
                }
                let done = 0;
                let work = VoteOrCommitProgress::Commit { gc_epoch, done };
                self.submit_key_jobs(cx, from, id, work, candidates);
            }
            GcMessage::Voted { .. }
            | GcMessage::Fence { .. }
            | GcMessage::Fenced { .. }
            | GcMessage::Committed { .. }
            | GcMessage::StaleGcEpoch { .. } => {}
        }
    }

    fn submit_key_jobs(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        rpc: RpcId,
        work: VoteOrCommitProgress,
        mut candidates: Vec<Candidate>,
    ) {
        candidates.truncate(ROUND_KEYS_MAX);
        self.last_task_id += 1;
        let task = self.last_task_id;
        let commits = matches!(work, VoteOrCommitProgress::Commit { .. });
        let is_first = matches!(work, VoteOrCommitProgress::Vote { is_second_vote: false, .. });
        let pending = PendingGcRequest { from, rpc, pending_jobs: candidates.len(), work };
        self.tasks.insert(task, pending);
        let jobs = candidates.into_iter().map(|candidate| {
            let record_key = candidate.record_key;
            let job = match candidate.action {
                GcAction::CompactCounter(base) if commits => Job::CompactCounter(base),
                GcAction::CompactCounter(base) => {
                    Job::VoteOnCompaction(Box::new(CompactionVoteRequest {
                        base: *base,
                        part_hash: candidate.digest,
                        is_first_vote: is_first,
                    }))
                }
                GcAction::Purge | GcAction::PruneVector if commits => Job::Gc(GcRequest {
                    digest: candidate.digest,
                    deletes: candidate.action == GcAction::Purge,
                }),
                GcAction::Purge | GcAction::PruneVector => Job::Read,
            };
            (record_key, job)
        });
        let mut jobs = jobs.peekable();
        while jobs.peek().is_some() {
            cx.batch_replica_jobs(|cx| {
                for (record_key, job) in jobs.by_ref().take(cx.limits.keys_per_replica_job_group())
                {
                    cx.submit_job_for_requester(JobRequester::Gc(task), &record_key, job);
                }
            });
        }
        self.reply_if_complete(cx, task);
    }

    /// Handles the local replica's result for one key of a GC vote or commit request.
    pub(crate) fn on_job_done(
        &mut self,
        cx: &mut Cx<'_>,
        task: u64,
        record_key: &RecordKey,
        done: JobResult,
    ) {
        let Some(pending) = self.tasks.get_mut(&task) else {
            return;
        };
        match (&mut pending.work, done) {
            // The key counts as done only later, when `JobResult::Stored` reports that the change is on disk.
            (VoteOrCommitProgress::Commit { gc_epoch, .. }, JobResult::GcStarted(before)) => {
                let version_set = &before.record.version_set;
                return cx.out.emit_event(Event::GarbageCollected {
                    key: record_key.clone(),
                    gc_epoch: *gc_epoch,
                    is_purged: version_set.is_all_tombstones(),
                    state: Box::new(version_set.clone()),
                });
            }
            (VoteOrCommitProgress::Commit { done, .. }, JobResult::Stored { .. }) => *done += 1,
            (VoteOrCommitProgress::Vote { agreed, .. }, JobResult::Stored { durable: true }) => {
                agreed.insert(record_key.clone());
            }
            (
                VoteOrCommitProgress::Vote { proposed, agreed, min_gc_epoch, .. },
                JobResult::Read(local_state),
            ) => {
                let at = proposed.binary_search_by(|proposed| proposed.record_key.cmp(record_key));
                if at.is_ok_and(|at| agrees_to_gc(cx, &local_state, &proposed[at])) {
                    agreed.insert(record_key.clone());
                    let of_key = |version_set| min_gc_epoch_to_purge(cx, record_key, version_set);
                    *min_gc_epoch =
                        (*min_gc_epoch).max(local_state.version_set().map_or(0, of_key));
                }
            }
            _ => {}
        }
        pending.pending_jobs = pending.pending_jobs.saturating_sub(1);
        self.reply_if_complete(cx, task);
    }

    fn reply_if_complete(&mut self, cx: &mut Cx<'_>, task: u64) {
        if self.tasks.get(&task).is_none_or(|task| task.pending_jobs > 0) {
            return;
        }
        let Some(task) = self.tasks.remove(&task) else {
            return;
        };
        let body = match task.work {
            VoteOrCommitProgress::Vote { slot, proposed, agreed, min_gc_epoch, .. } => {
                GcMessage::Voted {
                    readiness: GcReadiness::Ready,
                    gc_epoch: cx
                        .replica
                        .gc_epochs
                        .epoch_of_slot(slot)
                        .max(GcEpoch::new(min_gc_epoch)),
                    agreed: proposed
                        .iter()
                        .map(|candidate| agreed.contains(&candidate.record_key))
                        .collect(),
                }
            }
            VoteOrCommitProgress::Commit { done, .. } => GcMessage::Committed { done },
        };
        send_gc_message(cx, task.from, task.rpc, body);
    }

    /// Checks a GC request to raise the GC epoch of a slot. Returns true if it has to be stored, false if it
    /// is in force already, and `Err` to reject.
    pub(crate) fn check_gc_epoch_raise(
        &self,
        cx: &Cx<'_>,
        from: MemberId,
        slot: u8,
        gc_epoch: GcEpoch,
        readiness: GcReadiness,
    ) -> Result<bool, GcReadiness> {
        if readiness != GcReadiness::Ready {
            return Err(readiness);
        }
        if holds_hint_in_slot(cx, slot) {
            return Err(GcReadiness::HasHints);
        }
        if self.last_fences.get(&slot) == Some(&(from, gc_epoch)) {
            return Ok(false);
        }
        if gc_epoch <= cx.replica.gc_epochs.epoch_of_slot(slot) {
            return Err(GcReadiness::StaleGcEpoch);
        }
        Ok(true)
    }

    /// Records that GC initiator `from` has raised the GC epoch of this slot of the key space. Call it once
    /// the new value is on disk.
    pub(crate) fn record_gc_epoch_raise(&mut self, from: MemberId, slot: u8, gc_epoch: GcEpoch) {
        self.last_fences.insert(slot, (from, gc_epoch));
    }
}

/// True if this node's record is identical to the one proposed for GC, and is eligible.
fn agrees_to_gc(cx: &Cx<'_>, local_state: &LocalRecord, candidate: &Candidate) -> bool {
    let LocalRecord::Present(stored) = local_state else {
        return false;
    };
    let version_set = &stored.record.version_set;
    let is_eligible = match candidate.action {
        GcAction::Purge => {
            version_set.is_all_tombstones()
                && is_past_gc_grace_period(cx, version_set.modified_at_ms())
        }
        GcAction::PruneVector => true,
        GcAction::CompactCounter(_) => false,
    };
    let epoch = cx.cluster.ring.epoch().get();
    !stored.record.has_pending_paxos_promise()
        && min_gc_epoch_to_purge(cx, &candidate.record_key, version_set) >> 32 <= epoch
        && is_eligible
        && !stored.record.suspect
        && digest(version_set) == candidate.digest
}

/// Returns the lowest GC epoch under which this key may be purged: the larger of its Paxos round and its
/// version, or zero if it is not strongly consistent. The version is taken relative to the bucket's version
/// floor, because a recreated key starts at floor plus GC epoch.
fn min_gc_epoch_to_purge(cx: &Cx<'_>, record_key: &RecordKey, version_set: &VersionSet) -> u64 {
    let floor = cx.cluster.catalogue.version_floor(record_key.bucket);
    let paxos_round = version_set.ballot().map_or(0, |ballot| ballot.round.sequence.get());
    version_set
        .version_number()
        .map_or(0, |version| floor.min_gc_epoch_for_version(version).max(paxos_round))
}

/// Whether this node can take part in garbage collection for an initiator with this ring epoch.
pub(crate) fn local_gc_readiness(cx: &Cx<'_>, epoch: RingEpoch, clean: bool) -> GcReadiness {
    let config = &cx.cluster.config;
    if cx.cluster.ring.epoch() != epoch || config.phase != Phase::Stable || !clean {
        GcReadiness::MovingData
    } else if !cx.copies().may_collect_garbage() {
        GcReadiness::Rebuilding
    } else if cx.replica.gc_epochs.has_left_ring() {
        GcReadiness::LeftRing
    } else {
        GcReadiness::Ready
    }
}

pub(crate) fn send_gc_message(cx: &mut Cx<'_>, to: MemberId, id: RpcId, body: GcMessage) {
    cx.out.send(to, TrafficClass::Bulk, Message::Gc { id, body });
}
