//! P6, W8: bucket changes are totally ordered. Their responses must be consistent with the sequence of
//! cluster configurations, and all nodes must end with the same buckets.
//!
//! Every requested change sets `value_bytes_max` to a unique number, its *change id*, by which the oracle
//! recognizes it.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::ClusterConfig;
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{BucketChange, BucketInfo, ErrorCode};

use super::{CheckResult, Violation};

const GUARANTEE: &str = "buckets (P6, W8)";

/// A change of a bucket that a client has requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedChange {
    /// The unique number that identifies the change in the bucket's settings.
    pub change_id: u32,
    /// Whether the bucket is to be created, changed or dropped.
    pub change: BucketChange,
    /// The name of the bucket.
    pub name: String,
    /// The configuration epoch of the newest bucket change that a node had confirmed to a client when this
    /// change was requested.
    pub after_epoch: u64,
}

/// The agreed bucket changes, and the outcomes that nodes reported for them.
#[derive(Debug, Default)]
pub struct BucketOracle {
    current: BTreeMap<String, BucketInfo>,
    /// Maps each change id to the epoch of the configuration that applied it. A drop stores no change id, so
    /// `drop_epochs` lists those epochs by bucket name.
    change_epochs: BTreeMap<u32, u64>,
    drop_epochs: BTreeMap<String, BTreeSet<u64>>,
    requests: BTreeMap<u32, RequestedChange>,
    rejected: BTreeSet<u32>,
    confirmed_epoch: u64,
    epoch: u64,
}

/// Returns the bucket settings that only clients change. Excludes the version floor, which rises
/// automatically, and a placement's replica counts and quorums, which ring changes alter.
fn settings(bucket: &BucketInfo) -> (BucketInfo, Option<String>) {
    let mut info = BucketInfo { version_floor: None, ..bucket.clone() };
    let placement = info.placed.take().map(|placed| placed.rule.name);
    if placement.is_some() {
        [info.n, info.r, info.w, info.pr, info.pw] = [0; 5];
    }
    (info, placement)
}

impl BucketOracle {
    /// Returns the configuration epoch of the newest bucket change that a node has confirmed to a client.
    #[must_use]
    pub const fn confirmed_epoch(&self) -> u64 {
        self.confirmed_epoch
    }

    /// Returns the number of bucket changes, including drops, that the members have agreed on.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.change_epochs.len() as u64 + self.drops()
    }

    /// Returns the number of buckets that were dropped.
    pub(crate) fn drops(&self) -> u64 {
        self.drop_epochs.values().map(|epochs| epochs.len() as u64).sum()
    }

    /// Records that a client has requested a bucket change.
    pub fn record_request(&mut self, requested: RequestedChange) {
        self.requests.insert(requested.change_id, requested);
    }

    /// Checks the buckets of a cluster configuration when the first node adopts it.
    ///
    /// # Errors
    ///
    /// If the configuration contains a change that nobody requested or that was rejected, or changes a
    /// fixed setting.
    pub fn record_config(&mut self, config: &ClusterConfig, at: u64) -> CheckResult {
        self.epoch = config.epoch.get();
        let Ok(mut catalogue) = Catalogue::from_bytes(&config.buckets) else {
            return Ok(());
        };
        // The ring, not the stored catalogue, has the current replica counts of a placement.
        catalogue.set_placements(&config.ring_for_reads(), &catalogue.placements_by_bucket());
        let list = catalogue.list().into_iter();
        let now: BTreeMap<String, BucketInfo> =
            list.map(|info| (info.name.clone(), info)).collect();
        let names: BTreeSet<String> = now.keys().chain(self.current.keys()).cloned().collect();
        let before = std::mem::replace(&mut self.current, now);
        let changed: Vec<String> = names
            .into_iter()
            .filter(|name| before.get(name).map(settings) != self.current.get(name).map(settings))
            .filter(|name| self.requests.values().any(|requested| requested.name == *name))
            .collect();
        let fail = |detail: String| Err(Violation::new(GUARANTEE, at, detail));
        let name = match &changed[..] {
            [] => return Ok(()),
            [name] => name,
            _ => return fail(format!("one configuration changes {changed:?}")),
        };
        let old = before.get(name);
        let new = self.current.get(name);
        let Some(new) = new else {
            let epochs = self.drop_epochs.entry(name.clone()).or_default();
            epochs.insert(self.epoch);
            return Ok(());
        };
        let requested = self.requests.get(&new.value_bytes_max);
        let fits = |requested: &RequestedChange| match requested.change {
            BucketChange::Create(_) => old.is_none(),
            BucketChange::Set(_) => old.is_some(),
            BucketChange::Drop
            | BucketChange::CreateIndex(_)
            | BucketChange::DropIndex(_)
            | BucketChange::Load(_) => false,
        };
        if requested.is_none_or(|requested| requested.name != *name || !fits(requested)) {
            return fail(format!("{old:?} became {new:?}, but the request was {requested:?}"));
        }
        let change_id = new.value_bytes_max;
        if self.rejected.contains(&change_id) {
            return fail(format!("{new:?} was applied despite its rejection"));
        }
        if old.is_some_and(|old| (old.n, &old.placed, old.mode) != (new.n, &new.placed, new.mode)) {
            return fail(format!("{old:?} became {new:?}: n, placement and mode are fixed"));
        }
        if let Some(epoch) = self.change_epochs.insert(change_id, self.epoch) {
            return fail(format!("{new:?} was agreed on in epoch {epoch} as well"));
        }
        Ok(())
    }

    /// Checks a node's confirmation of the bucket change with the unique number `change_id`.
    ///
    /// # Errors
    ///
    /// If the members never agreed on the change, or ordered it before a change that was already confirmed
    /// when this one was requested.
    pub fn check_confirmed(&mut self, change_id: u32, at: u64) -> CheckResult {
        let Some(requested) = self.requests.get(&change_id) else {
            return Ok(());
        };
        let epoch = if requested.change == BucketChange::Drop {
            let epochs = self.drop_epochs.get(&requested.name);
            epochs.and_then(|epochs| epochs.range(requested.after_epoch + 1..).next_back())
        } else {
            self.change_epochs.get(&change_id)
        };
        match epoch {
            Some(epoch) if requested.after_epoch < *epoch => {
                self.confirmed_epoch = self.confirmed_epoch.max(*epoch);
                Ok(())
            }
            _ => {
                let detail = format!("{requested:?} was confirmed and agreed on in {epoch:?}");
                Err(Violation::new(GUARANTEE, at, detail))
            }
        }
    }

    /// Checks a node's rejection of the bucket change with the unique number `change_id`.
    ///
    /// # Errors
    ///
    /// If the change was made nevertheless.
    pub fn check_rejected(&mut self, change_id: u32, code: ErrorCode, at: u64) -> CheckResult {
        if code == ErrorCode::UnknownOutcome {
            return Ok(());
        }
        self.rejected.insert(change_id);
        match self.change_epochs.get(&change_id) {
            None => Ok(()),
            Some(epoch) => {
                let requested = self.requests.get(&change_id);
                let detail =
                    format!("{requested:?} was rejected ({code:?}) but applied in epoch {epoch}");
                Err(Violation::new(GUARANTEE, at, detail))
            }
        }
    }

    /// Checks the buckets that a node knows at the end of the run.
    ///
    /// # Errors
    ///
    /// If the node's buckets differ from those that the members agreed on last.
    pub fn check_final_state(&self, node: &str, listed: &[BucketInfo], at: u64) -> CheckResult {
        if self.current.is_empty() || self.current.values().eq(listed) {
            return Ok(());
        }
        let detail = format!("{node} knows {listed:?}, and agreed on is {:?}", self.current);
        Err(Violation::new(GUARANTEE, at, detail))
    }
}
