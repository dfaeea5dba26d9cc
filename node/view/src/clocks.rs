//! Works out whether the members' clocks can confirm cluster time, by the rule that each node applies.
//!
//! Running nodes hide wrong clocks, because they extrapolate the last confirmed time. So the question is
//! always what a node would find if it started now. The health model asks it about the present state, and
//! `cluster check` about the states during and after a stop.

use quorate_ring::Member;
use quorate_runtime::cluster::{
    AUTONOMOUS_SITE_MEMBERS_MIN,
    hybrid_clock::{CLOCK_AGREEMENT_TOLERANCE_MS, clocks_confirm_time},
};
use quorate_wire::{NodeStatus, by_node::ClusterReport};

use super::availability::UsableNodes;

/// Clocks that are all closer than this to their median agree with each other.
const OFFSET_WARNING_MS: u64 = CLOCK_AGREEMENT_TOLERANCE_MS / 2;

/// Describes a node's clock if it is far enough from the others to need attention.
pub fn describe_clock_offset(node: &NodeStatus) -> Option<String> {
    let offset_ms = node.clock_offset_ms.filter(|ms| ms.unsigned_abs() >= OFFSET_WARNING_MS)?;
    let tenths = (offset_ms.unsigned_abs() + 50) / 100;
    let direction = if offset_ms < 0 { "behind" } else { "ahead of" };
    let (name, seconds, tenth) = (&node.name, tenths / 10, tenths % 10);
    Some(format!("the clock of {name} is {seconds}.{tenth} s {direction} the median of all clocks"))
}

/// Returns whether the running nodes among `members`, the first shards of nodes, confirm a time; `None` if
/// they are no majority. An unknown clock counts as correct.
fn running_clocks_agree<'a>(
    members: impl Iterator<Item = &'a Member>,
    status: &ClusterReport,
    nodes: &UsableNodes<'_>,
) -> Option<bool> {
    let (stopped, running): (Vec<_>, Vec<_>) =
        members.partition(|node| !nodes.is_whole_node_available(&node.name));
    let offset_ms = |member: &&Member| {
        let row = status.nodes.iter().find(|node| node.name == member.name);
        row.and_then(|row| row.clock_offset_ms).unwrap_or(0)
    };
    let mut offsets: Vec<i64> = running.iter().map(offset_ms).collect();
    offsets.sort_unstable();
    (running.len() > stopped.len())
        .then(|| clocks_confirm_time(running.len(), stopped.len(), |position| offsets[position]))
}

/// True if a majority of all members is running, but their clocks confirm no time.
pub(super) fn clocks_disagree(status: &ClusterReport, nodes: &UsableNodes<'_>) -> bool {
    running_clocks_agree(nodes.ring.nodes(), status, nodes) == Some(false)
}

/// True if a node that starts in one of the surviving sites would reach enough of `nodes` to confirm cluster
/// time, but their clocks would prevent it.
pub fn clocks_prevent_confirmation(status: &ClusterReport, nodes: &UsableNodes<'_>) -> bool {
    let ring = nodes.ring;
    let in_cluster = running_clocks_agree(ring.nodes(), status, nodes);
    nodes.surviving_sites().into_iter().any(|site| {
        let local = ring.nodes().filter(|node| node.site == site);
        let is_autonomous = local.clone().count() >= AUTONOMOUS_SITE_MEMBERS_MIN;
        let in_site = running_clocks_agree(local, status, nodes);
        // One confirmation is enough, and `Some(true)` is the greatest value.
        in_cluster.max(in_site.filter(|_| is_autonomous)) == Some(false)
    })
}

#[cfg(test)]
mod tests {
    use quorate_ring::{PartitionCount, Ring, ShardCount};
    use quorate_wire::{ClusterStatus, NodeState};

    use super::*;

    /// Takes the offsets of each site's clocks in seconds, and stops the first `down` nodes.
    fn is_prevented(sites: &[&[i64]], down: usize) -> bool {
        let (mut members, mut status) = (Vec::new(), ClusterStatus::default());
        for (site, offsets) in sites.iter().enumerate() {
            for seconds in *offsets {
                let name = format!("n{}", members.len());
                let member = Member::new(&name, "127.0.0.1:1", "z", 1).unwrap();
                members.push(Member { site: format!("s{site}"), ..member });
                status.nodes.push(NodeStatus {
                    name,
                    state: NodeState::Up,
                    version: Some(String::new()),
                    clock_offset_ms: Some(seconds * 1_000),
                    ..NodeStatus::default()
                });
            }
        }
        let status = ClusterReport::new(status, None);
        let down: Vec<String> = (0..down).map(|at| format!("n{at}")).collect();
        let [plain, sharded] = [1, 4].map(|shards| {
            let (shards, partitions) =
                (ShardCount::new(shards).unwrap(), PartitionCount::new(64).unwrap());
            let ring =
                Ring::initial_with_shards(members.clone(), shards, partitions, 1, 3).unwrap();
            clocks_prevent_confirmation(&status, &UsableNodes::new(&ring, &status, &down))
        });
        assert_eq!(plain, sharded, "the shards of a node have one clock");
        plain
    }

    #[test]
    fn one_wrong_clock_of_three_matters_only_if_another_node_stops() {
        assert!(!is_prevented(&[&[0, 0, 5]], 0));
        assert!(is_prevented(&[&[0, 0, 5]], 1));
        assert!(!is_prevented(&[&[5, 0, 0]], 1));
        assert!(is_prevented(&[&[0, 0, 5, 5]], 0));
    }

    #[test]
    fn lack_of_majority_is_not_blamed_on_clocks() {
        assert!(!is_prevented(&[&[0, 0]], 1));
        assert!(!is_prevented(&[&[0, 0, 0], &[0, 0, 0]], 3));
    }

    #[test]
    fn only_site_of_three_confirms_its_own_time() {
        assert!(!is_prevented(&[&[0, 0, 0], &[5, 5, 5]], 1));
        assert!(is_prevented(&[&[0, 0], &[5, 5]], 0));
        assert!(is_prevented(&[&[0, 0, 0], &[0, 0, 5]], 4));
    }
}
