//! P4, W11: a tombstone is garbage-collected only if nothing that its version vector covers is live: on no
//! replica, and in no message that could still be merged. Other oracles check that replaced
//! versions do not come back.
//!
//! The same holds when a version vector is compacted: no version may be live that only the dropped entries
//! cover.
//!
//! A GC round also requires a stable ring and the confirmation of every member, and a tombstone must have
//! reached `tombstone_age`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::{
    gc_epoch::GcEpoch,
    versions::{Dot, VersionSet, VersionVector},
};
use quorate_ring::{ClusterConfig, MemberId, Phase};
use quorate_runtime::message::{
    Message, RpcId,
    gc::{GcMessage, GcReadiness},
};

use super::{CheckResult, Violation};

pub(crate) const GUARANTEE: &str = "tombstone GC (P4, W11)";

/// One garbage collection of a key: the deletion of its tombstone, or the compaction of its version vector.
#[derive(Debug)]
pub struct GcEvent<'a> {
    /// The index of the garbage-collected key.
    pub key: u32,
    /// The key's versions and version vector, as all replicas agreed on them before the garbage collection.
    pub state: &'a VersionSet,
    /// True if the record is deleted, false if its version vector is compacted.
    pub is_purge: bool,
    /// The time of the purge or compaction, in simulated nanoseconds.
    pub at: u64,
}

impl GcEvent<'_> {
    /// Checks that a garbage-collected record had no live value.
    pub fn check_no_live_value(&self) -> CheckResult {
        let live = self.state.siblings().find(|(_, s)| s.value.is_some());
        match live {
            Some((dot, _)) if self.is_purge => {
                let detail = format!("{dot:?} of key {} is purged with its value", self.key);
                Err(Violation::new(GUARANTEE, self.at, detail))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that `stored`, another copy of the key, has no live version that this garbage collection has
    /// discarded. `holder` says where that copy is, for the error message.
    pub fn check_not_live_in(&self, stored: &VersionSet, holder: &str) -> CheckResult {
        let kept: BTreeSet<Dot> = self.state.siblings().map(|(dot, _)| dot).collect();
        let vector = self.state.version_vector();
        let live = stored.siblings().find(|(dot, version)| {
            let is_discarded = self.is_purge || !kept.contains(dot);
            version.value.is_some() && vector.covers(*dot) && is_discarded
        });
        let Some((dot, _)) = live else {
            return Ok(());
        };
        let action = if self.is_purge { "purged" } else { "compacted in its version vector" };
        let detail = format!("key {} is {action}, and {holder} holds {dot:?} live", self.key);
        Err(Violation::new(GUARANTEE, self.at, detail))
    }
}

/// Checks that a node's record has nothing live that was garbage-collected.
pub fn check_not_resurrected(
    key: u32,
    dead: &VersionVector,
    stored: &VersionSet,
    holder: &str,
    at: u64,
) -> CheckResult {
    let mut live = stored.siblings().filter(|(_, s)| s.value.is_some());
    match live.find(|(dot, _)| dead.covers(*dot)) {
        None => Ok(()),
        Some((dot, _)) => {
            let detail = format!("{dot:?} of key {key} was purged, and {holder} holds it live");
            Err(Violation::new(GUARANTEE, at, detail))
        }
    }
}

/// The fences that one process has requested, each identified by its slot and GC epoch.
#[derive(Debug, Default)]
pub(super) struct GcFences {
    requested: BTreeMap<RpcId, (u8, GcEpoch)>,
    confirmed: BTreeSet<(u8, GcEpoch, MemberId)>,
}

impl GcFences {
    pub(super) fn record_received(&mut self, from: MemberId, message: &Message) {
        if let Message::Gc { id, body: GcMessage::Fenced { readiness: GcReadiness::Ready } } =
            message
            && let Some(&(slot, gc_epoch)) = self.requested.get(id)
        {
            self.confirmed.insert((slot, gc_epoch, from));
        }
    }

    /// Checks that the node `me` commits a GC round only after all other members have confirmed its fence.
    pub(super) fn check_sent(
        &mut self,
        me: MemberId,
        config: &ClusterConfig,
        message: &Message,
        at: u64,
    ) -> CheckResult {
        let Message::Gc { id, body } = message else {
            return Ok(());
        };
        if let GcMessage::Fence { slot, gc_epoch, .. } = *body {
            self.requested.insert(*id, (slot, gc_epoch));
        } else if let GcMessage::Commit { epoch, slot, gc_epoch, .. } = *body
            && epoch == config.epoch
        {
            let mut others = config.ring.members().iter().filter(|member| member.id != me);
            let missing =
                others.find(|member| !self.confirmed.contains(&(slot, gc_epoch, member.id)));
            if missing.is_some() || config.phase != Phase::Stable {
                let detail = format!(
                    "slot {slot} is purged in phase {:?}, unconfirmed by {missing:?}",
                    config.phase
                );
                return Err(Violation::new(GUARANTEE, at, detail));
            }
        }
        Ok(())
    }
}
