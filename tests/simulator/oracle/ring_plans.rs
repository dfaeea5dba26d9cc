//! Every figure of `ring plan` is true.
//!
//! In every run, the weights, partitions and moves of a committed plan are compared with the configuration
//! that the nodes adopt. Other oracles check that the data follows that configuration.
//!
//! Sizes change with every write, so they can be checked only in a cluster at rest. There,
//! [`check_plan_against_disks`] compares the plan with the records on the disks, and does not use the rings.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_model::storage::scan::token_of_store_key;
use quorate_ring::{ChangePlan, ClusterConfig, MemberId, PartitionCount, Phase, Ring, Token};
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{PlanNode, RingPlan};

use super::{CheckResult, Violation};
use crate::world::World;

const GUARANTEE: &str = "figures of a ring plan";

/// The plans that nodes have shown for the newest configuration.
#[derive(Debug, Default)]
pub(crate) struct ShownPlans {
    by_digest: BTreeMap<(u64, String), RingPlan>,
    /// How many committed plans were checked.
    pub(crate) checked: u64,
}

impl ShownPlans {
    pub(crate) fn record(&mut self, plan: &RingPlan) {
        self.by_digest.insert((plan.epoch, plan.digest.clone()), plan.clone());
    }

    /// Checks the plan that `config` commits, if it was shown in the configuration `before`.
    pub(crate) fn check_commit(
        &mut self,
        before: &ClusterConfig,
        config: &ClusterConfig,
        at: u64,
    ) -> CheckResult {
        let shown = std::mem::take(&mut self.by_digest);
        let (Phase::Stable, Phase::Moving, Some(old)) =
            (before.phase, config.phase, &config.old_ring)
        else {
            return Ok(());
        };
        let digest = ChangePlan::digest_of(old, &config.ring, &config.dead);
        let Some(plan) = shown.get(&(before.epoch.get(), digest)) else {
            return Ok(());
        };
        self.checked += 1;
        check_against_rings(plan, old, config)
            .map_err(|detail| Violation::new(GUARANTEE, at, detail))
    }
}

fn compare<T: PartialEq + std::fmt::Debug>(
    what: &str,
    planned: &T,
    real: &T,
) -> Result<(), String> {
    if planned == real {
        return Ok(());
    }
    Err(format!("the plan gives {what} as {planned:?}, but the truth is {real:?}"))
}

/// Returns the partitions that the plan moves to a node.
fn moves_to(plan: &RingPlan, node: &PlanNode) -> Vec<u32> {
    plan.moves.iter().filter(|step| step.to == node.name).map(|step| step.partition).collect()
}

fn check_against_rings(plan: &RingPlan, old: &Ring, config: &ClusterConfig) -> Result<(), String> {
    let new = &config.ring;
    let catalogue = Catalogue::from_config(config, old.configured_replicas_max());
    let placements = catalogue.map_err(|error| error.to_string())?.distinct_placements();
    let members = old.members().iter().chain(new.members());
    let names: BTreeSet<&String> = members.map(|member| &member.name).collect();
    compare("the nodes", &plan.nodes.iter().map(|node| &node.name).collect(), &names)?;
    let ranges = u64::from(old.partitions().count().max(new.partitions().count()));
    for node in &plan.nodes {
        let id = MemberId::from_name(&node.name);
        let [mut before, mut after, mut gained, mut lost] = [(); 4].map(|()| BTreeSet::new());
        for token in (0..ranges).map(|range| Token::new(range * (u64::MAX / ranges + 1))) {
            let [from, to] = [old, new].map(|ring| ring.partitions().partition_of_token(token).0);
            for placement in &placements {
                let [had, has] =
                    [old, new].map(|ring| ring.owners(token, *placement).contains(&id));
                before.extend(had.then_some(from));
                after.extend(has.then_some(to));
                gained.extend((has && !had).then_some(to));
                lost.extend((had && !has).then_some(from));
            }
        }
        let name = &node.name;
        let weights = [old, new].map(|ring| ring.member(id).map(|member| member.weight));
        compare(
            &format!("the weights of {name}"),
            &[node.weight_before, node.weight_after],
            &weights,
        )?;
        compare(
            &format!("the partitions of {name} before, after, in and out"),
            &[node.before, node.after, node.moves_in.into(), node.moves_out.into()],
            &[&before, &after, &gained, &lost].map(|partitions| partitions.len() as u64),
        )?;
        compare(&format!("the moves to {name}"), &moves_to(plan, node), &Vec::from_iter(gained))?;
    }
    if plan.moved_share_ppm < plan.minimum_share_ppm {
        return Err(format!("the plan {:?} moves less than its own minimum", plan.staged));
    }
    Ok(())
}

/// The size of every record with its store key, by node name and store key.
#[derive(Debug)]
pub struct StoredRecords(BTreeMap<String, BTreeMap<Bytes, u64>>);

impl World {
    /// Returns what the disks hold now.
    ///
    /// # Panics
    ///
    /// If a disk has an unreadable record.
    #[must_use]
    pub fn stored_records(&self) -> StoredRecords {
        let disks = self.processes.iter().map(|process| {
            let records = process.disk.objects().expect("no record is corrupt").into_iter();
            let sizes =
                records.map(|(key, record)| (key.clone(), (key.len() + record.len()) as u64));
            (process.name.clone(), sizes.collect())
        });
        StoredRecords(disks.collect())
    }
}

/// Compares a plan with the disks `before` its commit and `after` the cleanup. No client may write in
/// between.
///
/// # Errors
///
/// With a description of the first figure that differs.
///
/// # Panics
///
/// If a record is new, or the plan has an unknown node or an invalid number of partitions.
pub fn check_plan_against_disks(
    plan: &RingPlan,
    before: &StoredRecords,
    after: &StoredRecords,
) -> Result<(), String> {
    let partitions = PartitionCount::new(plan.partitions).expect("a ring has such a count");
    // A handoff can add an entry to a record's version vector, so count each record at its earlier size.
    let sizes: BTreeMap<&Bytes, &u64> = before.0.values().flatten().collect();
    // For the same reason, the copies of a record can differ by a few bytes, and a plan measures only one.
    let copies = before.0.values().flatten();
    let spread: u64 = copies.map(|(key, bytes)| bytes.abs_diff(*sizes[key])).sum();
    let snap =
        |planned: u64, truth: u64| if planned.abs_diff(truth) <= spread { truth } else { planned };
    let mut all_received = 0;
    for node in &plan.nodes {
        let name = &node.name;
        let had = &before.0[name];
        let has: BTreeMap<&Bytes, u64> =
            after.0[name].keys().map(|key| (key, *sizes[key])).collect();
        let mut received: BTreeMap<u32, u64> = BTreeMap::new();
        for (key, bytes) in has.iter().filter(|(key, _)| !had.contains_key(**key)) {
            let partition = partitions.partition_of_token(Token::new(token_of_store_key(key)));
            *received.entry(partition.0).or_default() += bytes;
        }
        let moves = plan.moves.iter().filter(|step| step.to == *name && step.bytes != 0);
        let truth = |partition| received.get(&partition).copied().unwrap_or(0);
        let planned =
            moves.map(|step| (step.partition, snap(step.bytes, truth(step.partition)))).collect();
        compare(&format!("the bytes that each partition sends to {name}"), &planned, &received)?;
        let received: u64 = received.values().sum();
        for (figure, planned, truth) in [
            ("before", node.bytes_before, had.values().sum()),
            ("after", node.bytes_after, has.values().sum()),
            ("in", node.bytes_in, received),
        ] {
            let planned = planned.map(|planned| snap(planned, truth));
            compare(&format!("the bytes of {name} {figure}"), &planned, &Some(truth))?;
        }
        all_received += received;
    }
    compare(
        "the bytes of all moves",
        &plan.bytes.map(|all| snap(all, all_received)),
        &Some(all_received),
    )
}
