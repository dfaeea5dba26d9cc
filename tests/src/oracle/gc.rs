//! P4, W11: a tombstone is garbage-collected only if nothing that its version vector covers is live: on no
//! replica, and in no message that could still be merged. Other oracles check that replaced
//! versions do not come back.
//!
//! The same holds when a version vector is compacted: no version may be live that only the dropped entries
//! cover.

use std::collections::BTreeSet;

use quorate_core::model::versions::{Dot, VersionSet, VersionVector};

use super::{Broken, CheckResult};

pub(crate) const PROMISE: &str = "tombstone GC (P4, W11)";

/// One garbage collection of a key: the deletion of its tombstone, or the compaction of its version vector.
#[derive(Debug)]
pub struct Collected<'a> {
    /// The index of the garbage-collected key.
    pub key: u32,
    /// The key's versions and version vector, as all replicas agreed on them before the garbage collection.
    pub state: &'a VersionSet,
    /// True if the record is deleted, false if its version vector is compacted.
    pub gone: bool,
    /// The time of the collection.
    pub at: u64,
}

impl Collected<'_> {
    /// Checks that a garbage-collected record had no live value.
    pub fn is_dead(&self) -> CheckResult {
        let live = self.state.siblings().find(|(_, s)| s.value.is_some());
        match live {
            Some((dot, _)) if self.gone => {
                let detail = format!("{dot:?} of key {} is collected with its value", self.key);
                Err(Broken::new(PROMISE, self.at, detail))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that `held`, another copy of the key, has no live version that this garbage collection has
    /// discarded. `holder` says where that copy is, for the error message.
    pub fn is_nowhere(&self, held: &VersionSet, holder: &str) -> CheckResult {
        let kept: BTreeSet<Dot> = self.state.siblings().map(|(dot, _)| dot).collect();
        let vector = self.state.version_vector();
        let live = held.siblings().find(|(dot, version)| {
            let let_go = self.gone || !kept.contains(dot);
            version.value.is_some() && vector.covers(*dot) && let_go
        });
        let Some((dot, _)) = live else {
            return Ok(());
        };
        let what = if self.gone {
            "collected"
        } else {
            "compacted in its version vector"
        };
        let detail = format!(
            "key {} is {what}, and {holder} holds {dot:?} live",
            self.key
        );
        Err(Broken::new(PROMISE, self.at, detail))
    }
}

/// Checks that a node's record has nothing live that was garbage-collected.
pub fn is_not_back(
    key: u32,
    dead: &VersionVector,
    held: &VersionSet,
    holder: &str,
    at: u64,
) -> CheckResult {
    let mut live = held.siblings().filter(|(_, s)| s.value.is_some());
    match live.find(|(dot, _)| dead.covers(*dot)) {
        None => Ok(()),
        Some((dot, _)) => {
            let detail = format!("{dot:?} of key {key} was collected, and {holder} holds it live");
            Err(Broken::new(PROMISE, at, detail))
        }
    }
}
