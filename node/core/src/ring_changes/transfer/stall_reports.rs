//! Tells the operator what a transfer that makes no progress is waiting for.

use quorate_ring::Phase;
use quorate_runtime::{
    cluster::Cluster,
    message::ring_change::{StallCause, TransferStall},
};
use quorate_wire::Limit;

use super::{plan::TransferReason, queue::TransferQueue};

/// Describes the cause of a stall, as the end of the sentence "the transfer waits for ...".
pub(crate) fn describe_stall_cause(cluster: &Cluster, stall: TransferStall) -> String {
    let source = cluster.member_name(stall.source);
    match stall.cause {
        StallCause::Limit(Limit::DiskFull) => {
            format!("space on its own disk to store data from {source}. Free some")
        }
        StallCause::Limit(limit) => {
            format!("capacity to store data from {source}: its own limit {limit} is reached")
        }
        StallCause::SourceUnreadable => format!(
            "{source}, which cannot read the requested records. Check the log and the disk of {source}"
        ),
        StallCause::SourceNotReady => {
            format!("{source}, which rejects requests until it has recovered its own data")
        }
        StallCause::SourceBusy => format!("{source}, which has too many concurrent range reads"),
        StallCause::InvalidPage => {
            format!("{source}, which sends corrupt or outdated records. Check the log of {source}")
        }
        StallCause::NoResponse => format!(
            "{source}, which does not respond. Check the load, the disk and the network of {source}"
        ),
        StallCause::OwnDisk => format!("its own disk, which is slow to store data from {source}"),
        StallCause::Throttled => {
            "client requests, which take priority. See quorate ring transfer-share".to_owned()
        }
        StallCause::Unreachable => format!(
            "{source}, which is unreachable. Start it or check the network. If it is permanently lost: \
             quorate ring stage remove {} --dead",
            cluster.node_name(stall.source)
        ),
    }
}

/// Returns a sentence for each of this node's plans that is stalled or cannot begin.
pub(crate) fn describe_stalled_plans(
    cluster: &Cluster,
    queue: &TransferQueue,
    is_rebuilding: bool,
    has_gaps: bool,
) -> Vec<String> {
    let jobs = [
        ("transfer", TransferReason::RingChange, false),
        ("rebuild", TransferReason::Rebuild, is_rebuilding),
        ("refill", TransferReason::Refill, has_gaps),
    ];
    let sentences = jobs.into_iter().filter_map(|(job, reason, is_needed)| {
        let awaited = if is_needed && cluster.config.phase != Phase::Stable {
            "the ring change to end".to_owned()
        } else if let Some(stall) = queue.current_stall(reason, cluster.now.mono) {
            describe_stall_cause(cluster, stall)
        } else if is_needed
            && reason == TransferReason::Rebuild
            && queue.remaining_sources(reason).is_empty()
        {
            "the agreement of a majority of the members".to_owned()
        } else {
            return None;
        };
        Some(format!("the {job} on {} waits for {awaited}", cluster.member_name(cluster.me)))
    });
    sentences.collect()
}
