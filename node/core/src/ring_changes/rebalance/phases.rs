//! Decides when a ring change enters its next phase.
//!
//! A member that sees all participants complete a phase proposes the next one. The first voter that is up
//! goes first.

use std::time::Duration;

use quorate_model::storage::data_dir_identity::member_incarnations::IncarnationTable;
use quorate_ring::{ConfigVoter, NodeUuid, Phase};
use quorate_runtime::context::Cx;

use crate::{
    agreement::{ConfigAgreement, strong_version_floors::raise_version_floors},
    ring_changes::{reports::ProgressReports, transfer::queue::PlanProgress},
};

/// Proposes the next phase of the ring change once every participant has completed the current one.
pub(crate) fn propose_next_phase(
    cx: &mut Cx<'_>,
    agreement: &mut ConfigAgreement,
    announced: &IncarnationTable,
    reports: &ProgressReports,
    own: PlanProgress,
) {
    let config = &cx.cluster.config;
    if config.phase == Phase::Stable || agreement.is_proposing() {
        return;
    }
    let replaced = joiners_with_replaced_data_dir(cx, reports);
    if replaced.is_empty() && !is_phase_done(cx, reports, own) {
        return agreement.reset_proposal_delay();
    }
    if !agreement.is_turn_to_propose(cx, Duration::ZERO) {
        return;
    }
    let uuid = |node| reports.directory_uuid_of(cx, announced, node);
    // An old owner may have lost its disk without this node's knowledge, so that the new owners lack its
    // versions. They assign versions from `Switched` on. The end of the change raises the floors again,
    // because a stored switch may date from release 0.5.0, which did not.
    let next = if !replaced.is_empty() {
        config.with_data_dir_ids(&replaced, config.note.clone())
    } else if config.phase == Phase::Moving {
        raise_version_floors(cx, config.switch_reads_to_new_ring(uuid))
    } else {
        raise_version_floors(cx, config.complete_ring_change(uuid))
    };
    agreement.propose(cx, &next, None);
}

/// True if every participant has adopted the current phase, and has pulled its new ranges. A member that is
/// being rebuilt must report like any other, but the change does not wait for its rebuild.
fn is_phase_done(cx: &Cx<'_>, reports: &ProgressReports, own: PlanProgress) -> bool {
    let needs_no_data = cx.cluster.config.phase != Phase::Moving;
    reports.participants().iter().all(|node| {
        if *node == cx.cluster.me {
            return needs_no_data || own.done == own.total;
        }
        let report = reports.latest_report_from(*node);
        report.is_some_and(|report| needs_no_data || report.done == report.total)
    })
}

/// Returns the joining members whose data directory was replaced during the ring change.
///
/// The lost directory may have cast a Paxos vote for a write that reached the old owners only after the
/// new directory had copied their records. So the new directory is recorded in a configuration of its
/// own, which invalidates all open Paxos rounds and restarts the transfers.
fn joiners_with_replaced_data_dir(cx: &Cx<'_>, reports: &ProgressReports) -> Vec<ConfigVoter> {
    let config = &cx.cluster.config;
    let all = config.joining_or_leaving.iter();
    let joining = all.filter(|named| {
        config.phase == Phase::Moving
            && config.voter_data_dir_id(named.node).is_none()
            && !config.dead.contains(&named.node)
    });
    let replaced = |named: &ConfigVoter| {
        let uuid = if named.node == cx.cluster.me {
            cx.replica.data_dir_identity().uuid
        } else {
            NodeUuid::new(reports.latest_report_from(named.node)?.uuid)
        };
        (uuid != named.uuid).then_some(ConfigVoter { uuid, ..*named })
    };
    joining.filter_map(replaced).collect()
}
