//! Ensures that a read returns nothing older than what the client's session has already seen.
//!
//! If all replicas lack a version, either garbage collection has removed it, or it exists only in hints. The
//! replicas cannot tell which, and hints have no maximum age. So the read asks the nodes that may hold such a
//! hint ([`HintSearch`]). If none does, it reads the replicas again, because a hint may have been delivered
//! meanwhile.

use quorate_model::{
    quorum::Quorum,
    storage::format,
    versions::{Actor, VersionVector},
};
use quorate_ring::MemberId;
use quorate_runtime::{context::Cx, operation_table::Reply};
use quorate_wire::{ErrorBody, ErrorCode};

use super::{
    coordinator_state::{ReadCoordinator, ReadRequester},
    gather::Gathered,
    replica_call::{FetchResult, ReadResponse},
};

/// A read that checks whether any hint holds the session's versions that all replicas lack.
#[derive(Debug)]
pub(super) struct HintSearch {
    missing: Vec<(Actor, u64)>,
}

impl HintSearch {
    /// Asks the key's owners and fallbacks in all sites for their hints. Fails if one is unreachable.
    pub(super) fn start(
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
        missing: Vec<(Actor, u64)>,
    ) -> Result<Self, ErrorBody> {
        let nodes = cx.cluster.possible_hint_holders(&read.record_key);
        let unreachable = nodes.iter().copied().find(|node| !cx.cluster.can_reach(*node));
        if let Some(node) = unreachable.or_else(|| cx.cluster.nonmember_with_data()) {
            return Err(read.undelivered_write_error(cx, [node]));
        }
        read.calls.begin_next_round();
        read.counted_as_fallbacks.clone_from(&nodes);
        for node in nodes {
            read.fetch_from(cx, node, true);
        }
        Ok(Self { missing })
    }

    /// Records a node's response. Fails if the node may hold a missing version.
    pub(super) fn on_reply(
        &self,
        cx: &mut Cx<'_>,
        read: &mut ReadCoordinator,
        reply: Reply,
    ) -> Result<(), ErrorBody> {
        let Some((node, ReadResponse::Hints(stored))) = read.calls.unpack_awaited_reply(cx, reply)
        else {
            return Ok(());
        };
        let lacks_all =
            |vector: &VersionVector| self.missing.iter().all(|(actor, n)| vector.get(*actor) < *n);
        let mut hints = stored.hints.iter().map(|(_, hint)| format::decode(&read.record_key, hint));
        let is_ruled_out = stored.complete
            && hints
                .all(|hint| hint.is_ok_and(|hint| lacks_all(hint.version_set.version_vector())));
        if !is_ruled_out {
            return Err(read.undelivered_write_error(cx, [node]));
        }
        read.calls.record_response(node, FetchResult::Failed);
        Ok(())
    }
}

impl ReadCoordinator {
    /// Returns the versions of the key that the client's session has already seen.
    pub(super) const fn session_version_vector(&self) -> Option<&VersionVector> {
        match &self.requester {
            ReadRequester::Client { seen, .. } => Some(seen),
            ReadRequester::ParentOp { .. } | ReadRequester::Recovery => None,
        }
    }

    /// Checks that the responses include every version that the session has seen. If not, reads all other
    /// replicas in all sites, and fails with `stale` if they lack the versions too. Returns `None` if the
    /// read can proceed, or else what it must wait for.
    ///
    /// Once all replicas have responded and hints are ruled out, missing versions are acceptable in two
    /// cases: no replica has the key, because its tombstone was purged; or compaction has removed their
    /// version vector entries.
    pub(super) fn ensure_not_older_than_session(
        &mut self,
        cx: &mut Cx<'_>,
    ) -> Result<Option<Gathered>, ErrorBody> {
        let Some(seen) = self.session_version_vector().filter(|seen| !seen.is_empty()).cloned()
        else {
            return Ok(None);
        };
        let mut found = VersionVector::new();
        let mut is_compacted = false;
        let mut last_compacted = Vec::new();
        for versions in self.fetched_version_sets() {
            found.join(versions.version_vector());
            is_compacted |= versions.mode_behavior().vector_may_omit_nodes();
            last_compacted
                .extend(versions.counter().iter().flat_map(|it| it.base.actors.iter().copied()));
        }
        if found.dominates(&seen) {
            return Ok(None);
        }
        while self.fetch_from_uncalled_node(cx) {}
        let owners = cx.cluster.owners(&self.record_key);
        for node in cx.reachable_by_latency(&owners) {
            if !self.calls.was_called(node) {
                self.fetch_from(cx, node, !self.has_full_record());
            }
        }
        if !self.calls.is_complete() {
            return Ok(Some(Gathered::Incomplete));
        }
        let is_covered = |(actor, n): (Actor, u64)| {
            let is_gone = is_compacted && found.get(actor) == 0 || actor.is_placeholder();
            n <= found.get(actor)
                || actor.epoch < found.newest_entry_of_node(actor.uuid).0
                || is_gone
        };
        let all = Quorum::requiring_all(owners).is_met(|node| self.counts_as_replica(node));
        if all && (found.is_empty() || seen.iter().all(is_covered)) {
            // The compaction of a counter has already ruled out hints for the subtotals that it names.
            let may_be_hinted = |(actor, n): &(Actor, u64)| {
                found.get(*actor) < *n && !actor.is_placeholder() && !last_compacted.contains(actor)
            };
            let missing: Vec<_> = seen.iter().filter(may_be_hinted).collect();
            let must_search = !(self.has_ruled_out_hints || missing.is_empty());
            return Ok(must_search.then_some(Gathered::MissingOnReplicas(missing)));
        }
        Err(self.older_than_session_error(cx))
    }

    /// Returns the error for a session's version that no replica has, but that one of `nodes` may hold.
    pub(super) fn undelivered_write_error(
        &self,
        cx: &Cx<'_>,
        nodes: impl IntoIterator<Item = MemberId>,
    ) -> ErrorBody {
        let message = format!(
            "no replica of key {} has every version that this session has seen, and {} may still \
             have to deliver one. Try again later, or read without the session",
            self.record_key,
            cx.cluster.node_names(nodes).join(" or "),
        );
        ErrorBody::new(ErrorCode::Stale, message)
    }

    pub(super) fn older_than_session_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let owners = Quorum::requiring_all(cx.cluster.owners(&self.record_key));
        let unresponsive = owners.missing_voters(|node| self.has_responded(node));
        let message = format!(
            "{} of {} replicas of key {} responded, but none has every version that this session \
             has seen (no response from: {}). Try again when those nodes are back",
            self.quorum_response_count(),
            owners.owners().len(),
            self.record_key,
            cx.cluster.node_names(unresponsive).join(", "),
        );
        ErrorBody::new(ErrorCode::Stale, message)
    }
}
