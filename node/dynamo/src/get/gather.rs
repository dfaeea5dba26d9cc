//! The first phase of a read: collects responses until R of them count, and merges them.

use std::sync::Arc;

use quorate_model::{
    quorum::Quorum,
    versions::{Actor, VersionSet},
};
use quorate_runtime::{
    context::Cx,
    replica::{CorruptionId, LocalRecord, StoredRecord},
};
use quorate_wire::ErrorBody;

use super::coordinator_state::ReadCoordinator;

/// What the responses so far amount to.
#[derive(Debug)]
pub(super) enum Gathered {
    /// The read needs more responses, and has requested them.
    Incomplete,
    /// All replicas lack these entries of the session's version vector, which hints may hold.
    MissingOnReplicas(Vec<(Actor, u64)>),
    /// All responses hold this record, so there is nothing to merge or to repair.
    Unanimous(Arc<StoredRecord>),
    /// The merge of all responses, which some replicas may lack.
    Merged(VersionSet),
}

/// A read that waits for its quorum. The responses are in [`ReadCoordinator`], because repair uses them too.
#[derive(Debug)]
pub(super) struct GatherPhase {
    /// True if the local record is unreadable or may lack versions.
    is_local_suspect: bool,
    /// Identifies the corruption of the local record, if it was detected before the requests were sent.
    corruption_id: Option<CorruptionId>,
}

impl GatherPhase {
    /// Sends the first requests. Returns `None` if too few nodes are reachable.
    pub(super) fn start(cx: &mut Cx<'_>, read: &mut ReadCoordinator) -> Option<Self> {
        let phase = Self {
            is_local_suspect: read.is_corruption_recovery(),
            corruption_id: cx.replica.corruption_id(&read.record_key),
        };
        read.fetch_initial_quorum(cx).then_some(phase)
    }

    /// Merges the responses if they are enough. Otherwise asks more nodes, or fails if none are left.
    pub(super) fn advance_toward_quorum(
        &self,
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
    ) -> Result<Gathered, ErrorBody> {
        read.resolve_confirmations(cx)?;
        if !(ensure_quorum(cx, read)? && have_notifiers_responded(cx, read)?) {
            return Ok(Gathered::Incomplete);
        }
        if let Some(awaited) = read.ensure_not_older_than_session(cx)? {
            return Ok(awaited);
        }
        // A suspect local record needs repair even if it equals the others, and so may a second ring.
        if !self.is_local_suspect
            && let Some(agreed) = read.unanimous_record()
            && !read.repair_quorum.is_joint()
        {
            return Ok(Gathered::Unanimous(agreed));
        }
        Ok(merge_responses(cx, read).map_or(Gathered::Incomplete, Gathered::Merged))
    }

    /// Sends the hedges and retries that are due.
    pub(super) fn on_timeout(cx: &mut Cx<'_>, read: &mut ReadCoordinator) {
        let now = cx.now.mono;
        read.send_hedged_fetches(cx);
        if read.timers.is_retry_due(now) {
            read.retry_timed_out_fetches(cx);
        }
        read.resend_after_stale_gc_epoch(cx);
        let next_hedge = read.hedge_deadlines().map(|(_, at)| at).min();
        read.timers.schedule_check(now, next_hedge);
    }

    /// Notes whether the local record needs recovery.
    pub(super) fn on_local_record(&mut self, local: &LocalRecord) {
        self.is_local_suspect |= match local {
            LocalRecord::Absent => false,
            LocalRecord::Present(stored) => stored.record.suspect,
            LocalRecord::Unreadable => true,
        };
    }

    /// Returns the corruption of the local record, if the merged responses can replace that record: every
    /// other replica, in every site, has responded since the corruption was detected.
    pub(super) fn recoverable_corruption(
        &self,
        cx: &Cx<'_>,
        read: &ReadCoordinator,
    ) -> Option<CorruptionId> {
        // A former owner's cleanup may have ended, and nothing would then remove a recovered record.
        self.corruption_id.filter(|_| {
            self.is_local_suspect
                && cx.cluster.is_owned_here(&read.record_key)
                && Quorum::requiring_all(cx.cluster.owners(&read.record_key))
                    .is_met(|node| node == cx.cluster.me || read.counts_as_replica(node))
        })
    }
}

/// Merges all responses: superseded versions disappear, and concurrent ones remain as siblings. Returns
/// `None` if the read must first fetch values that a digest has omitted.
fn merge_responses(cx: &mut Cx<'_>, read: &mut ReadCoordinator) -> Option<VersionSet> {
    read.merge_digests(cx, read.merge_full_records())
}

/// Returns true if R responses count. If the pending requests cannot supply the rest, asks one more node.
fn ensure_quorum(cx: &mut Cx<'_>, read: &mut ReadCoordinator) -> Result<bool, ErrorBody> {
    let lacking = read.responses_still_needed(cx);
    if lacking > 0 {
        let awaited = read.calls.pending_nodes().chain(read.nodes_with_waiting_confirmation());
        let expected = awaited.filter(|node| !read.is_node_unavailable(cx, *node)).count();
        if expected < lacking && !read.fetch_from_uncalled_node(cx) && read.calls.is_complete() {
            return Err(read.no_quorum_error(cx));
        }
        return Ok(false);
    }
    if cfg!(debug_assertions) && !read.is_corruption_recovery() {
        let responded = |node| read.counts_as_replica(node);
        if !read.rules.sloppy {
            assert!(read.quorum.is_met(responded), "a strict read has R replicas");
        } else if read.rules.scope.count == 1 {
            let has_pr = read.quorum.has_enough_primaries(responded);
            assert!(has_pr, "a fallback never satisfies PR");
        }
    }
    Ok(true)
}

/// True if every node that reported a change to a feed has responded. Fails if the awaited one cannot.
fn have_notifiers_responded(cx: &Cx<'_>, read: &ReadCoordinator) -> Result<bool, ErrorBody> {
    let mut notifiers = read.nodes_that_reported_change().iter().copied();
    match notifiers.find(|node| !read.has_responded(*node)) {
        None => Ok(true),
        Some(node) if read.has_node_failed(node) || !cx.cluster.can_reach(node) => {
            Err(read.no_quorum_error(cx))
        }
        Some(_) => Ok(false),
    }
}
