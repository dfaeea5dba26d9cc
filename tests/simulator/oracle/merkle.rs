//! P5, W15: a Merkle tree matches its store, and when faults end, the trees of all replicas agree.
//!
//! The expected tree is computed from the synced records with the product's own hash. It is
//! compared only when a node is idle, because a tree follows its store with a delay. The stored tree
//! has no delay: it must match after every crash.

use super::{CheckResult, Violation};
use crate::{oracle::resource_limits::QueueGauge, simulated_node::Process};

pub(crate) const GUARANTEE: &str = "merkle truth (P5, W15)";

/// Returns the first difference between the trees of two replicas; `None` if all agree.
#[must_use]
pub fn disagreement<'a>(processes: impl IntoIterator<Item = &'a Process>) -> Option<String> {
    let processes: Vec<&Process> = processes.into_iter().collect();
    for process in &processes {
        let Some(node) =
            process.machine.as_ref().filter(|node| node.state_view().is_merkle_tree_ready())
        else {
            return Some(format!("{}: its tree is not ready", process.name));
        };
        for pair in node.state_view().peer_sync_reports() {
            let peer = processes.iter().find(|other| other.id == pair.peer);
            let peer = peer.and_then(|other| other.machine.as_ref());
            let theirs = peer.map_or_default(|peer| peer.state_view().peer_sync_reports());
            let theirs = theirs
                .iter()
                .find(|their| their.peer == process.id && their.placement == pair.placement);
            if theirs.map(|their| their.root) != Some(pair.root) {
                let name = &process.name;
                let peer = pair.peer;
                let placement = pair.placement;
                return Some(format!("{name} and {peer} differ for {placement}: {pair:?}"));
            }
        }
    }
    None
}

/// Reports that the Merkle trees of two replicas still differ after the time allowed for recovery.
pub fn trees_differ(detail: &str, at: u64) -> CheckResult {
    Err(Violation::new(GUARANTEE, at, detail.to_owned()))
}

/// Checks that a tree matches its store.
pub fn check_against_store(process: &Process, at: u64) -> CheckResult {
    let Some(node) = &process.machine else {
        return Ok(());
    };
    let Some(objects) = process.disk.objects() else {
        let detail = format!("{}: a record is still unreadable", process.name);
        return Err(Violation::new(GUARANTEE, at, detail));
    };
    match node.state_view().audit_merkle_tree(&objects) {
        None => Ok(()),
        Some(detail) => {
            let detail = format!("{}: {detail}", process.name);
            Err(Violation::new(GUARANTEE, at, detail))
        }
    }
}

/// Checks that the persisted Merkle tree, which a process reads at startup, matches its store.
pub fn check_stored_tree(process: &Process, at: u64) -> CheckResult {
    let (Some(node), Some(objects)) = (&process.machine, process.disk.objects()) else {
        return Ok(());
    };
    let differs = node.state_view().audit_stored_merkle_tree(&objects, process.disk.trees());
    differs.map_or(Ok(()), |detail| {
        let detail = format!("{}, at its start: {detail}", process.name);
        Err(Violation::new(GUARANTEE, at, detail))
    })
}

/// Reports that a Merkle tree did not match its store, although no disk was corrupted.
pub fn mismatch(node: &str, leaves: u64, at: u64) -> CheckResult {
    let detail = format!("{node}: {leaves} leaves did not follow the store");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports that a comparison of Merkle trees does not end.
pub fn comparison_never_finished(process: &Process, at: u64) -> CheckResult {
    let levels: Vec<QueueGauge> = process.gauges().into_iter().filter(is_tree_gauge).collect();
    let detail = format!("{} has been comparing for too long: {levels:?}", process.name);
    Err(Violation::new(GUARANTEE, at, detail))
}

fn is_tree_gauge(level: &QueueGauge) -> bool {
    level.name.starts_with("tree_")
}

/// Returns the ids of the comparisons of Merkle trees that the node leads.
#[must_use]
pub fn comparisons(process: &Process) -> Vec<u64> {
    let node = process.machine.as_ref();
    node.map_or_default(|node| node.state_view().anti_entropy_session_ids())
}

/// Returns whether any anti-entropy session in `begun` is still running, or the node serves a peer's.
#[must_use]
pub fn is_comparing(process: &Process, begun: &[u64]) -> bool {
    let mut levels = process.gauges().into_iter();
    levels.any(|level| is_tree_gauge(&level) && level.name != "tree_sessions" && level.value != 0)
        || comparisons(process).iter().any(|id| begun.contains(id))
}

/// Returns the sizes of a node's tables and queues, except those that are never empty for long: Merkle
/// tree comparisons and GC candidates.
#[must_use]
pub fn foreground_gauges(process: &Process) -> Vec<QueueGauge> {
    let levels = process.gauges().into_iter();
    let is_background = |level: &QueueGauge| is_tree_gauge(level) || level.name.starts_with("gc_");
    levels.filter(|level| !is_background(level)).collect()
}
