//! Ensures that a read returns nothing older than what the client's session has already seen.

use quorate_model::{
    quorum::Quorum,
    versions::{Actor, VersionVector},
};
use quorate_runtime::context::Cx;
use quorate_wire::{ErrorBody, ErrorCode};

use super::coordinator_state::{ReadCoordinator, ReadRequester};

impl ReadCoordinator {
    /// Returns the versions of the key that the client's session has already seen.
    pub(super) const fn session_version_vector(&self) -> Option<&VersionVector> {
        match &self.requester {
            ReadRequester::Client { seen, .. } => Some(seen),
            ReadRequester::ParentOp { .. } | ReadRequester::Recovery => None,
        }
    }

    /// Checks that the responses include every version that the session has seen. If not, reads all other
    /// replicas in all sites, and fails with `stale` if they lack the versions too. Returns true if the
    /// read can proceed, and false if it must wait for those replicas.
    ///
    /// Once all replicas have responded, missing versions are acceptable in two cases: no replica has the
    /// key, because its tombstone was purged; or compaction has removed their version vector entries.
    pub(super) fn ensure_not_older_than_session(
        &mut self,
        cx: &mut Cx<'_>,
    ) -> Result<bool, ErrorBody> {
        let Some(seen) = self.session_version_vector().filter(|seen| !seen.is_empty()).cloned()
        else {
            return Ok(true);
        };
        let mut found = VersionVector::new();
        let mut is_compacted = false;
        for versions in self.fetched_version_sets() {
            found.join(versions.version_vector());
            is_compacted |= versions.mode_behavior().vector_may_omit_nodes();
        }
        if found.dominates(&seen) {
            return Ok(true);
        }
        while self.fetch_from_uncalled_node(cx) {}
        let owners = cx.cluster.owners(&self.record_key);
        for node in cx.reachable_by_latency(&owners) {
            if !self.calls.was_called(node) {
                self.fetch_from(cx, node, !self.has_full_record());
            }
        }
        if !self.calls.is_complete() {
            return Ok(false);
        }
        let is_covered = |(actor, n): (Actor, u64)| {
            let is_gone = is_compacted && found.get(actor) == 0 || actor.is_placeholder();
            n <= found.get(actor)
                || actor.epoch < found.newest_entry_of_node(actor.uuid).0
                || is_gone
        };
        let all = Quorum::requiring_all(owners).is_met(|node| self.counts_as_replica(node));
        if all && (found.is_empty() || seen.iter().all(is_covered)) {
            return Ok(true);
        }
        Err(self.older_than_session_error(cx))
    }

    pub(super) fn older_than_session_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let owners = Quorum::requiring_all(cx.cluster.owners(&self.record_key));
        let unresponsive = owners.missing_voters(|node| self.has_responded(node));
        let message = format!(
            "{} of {} replicas of key {} responded, but none has every version that this session \
             has seen (no response from: {}). Try again when those nodes are back",
            self.quorum_response_count(),
            owners.owners().len(),
            &self.record_key,
            cx.cluster.node_names(unresponsive).join(", "),
        );
        ErrorBody::new(ErrorCode::Stale, message)
    }
}
