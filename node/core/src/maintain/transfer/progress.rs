//! How far the transfers of one plan have come, and how much of that outlasts a restart or a new epoch.
//!
//! A cursor says that this directory has all that the source's directory had before it, at some time after
//! the ring change or the suspension began. Later writes do not rely on the transfer. So a cursor holds as
//! long as both directories, that first epoch, and the plan are the same.
//!
//! A ring change also begins again if any other member gets a new directory, or is declared dead: writes and
//! votes have counted on that member.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_ring::{NodeId, NodeUuid};
use xxhash_rust::xxh3::Xxh3;

use super::plan::{Reason, Transfer};
use crate::{
    cluster::Cluster,
    runtime::meter::Meter,
    storage::{checkpoint::Checkpoint, scan::token_of},
};

/// The transfers for one reason.
#[derive(Debug)]
pub(super) struct Plan {
    hash: u64,
    /// The directories that the configuration names for the sources.
    sources: BTreeMap<NodeId, NodeUuid>,
    pub(super) total: usize,
    /// The transfers that wait or run, by their number in the plan.
    pub(super) unfinished: BTreeMap<u32, Transfer>,
    /// For those that have stored a page: the store key at which they go on.
    pub(super) cursors: BTreeMap<u32, Bytes>,
    /// The tokens of all transfers. A token counts once for each source.
    tokens: u128,
    tokens_done: u128,
    pub(super) meter: Meter,
}

impl Plan {
    pub(super) fn new(cluster: &Cluster, reason: Reason, transfers: Vec<Transfer>) -> Self {
        let directory = |node| {
            cluster
                .config
                .strong_directory(node)
                .unwrap_or(NodeUuid::NONE)
        };
        Self {
            hash: hash_plan(cluster, reason, &transfers),
            sources: transfers
                .iter()
                .map(|transfer| (transfer.source, directory(transfer.source)))
                .collect(),
            total: transfers.len(),
            tokens: transfers
                .iter()
                .map(|transfer| u128::from(transfer.last - transfer.first) + 1)
                .sum(),
            tokens_done: 0,
            unfinished: (0..).zip(transfers).collect(),
            cursors: BTreeMap::new(),
            meter: Meter::new(cluster.now.mono, 0, 0),
        }
    }

    /// Moves the cursor of a transfer to the store key `next`. `None` completes the transfer.
    pub(super) fn advance(&mut self, number: u32, next: Option<Bytes>) {
        let Some(&Transfer { first, last, .. }) = self.unfinished.get(&number) else {
            return;
        };
        let tokens_before =
            |cursor: &Bytes| u128::from(token_of(cursor).clamp(first, last) - first);
        self.tokens_done -= self
            .cursors
            .remove(&number)
            .as_ref()
            .map_or(0, tokens_before);
        if let Some(next) = next {
            self.tokens_done += tokens_before(&next);
            self.cursors.insert(number, next);
        } else {
            self.tokens_done += u128::from(last - first) + 1;
            self.unfinished.remove(&number);
        }
    }

    /// Returns the part of the plan's tokens that is done, in millionths.
    pub(super) fn millionths_done(&self) -> u32 {
        let millionths = (self.tokens_done * 1_000_000).checked_div(self.tokens);
        millionths
            .and_then(|part| part.try_into().ok())
            .unwrap_or(1_000_000)
    }

    /// Returns the checkpoint of the node `me`, which has this data directory.
    pub(super) fn checkpoint(&self, me: NodeId, directory: NodeUuid) -> Checkpoint {
        let mut directories = self.sources.clone();
        directories.insert(me, directory);
        let numbers = (0..).take(self.total);
        let complete = numbers.filter(|number| !self.unfinished.contains_key(number));
        Checkpoint {
            plan: self.hash,
            directories,
            bytes: self.meter.bytes(),
            cursors: complete
                .map(|number| (number, Bytes::new()))
                .chain(self.cursors.clone())
                .collect(),
        }
    }

    /// Takes over those cursors of a checkpoint that still hold.
    pub(super) fn restore(
        &mut self,
        cluster: &Cluster,
        directory: NodeUuid,
        checkpoint: &Checkpoint,
    ) {
        let directories = &checkpoint.directories;
        if checkpoint.plan != self.hash || directories.get(&cluster.me) != Some(&directory) {
            return;
        }
        for (number, cursor) in &checkpoint.cursors {
            if let Some(Transfer { source, .. }) = self.unfinished.get(number)
                && directories.get(source) == self.sources.get(source)
            {
                self.advance(*number, (!cursor.is_empty()).then(|| cursor.clone()));
            }
        }
        self.meter = Meter::new(cluster.now.mono, checkpoint.bytes, self.millionths_done());
    }
}

/// Hashes everything whose change voids all cursors of a plan.
fn hash_plan(cluster: &Cluster, reason: Reason, transfers: &[Transfer]) -> u64 {
    let config = &cluster.config;
    let mut hasher = Xxh3::new();
    let mut add = |number: u128| hasher.update(&number.to_le_bytes());
    add(reason as u128);
    add(config.base.get().into());
    add(config.ring.hash());
    for placement in cluster.catalogue.placements() {
        add(placement.id().into());
    }
    for transfer in transfers {
        add(transfer.first.into());
        add(transfer.last.into());
        add(transfer.source.get().into());
    }
    if reason == Reason::RingChange {
        for voter in config.voters.iter().chain(&config.joining_or_leaving) {
            add(voter.node.get().into());
            add(voter.uuid.get());
        }
    }
    hasher.digest()
}
