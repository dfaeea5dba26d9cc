//! Rollbacks: a bucket returns to exactly the requested generation, and retains the one that it was serving.
//!
//! The oracle independently tracks which generation preceded the last swap, and checks each configuration and
//! response against that. `bulk_loads` checks that reads then return that generation's keys.

use std::collections::{BTreeMap, BTreeSet};

use quorate_runtime::cluster::buckets::Bucket;
use quorate_wire::{
    BucketChange, BucketRequest, ErrorCode, Request, Response,
    bulk_load::{BulkLoadChange, KeptContents},
};

use super::{CheckResult, Violation, bulk_loads::served_generation};

const GUARANTEE: &str = "rollback";

/// The bucket in one configuration.
#[derive(Debug)]
struct BucketState {
    bucket: Bucket,
    /// The generation to which a rollback without an explicit target must return.
    previous: Option<String>,
    /// The arguments of the rollbacks that lead to this configuration from the one before.
    rollback_args: Vec<Option<String>>,
}

/// The history of the bucket's generations.
#[derive(Debug, Default)]
pub(crate) struct RollbackOracle {
    by_epoch: BTreeMap<u64, BucketState>,
    /// The arguments of the rollbacks that were requested.
    requested: BTreeSet<Option<String>>,
    /// The bucket generation of each bulk load, by bulk-load ticket.
    bulk_loads: BTreeMap<u64, String>,
    /// The bucket generation that each index id belongs to.
    indexes: BTreeMap<u64, String>,
}

impl BucketState {
    fn retained(&self, generation: &str) -> Option<&KeptContents> {
        self.bucket.info.kept().iter().find(|kept| kept.contents == generation)
    }

    /// Returns the generation that a rollback to `to` restores, or `None` if it must be rejected.
    fn target(&self, to: Option<&String>) -> Option<&String> {
        let kept = self.retained(to.or(self.previous.as_ref())?)?;
        self.bucket.info.open_load().is_none().then_some(&kept.contents)
    }

    /// Validates the transition from `before`, and derives `previous` and `rollback_args` from it.
    fn check_transition(
        &mut self,
        before: &Self,
        freed: &BTreeSet<String>,
    ) -> Result<(), &'static str> {
        let (old, new) = (served_generation(&before.bucket), served_generation(&self.bucket));
        let swapped = before.bucket.info.open_load().filter(|bulk_load| bulk_load.contents == new);
        let is_gone = |kept: &KeptContents| {
            kept.contents != new
                && self.retained(&kept.contents).is_none()
                && !freed.contains(&kept.contents)
        };
        if swapped.is_none() && before.bucket.info.kept().iter().any(is_gone) {
            return Err("a retained generation is gone");
        }
        if old == new {
            self.previous =
                before.previous.clone().filter(|previous| self.retained(previous).is_some());
            return Ok(());
        }
        let left = self.retained(&old).ok_or("the previously served generation is not retained")?;
        if !left.may_have_late_writes && swapped.is_none_or(|bulk_load| !bulk_load.confirmed) {
            return Err("a generation that may get late writes is not marked");
        }
        if self.bucket.info.feed_starts == before.bucket.info.feed_starts {
            return Err("the feed does not make its consumers resynchronize");
        }
        if swapped.is_some() {
            self.previous = Some(old);
            return Ok(());
        }
        self.rollback_args = vec![None, Some(new.clone())];
        self.rollback_args.retain(|to| before.target(to.as_ref()) == Some(&new));
        if self.rollback_args.is_empty() {
            return Err("no rollback may lead to this generation");
        }
        Ok(())
    }
}

impl RollbackOracle {
    /// Returns the number of rollbacks.
    pub(crate) fn count(&self) -> u64 {
        self.by_epoch.values().filter(|state| !state.rollback_args.is_empty()).count() as u64
    }

    /// Records that the operator has requested a change.
    pub(crate) fn record_request(&mut self, change: &BucketChange) {
        if let BucketChange::Load(BulkLoadChange::Rollback(to)) = change {
            self.requested.insert(to.clone());
        }
    }

    /// Checks the bucket in a new configuration. `freed` lists the generations that the operator has freed.
    pub(super) fn record_config(
        &mut self,
        epoch: u64,
        bucket: &Bucket,
        freed: &BTreeSet<String>,
        at: u64,
    ) -> CheckResult {
        let before = self.by_epoch.values().next_back();
        let violation = |problem: &str| {
            Violation::new(GUARANTEE, at, format!("{problem}: {bucket:?} follows {before:?}"))
        };
        let mut state =
            BucketState { bucket: bucket.clone(), previous: None, rollback_args: Vec::new() };
        if let Some(before) = before {
            state.check_transition(before, freed).map_err(violation)?;
        }
        if !state.rollback_args.is_empty()
            && !state.rollback_args.iter().any(|to| self.requested.contains(to))
        {
            return Err(violation("nobody has requested this rollback"));
        }
        let generation = served_generation(bucket);
        let is_wrong = |kept: &KeptContents| {
            kept.contents == generation
                || kept.previous != (state.previous.as_ref() == Some(&kept.contents))
        };
        if bucket.info.kept().iter().any(is_wrong) {
            return Err(violation("the wrong generation is offered for a rollback"));
        }
        for index in &bucket.info.indexes {
            if *self.indexes.entry(index.id).or_insert_with(|| generation.clone()) != generation {
                return Err(violation("the index belongs to another generation"));
            }
        }
        let bulk_load = bucket.info.open_load();
        self.bulk_loads
            .extend(bulk_load.map(|bulk_load| (bulk_load.ticket, bulk_load.contents.clone())));
        self.by_epoch.insert(epoch, state);
        Ok(())
    }

    /// Checks that a node that was in the epoch `known` reports the true outcome of a swap or a rollback.
    pub(super) fn check_response(
        &self,
        known: u64,
        request: &Request,
        response: &Response,
        at: u64,
    ) -> CheckResult {
        let Request::Bucket(timed) = request else {
            return Ok(());
        };
        let BucketRequest::Change { change: BucketChange::Load(change), .. } = &timed.action else {
            return Ok(());
        };
        let since = |epoch: u64| self.by_epoch.range(epoch..).map(|(_, state)| state);
        let is_valid = match (change, response) {
            (BulkLoadChange::Rollback(to), Response::Bucket(_)) => {
                since(known + 1).any(|state| state.rollback_args.contains(to))
            }
            (BulkLoadChange::Rollback(to), Response::Error(error))
                if error.code == ErrorCode::Conflict =>
            {
                since(known).any(|state| state.target(to.as_ref()).is_none())
            }
            (BulkLoadChange::Swap(ticket), Response::Bucket(_)) => since(known).any(|state| {
                self.bulk_loads.get(ticket) == Some(&served_generation(&state.bucket))
            }),
            _ => true,
        };
        let detail = || format!("{change:?}, sent to a node in epoch {known}, got {response:?}");
        is_valid.then_some(()).ok_or_else(|| Violation::new(GUARANTEE, at, detail()))
    }
}
