//! The state of this node's data directory: its registration with the members, the quarantine of
//! its records, and its rebuild.
//!
//! The files beside this one act on it: `registration`, `readiness`, `generations`, `quarantine` and
//! `salvage`. The rebuild needs decisions of the members, so `rebalance::rebuilding` carries it out.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{NodeId, NodeUuid, RingEpoch};
use quorate_wire::QuarantineReason;

use crate::{
    identity::{Identity, table::IncarnationTable},
    lifecycle::rebuild::Rebuild,
    message::RpcId,
    replica::Replica,
    storage::{Table, Ticket, Write, format, quarantine, quarantine::Quarantined},
};

/// Whether this node's data directory may be used, and its way back if it may not.
#[derive(Debug)]
pub(crate) struct Directory {
    pub(super) registration: Registration,
    pub(super) quarantine: Quarantine,
    pub(super) salvage: Salvage,
    /// All write generations rise with the configuration of this epoch, which is being stored.
    pub(super) raising: Option<RingEpoch>,
    pub(crate) rebuild: Rebuild,
}

impl Directory {
    pub(crate) fn new(identity: Identity, now: Instant) -> Self {
        Self {
            registration: Registration::new(identity, IncarnationTable::default(), now),
            quarantine: Quarantine::new(now),
            salvage: Salvage::new(),
            raising: None,
            rebuild: Rebuild::default(),
        }
    }

    /// True once enough members have registered this process.
    pub(crate) const fn is_accepted(&self) -> bool {
        self.registration.is_accepted()
    }

    /// The uuid of the directory that a member last announced.
    pub(crate) fn last_of(&self, node: NodeId) -> Option<NodeUuid> {
        self.registration.incarnation_table.last(node)
    }

    /// Returns the uuid of a member's data directory, if the member has never announced another
    /// one.
    pub(crate) fn only_of(&self, node: NodeId) -> Option<NodeUuid> {
        self.registration.incarnation_table.only(node)
    }

    /// The uuid of this directory as it is on disk.
    pub(crate) const fn uuid(&self) -> NodeUuid {
        self.registration.durable.uuid
    }

    /// Quarantined records and their bytes, as of the last count.
    pub(crate) const fn quarantined(&self) -> (u64, u64) {
        self.salvage.held()
    }

    /// Returns the next timeout of the registration or the quarantine.
    pub(crate) fn wakes(&self, replica: &Replica, now: Instant) -> Instant {
        let wakes = self.registration.wakes().min(self.quarantine.wakes());
        if self.has_to_count(replica) {
            now.min(wakes)
        } else {
            wakes
        }
    }
}

/// How often a registered process announces itself to one random member. A directory that is
/// written to also begins a new incarnation this often.
pub(crate) const INCARNATION: Duration = Duration::from_secs(2);

/// The state of this process's registration.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) incarnation_table: IncarnationTable,
    /// Latest version of the incarnation table, and its latest version on disk.
    pub(crate) versions: (u64, u64),
    /// The identity as it is on disk.
    pub(crate) durable: Identity,
    /// Members that have registered this process.
    pub(crate) heard: BTreeSet<NodeId>,
    /// Members whose copies count towards read quorums, by their last answer.
    pub(crate) counting: BTreeSet<NodeId>,
    /// True once enough members have registered this process.
    pub(crate) accepted: bool,
    /// True once enough members have registered this process for it to create dots under the
    /// directory's uuid.
    pub(crate) mints: bool,
    /// True while a new uuid is being written to disk.
    pub(crate) renaming: bool,
    /// A new identity for which the disk had no room.
    pub(crate) unstored: Option<Identity>,
    /// The newest ring epoch that a member has answered with.
    pub(crate) newest: RingEpoch,
    /// The uuid that this process gave up after a refusal.
    pub(crate) left: Option<NodeUuid>,
    pub(crate) began: Instant,
    pub(crate) next: Instant,
    pub(crate) incarnation_due: Instant,
    pub(crate) written: u64,
    pub(crate) told: usize,
}

impl Registration {
    pub(crate) fn new(
        identity: Identity,
        incarnation_table: IncarnationTable,
        now: Instant,
    ) -> Self {
        Self {
            incarnation_table,
            versions: (0, 0),
            durable: identity,
            heard: BTreeSet::new(),
            counting: BTreeSet::new(),
            accepted: false,
            mints: false,
            renaming: false,
            unstored: None,
            newest: RingEpoch::FIRST,
            left: None,
            began: now,
            next: now,
            incarnation_due: now + INCARNATION,
            written: 0,
            told: 0,
        }
    }

    pub(crate) const fn wakes(&self) -> Instant {
        self.next
    }

    pub(crate) const fn is_accepted(&self) -> bool {
        self.accepted && !self.renaming
    }

    /// The smallest majority of the other members. A majority registered a directory's last
    /// incarnation, so every later majority has a member that knows it.
    pub(crate) const fn most_of(others: usize) -> usize {
        others / 2 + 1
    }
}

/// A delay that stands for "no timeout".
pub(crate) const NEVER: Duration = Duration::from_hours(24 * 365);

#[derive(Debug)]
pub(crate) enum QuarantineStep {
    /// The start of the quarantine is being written to disk.
    Beginning,
    /// Earlier work on records has to end first.
    AwaitingJobs,
    /// The next page is due, from this key of this table.
    Due(Table, Bytes),
    Reading(Table, Bytes, Ticket),
    /// A batch is being written. Contains where the next page begins; none after the last page.
    Writing(Option<(Table, Bytes)>),
}

/// The quarantine of this node's records, if one is in progress.
#[derive(Debug)]
pub(crate) struct Quarantine {
    pub(crate) run: Option<(QuarantineReason, QuarantineStep)>,
    pub(crate) records: u64,
    pub(crate) next: Instant,
}

impl Quarantine {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            run: None,
            records: 0,
            next: now + NEVER,
        }
    }

    /// When the next page is due, if no other input triggers it.
    pub(crate) const fn wakes(&self) -> Instant {
        self.next
    }

    /// Returns the write that marks the start of the quarantine on disk. It must be in one batch
    /// with the change that causes the quarantine.
    pub(crate) fn beginning(&self) -> Option<Write> {
        self.run.as_ref().map(|(why, _)| quarantine::begin(*why))
    }

    /// Notes that the start of the quarantine is on disk.
    pub(crate) fn is_written(&mut self) {
        if let Some((_, step @ QuarantineStep::Beginning)) = &mut self.run {
            *step = QuarantineStep::AwaitingJobs;
        }
    }
}

/// Why a page of quarantined records is read.
#[derive(Debug)]
pub(crate) enum PageUse {
    Peer(NodeId, RpcId),
    /// The page is counted. Contains the records and bytes so far.
    Count(u64, u64),
    /// The page is compared with this node's replicas. The next replica is being read.
    Compare(Box<Comparison>),
}

/// A page of quarantined records that is compared with this node's replicas.
#[derive(Debug)]
pub(crate) struct Comparison {
    /// The records that are left, in descending order.
    pub(crate) records: Vec<(Bytes, Bytes)>,
    /// Keys of records that can be dropped.
    pub(crate) redundant: Vec<Bytes>,
    /// Records and bytes that stay, including those of earlier pages.
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// Where the next page begins; empty after the last one.
    pub(crate) next: Bytes,
}

/// The reads of quarantined records in progress, and the last count of these records.
#[derive(Debug, Default)]
pub(crate) struct Salvage {
    pub(super) pages: Vec<(Ticket, PageUse)>,
    /// Quarantined records and their bytes, as of the last count.
    pub(super) held: (u64, u64),
    /// True if the quarantined records have to be counted again.
    pub(super) changed: bool,
    /// How many records the replica had quarantined at the last count.
    pub(super) seen: u64,
}

impl Salvage {
    /// Returns a state in which a first count of the quarantined records is due.
    pub(crate) fn new() -> Self {
        Self {
            changed: true,
            ..Self::default()
        }
    }

    /// Quarantined records and their bytes, as of the last count.
    pub(crate) const fn held(&self) -> (u64, u64) {
        self.held
    }

    /// Counts the quarantined records again.
    pub(crate) const fn count_again(&mut self) {
        self.changed = true;
    }
}

impl Comparison {
    /// Compares the next record with its replica, if there is one.
    pub(crate) fn take(&mut self, replica: Option<(Bytes, Bytes)>) {
        let Some((key, value)) = self.records.pop() else {
            return;
        };
        if replica.is_some_and(|(_, replica)| is_redundant(&key, &value, &replica)) {
            self.redundant.push(key);
        } else {
            self.count += 1;
            self.bytes += value.len() as u64;
        }
    }
}

/// True if the replica contains every version of the quarantined record, and its clock covers the
/// record's clock.
pub(crate) fn is_redundant(key: &Bytes, value: &Bytes, replica: &Bytes) -> bool {
    let decoded = Quarantined::parse(key).and_then(|Quarantined { key, .. }| {
        let (_, record) = quarantine::unwrap(value)?;
        let decode = |bytes| format::decode(&key, bytes).ok();
        Some((decode(&record)?.container, decode(replica)?))
    });
    decoded.is_some_and(|(quarantined, replica)| {
        let held = |dot| replica.container.siblings().any(|(known, _)| known == dot);
        !replica.suspect
            && replica.container.clock().dominates(quarantined.clock())
            && quarantined.siblings().all(|(dot, _)| held(dot))
    })
}
