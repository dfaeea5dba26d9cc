//! Confirmed reads, in which a replica neither reads nor sends a record that the coordinator has too.
//!
//! The coordinator knows the hash of its own record without reading it, so it names that hash in its requests
//! while it reads its disk. A replica with the same hash responds with `NotModified`. That response counts
//! once the coordinator has a record with this hash in hand, normally its own.
//!
//! If the local record turns out to be different, corrupt or slow to read, the coordinator asks the replicas
//! that have confirmed it again, this time without a hash.

use std::sync::Arc;

use quorate_model::quorum::Nodes;
use quorate_ring::MemberId;
use quorate_runtime::{context::Cx, message::RecordHash, replica::StoredRecord};
use quorate_wire::ErrorBody;

use super::{
    coordinator_state::{ExpectedRecord, ReadCoordinator},
    replica_call::{FetchResult, FetchedCopy},
};

impl ReadCoordinator {
    /// Chooses the hash for a round of requests to `nodes`.
    pub(super) fn expect_local_record(&mut self, cx: &Cx<'_>, nodes: &[MemberId]) {
        let me = cx.cluster.me;
        let is_useful = nodes.len() > 1 && nodes.contains(&me) && !self.is_corruption_recovery();
        let hash = is_useful.then(|| cx.replica.expected_record_hash(&self.record_key)).flatten();
        let awaited_until = self.hedge_deadline(cx, me);
        self.expected = hash.map(|hash| ExpectedRecord { hash, awaited_until });
    }

    /// Returns the hash that a request may name now.
    pub(super) fn hash_to_confirm(&self, cx: &Cx<'_>) -> Option<RecordHash> {
        let is_usable = self.awaits_local_record(cx) || self.confirmed_record(cx).is_some();
        self.expected.filter(|_| is_usable).map(|expected| expected.hash)
    }

    /// Handles a replica's `NotModified`. Returns `None` if the replica stays pending.
    pub(super) fn on_confirmed(
        &mut self,
        cx: &mut Cx<'_>,
        node: MemberId,
        counts: bool,
    ) -> Option<FetchResult> {
        if let Some(stored) = self.confirmed_record(cx) {
            return Some(FetchResult::Copy { copy: FetchedCopy::Full(Arc::clone(stored)), counts });
        }
        if self.awaits_local_record(cx) {
            return Some(FetchResult::Confirmed { counts });
        }
        self.fetch_from(cx, node, !self.has_full_record());
        None
    }

    /// Turns each waiting confirmation into a copy if the record has arrived, or asks its replica again if
    /// the record is no longer expected.
    pub(super) fn resolve_confirmations(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        for node in self.nodes_with_waiting_confirmation().collect::<Nodes>() {
            if let Some(&FetchResult::Confirmed { counts }) = self.calls.response(node)
                && let Some(result) = self.on_confirmed(cx, node, counts)
            {
                self.record_response(cx, node, result)?;
            }
        }
        Ok(())
    }

    /// Makes sure that no confirmation waits from now on, because only the first phase resolves them.
    pub(super) fn stop_awaiting_local_record(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        if let Some(expected) = &mut self.expected {
            expected.awaited_until = None;
        }
        self.resolve_confirmations(cx)
    }

    pub(super) fn nodes_with_waiting_confirmation(&self) -> impl Iterator<Item = MemberId> {
        let responses = self.calls.responses();
        let waiting =
            responses.filter(|(_, result)| matches!(result, FetchResult::Confirmed { .. }));
        waiting.map(|(node, _)| node)
    }

    fn awaits_local_record(&self, cx: &Cx<'_>) -> bool {
        let now = cx.now.mono;
        let me = cx.cluster.me;
        self.expected.is_some_and(|expected| Some(now) < expected.awaited_until)
            && !self.calls.has_responded(me)
            && !self.timers.are_replicas_overdue(now)
    }

    /// Returns a record among the responses that has the expected hash.
    fn confirmed_record(&self, cx: &Cx<'_>) -> Option<&Arc<StoredRecord>> {
        let hash = self.expected?.hash;
        self.full_records()
            .find(|stored| cx.replica.hash_of_record(&self.record_key, stored) == hash)
    }
}
