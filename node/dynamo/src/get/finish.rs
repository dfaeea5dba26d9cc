//! Ends a read: reports its result, or the reason why it has none, to the requester.

use quorate_model::{
    storage::{RecordKey, change_log::state_digest, lost_range::CORRUPTION_ADVICE},
    versions::VersionSet,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::hybrid_clock::cluster_time_unknown_error,
    context::Cx,
    effect::internal_message::{LocalWorkResult, ReadOutcome},
    operation_table::StepOutcome,
};
use quorate_wire::{Cause, ErrorBody, ErrorCode, GetReply, Response};

use super::{
    coordinator_state::{ReadCoordinator, ReadRequester},
    fallback::has_live_value,
};
use crate::interface::client_version::{
    add_conflicts_that_fit_frame, oldest_first, to_version_with_conflicts,
};

impl ReadCoordinator {
    /// Sends the result to the requester.
    pub(super) fn finish(
        &self,
        cx: &mut Cx<'_>,
        mut result: Result<&VersionSet, ErrorBody>,
    ) -> StepOutcome {
        cx.repairs.remove_waiter(self.handle);
        // Hints may have held values that are all deleted or expired after the merge. Fallbacks
        // alone cannot prove that the key has no value.
        let is_empty = |merged: &&VersionSet| !has_live_value(cx, merged);
        if self.cannot_prove_absence() && result.as_ref().is_ok_and(is_empty) {
            result = Err(self.no_value_on_fallbacks_error(cx));
        }
        match &self.requester {
            ReadRequester::Recovery => {}
            ReadRequester::ParentOp { parent, reserved_bytes } => {
                cx.release_memory(*reserved_bytes);
                let outcome = match result {
                    Ok(version_set) => ReadOutcome::Quorum(version_set.clone(), self.gc_epoch),
                    Err(error) => {
                        ReadOutcome::Failed(error, Some((self.merge_full_records(), self.gc_epoch)))
                    }
                };
                cx.out.notify_operation(*parent, LocalWorkResult::Read(outcome));
            }
            ReadRequester::Client { origin, .. } => {
                let response = result.and_then(|merged| self.build_response(cx, merged));
                cx.reply(*origin, response.map_or_else(Response::Error, Response::Got));
            }
        }
        StepOutcome::Finished
    }

    fn build_response(&self, cx: &Cx<'_>, merged: &VersionSet) -> Result<GetReply, ErrorBody> {
        // A feed still shows expired values, and reports their later removal as a separate change.
        let now_ms = if self.nodes_that_reported_change().is_empty() {
            cx.now_for_expiry_check(merged).ok_or_else(cluster_time_unknown_error)?
        } else {
            0
        };
        let mut response = to_get_response_at_time(cx, &self.record_key, merged, now_ms);
        if self.rules.all_conflicts {
            add_conflicts_that_fit_frame(merged, &mut response.siblings);
        }
        Ok(GetReply {
            digest: feed_dedup_digest(self.nodes_that_reported_change(), &self.record_key, merged),
            contacted: u8::try_from(self.calls.called_nodes().count()).unwrap_or(u8::MAX),
            responded: u8::try_from(self.quorum_response_count()).unwrap_or(u8::MAX),
            fallbacks: u8::try_from(self.fallback_response_count()).unwrap_or(u8::MAX),
            replicas: cx.cluster.site_replicas_if_above_default(self.record_key.bucket),
            ..response
        })
    }

    /// Returns the error for a read that has gathered too few usable responses.
    pub(super) fn no_quorum_error(&self, cx: &Cx<'_>) -> ErrorBody {
        if self.responses_still_needed(cx) == 0 {
            // A quorum responded, but lacks versions that the client has seen, or sent only digests.
            if self.session_version_vector().is_some_and(|seen| !seen.is_empty()) {
                return self.older_than_session_error(cx);
            }
            let key = &self.record_key;
            let message = format!("no replica sent the value of key {key} in time. Try again");
            return ErrorBody::new(ErrorCode::Unavailable, message);
        }
        if self.fallback_response_count() > 0 && self.needs_value_from_fallback() {
            return self.no_value_on_fallbacks_error(cx);
        }
        let failed = |node: &MemberId| self.calls.was_called(*node) || !cx.cluster.can_reach(*node);
        let others = self.quorum.missing_voters(|node| self.counts_for_quorum(node)).filter(failed);
        let (cause, advice) = if self.saw_corruption {
            (None, CORRUPTION_ADVICE)
        } else {
            (Some(Cause::ReadQuorum), "Try again, or ask for fewer with a lower r")
        };
        let message = format!(
            "{} of {} replicas of key {} responded in time, r={} needed (no usable response from \
             {})",
            self.replica_response_count(),
            self.quorum.owners().len(),
            self.record_key,
            self.quorum.votes_needed(),
            cx.cluster.node_names(others).join(", ")
        );
        let error = ErrorBody::new(ErrorCode::Unavailable, message).with_advice(advice);
        ErrorBody { cause, ..error }
    }
}

/// Builds the client's response from the version set of an eventually consistent key.
pub fn to_get_response(
    cx: &Cx<'_>,
    key: &RecordKey,
    state: &VersionSet,
) -> Result<GetReply, ErrorBody> {
    Ok(to_get_response_at_time(
        cx,
        key,
        state,
        cx.now_for_expiry_check(state).ok_or_else(cluster_time_unknown_error)?,
    ))
}

fn to_get_response_at_time(
    cx: &Cx<'_>,
    key: &RecordKey,
    state: &VersionSet,
    now_ms: u64,
) -> GetReply {
    let state = state.state_visible_at(now_ms);
    let live = state.visible_values(now_ms);
    let cluster = cx.cluster;
    let seal =
        || cluster.context_key.encode_with_mac(cluster.id, key, &state.context_at_time(now_ms));
    GetReply {
        siblings: oldest_first(live, |dot, sibling| {
            to_version_with_conflicts(&state, dot, sibling, true)
        }),
        context: (!state.version_vector().is_empty()).then(seal),
        ..GetReply::default()
    }
}

/// Returns the digest by which a feed deduplicates this state. `None` if it has none, or for other reads.
pub fn feed_dedup_digest(
    notifiers: &[MemberId],
    key: &RecordKey,
    state: &VersionSet,
) -> Option<u64> {
    notifiers.first().map(|_| state_digest(key, Some(state))).filter(|digest| *digest != 0)
}
