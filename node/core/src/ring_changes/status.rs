//! Describes the progress of a ring change to an operator.

use quorate_ring::{Change, StagedChanges};
use quorate_runtime::{cluster::Cluster, message::ring_change::RingChangeProgress};
use quorate_wire::{RingStatus, TransferRow};

use crate::ring_changes::{reports::ProgressReports, transfer::stall_reports};

/// The state of the ring, the staged changes, and the progress of every member.
pub(crate) fn ring_status(
    cluster: &Cluster,
    staged: &StagedChanges,
    peers: &ProgressReports,
    own: &RingChangeProgress,
) -> RingStatus {
    let config = &cluster.config;
    let reports = peers.reports_including_own(cluster.me, own);
    let mut nodes = config.members_of_either_ring();
    // Leave out a node that has left the ring and reported that it holds no data: it may be
    // switched off, and nothing waits for it.
    nodes.retain(|node| reports.contains_key(node) || !cluster.is_empty_nonmember(*node));
    // Also omit nodes that are down and take no part in the change.
    nodes.retain(|node| cluster.is_up(*node) || peers.participants().contains(node));
    let rows = nodes.into_iter().map(|node| {
        let report = reports.get(&node).copied().unwrap_or_default();
        TransferRow {
            node: cluster.member_name(node),
            up: cluster.is_up(node),
            adopted: report.epoch == config.epoch.get(),
            done: report.done,
            total: report.total,
            bytes: report.bytes,
            clean: report.is_cleaned_up,
            progress: report.job,
            obstacle: cluster.ring_change_blocker(node),
            unreachable_source: report.unreachable_source.map(|source| cluster.member_name(source)),
            waits_for: report
                .stall
                .map(|cause| stall_reports::describe_stall_cause(cluster, cause)),
        }
    });
    RingStatus {
        epoch: config.epoch.get(),
        state: cluster.config.phase,
        note: describe_last_change(&config.note),
        staged: staged.changes().map(Change::to_cli_arguments).collect(),
        forgotten: false,
        transfers: rows.collect(),
    }
}

/// Returns a configuration's note for an operator. The first note is part of a hash, so it cannot be
/// reworded.
fn describe_last_change(note: &str) -> String {
    if note.starts_with("founded") { "unchanged since the cluster was created" } else { note }
        .to_owned()
}
