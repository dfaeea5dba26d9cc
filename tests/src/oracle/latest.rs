//! P1 with last-write-wins: an acknowledged write is replaced only by one with a greater timestamp (*stamp*).
//! In the end, every key holds a write whose stamp is at least that of every write acknowledged for it.
//!
//! P3: with R + W > N, a read shows no write with a smaller stamp than one established before it
//! began, and nothing that an acknowledged write had seen and replaced.
//!
//! Nodes report stamps when they mint. A write that was minted twice counts by its smaller stamp.

use quorate_core::model::versions::Stamp;

use super::{
    Broken, CheckResult, Listing,
    durability::SITE_LOST,
    excuse_if,
    session::{Established, MOOT, Read, Session},
};
use crate::clients::history::{History, OpIndex, OpStatus, index_of};

const PROMISE: &str = "last write wins (P1, P3)";

/// For each key, the lowest last-write-wins timestamps that reads may still show.
#[derive(Debug)]
pub struct Latest {
    fronts: Vec<Vec<(Stamp, Established)>>,
    /// Per key: the greatest timestamp of a garbage-collected delete.
    collected: Vec<Option<Stamp>>,
}

impl Latest {
    /// Returns the oracle for this many keys.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self {
            fronts: vec![Vec::new(); keys],
            collected: vec![None; keys],
        }
    }

    /// Records that a delete was garbage-collected, and with it everything that it had replaced.
    pub fn collected(&mut self, key: u32, stamp: Stamp) {
        let collected = &mut self.collected[index_of(key)];
        *collected = Some(stamp).max(*collected);
    }

    /// Returns the greatest timestamp of a garbage-collected delete of a key.
    #[must_use]
    pub fn forgotten(&self, key: u32) -> Option<Stamp> {
        self.collected[index_of(key)]
    }

    /// Returns the writes to a key that were acknowledged or returned by a quorum read, with their
    /// timestamps. A read that starts now must return nothing older.
    #[must_use]
    pub fn front(&self, key: u32) -> Vec<(Stamp, Established)> {
        self.fronts[index_of(key)].clone()
    }

    /// Records a write that later quorum reads must see: it was acknowledged, or a quorum read has
    /// returned it.
    pub fn established(&mut self, history: &History, new: Established) {
        let op = history.op(new.op);
        let Some(stamp) = op.stamps.iter().min().copied() else {
            return;
        };
        let front = &mut self.fronts[index_of(op.key)];
        front.retain(|(old, known)| {
            stamp < *old || new.w < known.w || new.at < known.at || known.sites & !new.sites != 0
        });
        front.push((stamp, new));
    }

    /// Checks that a read of a last-write-wins key returns nothing older than it must. `shown` has the
    /// returned version, or the delete or expired value that the answer hides.
    pub fn answered(
        history: &History,
        session: &Session,
        read: &Read,
        listing: &Listing,
        shown: &[OpIndex],
    ) -> CheckResult {
        let ruling = Self::is_current(history, session, read, listing, shown);
        if ruling.is_err() && excuse_if(session.is_moot(read), PROMISE, MOOT) {
            return Ok(());
        }
        ruling
    }

    fn is_current(
        history: &History,
        session: &Session,
        read: &Read,
        listing: &Listing,
        shown: &[OpIndex],
    ) -> CheckResult {
        for &index in &listing.ops {
            let replaced = history.op(index).replaced;
            if let Some((at, w, sites)) = replaced
                && at < read.started
                && session.reaches(
                    read.key,
                    read.r,
                    &Established {
                        op: index,
                        w,
                        at,
                        sites,
                    },
                )
            {
                let detail = format!(
                    "{index:?} of key {} is back after it was replaced by a write that had seen it",
                    read.key
                );
                return Err(Broken::new(PROMISE, listing.at, detail));
            }
        }
        let stamps = shown.iter().flat_map(|&index| &history.op(index).stamps);
        let forgotten = session.latest.as_ref();
        let forgotten = forgotten.and_then(|latest| latest.forgotten(read.key));
        let reached = stamps.max().copied().max(forgotten);
        for (stamp, known) in &read.latest {
            if reached < Some(*stamp) && session.reaches(read.key, read.r, known) {
                let detail = format!(
                    "a read of key {} with r = {} started at {} shows {shown:?} with stamp \
                     {reached:?}, below that of {known:?}, {stamp}",
                    read.key, read.r, read.started
                );
                return Err(Broken::new(PROMISE, listing.at, detail));
            }
        }
        Ok(())
    }
}

/// Checks at the end that each key holds a timestamp at least as great as those of all writes
/// acknowledged for it. `held` returns the timestamp that a key holds.
pub fn at_the_end(history: &History, held: impl Fn(u32) -> Option<Stamp>, at: u64) -> CheckResult {
    for (number, op) in (0_u32..).zip(&history.ops) {
        let held = held(op.key);
        if matches!(op.outcome, OpStatus::Acknowledged { .. })
            && held < op.stamps.iter().min().copied()
            && !excuse_if(op.may_be_lost(), PROMISE, SITE_LOST)
        {
            let detail = format!(
                "{:?} of key {} was acknowledged with stamps {:?}, and {held:?} is left",
                OpIndex(number),
                op.key,
                op.stamps
            );
            return Err(Broken::new(PROMISE, at, detail));
        }
    }
    Ok(())
}
