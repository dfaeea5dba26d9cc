//! Tracks the transfers that rebuild a member after it lost its data directory.
//!
//! `rebalance::rebuilding` starts them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, NodeId, Partition, Placement};

use crate::{maintain::sync::pull::Range, replica::OpHandle};

/// A rebuild divides the token space into at least this many parts; a transfer covers at most one.
pub(crate) const PARTS_MIN: u32 = 16;

/// The transfers of a rebuild, for one ring.
#[derive(Debug, Default)]
pub(crate) struct Rebuild {
    /// Hash of the ring, and the placements, for which the transfers were planned. None
    /// while nothing is rebuilt.
    pub(crate) of: Option<(u128, Vec<Placement>)>,
    pub(crate) tasks: Vec<Range>,
    pub(crate) done: BTreeSet<usize>,
    pub(crate) running: BTreeMap<OpHandle, usize>,
    /// Since when this node has waited to propose the configuration that first records the UUIDs of
    /// the initial members' data directories.
    pub(crate) founders_since: Option<Instant>,
}

impl Rebuild {
    /// Marks a range transfer as complete. Returns false if the transfer is not part of the rebuild.
    pub(crate) fn pulled(&mut self, key: OpHandle) -> bool {
        let found = self.running.remove(&key);
        self.done.extend(found);
        found.is_some()
    }

    /// Returns the number of completed transfers, and of all transfers.
    pub(crate) fn progress(&self) -> (usize, usize) {
        (self.done.len(), self.tasks.len())
    }
}

/// The token ranges that `me` pulls from each other member in a rebuild: all partitions that both own.
pub(crate) fn tasks(config: &ClusterConfig, me: NodeId, placements: &[Placement]) -> Vec<Range> {
    let ring = &config.ring;
    let count = ring.partitions().count();
    let most = count.div_ceil(PARTS_MIN);
    let mut tasks: Vec<Range> = Vec::new();
    let mut sources: Vec<_> = ring.members().iter().collect();
    // Other sites then send only what this one lacks.
    sources.sort_by_key(|source| ring.member(me).is_some_and(|me| me.site != source.site));
    let sources = sources.into_iter().map(|member| member.id);
    for source in sources.filter(|source| *source != me) {
        let mut joined = 0;
        for partition in (0..count).map(Partition) {
            let tokens = ring.partitions().tokens(partition);
            let mut owners = placements
                .iter()
                .map(|placement| ring.partition_owners(partition, *placement));
            if !owners.any(|owners| owners.contains(&me) && owners.contains(&source)) {
                continue;
            }
            let last = tasks.last_mut().filter(|task| {
                task.source == source && task.last.checked_add(1) == Some(*tokens.start())
            });
            match last {
                Some(task) if joined < most => {
                    task.last = *tokens.end();
                    joined += 1;
                }
                Some(_) | None => {
                    joined = 1;
                    tasks.push(Range {
                        first: *tokens.start(),
                        last: *tokens.end(),
                        source,
                        again: true,
                    });
                }
            }
        }
    }
    tasks
}
