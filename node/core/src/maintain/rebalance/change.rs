//! What one node keeps about changes of the cluster configuration: votes, staged changes,
//! transfers, and the reports of the other members.
//!
//! The sibling modules act on this state:
//!
//! - `staging` answers operators: stage, plan, commit, abort.
//! - `buckets` proposes changes of the buckets.
//! - `voting` runs Paxos to choose the next cluster configuration.
//! - `configuration` stores and adopts the chosen configuration.
//! - `progress` proposes the next step of a ring change; `polling` fetches the reports for that.
//! - `moving` starts the transfers to this node, and the `cleanup` of its old copies.
//! - `rebuilding` restores a node that lost its data directory; `refill` one that lost a disk block.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, ClusterVersion, NodeId, RingEpoch, Staged};
use quorate_wire::{RingRequest, Timed};

use super::leases::Leases;
use crate::{
    cluster::Cluster,
    maintain::{
        rebalance::{
            cleanup::Cleanup,
            paxos::{Acceptor, Proposer},
            refill::Refill,
        },
        transfer::{plan, queue::TransferQueue},
    },
    message::{Message, Principal, RpcId, ring::Progress},
    runtime::context::Origin,
    storage::{identity::Identity, ring::StoredRing},
};

/// Maximum number of messages that wait until this node has their sender's newer configuration.
pub(super) const POSTPONED_MAX: usize = 4_096;

/// When this node polls, and who waits for the answers.
#[derive(Debug, Default)]
pub(super) struct Polling {
    /// `None` if the next poll is due at once.
    pub(super) next: Option<Instant>,
    pub(super) for_operator_until: Option<Instant>,
    pub(super) waiting: Vec<WaitingRequest>,
}

/// An operator's request that waits for reports.
#[derive(Debug)]
pub(super) struct WaitingRequest {
    pub(super) origin: Origin,
    pub(super) principal: Principal,
    pub(super) request: Timed<RingRequest>,
    pub(super) until: Instant,
}

/// Everything that a node keeps about changes of the configuration.
#[derive(Debug)]
pub(crate) struct RingChange {
    /// The version of the data directory. It is ahead of the cluster's while an upgrade is being finalized.
    pub(crate) directory_version: ClusterVersion,
    /// `None` if the stored Paxos state is damaged: then this node does not vote on the next epoch.
    pub(super) acceptor: Option<Acceptor>,
    pub(super) accepted_since: Option<Instant>,
    pub(super) proposing: Option<Proposing>,
    /// The operator request to answer once a configuration that was forced without a vote is on disk.
    pub(super) forced_by: Option<Origin>,
    pub(super) round: u64,
    pub(super) staged: Staged,
    pub(super) reports: LiteMap<NodeId, Progress>,
    pub(super) polling: Polling,
    /// The members for which the current or last ring change waits.
    pub(super) participants: BTreeSet<NodeId>,
    /// Nodes outside the ring that have reported that they hold no records or hints.
    pub(super) empty_outside: BTreeSet<NodeId>,
    pub(super) postponed: VecDeque<(NodeId, Message)>,
    /// Peers' writes that were in progress here when this node adopted a new configuration. They must not be
    /// acknowledged if their key has moved. The value is the number of copies of the request received.
    pub(super) fenced: BTreeMap<(NodeId, RpcId), u32>,
    /// This node's messages that peers refused because they have a newer cluster configuration.
    pub(super) refused: Vec<(NodeId, RpcId)>,
    pub(crate) transfers: TransferQueue,
    /// `None` if this node is known to hold no records of other owners.
    pub(super) cleanup: Option<Cleanup>,
    /// Whether this node was clean in its last progress report.
    pub(super) reported_clean: bool,
    /// Until when progress reports go to all neighbours, because `reported_clean` has changed.
    pub(super) broadcast_until: Instant,
    /// The epoch for which a rebuild was planned.
    pub(super) rebuild_planned_for: Option<RingEpoch>,
    /// Since when this node has waited to propose the data directories of a new cluster's members.
    pub(super) founders_since: Option<Instant>,
    pub(crate) refill: Refill,
    pub(super) leases: Leases,
    pub(super) next_report: Instant,
    /// The index of the peer that gets the next progress report while the ring is stable.
    pub(super) next_peer: usize,
    pub(super) ready_since: Option<Instant>,
}

impl RingChange {
    pub(crate) fn new(
        stored: StoredRing,
        cluster: &Cluster,
        identity: &Identity,
        now: Instant,
    ) -> Self {
        let config = &cluster.config;
        let next = config.epoch.get() + 1;
        let acceptor = match stored.acceptor.as_ref().map(Acceptor::from_bytes) {
            None => Some(Acceptor::new(next)),
            Some(Ok(acceptor)) if acceptor.epoch() < next => Some(Acceptor::new(next)),
            Some(Ok(acceptor)) => Some(acceptor),
            Some(Err(_)) => None,
        };
        let staged = stored
            .staged
            .clone()
            .filter(|staged| config.epoch <= staged.base())
            .unwrap_or_else(|| Staged::new(config.epoch));
        let was_cleaned = stored
            .clean
            .is_some_and(|epoch| epoch[..] == config.epoch.get().to_le_bytes());
        // A data directory that has to be rebuilt may hold records of other owners.
        let is_clean = !identity.rebuilding && (was_cleaned || config.old.is_none());
        Self {
            acceptor,
            directory_version: stored.directory_version.max(config.version),
            accepted_since: Some(now),
            proposing: None,
            forced_by: None,
            round: 0,
            staged,
            reports: LiteMap::new(),
            polling: Polling::default(),
            participants: participants(cluster),
            empty_outside: BTreeSet::new(),
            postponed: VecDeque::new(),
            fenced: BTreeMap::new(),
            refused: Vec::new(),
            transfers: TransferQueue::resume(cluster, identity.uuid, stored.pulled.as_deref()),
            cleanup: (!is_clean).then(Cleanup::new),
            reported_clean: is_clean,
            broadcast_until: now,
            rebuild_planned_for: None,
            founders_since: None,
            refill: Refill::default(),
            leases: Leases::default(),
            next_report: now,
            next_peer: 0,
            ready_since: None,
        }
    }

    /// True if a peer's write was in progress when this node adopted the current configuration. Call
    /// it once per answer to the write: it consumes an entry of `fenced`.
    pub(super) fn take_fenced_write(&mut self, node: NodeId, id: RpcId) -> bool {
        let Some(count) = self.fenced.get_mut(&(node, id)) else {
            return false;
        };
        *count -= 1;
        if *count == 0 {
            self.fenced.remove(&(node, id));
        }
        true
    }

    /// The ring changes that admins have staged.
    pub(crate) const fn staged(&self) -> &Staged {
        &self.staged
    }

    /// True if this node holds no records of other owners.
    pub(crate) const fn is_clean(&self) -> bool {
        self.cleanup.is_none()
    }

    /// Returns when this node next reports its progress.
    pub(crate) const fn next_report_at(&self) -> Instant {
        self.next_report
    }

    /// Reports this node's progress to the other members soon.
    pub(crate) const fn report_soon(&mut self, now: Instant) {
        self.next_report = now;
    }

    /// Returns the number of messages that wait for a newer configuration, and the limit on that number.
    pub(crate) fn postponed_load(&self) -> (usize, usize) {
        (self.postponed.len(), POSTPONED_MAX)
    }
}

/// Returns the participants of the current or last ring change, without the dead. Before the first change,
/// returns all members.
pub(super) fn participants(cluster: &Cluster) -> BTreeSet<NodeId> {
    let config = &cluster.config;
    let Some(old) = &config.old else {
        return config.concerned().into_iter().collect();
    };
    let mut nodes = plan::participants(old, &config.ring, &cluster.catalogue.placements());
    nodes.retain(|node| !config.dead.contains(node));
    nodes
}

/// A configuration that this node proposes.
#[derive(Debug)]
pub(super) struct Proposing {
    pub(super) proposer: Proposer,
    pub(super) origin: Option<Origin>,
    /// The configuration to propose next for the same client, once this one is chosen.
    pub(super) then: Option<ClusterConfig>,
    pub(super) again: Instant,
    pub(super) beaten: bool,
    /// True if the proposer waits for its turn after it was preempted.
    pub(super) yields: bool,
    pub(super) deadline: Instant,
}

impl Proposing {
    /// Returns true if no client waits for this proposal.
    pub(super) const fn is_background(&self) -> bool {
        self.origin.is_none()
    }
}
