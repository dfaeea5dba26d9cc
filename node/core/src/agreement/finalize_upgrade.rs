//! Finalizes a rolling upgrade, which raises the cluster version.
//!
//! 1. Every node reports its release. If one is older or unresponsive, the request fails without any change.
//! 2. Every node durably raises the version of its data directory, which older releases then reject.
//! 3. The members agree on the new version (`config_change`), which enables the new formats.
//!
//! A node could be rolled back just after step 1, so only step 2 proves that no older release will see a new
//! format. Every step is idempotent, so repeating the request through any node completes an interrupted one.
//!
//! A cluster below [`ClusterVersion::OLDEST`] takes only step 3, and needs no request. The server starts its
//! nodes only once all members run this release, which cannot write that cluster's formats.

use std::{collections::BTreeSet, time::Duration};

use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, ClusterVersion, MemberId};
use quorate_runtime::{
    context::{Cx, Origin},
    message::rpc::{AskStatus, RaiseDataDirVersion},
    operation_table::{Input, Operation, StepOutcome},
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    ErrorBody, ErrorCode, MaintenanceReply, Response, upgrade::check_no_older_release,
};

use super::{
    ConfigAgreement,
    config_change::{ConfigChange, ConfigChangeOp, ConfigChangeReply, serving_nodes},
};
use crate::admin::status::{has_left_ring, recently_departed};

const RETRY_ADVICE: &str =
    "Do not roll any node back. Repeat `quorate cluster finalize` when all nodes are up";

/// Checks every node's release, and then has each node raise the version of its data directory.
#[derive(Debug)]
struct FinalizeOp {
    origin: Origin,
    deadline: Instant,
    releases: ScatterGather<AskStatus>,
    raise_calls: ScatterGather<RaiseDataDirVersion>,
}

/// Starts to finalize the upgrade, or responds immediately if it is already finalized.
pub(crate) fn begin(cx: &mut Cx<'_>, origin: Origin, timeout_ms: u32) {
    if cx.cluster.cluster_format_version() == ClusterVersion::NEWEST {
        let reply = MaintenanceReply::Finalize(cx.cluster.cluster_format_version());
        return cx.reply(origin, Response::Maintenance(reply));
    }
    let handle = cx.out.new_op_handle();
    let mut op = FinalizeOp {
        origin,
        deadline: cx.cluster.request_deadline(timeout_ms),
        releases: ScatterGather::new(handle),
        raise_calls: ScatterGather::new_with_separate_rpc_ids(handle),
    };
    op.releases.call_all(cx, required_nodes(cx), &AskStatus);
    op.releases
        .start_resend_timer(cx, ResendTimer::fixed_interval(cx.limits.replica_timeout_max / 2));
    cx.spawn(handle, op);
}

/// Proposes the newest cluster version, if this release does not support the present one.
pub(crate) fn propose_if_version_is_too_old(cx: &mut Cx<'_>, agreement: &mut ConfigAgreement) {
    let config = &cx.cluster.config;
    if config.check_upgrade_finalized().is_err()
        && config.voter_data_dir_id(cx.cluster.me).is_some()
        && !agreement.is_proposing()
        && agreement.is_turn_to_propose(cx, Duration::ZERO)
    {
        let next = config.with_cluster_version(ClusterVersion::NEWEST);
        agreement.propose(cx, &next, None);
    }
}

/// Returns the nodes that must take part. Former members that are down are exempt: they may never return.
fn required_nodes(cx: &Cx<'_>) -> BTreeSet<MemberId> {
    let mut nodes = serving_nodes(cx);
    nodes.retain(|node| cx.cluster.is_up(*node) || !has_left_ring(cx.cluster, *node));
    let former = recently_departed(cx.cluster).map(|member| member.id);
    nodes.extend(former.filter(|node| cx.cluster.is_up(*node)));
    nodes
}

/// Returns the configuration with the new cluster version. Fails if a node not in `raised` has joined.
pub(super) fn plan_finalized_config(
    cx: &Cx<'_>,
    raised: &BTreeSet<MemberId>,
) -> Result<(ClusterConfig, ConfigChangeReply), ErrorBody> {
    let missing = cx.cluster.node_names(required_nodes(cx).difference(raised).copied());
    if !missing.is_empty() {
        let message = format!(
            "finalizing has begun, but {} joined meanwhile. {RETRY_ADVICE}",
            missing.join(", ")
        );
        return Err(ErrorBody::new(ErrorCode::UnknownOutcome, message));
    }
    let config = cx.cluster.config.with_cluster_version(ClusterVersion::NEWEST);
    Ok((config, ConfigChangeReply::Version))
}

impl FinalizeOp {
    fn check_node_releases(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if cx.now.mono < self.deadline
            && self.releases.pending_nodes().any(|node| cx.cluster.is_up(node))
        {
            return self.next_wakeup();
        }
        if let Err(error) =
            check_no_older_release(self.releases.responses().map(|(_, status)| status))
        {
            return cx.finish_with_error(self.origin, error);
        }
        if !self.releases.is_complete() {
            let message = format!(
                "cannot finalize the upgrade: no response from {}; nothing was changed. Start every node \
                 with the new release, or remove those that are lost (quorate ring stage remove NODE --dead)",
                cx.cluster.node_names(self.releases.pending_nodes()).join(", ")
            );
            return cx
                .finish_with_error(self.origin, ErrorBody::new(ErrorCode::Unavailable, message));
        }
        self.raise_calls.call_all(
            cx,
            self.releases.called_nodes(),
            &RaiseDataDirVersion(ClusterVersion::NEWEST),
        );
        self.next_wakeup()
    }

    fn check_data_dirs_upgraded(&self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.raise_calls.is_complete() {
            let handle = cx.out.new_op_handle();
            let raised = self.raise_calls.called_nodes().collect();
            let op = ConfigChangeOp::new(
                handle,
                self.origin,
                ConfigChange::Version { raised },
                self.deadline,
            );
            cx.spawn(handle, op);
            return StepOutcome::Finished;
        }
        if cx.now.mono < self.deadline {
            return self.next_wakeup();
        }
        let unconfirmed = cx.cluster.node_names(self.raise_calls.pending_nodes()).join(", ");
        let message =
            format!("finalizing has begun, but was not confirmed by {unconfirmed}. {RETRY_ADVICE}");
        cx.finish_with_error(self.origin, ErrorBody::new(ErrorCode::UnknownOutcome, message))
    }
}

impl Operation for FinalizeOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        let is_raising = self.releases.is_complete();
        match input {
            Input::Reply(reply) if is_raising => {
                self.raise_calls.unpack_and_record_reply(cx, reply);
            }
            Input::Reply(reply) => self.releases.unpack_and_record_reply(cx, reply),
            Input::Timeout => {
                if self.releases.back_off_if_due(cx) {
                    self.releases.resend(cx);
                    self.raise_calls.resend(cx);
                }
            }
            Input::Notice(_) | Input::Cancel | Input::ConfigChanged | Input::GcEpochRaised => {
                return self.next_wakeup();
            }
        }
        if is_raising { self.check_data_dirs_upgraded(cx) } else { self.check_node_releases(cx) }
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.releases.next_wakeup(self.deadline)
    }
}
