//! Plans: which ring follows from the staged changes, and how much data must move.
//!
//! A plan is a function of the ring and the staged changes, so every node computes the same one.
//! Its digest identifies the result: an operator commits exactly the plan that was shown.
//!
//! Not decided here: whether the change is made, and how data moves.

use std::{collections::BTreeMap, io::Cursor};

use crate::{
    config::ClusterConfig,
    ids::NodeId,
    member::Member,
    partition::{Partition, Partitions},
    placement::Placement,
    ring::{Ring, RingError},
    staged::{Change, Staged},
};

/// Why the staged changes cannot be turned into a plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// Nothing is staged.
    #[error("nothing is staged; see quorate ring stage --help")]
    Nothing,
    /// The node to change is not a member.
    #[error("{0:?} is not a member of the ring")]
    NoMember(String),
    /// The node to join is already a member.
    #[error("{0:?} is a member of the ring already")]
    Member(String),
    /// One staged change declares the node dead, and another one makes it a member.
    #[error(
        "{0:?} cannot be removed as dead and join in one change; withdraw the staged changes with \
         quorate ring unstage, and stage one of the two"
    )]
    DeadMember(String),
    /// An invalid number of partitions.
    #[error("{0} partitions are not possible: a power of two from 8 to 65,536, twice or half")]
    Partitions(u32),
    /// The changes do not lead to a valid ring.
    #[error(transparent)]
    Ring(#[from] RingError),
    /// An invalid weight or zone.
    #[error("{0}")]
    Setting(String),
}

/// A replica that gets a new owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Move {
    /// The partition, as the new ring numbers it.
    pub partition: Partition,
    /// The node that loses the replica. If the partition only gains a replica, this is its first old owner.
    pub from: NodeId,
    /// The new owner.
    pub to: NodeId,
}

/// The ring that the staged changes would produce, and the data movement that it needs.
#[derive(Clone, Debug, PartialEq)]
pub struct Plan {
    /// The new ring.
    pub ring: Ring,
    /// Members that the operator has declared dead.
    pub dead: Vec<NodeId>,
    /// The replicas that get new owners, counted for the largest replication factor in use.
    pub moves: Vec<Move>,
    /// The number of replicas on each node before and after the change, for the largest replication
    /// factor in use.
    pub held: BTreeMap<NodeId, (u64, u64)>,
    /// The imbalance before and after the change: the fullest node's replicas per unit of weight,
    /// divided by the mean.
    pub balance: (f64, f64),
    /// The fraction of all partition replicas that move to another node.
    pub moved_share: f64,
    /// A lower bound of `moved_share` for any plan that gives each node the same share of the data.
    pub minimum_share: f64,
    /// What the operator should know before committing.
    pub warnings: Vec<String>,
    /// A hash of this plan in 12 hex digits. The operator repeats it to commit exactly this plan.
    pub digest: String,
}

impl Plan {
    /// True if so many members of the old ring are declared dead that no majority can agree on the plan.
    #[must_use]
    pub fn needs_force(&self, old: &Ring) -> bool {
        is_majority(&self.dead, old)
    }

    /// Plans the staged changes to a configuration's ring, for the largest replication factor in use.
    ///
    /// # Errors
    ///
    /// If nothing is staged, or the changes do not lead to a valid ring.
    ///
    /// # Panics
    ///
    /// Never: reading from memory cannot fail.
    pub fn new(
        config: &ClusterConfig,
        staged: &Staged,
        placement: Placement,
    ) -> Result<Self, PlanError> {
        let old = &config.ring;
        if staged.base() != config.epoch || staged.changes().next().is_none() {
            return Err(PlanError::Nothing);
        }
        let (ring, dead) = outcome(config, staged)?;
        let mut bytes = ring.to_bytes();
        bytes.extend(old.hash().to_le_bytes());
        for node in &dead {
            bytes.extend(node.get().to_le_bytes());
        }
        let hash = murmur3::murmur3_x64_128(&mut Cursor::new(bytes), 0)
            .expect("reading from memory cannot fail");
        let moves = moves(old, &ring, placement);
        let held = held(old, &ring, placement);
        let places = places(&ring, placement);
        Ok(Self {
            balance: (balance(old, placement), balance(&ring, placement)),
            moved_share: ratio(moves.len() as u64, places),
            minimum_share: minimum(old, &ring, placement),
            warnings: warnings(config, &ring, &dead, placement),
            digest: format!("{:012x}", hash & 0xffff_ffff_ffff),
            ring,
            dead,
            moves,
            held,
        })
    }
}

#[expect(
    clippy::cast_precision_loss,
    reason = "counts of places are far below 2^52"
)]
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

fn places(ring: &Ring, placement: Placement) -> u64 {
    u64::from(ring.partitions().count()) * owner_count(ring, placement) as u64
}

fn owner_count(ring: &Ring, placement: Placement) -> usize {
    ring.partition_owners(Partition(0), placement).len()
}

fn outcome(config: &ClusterConfig, staged: &Staged) -> Result<(Ring, Vec<NodeId>), PlanError> {
    let old = &config.ring;
    // An operator may declare a node dead even after it has left the ring: the other members are
    // still waiting for it to hand over its records.
    let has_left = |id: NodeId| old.member(id).is_none() && config.concerned().contains(&id);
    let mut members = old.members().to_vec();
    let mut fallbacks = BTreeMap::new();
    let mut dead = Vec::new();
    let mut base = old.clone();
    let find = |members: &[Member], name: &str| {
        let at = members.iter().position(|member| member.name == name);
        at.ok_or_else(|| PlanError::NoMember(name.to_owned()))
    };
    let fresh = |members: &[Member], member: &Member| {
        if members.iter().any(|known| known.name == member.name) {
            return Err(PlanError::Member(member.name.clone()));
        }
        Ok(member.clone())
    };
    for change in staged.changes() {
        match change {
            Change::Join(member) => members.push(fresh(&members, member)?),
            Change::Leave(name) => {
                members.remove(find(&members, name)?);
            }
            Change::Remove(name) if has_left(NodeId::of_name(name)) => {
                dead.push(NodeId::of_name(name));
            }
            Change::Remove(name) => dead.push(members.remove(find(&members, name)?).id),
            Change::Replace(name, member) => {
                let member = fresh(&members, member)?;
                let at = find(&members, name)?;
                fallbacks.insert(members[at].id, member.id);
                members[at] = member;
            }
            Change::Weight(name, weight) => {
                let at = find(&members, name)?;
                let Member {
                    name,
                    address,
                    zone,
                    ..
                } = &members[at];
                let changed = Member::new(name, address, zone, *weight);
                members[at] = changed.map_err(|error| PlanError::Setting(error.to_string()))?;
            }
            Change::Zone(name, zone) => {
                let at = find(&members, name)?;
                let Member {
                    name,
                    address,
                    weight,
                    ..
                } = &members[at];
                let changed = Member::new(name, address, zone, *weight);
                members[at] = changed.map_err(|error| PlanError::Setting(error.to_string()))?;
            }
            Change::Resize(count) => {
                base = Partitions::new(*count)
                    .and_then(|partitions| base.resized(partitions))
                    .ok_or(PlanError::Partitions(*count))?;
            }
        }
    }
    // Refuse a member that is also declared dead. The ring change would not wait for its transfers,
    // so it would serve reads without any data.
    if let Some(member) = members.iter().find(|member| dead.contains(&member.id)) {
        return Err(PlanError::DeadMember(member.name.clone()));
    }
    Ok((base.successor_with(members, &fallbacks)?, dead))
}

/// Returns the nodes that owned this partition of the new `ring` in the `old` ring.
fn before<'a>(
    old: &'a Ring,
    ring: &Ring,
    partition: Partition,
    placement: Placement,
) -> &'a [NodeId] {
    let token = crate::token::Token::new(*ring.partitions().tokens(partition).start());
    old.owners(token, placement)
}

fn moves(old: &Ring, ring: &Ring, placement: Placement) -> Vec<Move> {
    let mut moves = Vec::new();
    for partition in (0..ring.partitions().count()).map(Partition) {
        let after = ring.partition_owners(partition, placement);
        let before = before(old, ring, partition, placement);
        let mut gone = before.iter().filter(|node| !after.contains(node));
        for to in after.iter().filter(|node| !before.contains(node)) {
            let from = *gone.next().unwrap_or(&before[0]);
            let to = *to;
            moves.push(Move {
                partition,
                from,
                to,
            });
        }
    }
    moves
}

fn held(old: &Ring, ring: &Ring, placement: Placement) -> BTreeMap<NodeId, (u64, u64)> {
    let mut held: BTreeMap<NodeId, (u64, u64)> = BTreeMap::new();
    for member in old.members().iter().chain(ring.members()) {
        held.entry(member.id).or_default();
    }
    for partition in (0..ring.partitions().count()).map(Partition) {
        for node in before(old, ring, partition, placement) {
            held.entry(*node).or_default().0 += 1;
        }
        for node in ring.partition_owners(partition, placement) {
            held.entry(*node).or_default().1 += 1;
        }
    }
    held
}

fn balance(ring: &Ring, placement: Placement) -> f64 {
    let mut load: BTreeMap<NodeId, u64> = BTreeMap::new();
    for partition in (0..ring.partitions().count()).map(Partition) {
        for node in ring.partition_owners(partition, placement) {
            *load.entry(*node).or_default() += 1;
        }
    }
    let weights: u64 = ring.members().iter().map(|m| u64::from(m.weight)).sum();
    let mean = ratio(places(ring, placement), weights);
    let full = ring.members().iter().map(|member| {
        let held = load.get(&member.id).copied().unwrap_or(0);
        ratio(held, u64::from(member.weight)) / mean
    });
    full.fold(0.0, f64::max)
}

/// A lower bound of the replicas that must move, as a fraction of all: the nodes whose fair share
/// grows must receive the difference.
fn minimum(old: &Ring, ring: &Ring, placement: Placement) -> f64 {
    let held = held(old, ring, placement);
    let all = places(ring, placement);
    let most = u64::from(ring.partitions().count());
    let shares = zone_shares(ring, placement);
    let lacks = ring.members().iter().map(|member| {
        let (share, weights) = shares.get(member.zone.as_str()).copied().unwrap_or((0, 1));
        let fair = (share * u64::from(member.weight) / weights).min(most);
        let (before, after) = held.get(&member.id).copied().unwrap_or_default();
        // A node's weight may call for more replicas than it can get, since it holds each partition
        // at most once. So cap its fair number at the number that it really gets.
        fair.min(after).saturating_sub(before)
    });
    let lacks: u64 = lacks.sum();
    ratio(lacks.max(crowded(old, ring, placement)), all)
}

/// The number of replicas that each zone should hold by its weight, and that weight. If there are
/// at least as many zones as replicas, a zone holds at most one replica of each partition, and the
/// other zones share the rest.
fn zone_shares(ring: &Ring, placement: Placement) -> BTreeMap<&str, (u64, u64)> {
    let mut open: BTreeMap<&str, u64> = BTreeMap::new();
    for member in ring.members() {
        *open.entry(&member.zone).or_default() += u64::from(member.weight);
    }
    let most = u64::from(ring.partitions().count());
    let capped = owner_count(ring, placement) <= open.len();
    let (mut shares, mut left) = (BTreeMap::new(), places(ring, placement));
    loop {
        let weights: u64 = open.values().sum();
        let full = |(_, weight): &(&&str, &u64)| capped && most * weights < left * **weight;
        let Some((zone, weight)) = open.iter().find(full).map(|(zone, w)| (*zone, *w)) else {
            let rest = open.into_iter();
            shares.extend(rest.map(|(zone, weight)| (zone, (left * weight / weights, weight))));
            return shares;
        };
        open.remove(zone);
        shares.insert(zone, (most, weight));
        left -= most;
    }
}

/// Counts the replicas that must move because they share a zone in the new ring, although other
/// zones hold no replica of their partition.
fn crowded(old: &Ring, ring: &Ring, placement: Placement) -> u64 {
    let zones = zones(ring).len().min(owner_count(ring, placement));
    let partitions = (0..ring.partitions().count()).map(Partition);
    let lacks = partitions.map(|partition| {
        let before = before(old, ring, partition, placement).iter();
        let mut here: Vec<&str> = before
            .filter_map(|node| ring.member(*node))
            .map(|member| member.zone.as_str())
            .collect();
        let kept = here.len();
        here.sort_unstable();
        here.dedup();
        // Replicas of leaving nodes move in any case, so they are not counted here.
        (kept - here.len()).min(zones.saturating_sub(here.len())) as u64
    });
    lacks.sum()
}

fn zones(ring: &Ring) -> Vec<&str> {
    let mut zones: Vec<&str> = ring.members().iter().map(|m| m.zone.as_str()).collect();
    zones.sort_unstable();
    zones.dedup();
    zones
}

fn is_majority(dead: &[NodeId], old: &Ring) -> bool {
    let members = dead.iter().filter(|node| old.member(**node).is_some());
    2 * members.count() >= old.members().len()
}

fn warnings(
    config: &ClusterConfig,
    ring: &Ring,
    dead: &[NodeId],
    placement: Placement,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let (count, n) = (ring.members().len(), usize::from(placement.replicas()));
    if count < n {
        warnings.push(format!(
            "the ring has fewer nodes ({count}) than a bucket has replicas ({n}): buckets are \
             under-replicated, and quorums count the nodes that there are"
        ));
    }
    let zones = zones(ring);
    if zones.len() > 1 && zones.len() < n.min(count) {
        warnings.push(format!(
            "{} zones are fewer than {n} replicas: some zone holds two of a key",
            zones.len()
        ));
    }
    let name = |node: &NodeId| {
        config
            .member(*node)
            .map_or("", |member| member.name.as_str())
    };
    for name in dead.iter().map(name) {
        warnings.push(format!(
            "what only {name} holds is lost: writes it alone acknowledged, and those that its \
             replicas have lost since"
        ));
    }
    if is_majority(dead, &config.ring) {
        let names: Vec<&str> = dead.iter().map(name).collect();
        warnings.push(format!(
            "a majority is given up: this needs commit --force. Stop {} first, and keep them \
             stopped. If they are only cut off, both sides go on as clusters: every lock can have \
             two holders, and what the other side acknowledges is lost",
            names.join(", ")
        ));
    }
    warnings
}
