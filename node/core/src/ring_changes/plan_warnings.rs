//! Warns operators about a plan before its commit: keys that are lost, quorums that cannot be
//! reached while data moves, and members that are down and delay the change.
//!
//! The warnings are estimates from the nodes' latest reports, and never block a commit.

use std::collections::BTreeSet;

use litemap::LiteMap;
use quorate_model::{
    quorum::{Quorum, QuorumSettings, SloppyFallbacks, Threshold},
    versions::mode::{self, ReplicationProtocol},
};
use quorate_ring::{ChangePlan, MemberId, Partition, Placement, Ring, Token};
use quorate_runtime::cluster::buckets::DEFAULT_REPLICAS;
use quorate_wire::{BucketInfo, ConditionKind};

/// The facts that the warnings are based on.
pub(super) struct PlanWarningInputs<'a> {
    pub(super) old: &'a Ring,
    pub(super) plan: &'a ChangePlan,
    pub(super) buckets: &'a [BucketInfo],
    /// The participants of the change that are down and not declared dead.
    pub(super) down: BTreeSet<MemberId>,
    /// The nodes that are declared dead, but are up.
    pub(super) running_dead: Vec<MemberId>,
    pub(super) name: &'a dyn Fn(MemberId) -> String,
}

/// Names the kinds of request that fail in this bucket without a write quorum.
fn requests_needing_write_quorum(bucket: &BucketInfo) -> &'static str {
    if mode::bucket_rules(bucket).uses_consensus() { "reads and writes" } else { "writes" }
}

/// Describes the quorums of each bucket for which a plan changes them. Both lists have the same order.
pub(super) fn describe_quorum_changes(
    before: &[BucketInfo],
    after: &[BucketInfo],
    plan: &ChangePlan,
) -> Vec<String> {
    let describe = |bucket: &BucketInfo, ring: &Ring| {
        let settings = QuorumSettings::from_bucket(bucket);
        let sites = ring.replicas_per_site(bucket.placement());
        let smaller = sites
            .filter(|(_, n)| *n < bucket.n && mode::bucket_rules(bucket).has_tunable_quorums());
        let mut parts = vec![settings.to_string()];
        parts.extend(
            smaller.map(|(site, n)| format!("({site}: {})", settings.scaled_to_replicas(n))),
        );
        parts.join(" ")
    };
    let change = |(before, after): (&BucketInfo, &BucketInfo)| {
        let old = describe(before, &plan.old);
        let new = describe(after, &plan.ring);
        (old != new).then(|| format!("bucket {}: {old} becomes {new}", after.name))
    };
    before.iter().zip(after).filter_map(change).collect()
}

/// Describes the consequences of losing each site. Empty if the ring has only one site.
pub(super) fn describe_site_loss_impact(ring: &Ring, buckets: &[BucketInfo]) -> Vec<String> {
    let loss = |site: &str| {
        let [mut gone, mut stopped, mut fragile, mut newest] = [(); 4].map(|()| Vec::new());
        let has_the_majority = 2 * ring.members_in_site(site).count() >= ring.members().len();
        for bucket in buckets {
            let owners = ring.partition_owners(Partition(0), bucket.placement());
            let is_there =
                |node: &&MemberId| ring.member(**node).is_some_and(|member| member.site == site);
            let there = owners.iter().filter(is_there).count();
            match mode::bucket_rules(bucket).protocol {
                _ if there == 0 => {}
                _ if there == owners.len() => gone.push(bucket.name.as_str()),
                ReplicationProtocol::Consensus if 2 * there >= owners.len() => {
                    stopped.push(bucket.name.as_str());
                }
                ReplicationProtocol::Consensus if has_the_majority => {
                    fragile.push(bucket.name.as_str());
                }
                ReplicationProtocol::Consensus => {}
                ReplicationProtocol::Eventual(_) => newest.push(bucket.name.as_str()),
            }
        }
        let kinds = [
            ("all keys of", gone),
            ("the quorum for the strong keys of", stopped),
            ("(once other nodes restart) the strong keys of", fragile),
            ("its newest writes to", newest),
        ];
        let kinds = kinds.iter().filter(|(_, names)| !names.is_empty());
        let mut lost: Vec<_> =
            kinds.map(|(affected, names)| format!("{affected} {}", names.join(", "))).collect();
        if has_the_majority {
            lost.push("the quorum for ring and bucket changes".to_owned());
        }
        let lost = if lost.is_empty() { "nothing".to_owned() } else { lost.join("; ") };
        format!("losing {site} takes away {lost}")
    };
    ring.sites().filter(|_| ring.has_several_sites()).map(loss).collect()
}

impl PlanWarningInputs<'_> {
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.lost_key_warnings();
        warnings.extend(self.lost_site_warnings());
        warnings.extend(self.running_dead.iter().map(|node| self.running_node_warning(*node)));
        warnings.extend(self.few_replicas_warning());
        warnings.extend(self.down.iter().map(|node| self.down_node_warning(*node)));
        warnings.extend(self.quorum_warnings());
        warnings
    }

    /// Warns about buckets in which the members that the plan declares dead have all replicas of some keys,
    /// or a majority of those of strong keys. The commit accepts these losses.
    fn lost_key_warnings(&self) -> Vec<String> {
        let all = self.old.partitions().count();
        let mut names: LiteMap<(Placement, bool), Vec<&str>> = LiteMap::new();
        for bucket in self.buckets {
            names.entry((bucket.placement(), false)).or_default().push(&bucket.name);
            if mode::bucket_rules(bucket).uses_consensus() {
                names.entry((bucket.placement(), true)).or_default().push(&bucket.name);
            }
        }
        let warnings = names.into_iter().filter_map(|((placement, needs_majority), names)| {
            let is_affected = |at: &u32| {
                let owners = self.old.partition_owners(Partition(*at), placement);
                let alive = owners.iter().filter(|owner| !self.plan.dead.contains(owner)).count();
                if needs_majority { 0 < alive && 2 * alive < owners.len() } else { alive == 0 }
            };
            let count = (0..all).filter(is_affected).count();
            let (keys, fate) = if needs_majority {
                ("strong keys", "can revert to older values")
            } else {
                ("all keys", "are lost")
            };
            let (placement, names) = (self.old.describe_placement(placement), names.join(", "));
            (count != 0).then(|| {
                format!(
                    "{keys} in {count} of {all} partitions {fate} in these buckets with \
                     {placement}: {names}"
                )
            })
        });
        warnings.collect()
    }

    /// Warns about sites whose members are all declared dead.
    fn lost_site_warnings(&self) -> Vec<String> {
        let is_dead = |site: &&str| {
            self.old.members_in_site(site).all(|member| self.plan.dead.contains(&member.id))
        };
        let lost = |site| {
            format!(
                "site {site} is removed as dead: writes that it acknowledged with sites = 1 are \
                 lost, unless they were replicated to another site"
            )
        };
        self.old.sites().filter(is_dead).map(lost).collect()
    }

    /// Warns about a participant's health condition, if the condition could stall the change.
    pub(super) fn health_warning(
        &self,
        node: MemberId,
        condition: ConditionKind,
    ) -> Option<String> {
        let name = (self.name)(node);
        if condition != ConditionKind::DiskFull {
            return Some(format!(
                "{name} is unhealthy ({}): the change waits until it recovers. {}",
                condition.summary(),
                self.advice_for_lost_node(node)
            ));
        }
        self.plan.moves.iter().any(|step| step.to == node).then(|| {
            format!(
                "{name} will receive data, but its disk is nearly full: free space first, or the \
                 change may stall"
            )
        })
    }

    fn down_node_warning(&self, node: MemberId) -> String {
        let name = (self.name)(node);
        let advice = self.advice_for_lost_node(node);
        format!("{name} is down: the change waits until it is back. {advice}")
    }

    fn running_node_warning(&self, node: MemberId) -> String {
        let name = (self.name)(node);
        format!(
            "{name} is running, but is declared dead, so the commit will be rejected. To keep it: \
             quorate ring unstage. To move its data away: quorate ring stage leave {name}"
        )
    }

    fn advice_for_lost_node(&self, node: MemberId) -> String {
        let name = (self.name)(node);
        format!("If it is stopped and will not come back: quorate ring stage remove {name} --dead")
    }

    /// Warns about buckets with a low replication factor, which adding nodes does not raise.
    fn few_replicas_warning(&self) -> Option<String> {
        let old = self.old.node_count();
        let new = self.plan.ring.node_count();
        let usual = new.min(DEFAULT_REPLICAS.into());
        let small = self.buckets.iter().filter(|bucket| usize::from(bucket.n) < usual);
        let first = &small.clone().next()?.name;
        let named: Vec<_> =
            small.map(|bucket| format!("{} (n={})", bucket.name, bucket.n)).collect();
        (old < new && !self.plan.ring.has_several_sites()).then(|| {
            format!(
                "adding nodes does not raise the replication factor of these buckets: {}. To \
                 raise it for {first}: quorate bucket set {first} --n {usual}",
                named.join(", ")
            )
        })
    }

    /// Warns about buckets whose writes need more old or new owners, or fallbacks, than are up.
    fn quorum_warnings(&self) -> Vec<String> {
        let new = &self.plan.ring;
        let moving: BTreeSet<Partition> = self.plan.moves.iter().map(|m| m.partition).collect();
        let lacks = |ring: &Ring, partition: Partition, bucket: &BucketInfo| {
            let token = Token::new(*new.partitions().token_range(partition).start());
            let partition = ring.partitions().partition_of_token(token);
            let quorum = |site| {
                Quorum::for_local_site(
                    Threshold::default_for_writes(bucket),
                    ring,
                    partition,
                    bucket,
                    site,
                )
            };
            // Check only the sites of the new ring, because no client writes in a site declared lost.
            let is_down = |node| self.down.contains(&node) || self.plan.dead.contains(&node);
            let old_partition = self.old.partitions().partition_of_token(token);
            let new_partition = new.partitions().partition_of_token(token);
            let owners = [(self.old, old_partition), (new, new_partition)]
                .map(|(ring, partition)| ring.partition_owners(partition, bucket.placement()));
            let is_spare = |node: &MemberId| {
                !is_down(*node) && !owners.iter().flatten().any(|it| it.shares_node_with(*node))
            };
            // Fallbacks are counted only in a single site, where any of them can replace any owner.
            let is_sloppy = bucket.sloppy
                && !mode::bucket_rules(bucket).uses_consensus()
                && !ring.has_several_sites();
            let members = self.old.nodes().filter(|_| is_sloppy).map(|member| member.id);
            let spare: Vec<_> = members.filter(is_spare).take(bucket.n.into()).collect();
            let fallbacks = SloppyFallbacks::Spare(&spare);
            new.sites()
                .any(|site| quorum(site).shortfall(|node| !is_down(node), fallbacks).is_some())
        };
        let mut warnings = Vec::new();
        for bucket in self.buckets {
            let w = bucket.w.max(bucket.pw);
            let short = moving.iter().filter(|partition| {
                lacks(self.old, **partition, bucket) || lacks(new, **partition, bucket)
            });
            let short = short.count();
            if short != 0 {
                let affected = requests_needing_write_quorum(bucket);
                let name = &bucket.name;
                warnings.push(format!(
                    "{affected} of bucket {name} fail in {short} partitions while data moves: they \
                     need w={w} from both the old and the new owners"
                ));
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use quorate_ring::{Change, ClusterConfig, Member, PartitionCount, StagedChanges};

    use super::*;

    fn member(name: &str) -> Member {
        Member::new(name, "127.0.0.1:1", "z", 1).unwrap()
    }

    fn warnings(down: &[&str], w: u8) -> Vec<String> {
        let join = [("n1", Change::Join(member("n4")))];
        warnings_for_changes(join, down, w)
    }

    fn warnings_for_changes<const CHANGES: usize>(
        changes: [(&str, Change); CHANGES],
        down: &[&str],
        w: u8,
    ) -> Vec<String> {
        warnings_for_quorum((3, w), changes, down)
    }

    fn warnings_for_quorum<const CHANGES: usize>(
        (n, w): (u8, u8),
        changes: [(&str, Change); CHANGES],
        down: &[&str],
    ) -> Vec<String> {
        warnings_for_bucket((n, w, false), changes, down)
    }

    fn warnings_for_bucket<const CHANGES: usize>(
        (n, w, sloppy): (u8, u8, bool),
        changes: [(&str, Change); CHANGES],
        down: &[&str],
    ) -> Vec<String> {
        let names = ["n1", "n2", "n3"];
        let members = names.map(member).to_vec();
        let ring = Ring::initial(members, PartitionCount::new(16).unwrap(), 1, 3).unwrap();
        let config = ClusterConfig::initial(ring);
        let mut staged = StagedChanges::new(config.epoch);
        for (name, change) in changes {
            staged.stage(MemberId::from_name(name), change);
        }
        let plan = ChangePlan::new(&config, &staged, Placement::new(3)).unwrap();
        let bucket = BucketInfo { name: "b".to_owned(), n, w, sloppy, ..BucketInfo::default() };
        let plan_warnings = PlanWarningInputs {
            old: &config.ring,
            plan: &plan,
            buckets: &[bucket],
            down: down.iter().map(|name| MemberId::from_name(name)).collect(),
            running_dead: (plan.dead.iter().copied())
                .filter(|dead| !down.iter().any(|name| MemberId::from_name(name) == *dead))
                .collect(),
            name: &|node| {
                let member = plan.ring.member(node);
                member.map_or_else(String::new, |member| member.name.clone())
            },
        };
        plan_warnings.warnings()
    }

    #[test]
    fn healthy_plan_has_no_warnings() {
        assert!(warnings(&[], 2).is_empty());
    }

    #[test]
    fn shrinking_ring_causes_no_quorum_warning() {
        let leave = ["n2", "n3"].map(|name| (name, Change::Leave(name.to_owned())));
        assert!(warnings_for_changes(leave, &[], 3).is_empty());
    }

    #[test]
    fn plan_warns_when_only_replica_is_removed() {
        let remove = || [("n1", Change::Remove("n1".to_owned()))];
        let lines = warnings_for_quorum((1, 1), remove(), &["n1"]);
        assert!(
            lines[0].starts_with("all keys in ") && lines[0].ends_with("with n=1: b"),
            "{lines:?}"
        );
        let lines = warnings_for_quorum((3, 1), remove(), &["n1"]);
        assert!(!lines.iter().any(|line| line.contains("lost")), "{lines:?}");
    }

    #[test]
    fn plan_warns_when_running_node_is_declared_dead() {
        let remove = || [("n1", Change::Remove("n1".to_owned()))];
        assert!(warnings_for_changes(remove(), &[], 2)[0].contains("is running, but"));
        assert!(!warnings_for_changes(remove(), &["n1"], 2).concat().contains("is running"));
    }

    #[test]
    fn quorum_warning_counts_fallbacks_of_sloppy_bucket() {
        for sloppy in [false, true] {
            let join = [("n1", Change::Join(member("n4")))];
            let lines = warnings_for_bucket((1, 1, sloppy), join, &["n4"]);
            assert_eq!(lines.iter().any(|line| line.contains("fail in")), !sloppy, "{lines:?}");
        }
    }

    #[test]
    fn plan_warns_about_low_replication_factor() {
        let join = || [("n1", Change::Join(member("n4")))];
        let lines = warnings_for_quorum((1, 1), join(), &[]);
        assert!(lines[0].contains("b (n=1)"), "{lines:?}");
        assert!(warnings_for_quorum((3, 1), join(), &[]).is_empty());
    }

    #[test]
    fn plan_warns_about_down_node_and_unmet_quorum() {
        let lines = warnings(&["n2"], 2);
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].starts_with("n2 is down"));
        let lines = warnings(&["n2"], 3);
        assert!(lines[1].contains("bucket b fail in 12 partitions"), "{lines:?}");
    }
}
