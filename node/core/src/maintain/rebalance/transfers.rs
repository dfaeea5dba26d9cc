//! The transfers of one ring change: the ranges that a node pulls, the pages it serves, and its
//! cleanup after the change.

use crate::storage::ring::StoredRing;
use bytes::BufMut as _;
use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, NodeId, NodeUuid, Partition, Phase, Placement, Token};

use crate::{
    maintain::sync::pull::{Range, must_pull},
    message::RpcId,
    replica::OpHandle,
    storage::{Table, Ticket, gc_epochs::GcEpochs, identity::Identity},
};

/// How long this node keeps sending its progress to all members after it has finished a ring
/// change. A single report may be lost.
pub(crate) const FAREWELL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Serving {
    pub(crate) to: NodeId,
    pub(crate) id: RpcId,
    pub(crate) after: Bytes,
    /// The slots that the requested token range overlaps.
    pub(crate) slots: RangeInclusive<u8>,
    /// Hashes of records that the new owner already holds.
    pub(crate) held: BTreeSet<u64>,
    /// This node's GC epochs when the page was requested.
    pub(crate) gc_epochs: GcEpochs,
}

#[derive(Debug)]
pub(crate) struct Cleanup {
    /// The ticket of the store scan that is reading the cleanup's current page.
    pub(crate) ticket: Option<Ticket>,
    /// This node's GC epochs when it began to read the page.
    pub(crate) gc_epochs: GcEpochs,
    /// The table that is being read: the records, and then the entries of indexes.
    pub(crate) table: Table,
    /// Where the next page begins; none after the last one.
    pub(crate) next: Option<Bytes>,
    pub(crate) found: usize,
    /// True if an operation could store a record of another owner here during this scan, so that
    /// the scan must be repeated.
    pub(crate) overtook: bool,
    pub(crate) pushes: BTreeSet<OpHandle>,
    pub(crate) again: Instant,
}

/// This node's part in the last ring change.
#[derive(Debug)]
pub(crate) struct Rebalance {
    pub(crate) epoch: u64,
    pub(crate) tasks: Vec<Range>,
    pub(crate) done: BTreeSet<usize>,
    pub(crate) saved: usize,
    pub(crate) running: BTreeMap<OpHandle, usize>,
    pub(crate) bytes: u64,
    pub(crate) serving: BTreeMap<Ticket, Serving>,
    pub(crate) clean: bool,
    /// Whether this node last reported that it holds no records of other owners, and no hints to deliver.
    pub(crate) said_clean: bool,
    /// When this node last changed its report on whether it holds data of other owners (`said_clean`).
    pub(crate) said_since: Option<Instant>,
    pub(crate) cleanup: Option<Cleanup>,
}

impl Rebalance {
    pub(crate) fn new(
        config: &ClusterConfig,
        me: NodeId,
        stored: Option<(&StoredRing, &Identity)>,
    ) -> Self {
        let epoch = config.epoch.get();
        let tasks = tasks(config, me);
        let pulled = stored.and_then(|(stored, identity)| {
            let bytes = stored.pulled.as_ref()?;
            Some(read_pulled(bytes, epoch, identity.uuid))
        });
        let done = pulled.unwrap_or_default();
        let clean = stored.and_then(|(stored, _)| stored.clean.as_ref());
        let named = clean.is_some_and(|bytes| bytes[..] == epoch.to_le_bytes());
        // A data directory that has to be rebuilt may hold records of other owners.
        let strange = stored.is_some_and(|(_, identity)| identity.rebuilding);
        let clean = !strange && (named || config.old.is_none());
        Self {
            epoch,
            saved: done.len(),
            done: done.into_iter().filter(|at| *at < tasks.len()).collect(),
            tasks,
            running: BTreeMap::new(),
            bytes: 0,
            serving: BTreeMap::new(),
            clean,
            said_clean: clean,
            said_since: None,
            cleanup: None,
        }
    }

    /// Forgets all completed transfers: pulled records may be lost, and the node may hold records
    /// of other owners.
    pub(crate) fn begin_anew(&mut self) {
        self.done.clear();
        self.clean = false;
    }

    pub(crate) fn pulled_bytes(&self, uuid: NodeUuid) -> Bytes {
        let mut out = BytesMut::with_capacity(24 + 4 * self.done.len());
        out.put_u64_le(self.epoch);
        out.put_u128_le(uuid.get());
        for at in &self.done {
            out.put_u32_le(u32::try_from(*at).unwrap_or(u32::MAX));
        }
        out.freeze()
    }

    /// Stops all range transfers and the cleanup, and marks both as incomplete.
    pub(crate) fn stop_transfers(&mut self) {
        self.serving.clear();
        self.running.clear();
        self.cleanup = None;
        self.begin_anew();
    }

    pub(crate) const fn is_clean(&self) -> bool {
        self.clean
    }

    /// Skips the cleanup: this node is still outside the ring, and is known to be empty.
    pub(crate) const fn skip_cleanup(&mut self) {
        self.clean = true;
        self.said_clean = true;
    }

    /// True if this node should keep sending its progress to all members: its cleanup is
    /// unfinished, or `clean` (whether it holds only its own records) has changed recently.
    pub(crate) fn is_news(&mut self, clean: bool, now: Instant) -> bool {
        if self.said_clean != clean {
            self.said_clean = clean;
            self.said_since = Some(now);
        }
        let recent = |since: Instant| now < since + FAREWELL;
        !self.clean || self.said_since.is_some_and(recent)
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.done.len() == self.tasks.len()
    }
}

/// Decodes the stored indexes of completed transfers. Returns none if they were stored for another
/// ring epoch or data directory.
pub(crate) fn read_pulled(bytes: &Bytes, epoch: u64, uuid: NodeUuid) -> BTreeSet<usize> {
    let head = bytes.split_first_chunk::<8>();
    let Some((head, Some((directory, tail)))) =
        head.map(|(head, tail)| (head, tail.split_first_chunk::<16>()))
    else {
        return BTreeSet::new();
    };
    if u64::from_le_bytes(*head) != epoch || u128::from_le_bytes(*directory) != uuid.get() {
        return BTreeSet::new();
    }
    let numbers = tail.as_chunks::<4>().0.iter();
    numbers
        .map(|bytes| u32::from_le_bytes(*bytes) as usize)
        .collect()
}

/// Returns the token ranges that `me` has to fetch in a ring change. These are the ranges where it becomes an
/// owner, or stays one while the others change in a way that could hide a write (see `must_pull`). Each is
/// fetched from every old owner that was not declared dead, those of its own site first.
pub(crate) fn tasks(config: &ClusterConfig, me: NodeId) -> Vec<Range> {
    let mut tasks = Vec::new();
    let (Some(old), Phase::Moving, Some(member)) =
        (&config.old, config.phase, config.ring.member(me))
    else {
        return tasks;
    };
    let finer = if old.partitions().count() < config.ring.partitions().count() {
        &config.ring
    } else {
        old
    };
    // The buckets are not known here, so every placement counts.
    let plain = (1..=old.replicas_max().max(config.ring.replicas_max())).map(Placement::new);
    let placements: Vec<_> = plain.chain(old.rules().keys().copied()).collect();
    for partition in (0..finer.partitions().count()).map(Partition) {
        let tokens = finer.partitions().tokens(partition);
        let token = Token::new(*tokens.start());
        let mut sources = Vec::new();
        for placement in placements
            .iter()
            .filter(|placement| must_pull(config, me, token, **placement))
        {
            // A node further down the list may still hold what it has not handed over.
            let whole = placement
                .plain()
                .map_or(*placement, |_| Placement::new(Placement::REPLICAS_MAX));
            for source in old.owners(token, whole) {
                if source != me && !config.dead.contains(&source) && !sources.contains(&source) {
                    sources.push(source);
                }
            }
        }
        sources.sort_by_key(|source| {
            old.member(*source)
                .is_none_or(|source| source.site != member.site)
        });
        let (first, last) = tokens.into_inner();
        tasks.extend(sources.into_iter().map(|source| Range {
            first,
            last,
            source,
            again: false,
        }));
    }
    tasks
}

#[cfg(test)]
mod tests {
    use quorate_ring::Ring;
    use quorate_ring::{Change, Member, Partitions, Plan, Staged};

    use super::*;

    #[test]
    fn the_member_that_stays_alone_pulls_everything_from_those_that_leave() {
        let member = |name| Member::new(name, "127.0.0.1:1", "z", 1).unwrap();
        let members = ["n1", "n2", "n3"].map(member).to_vec();
        let ring = Ring::founding(members, Partitions::new(16).unwrap(), 1, 3).unwrap();
        let config = ClusterConfig::founding(ring);
        let mut staged = Staged::new(config.epoch);
        for name in ["n2", "n3"] {
            staged.stage(NodeId::of_name(name), Change::Leave(name.to_owned()));
        }
        let ring = Plan::new(&config, &staged, Placement::new(3)).unwrap().ring;
        let moving = config.moving(ring, Vec::new(), String::new(), |_| NodeUuid::ANY);
        assert_eq!(tasks(&moving, NodeId::of_name("n1")).len(), 2 * 16);
    }
}
