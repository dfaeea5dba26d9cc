//! Tracks the progress of a plan's transfers, and decides how much of it survives a restart or a new epoch.
//!
//! A cursor means that this node has every record before that key which the source had at some time after the
//! ring change or suspension began. Later writes do not rely on the transfer. A cursor therefore stays valid
//! while both data directories, the starting epoch and the plan are unchanged. It also stays valid if the
//! plan only loses placements, because their last buckets were dropped.
//!
//! A ring change also begins again if any other member gets a new directory, or is declared dead: writes and
//! votes have counted on that member.
//!
//! A source's report of missing ranges is not stored, so its transfer gets no checkpoint and is repeated.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{
    RecordKey, scan::token_of_store_key, transfer_checkpoint::Checkpoint,
};
use quorate_ring::{MemberId, NodeUuid, Placement};
use quorate_runtime::{
    cluster::Cluster,
    message::{range_read::MissingRanges, ring_change::TransferStall},
    progress_meter::ProgressMeter,
};
use xxhash_rust::xxh3::Xxh3;

use super::plan::{TokenRangePull, TransferReason};

/// The transfers of one ring change, rebuild or refill.
#[derive(Debug)]
pub(super) struct TransferPlan {
    hash: u64,
    /// The hash without the placements and the transfers.
    base_hash: u64,
    placements: Vec<Placement>,
    /// All transfers. The index of each is its number.
    pub(super) transfers: Vec<TokenRangePull>,
    /// True if the plan has inherited cursors for which no checkpoint is stored yet.
    pub(super) lacks_checkpoint: bool,
    /// The directories that the configuration names for the sources.
    sources: BTreeMap<MemberId, NodeUuid>,
    /// The transfers that wait or run, by their number in the plan.
    pub(super) unfinished: BTreeMap<u32, TokenRangePull>,
    /// The store key at which each partly completed transfer resumes.
    pub(super) cursors: BTreeMap<u32, Bytes>,
    /// What the sources have reported missing, by the number of the transfer.
    pub(super) missing: BTreeMap<u32, MissingRanges>,
    /// True once this node has stored, as its own gaps, the ranges that the sources have lost.
    pub(super) has_inherited_gaps: bool,
    /// The tokens of all transfers. A token counts once for each source.
    tokens: u128,
    tokens_done: u128,
    pub(super) meter: ProgressMeter,
    pub(super) stall: Option<TransferStall>,
    pub(super) created_at: Instant,
}

impl TransferPlan {
    pub(super) fn new(
        cluster: &Cluster,
        reason: TransferReason,
        transfers: Vec<TokenRangePull>,
    ) -> Self {
        let directory =
            |node| cluster.config.paxos_acceptor_data_dir_id(node).unwrap_or(NodeUuid::NONE);
        let placements = cluster.catalogue.distinct_placements();
        Self {
            hash: hash_plan(cluster, reason, &placements, &transfers),
            base_hash: hash_plan(cluster, reason, &[], &[]),
            placements,
            lacks_checkpoint: false,
            sources: transfers
                .iter()
                .map(|transfer| (transfer.source, directory(transfer.source)))
                .collect(),
            tokens: transfers
                .iter()
                .map(|transfer| u128::from(transfer.last - transfer.first) + 1)
                .sum(),
            tokens_done: 0,
            unfinished: (0..).zip(transfers.iter().copied()).collect(),
            transfers,
            cursors: BTreeMap::new(),
            missing: BTreeMap::new(),
            has_inherited_gaps: false,
            meter: ProgressMeter::new(cluster.now.mono, 0, 0),
            stall: None,
            created_at: cluster.now.mono,
        }
    }

    /// Moves the cursor of a transfer to the store key `next`. `None` completes the transfer.
    pub(super) fn advance_cursor(&mut self, number: u32, next: Option<Bytes>) {
        let Some(&TokenRangePull { first, last, .. }) = self.unfinished.get(&number) else {
            return;
        };
        let tokens_before =
            |cursor: &Bytes| u128::from(token_of_store_key(cursor).clamp(first, last) - first);
        self.tokens_done -= self.cursors.remove(&number).as_ref().map_or(0, tokens_before);
        if let Some(next) = next {
            self.tokens_done += tokens_before(&next);
            self.cursors.insert(number, next);
        } else {
            self.tokens_done += u128::from(last - first) + 1;
            self.unfinished.remove(&number);
        }
    }

    /// Makes a transfer begin again.
    pub(super) fn restart_transfer(&mut self, number: u32) {
        let transfer = self.transfers[number as usize];
        if self.unfinished.insert(number, transfer).is_none() {
            self.tokens_done -= u128::from(transfer.last - transfer.first) + 1;
        }
        self.advance_cursor(number, Some(RecordKey::token_lower_bound(transfer.first).store_key()));
        self.has_inherited_gaps = false;
    }

    /// Returns the number of incomplete transfers; at least 1 until the sources' lost ranges are recorded.
    pub(super) fn remaining_transfer_count(&self) -> usize {
        let may_inherit =
            !self.has_inherited_gaps && self.missing.values().any(|missing| !missing.is_empty());
        self.unfinished.len().max(may_inherit.into())
    }

    /// Returns the part of the plan's tokens that is done, in millionths.
    pub(super) fn millionths_done(&self) -> u32 {
        let millionths = (self.tokens_done * 1_000_000).checked_div(self.tokens);
        millionths.and_then(|part| part.try_into().ok()).unwrap_or(1_000_000)
    }

    /// Returns the checkpoint of the node `me`, which has this data directory.
    pub(super) fn checkpoint(&self, me: MemberId, directory: NodeUuid) -> Checkpoint {
        let mut directories = self.sources.clone();
        directories.insert(me, directory);
        let numbers = (0..).take(self.transfers.len());
        let complete = numbers.filter(|number| !self.unfinished.contains_key(number));
        Checkpoint {
            plan_hash: self.hash,
            directories,
            received_bytes: self.meter.bytes_done(),
            cursors: complete
                .map(|number| (number, Bytes::new()))
                .chain(self.cursors.clone())
                .filter(|(number, _)| !self.missing.contains_key(number))
                .collect(),
        }
    }

    /// Takes over the progress of `old`, if this plan differs from it only by dropped placements. Transfers
    /// are matched by source and token, because their numbers and ranges may differ.
    pub(super) fn carry_over_progress_from(&mut self, cluster: &Cluster, old: &Self) {
        let is_narrower = self.placements.len() < old.placements.len()
            && self.placements.iter().all(|placement| old.placements.contains(placement));
        if self.base_hash != old.base_hash || !is_narrower {
            return;
        }
        let by_end: BTreeMap<_, (u32, u64)> = (0..)
            .zip(&old.transfers)
            .map(|(number, transfer)| ((transfer.source, transfer.last), (number, transfer.first)))
            .collect();
        for (number, TokenRangePull { first, last, source, .. }) in self.unfinished.clone() {
            if old.sources.get(&source) != self.sources.get(&source) {
                continue;
            }
            // Follow the old transfers for as long as they have covered this range without a gap.
            let mut reached = first;
            for (&(_, end), &(earlier, start)) in by_end.range((source, first)..=(source, u64::MAX))
            {
                if reached < start || old.missing.contains_key(&earlier) {
                    break;
                }
                if old.unfinished.contains_key(&earlier) {
                    if let Some(cursor) =
                        old.cursors.get(&earlier).filter(|at| first <= token_of_store_key(at))
                    {
                        self.advance_cursor(
                            number,
                            (token_of_store_key(cursor) <= last).then(|| cursor.clone()),
                        );
                    }
                    break;
                }
                if last <= end {
                    self.advance_cursor(number, None);
                    break;
                }
                reached = end + 1;
                self.advance_cursor(
                    number,
                    Some(RecordKey::token_lower_bound(reached).store_key()),
                );
            }
        }
        self.lacks_checkpoint = self.tokens_done > 0;
        self.meter =
            ProgressMeter::new(cluster.now.mono, old.meter.bytes_done(), self.millionths_done());
    }

    /// Restores the checkpoint's cursors that are still valid.
    pub(super) fn restore_checkpoint(
        &mut self,
        cluster: &Cluster,
        directory: NodeUuid,
        checkpoint: &Checkpoint,
    ) {
        let directories = &checkpoint.directories;
        if checkpoint.plan_hash != self.hash || directories.get(&cluster.me) != Some(&directory) {
            return;
        }
        for (number, cursor) in &checkpoint.cursors {
            if let Some(TokenRangePull { source, .. }) = self.unfinished.get(number)
                && directories.get(source) == self.sources.get(source)
            {
                self.advance_cursor(*number, (!cursor.is_empty()).then(|| cursor.clone()));
            }
        }
        self.meter =
            ProgressMeter::new(cluster.now.mono, checkpoint.received_bytes, self.millionths_done());
    }
}

/// Hashes the inputs of a plan. If any of them changes, all of the plan's cursors become invalid.
fn hash_plan(
    cluster: &Cluster,
    reason: TransferReason,
    placements: &[Placement],
    transfers: &[TokenRangePull],
) -> u64 {
    let config = &cluster.config;
    let mut hasher = Xxh3::new();
    let mut add = |number: u128| hasher.update(&number.to_le_bytes());
    add(reason as u128);
    add(config.base_epoch.get().into());
    add(config.ring.hash());
    for placement in placements {
        add(placement.id().into());
    }
    for transfer in transfers {
        add(transfer.first.into());
        add(transfer.last.into());
        add(transfer.source.get().into());
    }
    if reason == TransferReason::RingChange {
        for voter in config.voters.iter().chain(&config.joining_or_leaving) {
            add(voter.node.get().into());
            add(voter.uuid.get());
        }
    }
    hasher.digest()
}
