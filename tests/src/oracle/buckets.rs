//! P6, W8: buckets have one history. What nodes answer about changes fits the order of the cluster
//! configurations, and in the end every node knows the same buckets.
//!
//! Every requested change sets a bucket setting to a unique number, its *mark*, by which the oracle
//! recognises the change.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::cluster::buckets::Catalogue;
use quorate_ring::ClusterConfig;
use quorate_wire::{BucketChange, BucketInfo, ErrorCode};

use super::{Broken, CheckResult};

const PROMISE: &str = "buckets (P6, W8)";

/// A change of a bucket that a client has requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedChange {
    /// The unique number that identifies the change in the bucket's settings.
    pub mark: u32,
    /// Whether the bucket is to be created, changed or dropped.
    pub change: BucketChange,
    /// The name of the bucket.
    pub name: String,
    /// The configuration epoch of the newest bucket change that a node had confirmed to a client when this
    /// change was requested.
    pub after: u64,
}

/// The changes that were agreed on, and what nodes said about them.
#[derive(Debug, Default)]
pub struct Buckets {
    known: BTreeMap<String, BucketInfo>,
    /// Maps the unique number (mark) of each bucket change to the configuration epoch that contains the
    /// change. Dropping a bucket leaves no mark, so `dropped` lists those epochs by bucket name.
    changed: BTreeMap<u32, u64>,
    dropped: BTreeMap<String, BTreeSet<u64>>,
    wishes: BTreeMap<u32, RequestedChange>,
    refused: BTreeSet<u32>,
    confirmed: u64,
    epoch: u64,
}

/// Returns what only a client may change of a bucket. The cluster raises the floor by itself, and ring
/// changes alter the counts of a placement, and with them the quorums.
fn settings(bucket: &BucketInfo) -> (BucketInfo, Option<String>) {
    let mut info = BucketInfo {
        version_floor: None,
        ..bucket.clone()
    };
    let placement = info.placed.take().map(|placed| placed.rule.name);
    if placement.is_some() {
        [info.n, info.r, info.w, info.pr, info.pw] = [0; 5];
    }
    (info, placement)
}

impl Buckets {
    /// Returns the configuration epoch of the newest bucket change that a node has confirmed to a client.
    #[must_use]
    pub const fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Returns the number of bucket changes, including drops, that the members have agreed on.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changed.len() as u64 + self.drops()
    }

    /// Returns the number of buckets that were dropped.
    pub(crate) fn drops(&self) -> u64 {
        self.dropped
            .values()
            .map(|epochs| epochs.len() as u64)
            .sum()
    }

    /// Records that a client has requested a bucket change.
    pub fn asked(&mut self, wish: RequestedChange) {
        self.wishes.insert(wish.mark, wish);
    }

    /// Checks the buckets of a cluster configuration when the first node adopts it.
    ///
    /// # Errors
    ///
    /// If the configuration contains a change that nobody requested or that was refused, or changes a
    /// fixed setting.
    pub fn adopted(&mut self, config: &ClusterConfig, at: u64) -> CheckResult {
        self.epoch = config.epoch.get();
        let Ok(mut catalogue) = Catalogue::from_bytes(&config.buckets) else {
            return Ok(());
        };
        // The ring, not the stored catalogue, has the current replica counts of a placement.
        catalogue.set_placements(&config.reading(), &catalogue.by_name());
        let list = catalogue.list().into_iter();
        let now: BTreeMap<String, BucketInfo> =
            list.map(|info| (info.name.clone(), info)).collect();
        let names: BTreeSet<String> = now.keys().chain(self.known.keys()).cloned().collect();
        let before = std::mem::replace(&mut self.known, now);
        let changed: Vec<String> = names
            .into_iter()
            .filter(|name| before.get(name).map(settings) != self.known.get(name).map(settings))
            .filter(|name| self.wishes.values().any(|wish| wish.name == *name))
            .collect();
        let fail = |detail: String| Err(Broken::new(PROMISE, at, detail));
        let name = match &changed[..] {
            [] => return Ok(()),
            [name] => name,
            _ => return fail(format!("one decree changes {changed:?}")),
        };
        let old = before.get(name);
        let new = self.known.get(name);
        let Some(new) = new else {
            let epochs = self.dropped.entry(name.clone()).or_default();
            epochs.insert(self.epoch);
            return Ok(());
        };
        let wish = self.wishes.get(&new.value_bytes_max);
        let fits = |wish: &RequestedChange| match wish.change {
            BucketChange::Create(_) => old.is_none(),
            BucketChange::Set(_) => old.is_some(),
            BucketChange::Drop
            | BucketChange::CreateIndex(_)
            | BucketChange::DropIndex(_)
            | BucketChange::Load(_) => false,
        };
        if wish.is_none_or(|wish| wish.name != *name || !fits(wish)) {
            return fail(format!(
                "{old:?} became {new:?}, which was wanted by {wish:?}"
            ));
        }
        let mark = new.value_bytes_max;
        if self.refused.contains(&mark) {
            return fail(format!("{new:?} is what a node said would not be"));
        }
        if old.is_some_and(|old| (old.n, &old.placed, old.mode) != (new.n, &new.placed, new.mode)) {
            return fail(format!(
                "{old:?} became {new:?}: n, placement and mode are fixed"
            ));
        }
        if let Some(epoch) = self.changed.insert(mark, self.epoch) {
            return fail(format!("{new:?} was agreed on in epoch {epoch} as well"));
        }
        Ok(())
    }

    /// Checks a node's confirmation of the bucket change with the unique number `mark`.
    ///
    /// # Errors
    ///
    /// If the members never agreed on the change, or ordered it before a change that was already confirmed
    /// when this one was requested.
    pub fn made(&mut self, mark: u32, at: u64) -> CheckResult {
        let Some(wish) = self.wishes.get(&mark) else {
            return Ok(());
        };
        let epoch = if wish.change == BucketChange::Drop {
            let epochs = self.dropped.get(&wish.name);
            epochs.and_then(|epochs| epochs.range(wish.after + 1..).next_back())
        } else {
            self.changed.get(&mark)
        };
        match epoch {
            Some(epoch) if wish.after < *epoch => {
                self.confirmed = self.confirmed.max(*epoch);
                Ok(())
            }
            _ => {
                let detail = format!("{wish:?} was confirmed and agreed on in {epoch:?}");
                Err(Broken::new(PROMISE, at, detail))
            }
        }
    }

    /// Checks a node's refusal of the bucket change with the unique number `mark`.
    ///
    /// # Errors
    ///
    /// If the change was made nevertheless.
    pub fn not_made(&mut self, mark: u32, code: ErrorCode, at: u64) -> CheckResult {
        if code == ErrorCode::UnknownOutcome {
            return Ok(());
        }
        self.refused.insert(mark);
        match self.changed.get(&mark) {
            None => Ok(()),
            Some(epoch) => {
                let wish = self.wishes.get(&mark);
                let detail = format!("{wish:?} was refused ({code:?}) and made in epoch {epoch}");
                Err(Broken::new(PROMISE, at, detail))
            }
        }
    }

    /// Checks the buckets that a node knows at the end of the run.
    ///
    /// # Errors
    ///
    /// If the node's buckets differ from those that the members agreed on last.
    pub fn at_the_end(&self, node: &str, listed: &[BucketInfo], at: u64) -> CheckResult {
        if self.known.is_empty() || self.known.values().eq(listed) {
            return Ok(());
        }
        let detail = format!("{node} knows {listed:?}, and agreed on is {:?}", self.known);
        Err(Broken::new(PROMISE, at, detail))
    }
}
