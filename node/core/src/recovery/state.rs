//! The progress of each stage of recovery. The other modules of this folder act on it.
//!
//! Whether the copies may count is not stored here, but in `LocalCopies`.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_model::storage::{
    IoId, Table, Write,
    data_dir_identity::{Identity, member_incarnations::IncarnationTable},
    format,
    lost_range::{LostTokenRange, is_in_lost_range},
    stale_record_quarantine::{self, QuarantineKey},
};
use quorate_ring::{MemberId, NodeUuid, RingEpoch};
use quorate_runtime::replica::Replica;
use quorate_wire::QuarantineReason;

use crate::recovery::{corrupt_records::CorruptionTotals, lost_range_refill::LostRangeRefill};

/// The work in progress that detects and repairs the loss of this node's copies.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(super) registration: PeerRegistration,
    pub(super) quarantine: QuarantineProgress,
    pub(super) quarantine_count: QuarantineCounter,
    /// The cluster configurations that are being written to disk, and whose adoption will raise all of this
    /// node's GC epochs. The value is true if the configuration also begins a quarantine.
    pub(super) pending_suspensions: LiteMap<RingEpoch, bool>,
    /// The epoch for which a rebuild was planned.
    pub(super) rebuild_planned_for: Option<RingEpoch>,
    pub(crate) refill: LostRangeRefill,
    pub(crate) corruption_totals: CorruptionTotals,
}

impl Recovery {
    pub(crate) fn new(identity: Identity, now: Instant) -> Self {
        Self {
            registration: PeerRegistration::new(identity, IncarnationTable::default(), now),
            quarantine: QuarantineProgress::new(now),
            quarantine_count: QuarantineCounter::new(),
            pending_suspensions: LiteMap::new(),
            rebuild_planned_for: None,
            refill: LostRangeRefill::default(),
            corruption_totals: CorruptionTotals::default(),
        }
    }

    /// Returns the data directories that the members have announced.
    pub(crate) const fn announced_directories(&self) -> &IncarnationTable {
        &self.registration.incarnation_table
    }

    /// The uuid of this node's data directory, as stored on disk.
    pub(crate) const fn uuid(&self) -> NodeUuid {
        self.registration.stored_identity.uuid
    }

    /// The number and total bytes of records set aside as outdated (quarantined), as of the last count.
    pub(crate) const fn quarantine_totals(&self) -> (u64, u64) {
        self.quarantine_count.quarantine_totals()
    }

    /// Returns the next timeout of the registration or the quarantine.
    pub(crate) fn next_timeout(&self, replica: &Replica, now: Instant) -> Instant {
        let next_timeout = self.registration.next_timeout().min(self.quarantine.next_timeout());
        if self.is_recount_due(replica) { now.min(next_timeout) } else { next_timeout }
    }
}

/// How often a running node announces its data directory to one random neighbour. Also how often a
/// directory that is written to gets a new checkpoint (incarnation), by which members detect rollbacks.
pub(crate) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// The progress of the startup check in which other members confirm (register) that this node's
/// data directory is no copy or rollback.
#[derive(Debug)]
pub(crate) struct PeerRegistration {
    /// The new identity of a rejected directory, if its write has to be repeated because the disk was full.
    pub(crate) unstored_identity: Option<Box<Identity>>,
    pub(crate) incarnation_table: IncarnationTable,
    /// Change counters of `incarnation_table`: that of the table in memory, and that of the table on disk.
    pub(crate) table_versions: (u64, u64),
    /// The data directory's identity (uuid, boot counter, incarnations) as stored on disk.
    pub(crate) stored_identity: Identity,
    /// Members that have confirmed to this process that its data directory is no copy or rollback.
    pub(crate) confirmed_by: BTreeSet<MemberId>,
    /// The initial members for which a new cluster no longer waits; see `formation`.
    pub(crate) agreed_to_form: BTreeSet<MemberId>,
    /// When this process last announced itself to each member. Used only in large clusters.
    pub(crate) announced_at: LiteMap<MemberId, Instant>,
    /// Members whose last response said that their copies count towards read quorums.
    pub(crate) serving_reads: BTreeSet<MemberId>,
    /// The newest ring epoch that a member has reported.
    pub(crate) newest_epoch: RingEpoch,
    /// The data directory's previous uuid, which this process abandoned when a member rejected it.
    pub(crate) previous_uuid: Option<NodeUuid>,
    pub(crate) started_at: Instant,
    pub(crate) next_announce_at: Instant,
    pub(crate) incarnation_due: Instant,
    pub(crate) last_write_count: u64,
    /// The next announcement gossips the `incarnation_table` entries of the members after this one.
    pub(crate) gossip_cursor: MemberId,
}

impl PeerRegistration {
    pub(crate) fn new(
        identity: Identity,
        incarnation_table: IncarnationTable,
        now: Instant,
    ) -> Self {
        Self {
            unstored_identity: None,
            incarnation_table,
            table_versions: (0, 0),
            stored_identity: identity,
            confirmed_by: BTreeSet::new(),
            agreed_to_form: BTreeSet::new(),
            announced_at: LiteMap::new(),
            serving_reads: BTreeSet::new(),
            newest_epoch: RingEpoch::FIRST,
            previous_uuid: None,
            started_at: now,
            next_announce_at: now,
            incarnation_due: now + ANNOUNCE_INTERVAL,
            last_write_count: 0,
            gossip_cursor: MemberId::new(0),
        }
    }

    pub(crate) const fn next_timeout(&self) -> Instant {
        self.next_announce_at
    }

    /// Returns the size of a majority of the `others` other members. Any two such majorities overlap, so one
    /// that checks a data directory includes a member that knows its last registered state.
    pub(crate) const fn majority_size(others: usize) -> usize {
        others / 2 + 1
    }
}

/// A delay that stands for "no timeout".
pub(crate) const NO_TIMEOUT_DELAY: Duration = Duration::from_hours(24 * 365);

#[derive(Debug)]
pub(crate) enum QuarantineStep {
    /// The marker that a quarantine (setting aside all outdated records) has begun is being written to disk.
    StoringMarker,
    /// The quarantine waits for the replica's jobs in progress to end.
    AwaitingJobs,
    /// The next page of records to quarantine is due.
    ReadDue(QuarantineScanPosition),
    Reading(QuarantineScanPosition, IoId),
    /// A page of records is being moved. Contains where the next page begins; `None` after the last.
    Writing(Option<QuarantineScanPosition>),
}

/// The records that a quarantine has yet to read.
#[derive(Clone, Debug)]
pub(crate) struct QuarantineScanPosition {
    pub(crate) table: Table,
    pub(crate) start: Bytes,
}

impl QuarantineScanPosition {
    pub(crate) const fn starting_at(table: Table, start: Bytes) -> Self {
        Self { table, start }
    }

    pub(crate) const fn whole_table(table: Table) -> Self {
        Self::starting_at(table, Bytes::from_static(&[0]))
    }
}

/// The progress of moving this node's outdated records into quarantine, where they are no longer served.
#[derive(Debug)]
pub(crate) struct QuarantineProgress {
    pub(crate) active: Option<(QuarantineReason, QuarantineStep)>,
    pub(crate) records: u64,
    pub(crate) retry_at: Instant,
}

impl QuarantineProgress {
    pub(crate) fn new(now: Instant) -> Self {
        Self { active: None, records: 0, retry_at: now + NO_TIMEOUT_DELAY }
    }

    /// When to retry a quarantine write that the full disk has rejected; otherwise far in the future.
    pub(crate) const fn next_timeout(&self) -> Instant {
        self.retry_at
    }

    /// Returns the write that marks the start of the quarantine on disk. It must be in one batch
    /// with the change that causes the quarantine.
    ///
    /// Returns `None` once the marker is stored. A second write could follow the marker's deletion, and the
    /// next process would then quarantine records that the node has received since.
    pub(crate) fn quarantine_marker_write(&self) -> Option<Write> {
        let (reason, step) = self.active.as_ref()?;
        matches!(step, QuarantineStep::StoringMarker)
            .then(|| stale_record_quarantine::put_in_progress_marker(*reason))
    }

    /// Records that the start of the quarantine is on disk.
    pub(crate) fn on_quarantine_start_stored(&mut self) {
        if let Some((_, step @ QuarantineStep::StoringMarker)) = &mut self.active {
            *step = QuarantineStep::AwaitingJobs;
        }
    }
}

/// Why a page of quarantined records is read.
#[derive(Debug)]
pub(crate) enum QuarantineScanPurpose {
    /// To count the quarantined records. Contains the number and bytes counted so far.
    Count(u64, u64),
    /// To compare the page with this node's live records; the next live record is being read.
    Compare(Box<QuarantineRedundancyCheck>),
}

/// A page of quarantined records that is being compared with this node's live records of the same keys.
#[derive(Debug)]
pub(crate) struct QuarantineRedundancyCheck {
    /// The quarantined records that are not compared yet, in descending key order.
    pub(crate) records: Vec<(Bytes, Bytes)>,
    /// Store keys of quarantined records that can be deleted, because the live record has all their versions.
    pub(crate) redundant: Vec<Bytes>,
    /// Number and bytes of the records that stay in quarantine, including those of earlier pages.
    pub(crate) count: u64,
    pub(crate) bytes: u64,
    /// Where the next page begins; empty after the last one.
    pub(crate) next_key: Bytes,
}

/// The reads of quarantined records in progress, and the last count of these records.
#[derive(Debug, Default)]
pub(crate) struct QuarantineCounter {
    /// The scan of the count in progress.
    pub(super) scan: Option<(IoId, QuarantineScanPurpose)>,
    /// The number and total bytes of quarantined records, as of the last count.
    pub(super) totals: (u64, u64),
    /// True if the quarantined records have to be counted again.
    pub(super) needs_recount: bool,
    /// The replica's counter of the records it has quarantined, as of the last count. If the
    /// counter has changed, a new count is due.
    pub(super) replica_counter: u64,
}

impl QuarantineCounter {
    /// Returns a state in which a first count of the quarantined records is due.
    pub(crate) fn new() -> Self {
        Self { needs_recount: true, ..Self::default() }
    }

    /// The number and total bytes of quarantined records, as of the last count.
    pub(crate) const fn quarantine_totals(&self) -> (u64, u64) {
        self.totals
    }

    /// Schedules a new count of the quarantined records.
    pub(crate) const fn schedule_quarantine_recount(&mut self) {
        self.needs_recount = true;
    }
}

impl QuarantineRedundancyCheck {
    /// Compares the next quarantined record with `replica`, this node's live record of the key, if any.
    pub(crate) fn check_next_record_redundancy(
        &mut self,
        replica: Option<(Bytes, Bytes)>,
        gaps: &[LostTokenRange],
    ) {
        let Some((key, value)) = self.records.pop() else {
            return;
        };
        if replica
            .is_some_and(|(_, replica)| is_covered_by_live_record(&key, &value, &replica, gaps))
        {
            self.redundant.push(key);
        } else {
            self.count += 1;
            self.bytes += value.len() as u64;
        }
    }
}

/// True if the live record `replica` contains every version of the quarantined record, and its version vector
/// covers the quarantined record's version vector.
///
/// A record quarantined because of corruption is kept only as a substitute for newer, lost versions. Once the
/// lost range is refilled, it is also redundant if the live record supersedes it. Strong keys are excluded:
/// they restart empty after an accepted loss, so a higher ballot proves nothing.
pub(crate) fn is_covered_by_live_record(
    key: &Bytes,
    value: &Bytes,
    replica: &Bytes,
    gaps: &[LostTokenRange],
) -> bool {
    let decoded = QuarantineKey::parse(key).and_then(|QuarantineKey { key, .. }| {
        let (reason, record) = stale_record_quarantine::decode_reason_and_record(value)?;
        let is_refilled = reason == QuarantineReason::LostWrites
            && !is_in_lost_range(gaps, key.bucket, key.token);
        let decode = |bytes| format::decode(&key, bytes).ok();
        Some((decode(&record)?.version_set, decode(replica)?, is_refilled))
    });
    decoded.is_some_and(|(quarantined, replica, is_refilled)| {
        !replica.suspect && replica.version_set.has_all_versions_of(&quarantined)
            || is_refilled
                && quarantined.strong_state().is_none()
                && replica.version_set.subsumes_state(&quarantined)
    })
}
