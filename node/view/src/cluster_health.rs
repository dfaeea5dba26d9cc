//! The health model: derives the conditions of a cluster from its status, ring and buckets.
//!
//! `cluster status`, the dashboard and the metrics only present the result. The first two pass in a status
//! for which all nodes were polled. The metrics pass in what one node knows, so that a scrape never waits for
//! a peer.

#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use quorate_ring::{MemberId, Phase, Ring};
use quorate_wire::{
    BucketInfo, ConditionKind, ConnectCause, GcBlocker, NodeState, NodeStatus, RingStatus,
    by_node::{ClusterReport, NodeReport, ShardReport},
    upgrade::UpgradeState,
};
use schemars::JsonSchema;
use serde::Serialize;

use self::Severity::{Critical, Info, Warning};
use super::{
    availability::{
        UnavailableOperation, UsableNodes, blocked_shards, is_down_or_unresponsive,
        members_without_connection, unavailable_operations,
    },
    clocks::{clocks_disagree, describe_clock_offset},
    health::{is_informational, ring_change_stall_reasons},
    text_formats::format_duration,
};

const LISTED_NAMES_MAX: usize = 12;

/// How urgent a condition is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Requests fail, or a running node cannot serve.
    Critical,
    /// The cluster copes, but needs an operator.
    Warning,
    /// Nothing is wrong, or a procedure awaits its next step.
    Info,
}

impl Severity {
    /// The name in lower case.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Info => "info",
        }
    }
}

/// Something about a cluster or one of its nodes that an operator should know.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Condition {
    /// The name of the condition, as in the metric `quorate_health_condition`.
    pub kind: &'static str,
    /// How urgent it is.
    pub severity: Severity,
    /// The affected node; null for the cluster as a whole.
    pub node: Option<String>,
    /// The problem and its remedy.
    pub message: String,
    /// The command that the message introduces, if any.
    pub command: Option<String>,
}

impl Condition {
    const fn new(kind: &'static str, severity: Severity, message: String) -> Self {
        Self { kind, severity, node: None, message, command: None }
    }

    fn with_node(mut self, node: &str) -> Self {
        self.node = Some(node.to_owned());
        self
    }

    fn with_suggested_command(mut self, command: String) -> Self {
        self.command = Some(command);
        self
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.command.iter().try_for_each(|command| write!(f, ": {command}"))
    }
}

/// The health of a cluster, as seen from one of its nodes.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ClusterHealth {
    /// The conditions, most urgent first. Empty if the cluster is healthy.
    pub conditions: Vec<Condition>,
    /// The operations that lack a quorum; null if that is unknown.
    pub unavailable: Option<Vec<UnavailableOperation>>,
}

impl ClusterHealth {
    /// Derives the conditions. `layout` is the ring that serves reads with the buckets, and `ring_change` the
    /// progress of a running change. Either is `None` if it could not be fetched.
    pub fn assess(
        report: &ClusterReport,
        layout: Option<(&Ring, &[BucketInfo])>,
        ring_change: Option<&RingStatus>,
    ) -> Self {
        let (status, nodes) = (&report.by_shard, &report.nodes);
        let is_member = |node: &NodeStatus| match layout {
            Some((ring, _)) => ring.member(MemberId::from_name(&node.name)).is_some(),
            None => node.owned_millionths != 0,
        };
        let members: Vec<&NodeReport> = nodes.iter().filter(|node| is_member(node)).collect();
        let voters = report.members().filter(|shard| is_member(shard));
        let missing = voters.clone().filter(|shard| is_down_or_unresponsive(shard)).count();
        let has_majority = missing == 0 || 2 * missing < voters.count();
        let mut all = Vec::from_iter((!has_majority).then(|| no_majority_condition(&members)));
        let unavailable = layout.map(|(ring, buckets)| {
            let usable = UsableNodes::new(ring, report, &[]);
            let failing = unavailable_operations(&usable, buckets);
            all.extend(availability_conditions(report, &usable, &failing));
            all.extend(clock_conditions(report, &usable, &members));
            failing
        });
        if unavailable.is_none() {
            let message =
                "it is unknown which operations work: the ring or the buckets could not be read";
            all.push(Condition::new("availability_unknown", Warning, message.to_owned()));
        }
        let mut lost_sites: BTreeSet<&str> =
            members.iter().map(|node| node.site.as_str()).collect();
        lost_sites.retain(|site| {
            let is_up = |shard: &NodeStatus| shard.site == *site && shard.state.is_alive();
            !site.is_empty() && !report.members().any(|shard| is_member(shard) && is_up(shard))
        });
        all.extend(lost_sites.iter().map(|site| {
            let message =
                format!("site {site} is down or unreachable from here. To see the impact");
            Condition::new("site_down", Critical, message)
                .with_suggested_command(format!("quorate cluster check --down-site {site}"))
        }));
        // A replacement cannot be staged during a ring change.
        let is_stable = status.ring_state == Phase::Stable;
        let successors =
            if is_stable { pair_with_new_nodes(&members, nodes) } else { BTreeMap::new() };
        let not_connected = members_without_connection(report);
        for node in nodes.iter().chain(&report.departed) {
            // Both sides of a network partition would otherwise be told to remove each other.
            let may_remove = has_majority && !lost_sites.contains(node.site.as_str());
            let successor = successors.get(node.name.as_str()).copied();
            let liveness = liveness_condition(node, is_member(node), may_remove, successor);
            // A node that runs must not be mistaken for one that can be removed as dead.
            let is_running = node.used_shards().any(|shard| responds(&shard.status));
            let liveness = liveness.filter(|_| !is_running || node.applicant);
            let found =
                liveness.into_iter().chain(unreachable_shards_condition(node, &not_connected));
            let found = found.chain(self_reported_conditions(node, has_majority));
            all.extend(found.map(|condition| condition.with_node(&node.name)));
        }
        if let Some(ring) = ring_change.filter(|ring| ring.state != Phase::Stable) {
            let mut stalls = ring_change_stall_reasons(ring);
            if !has_majority {
                stalls = vec!["the ring change waits for a majority of the members".to_owned()];
            }
            // Both the ring and the receiving node report a stalled transfer.
            stalls.retain(|stall| all.iter().all(|known| known.message != *stall));
            all.extend(
                stalls
                    .into_iter()
                    .map(|stall| Condition::new("ring_change_stalled", Warning, stall)),
            );
        }
        all.extend(connection_conditions(nodes));
        if is_stable {
            all.extend(idle_shards_condition(&members, report.ring_shards));
        }
        for GcBlocker { node, reason, seconds } in nodes_blocking_tombstone_gc(nodes) {
            let time = format_duration(*seconds);
            let message = format!("{node} has blocked tombstone GC for {time}: it {reason}");
            all.push(Condition::new("gc_blocked", Info, message).with_node(node));
        }
        let under_replicated = status.under_replicated.as_ref().map(ToString::to_string);
        for (kind, severity, message) in [
            ("majority_rebuilding", Critical, majority_rebuilding_warning(report)),
            ("mixed_authorities", Warning, mixed_ca_warning(nodes)),
            ("under_replicated", Warning, under_replicated),
            ("upgrade_unfinished", Info, unfinished_upgrade_warning(report)),
        ] {
            all.extend(message.map(|message| Condition::new(kind, severity, message)));
        }
        // A node that is down is usually the cause of the other warnings.
        all.sort_by_key(|condition| (condition.severity, condition.kind != "node_down"));
        Self { conditions: all, unavailable }
    }
}

fn format_truncated_name_list(names: &[&str]) -> String {
    match names.split_at_checked(LISTED_NAMES_MAX) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        Some(_) | None => names.join(", "),
    }
}

fn no_majority_condition(members: &[&NodeReport]) -> Condition {
    let reachable = members.iter().filter(|node| !is_down_or_unresponsive(node));
    let reachable: Vec<&str> = reachable.map(|node| node.name.as_str()).collect();
    let message = format!(
        "no majority: only {} of {} members respond ({}), so the ring, buckets and permissions cannot \
             be changed. This may be a network partition, with the others still serving clients. Keep them \
             in the ring until you know that they are stopped. To ask one of them",
        reachable.len(),
        members.len(),
        format_truncated_name_list(&reachable)
    );
    let other = members.iter().find(|node| is_down_or_unresponsive(node));
    let address = other.map_or("", |node| &node.address);
    Condition::new("no_majority", Critical, message)
        .with_suggested_command(format!("quorate cluster status --pin --node {address}"))
}

const fn responds(shard: &NodeStatus) -> bool {
    shard.has_answered() && shard.state.is_alive()
}

/// Names some shards of a node, as in "shards 1, 3 of db1".
fn format_shards(node: &NodeReport, shards: &[&ShardReport]) -> String {
    let numbers: Vec<String> = shards.iter().map(|shard| shard.shard.get().to_string()).collect();
    let plural = if shards.len() == 1 { "" } else { "s" };
    format!("shard{plural} {} of {}", numbers.join(", "), node.name)
}

/// Returns a condition if only some shards of a node can be reached.
fn unreachable_shards_condition(
    node: &NodeReport,
    not_connected: &BTreeSet<&str>,
) -> Option<Condition> {
    let missed = Some(blocked_shards(node, not_connected)).filter(|missed| !missed.is_empty())?;
    let addresses: Vec<&str> = missed.iter().map(|shard| shard.status.address.as_str()).collect();
    let message = format!(
        "{} cannot be reached, although the node is running. Unless it is just starting or stopping, allow \
         UDP traffic to and from {} in all firewalls, and check its log",
        format_shards(node, &missed),
        addresses.join(", ")
    );
    Some(Condition::new("shard_unreachable", Warning, message))
}

/// Returns a condition if nodes run more shards than the ring has, as they do before or after a change of
/// that number.
fn idle_shards_condition(members: &[&NodeReport], in_ring: usize) -> Option<Condition> {
    let ahead = members.iter().filter(|node| node.running_shards() > in_ring);
    let fewest = ahead.clone().map(|node| node.running_shards()).min()?;
    let names: Vec<&str> = ahead.map(|node| node.name.as_str()).collect();
    let idle = |message| Condition::new("idle_shards", Info, message);
    Some(if members.len() == 1 {
        idle(format!("{} runs {fewest} shards, but a ring of one node uses only one", names[0]))
    } else if names.len() < members.len() || !fewest.is_power_of_two() {
        idle(format!(
            "these nodes run more shards than the ring's {in_ring}, and leave them idle: {}. Set shards to \
             the same number on all nodes",
            format_truncated_name_list(&names)
        ))
    } else {
        let message = format!(
            "all nodes run at least {fewest} shards, but the ring uses {in_ring}. Restart them with shards = \
             {in_ring} or, to use the idle shards"
        );
        idle(message).with_suggested_command(format!("quorate ring stage shards {fewest}"))
    })
}

/// Describes the failing operations, with one condition for all buckets that are affected alike.
fn availability_conditions(
    report: &ClusterReport,
    usable: &UsableNodes<'_>,
    failing: &[UnavailableOperation],
) -> Vec<Condition> {
    let status = &report.by_shard;
    let (running, members) = usable.running_and_total_nodes();
    if failing.is_empty() && running < members {
        // The quorums were counted in one ring, and on the assumption that each replica is complete.
        let lacks_records = |node: &NodeStatus| node.gaps > 0 || node.has_data_loss();
        if status.ring_state != Phase::Stable || status.nodes.iter().any(lacks_records) {
            let cause = if status.ring_state == Phase::Stable {
                "a corrupt block"
            } else {
                "the ring change"
            };
            let message = format!(
                "it is unknown whether all keys are served: {cause} can make requests depend on an \
                 unavailable member. To see failed requests"
            );
            let unknown = Condition::new("availability_unknown", Warning, message);
            return vec![unknown.with_suggested_command("quorate slow".to_owned())];
        }
        let message = "all keys are still served, by the replicas that are up".to_owned();
        return vec![Condition::new("reduced_redundancy", Info, message)];
    }
    let describe = |failure: &UnavailableOperation| {
        let operation = failure.operation.replace('_', " ");
        if failure.share < 1.0 {
            format!("{operation} ({:.0} % of keys)", (failure.share * 100.0).ceil())
        } else {
            operation
        }
    };
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for bucket in failing.chunk_by(|a, b| a.bucket == b.bucket && a.site == b.site) {
        let operations: Vec<String> = bucket.iter().map(describe).collect();
        groups.entry((&bucket[0].site, operations.join(", "))).or_default().push(&bucket[0].bucket);
    }
    // A node with a nearly full disk still stores the writes that others coordinate, for a while.
    let verb = if usable.disk_full.is_empty() { "fail" } else { "may fail" };
    let conditions = groups.into_iter().map(|((site, operations), buckets)| {
        let clients =
            site.as_ref().map_or_else(String::new, |site| format!(" for clients in {site}"));
        let plural = if buckets.len() == 1 { "" } else { "s" };
        let buckets = format_truncated_name_list(&buckets);
        let message =
            format!("these operations {verb} in bucket{plural} {buckets}{clients}: {operations}");
        Condition::new("operations_unavailable", Critical, message)
    });
    conditions.collect()
}

/// Returns the conditions of the clocks of running members.
fn clock_conditions(
    report: &ClusterReport,
    usable: &UsableNodes<'_>,
    members: &[&NodeReport],
) -> Vec<Condition> {
    let mut all = Vec::new();
    if clocks_disagree(report, usable) {
        let message = "no majority of the running members' clocks agrees to within a second, so nodes may \
                       use different times, and a node that restarts may be unable to confirm cluster time. \
                       Synchronize the clocks of all nodes with NTP before you restart any";
        all.push(Condition::new("clocks_disagree", Warning, message.to_owned()));
    }
    for node in members.iter().filter(|node| usable.is_whole_node_available(&node.name)) {
        let name = &node.name;
        if node.lacks_cluster_time {
            let message = format!(
                "{name} cannot confirm cluster time, and rejects requests that involve a TTL or write to an \
                 lww bucket. It recovers as soon as it reaches a majority of the members whose clocks agree \
                 to within a second: start those that are down, and synchronize all clocks with NTP"
            );
            all.push(Condition::new("no_cluster_time", Critical, message).with_node(name));
        }
        all.extend(describe_clock_offset(node).map(|offset| {
            let message = format!("{offset}: check that NTP works on all nodes");
            Condition::new("clock_offset", Warning, message).with_node(name)
        }));
    }
    all
}

/// Maps members that are down to nodes of their site that ask to join, one to one. Prefers a node at the
/// member's address, and then one in its zone.
fn pair_with_new_nodes<'a>(
    members: &[&'a NodeReport],
    nodes: &'a [NodeReport],
) -> BTreeMap<&'a str, &'a str> {
    let mut candidates = Vec::new();
    for new in nodes.iter().filter(|node| node.applicant && node.state == NodeState::Joining) {
        let down =
            members.iter().filter(|old| old.state == NodeState::Down && old.site == new.site);
        candidates.extend(down.map(|old| (*old, new)));
    }
    candidates.sort_by_key(|(old, new)| (old.address != new.address, old.zone != new.zone));
    let (mut pairs, mut taken) = (BTreeMap::new(), BTreeSet::new());
    for (old, new) in candidates {
        if !pairs.contains_key(old.name.as_str()) && taken.insert(&new.name) {
            pairs.insert(old.name.as_str(), new.name.as_str());
        }
    }
    pairs
}

/// Returns the condition of a node that does not respond, or is not admitted. `successor` could replace it.
fn liveness_condition(
    node: &NodeStatus,
    is_member: bool,
    may_remove: bool,
    successor: Option<&str>,
) -> Option<Condition> {
    let name = &node.name;
    let remove = format!("quorate ring stage remove {name} --dead");
    let unresponsive =
        |guess| Condition::new("node_unresponsive", Warning, format!("{name} {guess}"));
    Some(match node.state {
        NodeState::Down if !is_member && !may_remove => {
            let message = format!("{name} is down or unreachable, and serves no partitions");
            Condition::new("non_member_down", Info, message)
        }
        NodeState::Down if !is_member => {
            let message =
                format!("{name} is down, and serves no partitions. If it will not come back");
            Condition::new("non_member_down", Info, message).with_suggested_command(remove)
        }
        NodeState::Down if may_remove => {
            let (proviso, command) = successor.map_or((String::new(), remove), |new| {
                let replace = format!("quorate ring stage replace {name} {new}");
                (format!(", and you have started {new} to replace it"), replace)
            });
            let message = format!(
                "{name} is down or unreachable. Start it, or repair the network. If it is stopped and will \
                 not come back{proviso}"
            );
            Condition::new("node_down", Warning, message).with_suggested_command(command)
        }
        NodeState::Down => {
            Condition::new("node_down", Warning, format!("{name} is down or unreachable from here"))
        }
        NodeState::Suspect => unresponsive("is not responding; it may be down"),
        NodeState::Joining if node.applicant => {
            let message = format!(
                "{name} asks to join. Joining gives it access to all data, so continue only if you \
                 recognise the node"
            );
            Condition::new("join_requested", Info, message)
                .with_suggested_command(format!("quorate ring stage join {name}"))
        }
        NodeState::Up | NodeState::Joining | NodeState::Leaving => {
            if node.has_answered() || !node.conditions.is_empty() {
                return None;
            }
            unresponsive("has not responded; it may be starting or stopping")
        }
    })
}

/// Returns the conditions that follow from a node's own report.
fn self_reported_conditions(node: &NodeReport, has_majority: bool) -> Vec<Condition> {
    let NodeStatus { name, corrupt, repaired, quarantine, .. } = &**node;
    let mut all = Vec::new();
    for found in &node.conditions {
        let severity = if is_informational(found.kind) {
            Info
        } else if found.critical
            || matches!(found.kind, ConditionKind::DiskFull | ConditionKind::DataLoss)
        {
            Critical
        } else {
            Warning
        };
        all.push(Condition::new(found.kind.as_str(), severity, found.message.clone()));
    }
    if node.gaps > 0 && !node.has_data_loss() {
        let message = format!(
            "{name} has lost records in a corrupt block or log. It rebuilds them automatically once all \
             their other replicas are up"
        );
        all.push(Condition::new("refilling", Warning, message));
    }
    for stall in &node.stalls {
        // The node's own description may advise removing a source that is only behind a network partition.
        let message = if has_majority {
            stall.clone()
        } else {
            format!("a transfer or rebuild on {name} makes no progress")
        };
        all.push(Condition::new("transfer_stalled", Warning, message));
    }
    if node.rebuilding {
        let (some, others): (Vec<_>, Vec<_>) =
            node.used_shards().partition(|shard| shard.status.rebuilding);
        let subject = if others.is_empty() { name.clone() } else { format_shards(node, &some) };
        let (verb, whose) =
            if others.is_empty() || some.len() == 1 { ("is", "its") } else { ("are", "their") };
        let message = format!(
            "{subject} {verb} rebuilding: {whose} replicas do not count towards read quorums"
        );
        all.push(Condition::new("rebuilding", Warning, message));
    }
    if *quarantine > 0 {
        let message = format!(
            "{name} has {quarantine} records in quarantine because they could bring back deleted data. To \
             review them"
        );
        all.push(
            Condition::new("quarantine", Info, message)
                .with_suggested_command(format!("quorate salvage {name}")),
        );
    }
    if node.draining && node.state.is_alive() {
        let message = format!("{name} is draining: clients use other nodes. To undo this");
        all.push(
            Condition::new("draining", Info, message)
                .with_suggested_command(format!("quorate drain {name} --undo")),
        );
    }
    let kind = ConditionKind::CorruptionFound.as_str();
    if *corrupt > 0 && all.iter().all(|known| known.kind != kind) {
        // The count lasts until a restart, even if an operator has already cleared `corruption_found`.
        let message = format!(
            "{name} has found {corrupt} corrupt records or blocks and repaired {repaired}; its disk may be \
             failing. This warning lasts until the node restarts. To check all replicas"
        );
        all.push(
            Condition::new("corrupt_records", Warning, message)
                .with_suggested_command("quorate verify".to_owned()),
        );
    }
    all
}

/// Returns a condition for each failed connection between two live nodes. Also returns one for each node that
/// may appear down only because of a certificate or network problem, which it cannot report itself.
fn connection_conditions(nodes: &[NodeReport]) -> Vec<Condition> {
    let is_up = |name: &str| nodes.iter().any(|node| node.name == name && node.state.is_alive());
    let mut all = Vec::new();
    let mut explained = BTreeSet::new();
    for node in nodes {
        for (peer, cause, why) in node.connect_failures() {
            // A node that is not listed has left the ring.
            let is_listed = nodes.iter().any(|node| node.name == peer);
            let is_news = cause != ConnectCause::Other && explained.insert((cause, peer));
            if is_up(peer) || (is_listed && is_news) {
                let message = format!("{} cannot connect to {peer} at {why}", node.name);
                all.push(
                    Condition::new("connection_failed", Warning, message).with_node(&node.name),
                );
            }
        }
    }
    all
}

/// Returns each member that has blocked tombstone GC for a minute or more, with the longest time that a node
/// reports. Shorter blocks are usual.
pub(super) fn nodes_blocking_tombstone_gc(nodes: &[NodeReport]) -> Vec<&GcBlocker> {
    let reports = nodes.iter().filter_map(|node| node.gc_blocker.as_ref());
    let mut blockers: Vec<_> = reports.filter(|blocker| blocker.seconds >= 60).collect();
    blockers.sort_by_key(|blocker| (&blocker.node, Reverse(blocker.seconds)));
    blockers.dedup_by_key(|blocker| &blocker.node);
    blockers
}

/// Returns a warning if most members have lost their data. Their rebuild needs the agreement of a
/// majority, which then does not exist.
fn majority_rebuilding_warning(report: &ClusterReport) -> Option<String> {
    let rebuilding = report.members().filter(|shard| shard.rebuilding).count();
    (2 * rebuilding > report.members().count()).then(|| {
        "most members have lost their data, so they cannot rebuild automatically. Stop them, \
         remove them (quorate ring stage remove NODE --dead, then quorate ring plan), and let \
         them join again with empty data directories. Keep the old directories: their \
         quarantined records may be the only copies (quorate salvage NODE)"
            .to_owned()
    })
}

/// Returns a warning if the nodes are not all at the same step of a CA rotation.
fn mixed_ca_warning(nodes: &[NodeReport]) -> Option<String> {
    let mut steps: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for node in nodes.iter().filter(|node| !node.issuer.is_empty()) {
        let step = (&node.issuer, &node.trusted_issuers);
        steps.entry(step).or_default().push(&node.name);
    }
    let groups: Vec<String> = steps.values().map(|names| names.join(", ")).collect();
    (groups.len() > 1).then(|| {
        format!(
            "these groups of nodes have loaded different certificate authorities: {}. Before the next step \
             of quorate tls rotate, run quorate tls renew for the nodes that were missed, copy their files, \
             and send them SIGHUP",
            groups.join(" | ")
        )
    })
}

/// Returns the warning for an unfinished upgrade.
fn unfinished_upgrade_warning(report: &ClusterReport) -> Option<String> {
    let status = &report.by_shard;
    let blockers: Vec<&str> = report.upgrade_blockers().map(|node| &*node.name).collect();
    let next = match status.upgrade() {
        UpgradeState::Finalized | UpgradeState::Unknown => return None,
        UpgradeState::Blocked => format!(
            "the upgrade cannot be finalized until these nodes are up and run the new release: {}",
            format_truncated_name_list(&blockers)
        ),
        UpgradeState::Ready => {
            "the upgrade can be finalized, which rules out a rollback: quorate cluster finalize --yes"
                .to_owned()
        }
        UpgradeState::Interrupted => {
            "finalizing was interrupted. Do not roll back; repeat it: quorate cluster finalize"
                .to_owned()
        }
    };
    Some(format!("the cluster is at version {}; {next}", status.cluster_version))
}
