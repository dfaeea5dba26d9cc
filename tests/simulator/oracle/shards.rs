//! Safety counts machines, and each shard keeps to its own part of the tokens.
//!
//! - A ring has all shards of each of its nodes, and a node is declared dead as a whole.
//! - A preference list names only the shard that its tokens belong to, once per node. Only owners vote on
//!   strong keys, so this also makes each node vote once per ring.
//! - Records, hints, reads and Paxos requests go only to the shard of their key, and Merkle trees are
//!   compared only within a shard.
//! - A hint never goes to a node that owns its key in either ring.
//! - A process uses the uuid of its directory for dots only after most members on other nodes have responded
//!   to its announcement.
//!
//! The oracle `quorums` counts the nodes behind each read and write. Nodes and shards are derived here from
//! the names of the members, not from their ids.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::node::Node;
use quorate_model::storage::{
    Table,
    data_dir_identity::{Identity, META_IDENTITY_KEY},
};
use quorate_ring::{ClusterConfig, Member, MemberId, Partition, Phase, Placement, Ring, Token};
use quorate_runtime::{
    effect::observability_event::Event,
    message::{Message, anti_entropy::TreeMessage, hint::HintMessage, strong_paxos::StrongRequest},
};

use super::{CheckResult, Violation};
use crate::world::World;

const GUARANTEE: &str = "safety counts machines";

/// The members that have responded to the announcements of a process.
#[derive(Debug, Default)]
pub(super) struct Witnesses {
    responders: BTreeSet<MemberId>,
    /// True once they have been a majority in some configuration of the process.
    have_sufficed: bool,
}

/// Returns the name of a member's node, and the number of its shard.
fn node_and_shard(member: &Member) -> (&str, u64) {
    let split = member.name.split_once('/');
    split.map_or((&member.name, 0), |(node, shard)| (node, shard.parse().expect("a number")))
}

/// Returns the shard that holds a token in a ring.
fn shard_of(ring: &Ring, token: u64) -> u64 {
    token.checked_shr(u64::BITS - ring.shards().get().ilog2()).unwrap_or(0)
}

/// Returns the rings in which writes need a quorum.
fn active_rings(config: &ClusterConfig) -> impl Iterator<Item = &Ring> {
    config.old_ring.iter().filter(|_| config.phase != Phase::Stable).chain([&config.ring])
}

fn check_whole_nodes(config: &ClusterConfig) -> Result<(), String> {
    let ring = &config.ring;
    let mut nodes: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for (node, shard) in ring.members().iter().map(node_and_shard) {
        nodes.entry(node).or_default().insert(shard);
    }
    let count = if nodes.len() == 1 { 1 } else { ring.shards().get() };
    if !nodes.values().all(|shards| shards.iter().copied().eq(0..count.into())) {
        return Err(format!("has the shards {nodes:?}"));
    }
    let members = || config.old_ring.iter().chain([ring]).flat_map(Ring::members);
    let (dead, alive): (Vec<_>, Vec<_>) = members().partition(|it| config.dead.contains(&it.id));
    let has_dead_shard =
        |member: &&Member| dead.iter().any(|it| node_and_shard(it).0 == node_and_shard(member).0);
    match alive.into_iter().find(has_dead_shard) {
        Some(member) => Err(format!("declares another shard of {} dead", member.name)),
        None => Ok(()),
    }
}

fn check_preference_lists(ring: &Ring) -> Result<(), String> {
    for partition in (0..ring.partitions().count()).map(Partition) {
        let shard = shard_of(ring, *ring.partitions().token_range(partition).start());
        let owners = ring.partition_owners(partition, Placement::ALL_REPLICAS);
        let named: BTreeSet<_> =
            owners.iter().filter_map(|id| ring.member(*id)).map(node_and_shard).collect();
        if named.len() != owners.len() || named.iter().any(|(_, other)| *other != shard) {
            return Err(format!("gives {partition:?} to {named:?}"));
        }
    }
    Ok(())
}

/// Checks the nodes and the preference lists of a new configuration.
pub(super) fn check_config(config: &ClusterConfig, at: u64) -> CheckResult {
    let result = check_whole_nodes(config).and_then(|()| check_preference_lists(&config.ring));
    result.map_err(|problem| {
        Violation::new(GUARANTEE, at, format!("epoch {} {problem}", config.epoch))
    })
}

impl World {
    /// Checks the recipient of a message.
    #[expect(clippy::wildcard_enum_match_arm, reason = "other messages may cross shards")]
    pub(super) fn check_shard_traffic(
        &self,
        from: usize,
        config: &ClusterConfig,
        to: MemberId,
        message: &Message,
    ) -> CheckResult {
        let Some(&to) = self.node_indexes.get(&to).filter(|_| self.options.has_shards()) else {
            return Ok(());
        };
        let (node, shard) = node_and_shard(&self.members[to]);
        let holds = |token| active_rings(config).any(|ring| shard_of(ring, token) == shard);
        let is_allowed = match message {
            Message::Replicate { key, .. }
            | Message::Strong {
                request: StrongRequest::Prepare { key, .. } | StrongRequest::Accept { key, .. },
                ..
            } => holds(key.token),
            Message::Relay(relay) => relay.epoch != config.epoch || holds(relay.key.token),
            // A feed also reads a key from the former owner that has reported its change.
            Message::Fetch { request, .. } => {
                let token = request.key.token;
                holds(token)
                    || self.rings.since(0).any(|earlier| shard_of(&earlier.ring, token) == shard)
            }
            Message::Hint { body: HintMessage::Store { key, .. }, .. } => {
                let owns = |ring: &Ring| {
                    let owners = ring.owners(Token::new(key.token), self.layout.placement);
                    let mut owners = owners.iter().filter_map(|id| ring.member(*id));
                    owners.any(|owner| node_and_shard(owner).0 == node)
                };
                // The simulator knows only the newest placement of the main bucket.
                let is_known =
                    key.bucket == self.layout.bucket && config.epoch == self.rings.newest().epoch;
                holds(key.token) && !(is_known && active_rings(config).any(owns))
            }
            Message::Tree { body: TreeMessage::CompareHashes { epoch, .. }, .. } => {
                config.phase != Phase::Stable
                    || *epoch != config.epoch
                    || node_and_shard(&self.members[from]).1 == shard
            }
            _ => true,
        };
        if is_allowed {
            return Ok(());
        }
        let [from, to] = [from, to].map(|process| &self.processes[process].name);
        Err(Violation::new(GUARANTEE, self.now, format!("{from} sends to {to}: {message:?}")))
    }

    /// Records a process's configuration and, if given, a member that has responded to its announcement.
    pub(super) fn record_witness(
        &mut self,
        process: usize,
        config: &ClusterConfig,
        responder: Option<MemberId>,
    ) {
        let witnesses = &mut self.observers[process].witnesses;
        if witnesses.have_sufficed || !self.options.has_shards() {
            return;
        }
        witnesses.responders.extend(responder);
        let own = node_and_shard(&self.members[process]).0;
        let is_other =
            |member: &&Member| node_and_shard(member).0 != own && !config.dead.contains(&member.id);
        let known = self.members.iter().filter(|it| witnesses.responders.contains(&it.id));
        let count = known.filter(is_other).count();
        witnesses.have_sufficed = active_rings(config).any(|ring| {
            let others = ring.members().iter().filter(is_other).count();
            others == 0 || others < 2 * count
        });
    }

    /// Checks that a dot has the uuid of its data directory only if other nodes have vouched for that.
    pub(crate) fn check_witnesses(
        &mut self,
        process: usize,
        machine: &Node,
        event: &Event,
    ) -> CheckResult {
        self.record_witness(process, machine.state_view().config(), None);
        let witnesses = &self.observers[process].witnesses;
        if let Event::DotAllocated { dot, .. } = event
            && self.options.has_shards()
            && !witnesses.have_sufficed
            && let Some(stored) =
                self.processes[process].disk.synced(Table::Meta, META_IDENTITY_KEY)
            && Identity::from_bytes(&stored).is_ok_and(|stored| stored.uuid == dot.actor.uuid)
        {
            let responders =
                witnesses.responders.iter().map(|id| &self.processes[self.node_indexes[id]].name);
            let detail = format!(
                "{} allocates {dot:?}, although only {:?} have confirmed its directory",
                self.processes[process].name,
                responders.collect::<Vec<_>>()
            );
            return Err(Violation::new(GUARANTEE, self.now, detail));
        }
        Ok(())
    }
}
