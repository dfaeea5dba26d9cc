//! P1 with last-write-wins: an acknowledged write is replaced only by one with a greater timestamp. Each
//! key's final timestamp is at least that of every write acknowledged for it.
//!
//! P3: with R + W > N, a read returns nothing older than a write that was acknowledged or read by a quorum
//! before it began, and nothing that an acknowledged write had seen and replaced.
//!
//! Nodes report a timestamp with each dot. For a write that was applied twice, the lower one counts.

use quorate_model::versions::HlcTimestamp;

use super::{
    CheckResult, SiblingList, Violation,
    durability::SITE_LOST,
    exempt_if,
    read_consistency::{LOST_DURING_READ, PendingRead, ReadOracle, VisibleWrite},
};
use crate::clients::history::{History, OpIndex, OpStatus, index_of};

const GUARANTEE: &str = "last write wins (P1, P3)";

/// For each key, the lowest last-write-wins timestamps that reads may still show.
#[derive(Debug)]
pub struct LwwOracle {
    frontiers: Vec<Vec<(HlcTimestamp, VisibleWrite)>>,
    /// Per key: the greatest timestamp of a garbage-collected delete.
    purged: Vec<Option<HlcTimestamp>>,
}

impl LwwOracle {
    /// Returns the oracle for this many keys.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self { frontiers: vec![Vec::new(); keys], purged: vec![None; keys] }
    }

    /// Records that a delete was garbage-collected, and with it everything that it had replaced.
    pub fn record_purge(&mut self, key: u32, timestamp: HlcTimestamp) {
        let purged = &mut self.purged[index_of(key)];
        *purged = Some(timestamp).max(*purged);
    }

    /// Returns the greatest timestamp of a garbage-collected delete of a key.
    #[must_use]
    pub fn purged_timestamp(&self, key: u32) -> Option<HlcTimestamp> {
        self.purged[index_of(key)]
    }

    /// Returns the writes to a key that were acknowledged or returned by a quorum read, with their
    /// timestamps. A read that starts now must return nothing older.
    #[must_use]
    pub fn frontier(&self, key: u32) -> Vec<(HlcTimestamp, VisibleWrite)> {
        self.frontiers[index_of(key)].clone()
    }

    /// Records a write that later quorum reads must see: it was acknowledged, or a quorum read has
    /// returned it.
    pub fn record_visible(&mut self, history: &History, new: VisibleWrite) {
        let op = history.op(new.op);
        let Some(timestamp) = op.timestamps.iter().min().copied() else {
            return;
        };
        let frontier = &mut self.frontiers[index_of(op.key)];
        frontier.retain(|(old, known)| {
            timestamp < *old
                || new.w < known.w
                || new.at < known.at
                || known.sites & !new.sites != 0
        });
        frontier.push((timestamp, new));
    }

    /// Checks that a read of a last-write-wins key returns nothing older than it must. `shown` has the
    /// returned version, or the delete or expired value that the response hides.
    pub fn check_read(
        history: &History,
        read_oracle: &ReadOracle,
        read: &PendingRead,
        listing: &SiblingList,
        shown: &[OpIndex],
    ) -> CheckResult {
        let result = Self::check_current(history, read_oracle, read, listing, shown);
        if result.is_err()
            && exempt_if(read_oracle.raced_with_loss(read), GUARANTEE, LOST_DURING_READ)
        {
            return Ok(());
        }
        result
    }

    fn check_current(
        history: &History,
        read_oracle: &ReadOracle,
        read: &PendingRead,
        listing: &SiblingList,
        shown: &[OpIndex],
    ) -> CheckResult {
        for &index in &listing.ops {
            let replaced = history.op(index).replaced;
            if let Some((at, w, sites)) = replaced
                && at < read.started
                && read_oracle.must_see(read.key, read.r, &VisibleWrite { op: index, w, at, sites })
            {
                let detail = format!(
                    "{index:?} of key {} is back after it was replaced by a write that had seen it",
                    read.key
                );
                return Err(Violation::new(GUARANTEE, listing.at, detail));
            }
        }
        let timestamps = shown.iter().flat_map(|&index| &history.op(index).timestamps);
        let forgotten = read_oracle.lww.as_ref();
        let forgotten = forgotten.and_then(|latest| latest.purged_timestamp(read.key));
        let reached = timestamps.max().copied().max(forgotten);
        for (timestamp, known) in &read.lww_frontier {
            if reached < Some(*timestamp) && read_oracle.must_see(read.key, read.r, known) {
                let detail = format!(
                    "a read of key {} with r = {} started at {} shows {shown:?} with timestamp \
                     {reached:?}, below that of {known:?}, {timestamp}",
                    read.key, read.r, read.started
                );
                return Err(Violation::new(GUARANTEE, listing.at, detail));
            }
        }
        Ok(())
    }
}

/// Checks at the end that each key holds a timestamp at least as great as those of all writes
/// acknowledged for it. `stored` returns the timestamp that a key holds.
pub fn check_final_state(
    history: &History,
    stored: impl Fn(u32) -> Option<HlcTimestamp>,
    at: u64,
) -> CheckResult {
    for (number, op) in (0_u32..).zip(&history.ops) {
        let stored = stored(op.key);
        if matches!(op.outcome, OpStatus::Acknowledged { .. })
            && stored < op.timestamps.iter().min().copied()
            && !exempt_if(op.may_be_lost(), GUARANTEE, SITE_LOST)
        {
            let detail = format!(
                "{:?} of key {} was acknowledged with timestamps {:?}, and {stored:?} is left",
                OpIndex(number),
                op.key,
                op.timestamps
            );
            return Err(Violation::new(GUARANTEE, at, detail));
        }
    }
    Ok(())
}
