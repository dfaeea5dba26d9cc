//! Checks that new owners hold all data when reads switch to a new ring.

use std::collections::BTreeMap;

use quorate_model::versions::VersionVector;
use quorate_ring::{ClusterConfig, Phase};

use crate::{
    clients::history::{OpIndex, OpStatus, index_of},
    oracle::{CheckResult, durability::SITE_LOST, exempt_if, ring_change_transfers},
    world::World,
};

impl World {
    /// If reads switch to the ring of this configuration, checks that the new owners hold all data.
    pub(crate) fn check_transfers(&mut self, before: &ClusterConfig, config: &ClusterConfig) {
        if before.phase != Phase::Moving || config.phase != Phase::Switched {
            return;
        }
        self.record_check(self.check_new_owners(config));
    }

    fn check_new_owners(&self, config: &ClusterConfig) -> CheckResult {
        let Some(old) = &config.old_ring else {
            return Ok(());
        };
        let began = self.rings.moving_since();
        let keys = 0..self.layout.owners.len();
        let owners: Vec<_> =
            keys.map(|key| (self.owners_in(old, key), self.owners_in(&config.ring, key))).collect();
        let mut stored: BTreeMap<(usize, u32), Option<VersionVector>> = BTreeMap::new();
        for (number, op) in (0_u32..).zip(&self.history.ops) {
            let early = matches!(op.outcome, OpStatus::Acknowledged { at } if at < began);
            let index = OpIndex(number);
            let (before, after) = &owners[index_of(op.key)];
            // Skip writes whose quorum counted hints: they may reach an old replica only after the new one
            // has copied its data.
            if !early || op.acked_with_hints {
                continue;
            }
            for &node in after.iter().filter(|node| !before.contains(node)) {
                let vector = stored.entry((node, op.key)).or_insert_with(|| {
                    let record = self.record(node, op.key)?;
                    Some(record.version_set.version_vector().clone())
                });
                let covers = |vector: &VersionVector| op.dots.iter().any(|&dot| vector.covers(dot));
                if vector.as_ref().is_some_and(covers) || self.holds_write(node, index) {
                    continue;
                }
                // All old owners are sources, so a corrupt one matters only if it had the only copy.
                let lost = |node: usize, since| {
                    self.exempts_copy(ring_change_transfers::GUARANTEE, node, op.key, since)
                };
                if let Some(other) = before.iter().find(|other| self.holds_write(**other, index))
                    && !lost(node, began)
                    && !before.iter().any(|source| op.w == 1 && lost(*source, op.started))
                    && !exempt_if(op.may_be_lost(), ring_change_transfers::GUARANTEE, SITE_LOST)
                {
                    let name = &self.processes[node].name;
                    let other = &self.processes[*other].name;
                    return Err(ring_change_transfers::new_owner_lacks_write(
                        name, op.key, index, other, self.now,
                    ));
                }
            }
        }
        Ok(())
    }
}
