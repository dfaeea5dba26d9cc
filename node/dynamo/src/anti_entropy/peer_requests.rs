//! Admits and tracks requests from a peer that has initiated a comparison. `responses` computes the
//! responses.

use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    message::{
        RpcId,
        anti_entropy::{BatchLimits, KeyRange, TreeMessage, TreeReadiness},
    },
};
use quorate_wire::Limit;

use super::{
    AntiEntropy, PENDING_RESPONSES_MAX,
    responses::{self, PendingResponse},
    shared_ranges,
    tree_context::TreesAndSharedRanges,
};
use crate::anti_entropy::merkle::leaf_scan::LeafScanMode;

impl AntiEntropy {
    /// Starts to serve a peer's request that needs the store or the replica.
    pub(super) fn start_response(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        request: TreeMessage,
    ) {
        if self.responses.values().any(|response| (response.from, response.rpc) == (from, id)) {
            // Ignore a retransmission of a request that is still waiting for the disk.
            return;
        }
        if self.responses.len() >= PENDING_RESPONSES_MAX {
            cx.out.emit_event(Event::Rejected { limit: Limit::TreeAnswers });
            return;
        }
        let task = self.new_task_id();
        let trees = TreesAndSharedRanges {
            forest: &mut self.forest,
            sections: &self.sections,
            shared_ranges: &self.shared_ranges,
        };
        let response = match request {
            TreeMessage::AskLeaves { placement, leaves, range, .. } => {
                let mode = LeafScanMode::Keys(
                    cx.limits.subrange_records
                        * shared_ranges::batch_limits(cx.cluster, from).subranges_listed,
                );
                PendingResponse::start_leaf_scan(
                    cx,
                    &trees,
                    (from, id),
                    placement,
                    leaves,
                    range,
                    mode,
                )
            }
            TreeMessage::AskSubranges { placement, leaves, after, ends } => {
                let until = ends.last().cloned().flatten();
                let range = KeyRange { after, until };
                let mode = LeafScanMode::PeerSubranges(ends, cx.limits.subrange_records);
                PendingResponse::start_leaf_scan(
                    cx,
                    &trees,
                    (from, id),
                    placement,
                    leaves,
                    range,
                    mode,
                )
            }
            TreeMessage::Pull { record_keys } => {
                Some(PendingResponse::start_pull_response(cx, from, id, record_keys))
            }
            TreeMessage::Push { records } => {
                Some(PendingResponse::start_push_response(from, id, records))
            }
            TreeMessage::CompareHashes { .. }
            | TreeMessage::Hashes { .. }
            | TreeMessage::Leaves { .. }
            | TreeMessage::Pulled { .. }
            | TreeMessage::Subranges { .. }
            | TreeMessage::Pushed { .. }
            | TreeMessage::AskRoots(_)
            | TreeMessage::Agreed { .. }
            | TreeMessage::Roots(_) => None,
        };
        if let Some(response) = response {
            self.responses.insert(task, response);
            self.advance_response(cx, task);
        }
    }

    pub(super) fn advance_response(&mut self, cx: &mut Cx<'_>, task: u64) {
        if self.responses.get_mut(&task).is_some_and(|response| response.advance(cx, task))
            && let Some(response) = self.responses.remove(&task)
        {
            let to = response.from;
            let rpc = response.rpc;
            responses::send(cx, to, rpc, response.into_message());
        }
    }

    pub(super) fn on_hash_request(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        request: &TreeMessage,
    ) {
        let TreeMessage::CompareHashes { epoch, placement, branches, suspect_leaves } = request
        else {
            return;
        };
        for leaf in suspect_leaves.iter().take(BatchLimits::SAME_SITE_LIMITS.leaves) {
            self.forest.mark_for_check((*leaf).min(self.forest.depth().leaf_count() - 1));
        }
        let readiness = if *epoch != cx.cluster.ring.epoch() {
            TreeReadiness::EpochMismatch
        } else if self.forest.is_trie_comparable(*placement)
            && !self.rebuild.is_rebuild_progressing(cx)
        {
            TreeReadiness::Ready
        } else {
            TreeReadiness::Building
        };
        let trees = TreesAndSharedRanges {
            forest: &mut self.forest,
            sections: &self.sections,
            shared_ranges: &self.shared_ranges,
        };
        let body = if readiness == TreeReadiness::Ready {
            responses::differing_subtrees(&trees, from, *placement, branches)
        } else {
            let differing = Vec::new();
            TreeMessage::Hashes { readiness, differing }
        };
        responses::send(cx, from, id, body);
    }
}
