//! An operator who changes the ring during a run.
//!
//! The operator stages a change, requests the plan, and commits or sometimes aborts it. Each request goes to
//! a random node, which may be down. Only permanently dead nodes are removed as dead (see `node_loss` and
//! `site_loss`).

use std::collections::BTreeSet;

use quorate_ring::{
    ClusterConfig, Partition, Phase, Placement, Shard, ShardCount, SiteCounts, Target,
};
use quorate_wire::{Request, Response, RingRequest, StagedChange};

use crate::options::{
    SiteOptions,
    sites::{OVERLAP_BUCKET, PLACEMENT, SITES, STRONG_PLACEMENT},
};
use crate::{options::Options, world::rng::Rng};

/// The operator keeps at least this many members, one per replica, unless the initial ring had fewer.
const MEMBERS_MIN: usize = 3;
/// The timeout of the simulated operator's ring requests, in milliseconds.
const TIMEOUT_MS: u32 = 3_000;
/// The placement that the operator may add during a run.
pub(super) const EXTRA_PLACEMENT: &str = "other";

/// Chooses the operator's requests at random.
#[derive(Debug)]
pub struct Operator {
    interval: u64,
    names: Vec<String>,
    /// How many replicas the operator has replaced so far. `None` unless the run replaces the replicas of one
    /// partition one after the other.
    replacements: Option<usize>,
    /// Whether the ring may shrink to one member.
    may_shrink_to_one: bool,
    /// Whether the ring must keep enough members to outvote one wrong clock.
    has_wrong_clock: bool,
    sites: SiteOptions,
    /// The number of shards that each node runs.
    shards_max: ShardCount,
    /// The name of the bucket that clients use.
    bucket: &'static str,
    rng: Rng,
}

impl Operator {
    /// Returns the simulated operator, who requests ring changes for the nodes with these names.
    #[must_use]
    pub fn new(options: &Options, names: Vec<String>) -> Self {
        Self {
            interval: options.ring_interval.unwrap_or(0),
            names,
            replacements: options.replaces_all_owners.then_some(0),
            may_shrink_to_one: options.nodes < MEMBERS_MIN,
            has_wrong_clock: options.classes.clock
                && options.may_skew_clock(0)
                && !options.may_skew_clock(1),
            sites: options.sites.clone(),
            shards_max: options.shards.running,
            bucket: options.bucket(),
            rng: Rng::new(options.seed, 0x3077),
        }
    }

    /// Returns the time until the next request, in nanoseconds.
    pub fn next_delay(&mut self) -> u64 {
        self.rng.exponential(self.interval)
    }

    /// Returns the node that receives the next request.
    pub fn pick_node(&mut self) -> usize {
        self.rng.index(self.names.len())
    }

    /// Returns the operator's next request under this configuration, if any.
    pub fn next_request(&mut self, config: &ClusterConfig) -> Option<Request> {
        if config.phase != Phase::Stable {
            return self.rng.chance(150_000).then(|| RingRequest::Abort.with_timeout(TIMEOUT_MS));
        }
        if self.shards_max > ShardCount::ONE && self.rng.chance(400_000) {
            let mut counts: Vec<_> =
                (1..=self.shards_max.get()).filter_map(ShardCount::new).collect();
            counts.retain(|count| *count != config.ring.shards());
            let change = StagedChange::Shards { count: *self.rng.pick(&counts) };
            return Some(RingRequest::Stage(change).with_timeout(TIMEOUT_MS));
        }
        if self.sites.overlap_quorums.is_some() && self.rng.chance(300_000) {
            return Some(RingRequest::Stage(self.resize_overlap(config)).with_timeout(TIMEOUT_MS));
        }
        if self.sites.is_on() && self.rng.chance(600_000) {
            return Some(RingRequest::Stage(self.stage_placement(config)).with_timeout(TIMEOUT_MS));
        }
        let members: BTreeSet<&str> =
            config.ring.members().iter().map(|member| member.name.as_str()).collect();
        let names = self.names.iter().cloned();
        let (inside, outside): (Vec<String>, Vec<String>) =
            names.partition(|name| members.contains(name.as_str()));
        if let Some(turn) = self.replacements.filter(|_| !outside.is_empty()) {
            let owners = config.ring.partition_owners(Partition(0), Placement::new(3));
            let member = config.ring.member(owners[turn % owners.len()])?;
            let old = member.node_name().to_owned();
            let new = self.rng.pick(&outside).clone();
            self.replacements = Some(turn + 1);
            return Some(
                RingRequest::Stage(StagedChange::Replace { old, new }).with_timeout(TIMEOUT_MS),
            );
        }
        let change = match self.rng.below(8) {
            0..=2 if !outside.is_empty() => StagedChange::Join {
                nodes: vec![self.rng.pick(&outside).clone()],
                zone: None,
                weight: None,
            },
            3 | 4 if inside.len() > if self.may_shrink_to_one { 1 } else { MEMBERS_MIN } => {
                StagedChange::Leave { node: self.rng.pick(&inside).clone() }
            }
            5 if !outside.is_empty() => StagedChange::Replace {
                old: self.rng.pick(&inside).clone(),
                new: self.rng.pick(&outside).clone(),
            },
            6 if self.sites.zones > 0 && self.rng.chance(500_000) => StagedChange::Zone {
                node: self.rng.pick(&inside).clone(),
                zone: format!("z{}", self.rng.index(self.sites.zones)),
            },
            6 => StagedChange::Weight {
                node: self.rng.pick(&inside).clone(),
                weight: u32::try_from(self.rng.between(1, 3)).expect("small"),
            },
            7 if self.rng.chance(500_000) => {
                let now = config.ring.partitions().count();
                let partitions = if now < 64 { now * 2 } else { now / 2 };
                StagedChange::Resize { partitions }
            }
            _ => return Some(RingRequest::Plan.with_timeout(TIMEOUT_MS)),
        };
        Some(RingRequest::Stage(change).with_timeout(TIMEOUT_MS))
    }

    /// Returns a change that gives the quorum-overlap bucket a random number of replicas in each site.
    fn resize_overlap(&mut self, config: &ClusterConfig) -> StagedChange {
        let count = |site| {
            let nodes = config.ring.by_node().members_in_site(site).count().min(5) as u64;
            format!("{site}={}", self.rng.between(1, nodes))
        };
        let counts: Vec<String> = config.ring.sites().map(count).collect();
        StagedChange::Placement {
            name: OVERLAP_BUCKET.to_owned(),
            counts: counts.join(",").parse().expect("each site has a count"),
        }
    }

    /// Returns a change of a placement, or moves the clients' bucket to another one.
    fn stage_placement(&mut self, config: &ClusterConfig) -> StagedChange {
        let name = *self.rng.pick(&[
            PLACEMENT,
            PLACEMENT,
            STRONG_PLACEMENT,
            EXTRA_PLACEMENT,
            EXTRA_PLACEMENT,
        ]);
        if name == EXTRA_PLACEMENT
            && config.ring.placement_by_name(EXTRA_PLACEMENT).is_some()
            && self.rng.chance(700_000)
        {
            let target =
                Target::Placement((*self.rng.pick(&[PLACEMENT, EXTRA_PLACEMENT])).to_owned());
            return StagedChange::Bucket { name: self.bucket.to_owned(), target };
        }
        // The strong placement needs only three owners in total to survive a disk loss, not three per site.
        let least = if name == STRONG_PLACEMENT { 1 } else { MEMBERS_MIN as u64 };
        loop {
            let mut parts = Vec::new();
            for site in config.ring.sites() {
                let nodes = config.ring.by_node().members_in_site(site).count().min(5) as u64;
                let most = if self.sites.changes_n || least == 1 { nodes } else { least };
                if least <= nodes && self.rng.chance(700_000) {
                    parts.insert(
                        self.rng.index(parts.len() + 1),
                        format!("{site}={}", self.rng.between(least, most)),
                    );
                }
            }
            if let Ok(counts) = parts.join(",").parse::<SiteCounts>()
                && usize::from(counts.total()) >= MEMBERS_MIN
            {
                return StagedChange::Placement { name: name.to_owned(), counts };
            }
        }
    }

    /// Returns the operator's next request towards removing a permanently dead node from the ring.
    pub fn next_removal_request(&mut self, node: String) -> Request {
        // Ring changes that were staged earlier may block the removal's plan or commit, so sometimes
        // unstage them.
        let request = if self.rng.chance(200_000) {
            RingRequest::Unstage
        } else {
            RingRequest::Stage(StagedChange::Remove { node })
        };
        request.with_timeout(TIMEOUT_MS)
    }

    /// Returns the first request for removing a lost site. Its response lists the staged changes.
    pub fn list_staged_request(&mut self) -> Request {
        // As in `next_removal_request`, previously staged changes may block the removal.
        let request =
            if self.rng.chance(200_000) { RingRequest::Unstage } else { RingRequest::Transfers };
        request.with_timeout(TIMEOUT_MS)
    }

    /// Returns the next request needed to stage all `steps` and commit them together. Each step is paired
    /// with its description in the list of staged changes.
    pub fn next_staging_request(
        &mut self,
        steps: &[(String, StagedChange)],
        response: &Response,
    ) -> Option<Request> {
        let staged = if let Response::Plan(plan) = response {
            &plan.staged
        } else if let Response::RingChange(status) = response {
            &status.staged
        } else {
            return None;
        };
        match steps.iter().find(|(text, _)| !staged.contains(text)) {
            Some((_, step)) => Some(RingRequest::Stage(step.clone()).with_timeout(TIMEOUT_MS)),
            None => self.follow_up(response),
        }
    }

    /// Returns whether a staged change makes a node of this site leave the ring.
    fn is_leave_in_site(&self, change: &str, site: &str) -> bool {
        let node = self.names.iter().position(|name| change.strip_prefix("leave ") == Some(name));
        node.is_some_and(|node| SITES[self.sites.site(node)] == site)
    }

    /// Returns the operator's next request after this response, if any.
    pub fn follow_up(&mut self, response: &Response) -> Option<Request> {
        if let Response::Plan(plan) = response {
            // Cancel a plan that would leave the ring with one member, because that ring would not survive
            // the loss of a data directory. Several staged leaves can add up to such a plan.
            let nodes = plan
                .nodes
                .iter()
                .filter(|node| Shard::split_member_name(&node.name).1 == Shard::FIRST);
            let members = nodes.clone().filter(|node| node.after > 0).count();
            let in_site = |site| {
                nodes.clone().filter(|node| node.site == site || node.site.is_empty()).count()
            };
            let leaves =
                |site| plan.staged.iter().filter(|it| self.is_leave_in_site(it, site)).count();
            let shrinks = |site| leaves(site) > 0 && in_site(site) < MEMBERS_MIN + leaves(site);
            let is_short = plan.under_replicated;
            let is_too_small = match &plan.staged[..] {
                // A dead node must be removed, even if its site then has fewer nodes than replicas.
                [only] if self.sites.loses_one_node && only.starts_with("remove") => false,
                _ if self.sites.loses_one_node && leaves(SITES[0]) > 0 => true,
                _ => self.sites.is_on() && (is_short || SITES.into_iter().any(shrinks)),
            };
            let lacks_clocks = self.has_wrong_clock && members < MEMBERS_MIN;
            if is_too_small || lacks_clocks || (members == 1 && !self.may_shrink_to_one) {
                return Some(RingRequest::Unstage.with_timeout(TIMEOUT_MS));
            }
            let digest = plan.digest.clone();
            let force = None;
            return Some(RingRequest::Commit { digest, force }.with_timeout(TIMEOUT_MS));
        }
        let Response::RingChange(status) = response else {
            return None;
        };
        let removes_node = status.staged.iter().any(|it| it.starts_with("remove"));
        let wants = removes_node || (status.state == Phase::Stable && !status.staged.is_empty());
        // Sometimes postpone the plan, so that it accumulates several changes.
        (wants && self.rng.chance(700_000)).then(|| RingRequest::Plan.with_timeout(TIMEOUT_MS))
    }
}
