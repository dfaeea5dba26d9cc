//! `cluster check`: decides whether some nodes may stop now.
//!
//! The check considers the ring and its changes, the buckets, hints, clocks, and which nodes are up, healthy
//! or being rebuilt. It uses each bucket's quorums without fallbacks, and reports fallbacks separately. A
//! request that demands a higher quorum than its bucket may still fail. With several sites, each bucket is
//! checked separately for the clients of each surviving site.

use std::collections::BTreeSet;

use quorate_client::{Client, raw};
use quorate_ring::{MemberId, Partition, Phase, Ring};
use quorate_view::{
    availability::{PartitionsWithoutQuorum, UsableNodes, is_down_or_unresponsive},
    clocks::{clocks_prevent_confirmation, describe_clock_offset},
    cluster::SiteView,
    text_formats::format_duration,
};
use quorate_wire::{
    BucketInfo, ConditionKind, ErrorCode, Mode, RingStatus,
    by_node::{ClusterReport, NodeReport, node_of},
};
use serde_json::{Value, json};

use super::ca_rotation_check::restart_lockout_warning;
use crate::{failure::Failure, terminal::output::CommandOutput};

/// Ask whether nodes may stop now; exit code 6 if not.
#[derive(Debug, clap::Args)]
pub(crate) struct SafeToStopArgs {
    /// The nodes that you want to stop, for example n2 or n2,n3.
    #[arg(
        long,
        required_unless_present = "down_site",
        value_delimiter = ',',
        value_name = "NODE[,NODE]"
    )]
    down: Vec<String>,
    /// Check the effect of stopping or losing all nodes of these sites.
    #[arg(long, value_delimiter = ',', value_name = "SITE[,SITE]")]
    down_site: Vec<String>,
}

/// Describes the problems of the nodes that are meant to keep running.
fn unhealthy_node_notes(status: &ClusterReport, down: &[String]) -> Vec<String> {
    let mut all = Vec::new();
    for node in status.nodes.iter().filter(|node| !down.contains(&node.name)) {
        if is_down_or_unresponsive(node) {
            all.push(format!("{} is down or not responding", node.name));
        }
        let found = node
            .conditions
            .iter()
            .filter(|found| found.critical || found.kind == ConditionKind::DiskFull);
        all.extend(found.map(|found| found.message.clone()));
    }
    all
}

/// The availability of a bucket after the stop, over all partitions.
struct BucketAvailability {
    bucket: BucketInfo,
    /// The site of the clients, if the ring has several.
    site: Option<String>,
    /// The number of replicas that serve these clients.
    replicas: u8,
    /// The smallest number of replicas that any partition would have left.
    min_replicas: usize,
    /// The number of partitions without a quorum for reads.
    unreadable: u32,
    /// The number of partitions without a quorum for writes, if fallbacks do not count.
    unwritable: u32,
    /// The number of partitions without a quorum for writes, even with fallbacks.
    unwritable_sloppy: u32,
}

impl BucketAvailability {
    fn assess_bucket(bucket: BucketInfo, site: &str, after: &UsableNodes<'_>) -> Self {
        let serving = after.ring.owners_serving_site(Partition(0), bucket.placement(), site);
        let serving = serving.filter(|_| bucket.mode != Mode::Strong);
        let missing = PartitionsWithoutQuorum::count(&bucket, site, after);
        Self {
            site: after.ring.has_several_sites().then(|| site.to_owned()),
            replicas: serving.map_or(bucket.n, |owners| owners.replicas),
            bucket,
            min_replicas: missing.min_replicas,
            unreadable: missing.strict_reads,
            unwritable: missing.strict_writes,
            unwritable_sloppy: missing.writes,
        }
    }

    fn to_json(&self) -> Value {
        let bucket = &self.bucket;
        let mut json = json!({
            "name": bucket.name, "n": self.replicas, "r": bucket.r, "pr": bucket.pr, "w": bucket.w,
            "pw": bucket.pw, "sloppy": bucket.sloppy, "least_replicas": self.min_replicas,
            "reads": self.unreadable == 0, "writes": self.unwritable == 0,
            "writes_with_fallbacks": self.unwritable_sloppy == 0,
            "partitions_without_reads": self.unreadable, "partitions_without_writes": self.unwritable,
        });
        if let Some(site) = &self.site {
            json["site"] = json!(site);
        }
        json
    }

    /// Names the bucket, and the site of the clients if there are several.
    fn bucket_label(&self) -> String {
        let name = &self.bucket.name;
        self.site.as_ref().map_or_else(|| name.clone(), |site| format!("{name} in {site}"))
    }

    fn availability_line(&self) -> String {
        let word = |failing: u32| match failing {
            0 => "hold".to_owned(),
            failing => format!("fail in {failing} partitions"),
        };
        let bucket = &self.bucket;
        let fallback_note = if self.unwritable != 0 && self.unwritable_sloppy == 0 {
            " (fallbacks would accept them)"
        } else {
            ""
        };
        format!(
            "{:<20} reads (r={} pr={}) {}, writes (w={} pw={}) {}{fallback_note}, at least {} of n={} \
             replicas left",
            self.bucket_label(),
            bucket.r,
            bucket.pr,
            word(self.unreadable),
            bucket.w,
            bucket.pw,
            word(self.unwritable),
            self.min_replicas,
            self.replicas
        )
    }
}

/// Returns the reasons why the nodes should not stop.
fn reasons_not_to_stop(
    status: &ClusterReport,
    left: &[BucketAvailability],
    after: &UsableNodes<'_>,
    down: &[String],
) -> Vec<String> {
    let mut reasons = Vec::new();
    for left in left {
        for (what, failing) in [("reads", left.unreadable), ("writes", left.unwritable)] {
            if failing > 0 {
                let name = left.bucket_label();
                reasons.push(format!("{what} of bucket {name} would fail in {failing} partitions"));
            }
        }
    }
    let state = status.by_shard.ring_state;
    if state != Phase::Stable {
        reasons.push(format!(
            "the ring is {state}: the ring change cannot finish unless all participating nodes \
             are up"
        ));
    }
    // The nodes that are to stop need a time when they return, even if too few are left meanwhile.
    let returned = UsableNodes::new(after.ring, status, &[]);
    if [after, &returned].iter().any(|nodes| clocks_prevent_confirmation(status, nodes)) {
        let offsets: Vec<String> =
            status.nodes.iter().filter_map(|node| describe_clock_offset(node)).collect();
        reasons.push(format!(
            "the clocks differ too much to confirm cluster time, so a node that starts would reject requests \
             that involve a TTL ({}). Synchronize all clocks with NTP first",
            offsets.join(", ")
        ));
    }
    for node in &status.nodes {
        let name = &node.name;
        let stops = down.contains(&node.name);
        if stops {
            reasons.extend(restart_lockout_warning(node, &status.nodes));
        }
        if stops && node.hints_held > 0 {
            let hints = node.hints_held;
            reasons.push(format!(
                "{name} holds {hints} hints for other nodes, which would not be delivered"
            ));
        }
        let shards = node.used_shards().map(|shard| &shard.status);
        let available = shards.filter(|shard| !after.unavailable.contains(&shard.name));
        let hints: u64 = available.map(|shard| shard.hints_owed).sum();
        if !stops && hints > 0 {
            reasons.push(format!(
                "{name} has not received {hints} writes yet, which other nodes hold as hints"
            ));
        }
    }
    reasons
}

/// Names the shards that have left the ring, but still have data. A node that is restarted with fewer shards
/// would never hand it off.
fn unfinished_handoffs(change: &RingStatus, ring: &Ring, down: &[String]) -> Vec<String> {
    let stops =
        |shard: &str| node_of(shard) != shard && down.iter().any(|node| node == node_of(shard));
    let has_left = |shard: &str| ring.member(MemberId::from_name(shard)).is_none();
    let rows = change.transfers.iter().filter(|row| row.up && !row.clean);
    rows.filter(|row| stops(&row.node) && has_left(&row.node))
        .map(|row| {
            format!(
                "the unused shard {} is still handing off data: see quorate ring wait",
                row.node
            )
        })
        .collect()
}

/// Returns warnings that do not forbid the stop.
fn non_blocking_warnings(
    status: &ClusterReport,
    after: &UsableNodes<'_>,
    buckets: &[BucketInfo],
    down: &[String],
) -> Vec<String> {
    let mut warnings = Vec::new();
    let staying = |name: &String| !down.contains(name);
    let nodes = status.nodes.iter().filter(|node| staying(&node.name));
    for node in nodes {
        let name = &node.name;
        if node.rebuilding {
            warnings
                .push(format!("{name} is being rebuilt and does not count towards read quorums"));
        }
        warnings.extend(node.conditions.iter().map(|condition| condition.message.clone()));
        if node.behind_keys > 0 {
            let keys = node.behind_keys;
            warnings.push(format!("{name} is behind other replicas by {keys} keys"));
        }
    }
    warnings.extend(status.nodes.iter().filter_map(|node| describe_clock_offset(node)));
    if !after.has_majority() {
        let (left, all) = after.running_and_total_nodes();
        warnings.push(format!(
            "{left} of {all} members are not a majority, so neither the ring nor buckets can be \
             changed, and a node that restarts or is suspended may have no cluster time for requests with a \
             TTL and last-write-wins writes"
        ));
        let spans_sites =
            |bucket: &&BucketInfo| after.ring.replicas_per_site(bucket.placement()).count() > 1;
        let strong = buckets.iter().filter(|bucket| bucket.mode == Mode::Strong);
        warnings.extend(strong.filter(spans_sites).map(|bucket| {
            format!(
                "a node that restarts during the outage cannot vote on the strong keys of bucket \
                 {}; a witness node in a third site prevents this",
                bucket.name
            )
        }));
    }
    warnings
}

/// Describes the data that would be lost if these sites failed permanently.
fn site_loss_warnings(
    status: &ClusterReport,
    ring: &Ring,
    buckets: &[BucketInfo],
    sites: &[String],
) -> Vec<String> {
    let is_lost = |site: &str| sites.iter().any(|lost| lost == site);
    let mut losses = Vec::new();
    for bucket in buckets {
        if ring.replicas_per_site(bucket.placement()).all(|(site, _)| is_lost(site)) {
            losses.push(format!(
                "no other site has bucket {}: all its keys would be lost",
                bucket.name
            ));
        }
    }
    for site in SiteView::from_nodes(&status.nodes).iter().filter(|site| is_lost(site.name)) {
        for lag in site.lags.iter().filter(|lag| !is_lost(&lag.site)) {
            let time = lag.agreed_seconds_ago.map_or_else(
                || "an unknown time".to_owned(),
                |seconds| format!("the last {}", format_duration(seconds + 1)),
            );
            losses.push(format!(
                "{} may be missing writes that {} acknowledged during {time}",
                lag.site, site.name
            ));
        }
    }
    losses
}

impl SafeToStopArgs {
    /// Returns the names of all nodes that are to stop.
    fn nodes_to_stop(&self, status: &ClusterReport, ring: &Ring) -> Result<Vec<String>, Failure> {
        for name in &self.down {
            if status.departed.iter().any(|node| node.name == *name) {
                return Err(Failure::usage(format!(
                    "{name} is no longer in the ring: it may stop once quorate ring wait has succeeded"
                )));
            }
            if status.nodes.iter().all(|node| node.name != *name) {
                let message = format!("there is no node {name:?}; see quorate cluster status");
                return Err(Failure::usage(message));
            }
        }
        let mut down = self.down.clone();
        for site in &self.down_site {
            if ring.members_in_site(site).next().is_none() {
                let known = ring.sites().collect::<Vec<_>>().join(", ");
                return Err(Failure::usage(format!(
                    "there is no site {site:?}; the sites are {known}"
                )));
            }
            let names = ring.members_in_site(site).map(|member| member.node_name().to_owned());
            down.extend(names.filter(|name| !self.down.contains(name)).collect::<BTreeSet<_>>());
        }
        Ok(down)
    }

    pub(crate) async fn run(
        &self,
        client: &Client,
        out: &mut CommandOutput,
    ) -> Result<(), Failure> {
        let status = client.admin().status().await?;
        let ring = raw::ring(client).await?.ring;
        let status = ClusterReport::new(status, Some(&ring));
        let buckets = client.admin().buckets().await?;
        let down = self.nodes_to_stop(&status, &ring)?;
        let after = UsableNodes::new(&ring, &status, &down);
        let sites = after.surviving_sites();
        let mut left = Vec::new();
        for bucket in &buckets {
            left.extend(
                sites
                    .iter()
                    .map(|site| BucketAvailability::assess_bucket(bucket.clone(), site, &after)),
            );
        }
        let mut reasons = reasons_not_to_stop(&status, &left, &after, &down);
        if status.has_shards() {
            reasons.extend(unfinished_handoffs(
                &raw::transfers_by_shard(client).await?,
                &ring,
                &down,
            ));
        }
        let losses = site_loss_warnings(&status, &ring, &buckets, &self.down_site);
        let warnings =
            [non_blocking_warnings(&status, &after, &buckets, &down), losses.clone()].concat();
        let gone: BTreeSet<&str> = after.unavailable.iter().map(|shard| node_of(shard)).collect();
        let json = json!({
            "down": down, "gone": gone, "ok": reasons.is_empty(), "reasons": reasons,
            "remarks": warnings, "ring_changes": after.has_majority(),
            "buckets": left.iter().map(BucketAvailability::to_json).collect::<Vec<_>>(),
        });
        let sites = self.down_site.iter().map(|site| format!("site {site}"));
        let names = sites.chain(self.down.clone()).collect::<Vec<_>>().join(", ");
        if reasons.is_empty() {
            return out.print(json, || {
                let mut lines = vec![format!("{names} may stop now")];
                lines.extend(left.iter().map(BucketAvailability::availability_line));
                lines.extend(warnings.iter().map(|warning| format!("note   {warning}")));
                if let [name] = &down[..] {
                    let is_drained = |node: &NodeReport| {
                        node.name == *name && node.used_shards().all(|shard| shard.status.draining)
                    };
                    lines.push(if status.nodes.iter().any(is_drained) {
                        format!("next   restart {name}, then quorate cluster wait-converged")
                    } else {
                        format!("next   quorate drain {name}")
                    });
                }
                lines
            });
        }
        let reasons = [unhealthy_node_notes(&status, &down), reasons, losses].concat();
        let message = format!("{names} should not stop now: {}", reasons.join("; "));
        let mut failure = Failure::new(ErrorCode::Conflict, message);
        failure.details = json;
        Err(failure)
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Member, PartitionCount, ShardCount};
    use quorate_wire::{ClusterStatus, NodeCondition, NodeStatus, TransferRow};

    use super::*;

    fn ring(count: usize) -> Ring {
        let member = |at| Member::new(&format!("n{at}"), "127.0.0.1:1", "z", 1).unwrap();
        let members = (1..=count).map(member).collect();
        Ring::initial(members, PartitionCount::new(16).unwrap(), 1, 3).unwrap()
    }

    fn bucket(sloppy: bool, pw: u8) -> BucketInfo {
        BucketInfo { name: "b".to_owned(), n: 3, r: 2, w: 2, pw, sloppy, ..BucketInfo::default() }
    }

    fn after_stop<'a>(
        ring: &'a Ring,
        unavailable: &[&str],
        rebuilding: &[&str],
    ) -> UsableNodes<'a> {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        UsableNodes {
            ring,
            unavailable: set(unavailable),
            rebuilding: set(rebuilding),
            disk_full: BTreeSet::new(),
        }
    }

    #[test]
    fn quorum_survives_stopping_one_of_three_but_not_two() {
        let ring = ring(3);
        let left = BucketAvailability::assess_bucket(
            bucket(true, 0),
            "main",
            &after_stop(&ring, &["n1"], &[]),
        );
        assert_eq!(
            (left.min_replicas, left.unreadable, left.unwritable, left.unwritable_sloppy),
            (2, 0, 0, 0)
        );
        let left = BucketAvailability::assess_bucket(
            bucket(true, 0),
            "main",
            &after_stop(&ring, &["n1", "n2"], &[]),
        );
        assert_eq!(
            (left.min_replicas, left.unreadable, left.unwritable, left.unwritable_sloppy),
            (1, 16, 16, 16)
        );
    }

    #[test]
    fn rebuilding_node_counts_only_for_writes() {
        let ring = ring(3);
        let left = BucketAvailability::assess_bucket(
            bucket(true, 0),
            "main",
            &after_stop(&ring, &["n1"], &["n2"]),
        );
        assert_eq!((left.unreadable, left.unwritable), (16, 0));
    }

    #[test]
    fn fallbacks_count_only_with_sloppy_quorum_and_no_pw() {
        let ring = ring(6);
        let unavailable = ["n1", "n2"];
        let lost = |sloppy, pw| {
            BucketAvailability::assess_bucket(
                bucket(sloppy, pw),
                "main",
                &after_stop(&ring, &unavailable, &[]),
            )
            .unwritable_sloppy
        };
        assert_eq!(lost(true, 0), 0);
        assert!(lost(true, 2) > 0);
        assert!(lost(false, 0) > 0);
    }

    #[test]
    fn node_with_disk_fault_does_not_count_for_quorums_it_cannot_serve() {
        let ring = ring(3);
        for (kind, critical, stops, failing) in [
            (ConditionKind::DiskHanging, true, "n1", (16, 16)),
            (ConditionKind::DiskHanging, true, "n3", (0, 0)),
            (ConditionKind::DiskFull, false, "n1", (0, 16)),
            (ConditionKind::CertificateMismatch, false, "n1", (0, 0)),
        ] {
            let message = String::new();
            let status = ClusterStatus {
                nodes: vec![NodeStatus {
                    name: "n3".to_owned(),
                    version: Some(String::new()),
                    conditions: vec![NodeCondition { kind, critical, message }],
                    ..NodeStatus::default()
                }],
                ..ClusterStatus::default()
            };
            let status = ClusterReport::new(status, None);
            let after = UsableNodes::new(&ring, &status, &[stops.to_owned()]);
            let left = BucketAvailability::assess_bucket(bucket(true, 0), "main", &after);
            assert_eq!((left.unreadable, left.unwritable), failing, "{kind}");
        }
    }

    #[test]
    fn shard_that_others_cannot_connect_to_counts_as_down() {
        let (nodes, shards) = (ring(3).members().to_vec(), ShardCount::new(2).unwrap());
        let ring = Ring::initial_with_shards(nodes, shards, PartitionCount::new(16).unwrap(), 1, 3)
            .unwrap();
        let row = |member: &Member| NodeStatus {
            name: member.name.clone(),
            version: Some(String::new()),
            unreachable: Vec::from_iter(
                (member.name == "n3/1").then(|| ("n2/1".to_owned(), String::new())),
            ),
            ..NodeStatus::default()
        };
        let nodes = ring.members().iter().map(row).collect();
        let status =
            ClusterReport::new(ClusterStatus { nodes, ..ClusterStatus::default() }, Some(&ring));
        let after = UsableNodes::new(&ring, &status, &["n1".to_owned()]);
        assert_eq!(
            BucketAvailability::assess_bucket(bucket(true, 0), "main", &after).unreadable,
            8
        );
    }

    #[test]
    fn node_must_not_stop_while_an_unused_shard_hands_off_data() {
        let row = |(node, clean): (&str, bool)| TransferRow {
            node: node.to_owned(),
            up: true,
            clean,
            ..TransferRow::default()
        };
        let transfers =
            [("n1", false), ("n1/1", false), ("n2", false), ("n2/1", true)].map(row).into();
        let change = RingStatus { transfers, ..RingStatus::default() };
        let count = |node: &str| unfinished_handoffs(&change, &ring(3), &[node.to_owned()]).len();
        assert_eq!([count("n1"), count("n2")], [1, 0]);
    }

    #[test]
    fn stopping_a_node_stops_all_its_shards() {
        let (nodes, shards) = (ring(3).members().to_vec(), ShardCount::new(2).unwrap());
        let ring = Ring::initial_with_shards(nodes, shards, PartitionCount::new(16).unwrap(), 1, 3)
            .unwrap();
        let row = |member: &Member| NodeStatus {
            name: member.name.clone(),
            version: (member.name != "n2/1").then(String::new),
            hints_held: (member.name == "n1/1").into(),
            ..NodeStatus::default()
        };
        let nodes = ring.members().iter().map(row).collect();
        let status =
            ClusterReport::new(ClusterStatus { nodes, ..ClusterStatus::default() }, Some(&ring));
        let reasons = |node: &str| {
            let down = [node.to_owned()];
            let after = UsableNodes::new(&ring, &status, &down);
            let left = BucketAvailability::assess_bucket(bucket(true, 0), "main", &after);
            reasons_not_to_stop(&status, &[left], &after, &down).join("; ")
        };
        assert_eq!(reasons("n2"), "");
        let shown = reasons("n1");
        assert!(shown.contains("would fail in 8 partitions; n1 holds 1 hints"), "{shown}");
    }

    #[test]
    fn undelivered_hints_block_stop() {
        let ring = ring(3);
        let row = |name: &str, hints_held, hints_owed| NodeStatus {
            name: name.to_owned(),
            hints_held,
            hints_owed,
            ..NodeStatus::default()
        };
        let mut status = ClusterStatus {
            ring_state: Phase::Stable,
            nodes: vec![row("n1", 0, 0), row("n2", 0, 0)],
            ..ClusterStatus::default()
        };
        let down = ["n1".to_owned()];
        let count = |status: &ClusterStatus| {
            let status = ClusterReport::new(status.clone(), None);
            reasons_not_to_stop(&status, &[], &after_stop(&ring, &["n1"], &[]), &down).len()
        };
        assert_eq!(count(&status), 0);
        status.nodes[0].hints_held = 1;
        status.nodes[1].hints_owed = 2;
        assert_eq!(count(&status), 2);
    }
}
