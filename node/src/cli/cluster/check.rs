//! `cluster check`: decides whether some nodes may stop now.
//!
//! The check considers the ring and its changes, the buckets, hints, and which nodes are up or being
//! rebuilt. It uses each bucket's quorums without fallbacks, and reports fallbacks separately. A
//! request that demands a higher quorum than its bucket may still fail. With several sites, it judges
//! each bucket for the clients of each site that is left.

use std::collections::BTreeSet;

use quorate_client::{Client, tools};
use quorate_core::model::quorum::{Quorum, SloppyFallbacks, Threshold};
use quorate_ring::{NodeId, Partition, Phase, Ring};
use quorate_server::view::{cluster::SiteView, text::duration};
use quorate_wire::{BucketInfo, ClusterStatus, ErrorCode, Mode, NodeStatus};
use serde_json::{Value, json};

use super::rotation::lockout;
use crate::cli::{failure::Failure, terminal::output::Out};

/// Ask whether nodes may stop now; exit code 6 if not.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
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

/// The state that the cluster would be in if the given nodes stopped.
struct AfterStop<'a> {
    ring: &'a Ring,
    /// The nodes that are to stop, and those that are down or do not answer.
    gone: BTreeSet<String>,
    /// The nodes that are being refilled after losing their data. They count for write quorums, but
    /// not for reads.
    rebuilding: BTreeSet<String>,
}

impl AfterStop<'_> {
    fn name(&self, id: NodeId) -> &str {
        self.ring.member(id).map_or("", |member| &member.name)
    }

    fn stays(&self, id: NodeId) -> bool {
        !self.gone.contains(self.name(id))
    }

    fn reads(&self, id: NodeId) -> bool {
        self.stays(id) && !self.rebuilding.contains(self.name(id))
    }

    /// Returns how many members would still be running, and how many there are in total.
    fn members(&self) -> (usize, usize) {
        let members = self.ring.members();
        let left = members.iter().filter(|member| self.stays(member.id));
        (left.count(), members.len())
    }

    /// Returns the sites in which clients would still find a node. Any one site if there is none.
    fn sites(&self) -> Vec<&str> {
        let is_left = |site: &&str| {
            self.ring
                .members_in(site)
                .any(|member| self.stays(member.id))
        };
        let left: Vec<&str> = self.ring.sites().filter(is_left).collect();
        if left.is_empty() {
            vec![self.ring.home()]
        } else {
            left
        }
    }

    /// Whether a majority of the members would be left, which changes to the ring and to buckets need.
    fn has_majority(&self) -> bool {
        let (left, all) = self.members();
        2 * left > all
    }
}

/// Whether a bucket would stay available, judged over all partitions.
struct BucketOutlook {
    bucket: BucketInfo,
    /// The site of the clients, if the ring has several.
    site: Option<String>,
    /// The number of replicas that serve these clients.
    replicas: u8,
    /// The smallest number of replicas that any partition would have left.
    least: usize,
    /// The number of partitions without a quorum for reads.
    no_reads: u32,
    /// The number of partitions without a quorum for writes, if fallbacks do not count.
    no_writes: u32,
    /// The number of partitions without a quorum for writes, even with fallbacks.
    lost: u32,
}

impl BucketOutlook {
    fn of(bucket: BucketInfo, site: &str, after: &AfterStop<'_>) -> Self {
        let serving = after.ring.serving(Partition(0), bucket.placement(), site);
        let serving = serving.filter(|_| bucket.mode != Mode::Strong);
        let near = serving
            .iter()
            .flat_map(|owners| after.ring.members_in(owners.site));
        let staying: Vec<NodeId> = near
            .map(|member| member.id)
            .filter(|id| after.stays(*id))
            .collect();
        let mut least = usize::MAX;
        let mut no_reads = 0;
        let mut no_writes = 0;
        let mut lost = 0;
        for partition in (0..after.ring.partitions().count()).map(Partition) {
            let threshold = Threshold::of_writes(&bucket);
            let writes = Quorum::for_site(threshold, after.ring, partition, &bucket, site);
            let reads = writes.with(Threshold::of_reads(&bucket));
            let left = writes.primaries(|id| after.stays(id));
            least = least.min(left);
            no_reads += u32::from(!reads.is_met(|id| after.reads(id)));
            no_writes += u32::from(!writes.is_met(|id| after.stays(id)));
            // Any other member of the site can serve as a fallback, but is no primary (`pw`).
            let mut fallbacks = staying.clone();
            fallbacks.retain(|id| !writes.has_voter(*id));
            let is_met =
                writes.is_met_with(|id| after.stays(id), SloppyFallbacks::Spare(&fallbacks));
            lost += u32::from(left == 0 || !is_met);
        }
        if !bucket.sloppy {
            lost = no_writes;
        }
        Self {
            site: after.ring.has_several_sites().then(|| site.to_owned()),
            replicas: serving.map_or(bucket.n, |owners| owners.replicas),
            bucket,
            least,
            no_reads,
            no_writes,
            lost,
        }
    }

    fn json(&self) -> Value {
        let bucket = &self.bucket;
        let mut json = json!({
            "name": bucket.name, "n": self.replicas, "r": bucket.r, "pr": bucket.pr, "w": bucket.w,
            "pw": bucket.pw, "sloppy": bucket.sloppy, "least_replicas": self.least,
            "reads": self.no_reads == 0, "writes": self.no_writes == 0,
            "writes_with_fallbacks": self.lost == 0,
            "partitions_without_reads": self.no_reads, "partitions_without_writes": self.no_writes,
        });
        if let Some(site) = &self.site {
            json["site"] = json!(site);
        }
        json
    }

    /// Names the bucket, and the site of the clients if there are several.
    fn subject(&self) -> String {
        let name = &self.bucket.name;
        self.site
            .as_ref()
            .map_or_else(|| name.clone(), |site| format!("{name} in {site}"))
    }

    fn line(&self) -> String {
        let word = |short: u32| match short {
            0 => "hold".to_owned(),
            short => format!("fail in {short} partitions"),
        };
        let bucket = &self.bucket;
        let is_fallback = if self.no_writes != 0 && self.lost == 0 {
            " (fallbacks would accept them)"
        } else {
            ""
        };
        format!(
            "{:<20} reads (r={} pr={}) {}, writes (w={} pw={}) {}{is_fallback}, at least {} of n={} \
             replicas left",
            self.subject(),
            bucket.r,
            bucket.pr,
            word(self.no_reads),
            bucket.w,
            bucket.pw,
            word(self.no_writes),
            self.least,
            self.replicas
        )
    }
}

/// Returns the reasons why the nodes should not stop.
fn reasons(
    status: &ClusterStatus,
    left: &[BucketOutlook],
    after: &AfterStop<'_>,
    down: &[String],
) -> Vec<String> {
    let mut reasons = Vec::new();
    for left in left {
        for (what, short) in [("reads", left.no_reads), ("writes", left.no_writes)] {
            if short > 0 {
                let name = left.subject();
                reasons.push(format!(
                    "{what} of bucket {name} would fail in {short} partitions"
                ));
            }
        }
    }
    if status.ring_state != Phase::Stable {
        let state = &status.ring_state;
        reasons.push(format!(
            "the ring is {state}: the ring change cannot finish unless all participating nodes \
             are up"
        ));
    }
    for node in &status.nodes {
        let name = &node.name;
        let stops = down.contains(&node.name);
        if stops {
            reasons.extend(lockout(node, &status.nodes));
        }
        if stops && node.hints_held > 0 {
            let hints = node.hints_held;
            reasons.push(format!(
                "{name} holds {hints} hints for other nodes, which would not be delivered"
            ));
        }
        if !stops && node.hints_owed > 0 && !after.gone.contains(name) {
            let hints = node.hints_owed;
            reasons.push(format!(
                "{name} has not received {hints} writes yet, which other nodes hold as hints"
            ));
        }
    }
    reasons
}

/// Returns warnings that do not forbid the stop.
fn remarks(
    status: &ClusterStatus,
    after: &AfterStop<'_>,
    buckets: &[BucketInfo],
    down: &[String],
) -> Vec<String> {
    let mut remarks = Vec::new();
    let staying = |name: &String| !down.contains(name);
    let nodes = status.nodes.iter().filter(|node| staying(&node.name));
    for node in nodes {
        let name = &node.name;
        if node.rebuilding {
            remarks.push(format!(
                "{name} is being rebuilt and does not count towards read quorums"
            ));
        }
        if node.disk_low.is_some() {
            remarks.push(format!("{name} is low on disk space and may reject writes"));
        }
        if node.behind_keys > 0 {
            let keys = node.behind_keys;
            remarks.push(format!("{name} is behind other replicas by {keys} keys"));
        }
    }
    if !after.has_majority() {
        let (left, all) = after.members();
        remarks.push(format!(
            "{left} of {all} members are not a majority, so neither the ring nor buckets can be \
             changed"
        ));
        let spans_sites = |bucket: &&BucketInfo| after.ring.counts(bucket.placement()).count() > 1;
        let strong = buckets.iter().filter(|bucket| bucket.mode == Mode::Strong);
        remarks.extend(strong.filter(spans_sites).map(|bucket| {
            format!(
                "a node that restarts during the outage cannot vote on the strong keys of bucket \
                 {}; a witness node in a third site prevents this",
                bucket.name
            )
        }));
    }
    remarks
}

/// Says what would be lost with these sites, if they never came back.
fn losses(
    status: &ClusterStatus,
    ring: &Ring,
    buckets: &[BucketInfo],
    sites: &[String],
) -> Vec<String> {
    let is_lost = |site: &str| sites.iter().any(|lost| lost == site);
    let mut losses = Vec::new();
    for bucket in buckets {
        if ring
            .counts(bucket.placement())
            .all(|(site, _)| is_lost(site))
        {
            losses.push(format!(
                "no other site has bucket {}: all its keys would be lost",
                bucket.name
            ));
        }
    }
    for site in SiteView::all(&status.nodes)
        .iter()
        .filter(|site| is_lost(site.name))
    {
        for lag in site.lags.iter().filter(|lag| !is_lost(&lag.site)) {
            let time = lag.agreed_seconds_ago.map_or_else(
                || "an unknown time".to_owned(),
                |seconds| format!("the last {}", duration(seconds + 1)),
            );
            losses.push(format!(
                "{} may be missing writes that {} acknowledged during {time}",
                lag.site, site.name
            ));
        }
    }
    losses
}

impl CheckArgs {
    /// Returns the names of all nodes that are to stop.
    fn stopping(&self, status: &ClusterStatus, ring: &Ring) -> Result<Vec<String>, Failure> {
        for name in &self.down {
            if status.nodes.iter().all(|node| node.name != *name) {
                let message = format!("there is no node {name:?}; see quorate cluster status");
                return Err(Failure::usage(message));
            }
        }
        let mut down = self.down.clone();
        for site in &self.down_site {
            if ring.members_in(site).next().is_none() {
                let known = ring.sites().collect::<Vec<_>>().join(", ");
                return Err(Failure::usage(format!(
                    "there is no site {site:?}; the sites are {known}"
                )));
            }
            let names = ring.members_in(site).map(|member| member.name.clone());
            down.extend(
                names
                    .filter(|name| !self.down.contains(name))
                    .collect::<BTreeSet<_>>(),
            );
        }
        Ok(down)
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Out) -> Result<(), Failure> {
        let status = client.admin().status().await?;
        let ring = tools::ring(client).await?.ring;
        let buckets = client.admin().buckets().await?;
        let down = self.stopping(&status, &ring)?;
        let mut gone: BTreeSet<String> = down.iter().cloned().collect();
        // A node that has not answered counts as gone, even if gossip says that it is up: gossip
        // needs seconds to notice a crash, and the node may return without its data.
        let is_absent = |node: &&NodeStatus| !node.has_answered() || !node.state.is_alive();
        let absent = status
            .nodes
            .iter()
            .filter(|node| !node.applicant)
            .filter(is_absent);
        gone.extend(absent.map(|node| node.name.clone()));
        let rebuilding = status.nodes.iter().filter(|node| node.rebuilding);
        let rebuilding = rebuilding.map(|node| node.name.clone()).collect();
        let ring = &ring;
        let after = AfterStop {
            ring,
            gone,
            rebuilding,
        };
        let sites = after.sites();
        let mut left = Vec::new();
        for bucket in &buckets {
            left.extend(
                sites
                    .iter()
                    .map(|site| BucketOutlook::of(bucket.clone(), site, &after)),
            );
        }
        let reasons = reasons(&status, &left, &after, &down);
        let losses = losses(&status, ring, &buckets, &self.down_site);
        let remarks = [remarks(&status, &after, &buckets, &down), losses.clone()].concat();
        let json = json!({
            "down": down, "gone": after.gone, "ok": reasons.is_empty(), "reasons": reasons,
            "remarks": remarks, "ring_changes": after.has_majority(),
            "buckets": left.iter().map(BucketOutlook::json).collect::<Vec<_>>(),
        });
        let sites = self.down_site.iter().map(|site| format!("site {site}"));
        let names = sites
            .chain(self.down.clone())
            .collect::<Vec<_>>()
            .join(", ");
        if reasons.is_empty() {
            return out.answer(json, || {
                let mut lines = vec![format!("{names} may stop now")];
                lines.extend(left.iter().map(BucketOutlook::line));
                lines.extend(remarks.iter().map(|remark| format!("note   {remark}")));
                let next = format!("next   quorate drain {}", down.join(" "));
                lines.extend((down.len() == 1).then_some(next));
                lines
            });
        }
        let absent = after.gone.iter().filter(|name| !down.contains(name));
        let absent = absent.map(|name| format!("{name} is down or not responding"));
        let reasons: Vec<String> = absent.chain(reasons).chain(losses).collect();
        let message = format!("{names} should not stop now: {}", reasons.join("; "));
        let mut failure = Failure::new(ErrorCode::Conflict, message);
        failure.details = json;
        Err(failure)
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Member, Partitions};

    use super::*;

    fn ring(count: usize) -> Ring {
        let member = |at| Member::new(&format!("n{at}"), "127.0.0.1:1", "z", 1).unwrap();
        let members = (1..=count).map(member).collect();
        Ring::founding(members, Partitions::new(16).unwrap(), 1, 3).unwrap()
    }

    fn bucket(sloppy: bool, pw: u8) -> BucketInfo {
        BucketInfo {
            name: "b".to_owned(),
            n: 3,
            r: 2,
            w: 2,
            pw,
            sloppy,
            ..BucketInfo::default()
        }
    }

    fn after<'a>(ring: &'a Ring, gone: &[&str], rebuilding: &[&str]) -> AfterStop<'a> {
        let set = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        AfterStop {
            ring,
            gone: set(gone),
            rebuilding: set(rebuilding),
        }
    }

    #[test]
    fn one_of_three_may_stop_and_two_may_not() {
        let ring = ring(3);
        let left = BucketOutlook::of(bucket(true, 0), "main", &after(&ring, &["n1"], &[]));
        assert_eq!(
            (left.least, left.no_reads, left.no_writes, left.lost),
            (2, 0, 0, 0)
        );
        let left = BucketOutlook::of(bucket(true, 0), "main", &after(&ring, &["n1", "n2"], &[]));
        assert_eq!(
            (left.least, left.no_reads, left.no_writes, left.lost),
            (1, 16, 16, 16)
        );
    }

    #[test]
    fn who_is_refilled_counts_for_writes_only() {
        let ring = ring(3);
        let left = BucketOutlook::of(bucket(true, 0), "main", &after(&ring, &["n1"], &["n2"]));
        assert_eq!((left.no_reads, left.no_writes), (16, 0));
    }

    #[test]
    fn fallbacks_count_unless_primaries_are_asked_for_or_sloppy_is_off() {
        let ring = ring(6);
        let gone = ["n1", "n2"];
        let lost = |sloppy, pw| {
            BucketOutlook::of(bucket(sloppy, pw), "main", &after(&ring, &gone, &[])).lost
        };
        assert_eq!(lost(true, 0), 0);
        assert!(lost(true, 2) > 0);
        assert!(lost(false, 0) > 0);
    }

    #[test]
    fn a_nearly_full_disk_is_remarked_on_if_its_node_stays() {
        let ring = ring(3);
        let row = |name: &str, disk_low| NodeStatus {
            name: name.to_owned(),
            disk_low,
            ..NodeStatus::default()
        };
        let status = ClusterStatus {
            ring_state: Phase::Stable,
            nodes: vec![row("n1", Some(9)), row("n2", Some(0)), row("n3", None)],
            ..ClusterStatus::default()
        };
        let after = after(&ring, &["n1"], &[]);
        let down = ["n1".to_owned()];
        let remark = "n2 is low on disk space and may reject writes";
        assert_eq!(remarks(&status, &after, &[], &down), [remark]);
        assert!(reasons(&status, &[], &after, &down).is_empty());
    }

    #[test]
    fn hints_on_either_side_speak_against_it() {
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
        let count =
            |status: &ClusterStatus| reasons(status, &[], &after(&ring, &["n1"], &[]), &down).len();
        assert_eq!(count(&status), 0);
        status.nodes[0].hints_held = 1;
        status.nodes[1].hints_owed = 2;
        assert_eq!(count(&status), 2);
    }
}
