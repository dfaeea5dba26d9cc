//! What one node keeps about changes of the cluster configuration: votes, staged changes,
//! transfers, and the reports of the other members.
//!
//! The sibling modules act on this state:
//!
//! - `staging` answers operators: stage, plan, commit, abort.
//! - `buckets` proposes changes of the buckets.
//! - `voting` runs Paxos to choose the next cluster configuration.
//! - `configuration` stores and adopts the chosen configuration.
//! - `progress` proposes the next step of a ring change.
//! - `pulling` transfers records to their new owners, and `cleanup` removes the old copies.
//! - `rebuilding` restores a node that lost its data directory; `refill` one that lost a disk block.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, NodeId, Staged};

use crate::{
    maintain::rebalance::{
        paxos::{Acceptor, Proposer},
        refill::Refill,
        transfers::Rebalance,
    },
    message::{Message, RpcId, ring::Progress},
    runtime::context::Origin,
    storage::{identity::Identity, ring::StoredRing},
};

/// Maximum number of messages that wait until this node has their sender's newer configuration.
pub(super) const STASH_MAX: usize = 4_096;

/// Everything that a node keeps about changes of the configuration.
#[derive(Debug)]
pub(crate) struct RingChange {
    /// `None` if the stored Paxos state is damaged: then this node does not vote on the next epoch.
    pub(super) acceptor: Option<Acceptor>,
    pub(super) accepted_since: Option<Instant>,
    pub(super) proposing: Option<Proposing>,
    /// The operator request to answer once a configuration that was forced without a vote is on disk.
    pub(super) forced_by: Option<Origin>,
    pub(super) round: u64,
    pub(super) staged: Staged,
    pub(super) reports: BTreeMap<NodeId, Progress>,
    /// Nodes outside the ring that have reported that they hold no records or hints.
    pub(super) empty_outside: BTreeSet<NodeId>,
    pub(super) stash: VecDeque<(NodeId, Message)>,
    /// Peers' writes that were in progress here when this node adopted a new configuration. They must not be
    /// acknowledged if their key has moved. The value is the number of copies of the request received.
    pub(super) fenced: BTreeMap<(NodeId, RpcId), u32>,
    /// This node's messages that peers refused because they have a newer cluster configuration.
    pub(super) refused: Vec<(NodeId, RpcId)>,
    pub(super) rebalance: Rebalance,
    /// Bytes that range transfers have received since this process started, over all ring changes.
    pub(crate) received_bytes: u64,
    pub(super) refill: Refill,
    pub(super) next_beat: Instant,
    /// The index of the peer that gets the next progress report while the ring is stable.
    pub(super) next_peer: usize,
    pub(super) ready_since: Option<Instant>,
}

impl RingChange {
    pub(crate) fn new(
        stored: StoredRing,
        config: &ClusterConfig,
        identity: &Identity,
        me: NodeId,
        now: Instant,
    ) -> Self {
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
        Self {
            acceptor,
            accepted_since: Some(now),
            proposing: None,
            forced_by: None,
            round: 0,
            staged,
            reports: BTreeMap::new(),
            empty_outside: BTreeSet::new(),
            stash: VecDeque::new(),
            fenced: BTreeMap::new(),
            refused: Vec::new(),
            rebalance: Rebalance::new(config, me, Some((&stored, identity))),
            received_bytes: 0,
            refill: Refill::default(),
            next_beat: now,
            next_peer: 0,
            ready_since: None,
        }
    }

    /// True if a peer's write was in progress when this node adopted the current configuration. Call
    /// it once per answer to the write: it consumes an entry of `fenced`.
    pub(super) fn was_waiting(&mut self, node: NodeId, id: RpcId) -> bool {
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
        self.rebalance.is_clean()
    }

    /// Marks all range transfers as incomplete again, because the pulled records may have been lost.
    pub(crate) fn begin_anew(&mut self) {
        self.rebalance.begin_anew();
    }

    /// Stops all range transfers, and the cleanup of records that this node no longer owns.
    pub(crate) fn stop_transfers(&mut self) {
        self.rebalance.stop_transfers();
    }

    /// Returns when this node next reports its progress.
    pub(crate) const fn reports_at(&self) -> Instant {
        self.next_beat
    }

    /// Reports this node's progress to the other members soon.
    pub(crate) const fn report_soon(&mut self, now: Instant) {
        self.next_beat = now;
    }

    /// Returns the number of messages that wait for a newer configuration, and the limit on that number.
    pub(crate) fn stashed(&self) -> (usize, usize) {
        (self.stash.len(), STASH_MAX)
    }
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
    pub(super) deadline: Instant,
}

impl Proposing {
    /// Returns true if no client waits for this proposal.
    pub(super) const fn is_alone(&self) -> bool {
        self.origin.is_none()
    }
}
