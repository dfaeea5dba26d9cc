//! Checks feeds. Each change is validated as a majority read, so no key regresses. A page marked `current`
//! omits no value that a majority read must return. Every resync has a known cause. After the faults, each
//! consumer's mirror equals the bucket. Each page makes progress: a stalled node must return an error, or its
//! consumers would never switch nodes.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::storage::{
    RecordKey, Table,
    change_log::{META_TRIM_POSITIONS_KEY, parse_trim_positions},
    format,
};
use quorate_ring::Phase;
use quorate_runtime::cluster::buckets::Catalogue;
use quorate_wire::{FeedReply, GetReply, Name, Response};

use super::{
    CheckResult, Violation, exempt_if, lost_range_recovery::ReplicaLocator,
    read_consistency::LOST_DURING_READ,
};
use crate::{
    clients::feeds::{Consumer, FeedPoll},
    world::{World, key_owners::DOCUMENT_BUCKET},
};

const MIRROR_GUARANTEE: &str = "feed: mirror (P1, P4)";
const FRESHNESS_GUARANTEE: &str = "feed: current (P3)";
pub(super) const PROGRESS_GUARANTEE: &str = "feed: progress";
const RESYNC_GUARANTEE: &str = "feed: no needless resync";

impl World {
    /// Returns a bucket's current feed retention in milliseconds, and how often its feed has been enabled.
    pub(crate) fn feed_settings(&self, bucket: &str) -> (u64, u32) {
        let catalogue = Catalogue::from_bytes(&self.rings.newest().buckets).ok();
        let bucket = catalogue.and_then(|catalogue| catalogue.find(bucket).ok());
        bucket.map_or((0, 0), |bucket| (bucket.info.feed_ms, bucket.info.feed_starts))
    }

    /// Checks each change in a page as if it were the response to a get.
    pub(crate) fn check_changes(&mut self, poll: &FeedPoll, page: &FeedReply) -> CheckResult {
        let consumer = &mut self.consumers.all[poll.consumer];
        // A snapshot begins with its first page, which may have waited until a ring change began.
        consumer.missed_log_head |=
            consumer.request.cursor.is_empty() && self.rings.newest().phase == Phase::Moving;
        if consumer.request.bucket == DOCUMENT_BUCKET {
            return self.check_changed_documents(&page.changes);
        }
        for change in &page.changes {
            let name = Name::new(change.key.clone(), change.sort.clone());
            let read = poll.reads.iter().find(|read| self.workload.name(read.key) == name);
            // Unlike a get, a feed may return expired values.
            let can_expire = change.siblings.iter().any(|version| version.expires_at_ms.is_some());
            if let Some(read) = read.filter(|_| !can_expire) {
                let reply = GetReply {
                    siblings: change.siblings.clone(),
                    context: Some(change.context.clone()).filter(|context| !context.is_empty()),
                    responded: self.capped_to_ring(read).r,
                    ..GetReply::default()
                };
                self.check_get_reply(read, &reply)?;
            }
        }
        Ok(())
    }

    /// Checks the mirror of a consumer that has just applied a page marked `current`.
    pub(crate) fn check_caught_up(&self, poll: &FeedPoll) -> CheckResult {
        let consumer = &self.consumers.all[poll.consumer];
        for read in &poll.reads {
            let name = self.workload.name(read.key);
            let read = self.capped_to_ring(read);
            let versions = consumer.rows.get(&name).map_or(&[][..], |row| &row.versions);
            let is_there = |op: &_| {
                versions.iter().any(|version| self.history.find(&version.op_id) == Some(*op))
            };
            let missing = self
                .required_values(&read, |op| consumer.follows(&name.key) && !is_there(&op))
                .next();
            if let Some(op) = missing.filter(|_| {
                !exempt_if(
                    self.read_oracle.raced_with_loss(&read),
                    FRESHNESS_GUARANTEE,
                    LOST_DURING_READ,
                )
            }) {
                let detail = format!(
                    "a current consumer lacks {op:?} of key {}, and has {versions:?}",
                    read.key
                );
                return Err(Violation::new(FRESHNESS_GUARANTEE, self.now, detail));
            }
        }
        Ok(())
    }

    /// Checks that a resync is justified: some event since the snapshot may have removed log entries.
    pub(crate) fn check_resync(&self, number: usize, response: &Response) -> CheckResult {
        let consumer = &self.consumers.all[number];
        let options = &self.options;
        let (retired, starts) = consumer.snapshot_baseline;
        let mut disks = self.processes.iter().map(|process| &process.disk);
        let owners = self.rings.min_size_since(0).min(options.replicas);
        let bucket = ReplicaLocator::new(self.rings.newest()).bucket_id(&consumer.request.bucket);
        let has_reason = options.data.feed_ms < 600_000
            || options.limits.feed_bytes_max < 1 << 20
            || bucket.is_none_or(|bucket| {
                disks.any(|disk| {
                    let floors = disk.synced(Table::Meta, META_TRIM_POSITIONS_KEY);
                    floors.is_some_and(|floors| {
                        parse_trim_positions(&floors).is_none_or(|all| all.contains_key(&bucket))
                    }) || disk.gaps().iter().any(|gap| gap.affects_bucket(bucket))
                })
            })
            || self.rings.newest().retired_data_dir_count(None)
                >= retired.saturating_sub(1) + u64::from(owners.div_ceil(2))
            || self.feed_settings(&consumer.request.bucket).1 > starts.min(1)
            || consumer.missed_log_head && starts > 0
            || exempt_if(
                self.site_oracle.placement_changed,
                RESYNC_GUARANTEE,
                "a placement has changed",
            )
            || exempt_if(
                self.corruptions.iter().any(|it| it.affects_directory(consumer.snapshot_at)),
                RESYNC_GUARANTEE,
                "a directory was lost since the snapshot",
            );
        has_reason
            .then_some(())
            .ok_or_else(|| Violation::new(RESYNC_GUARANTEE, self.now, format!("{response:?}")))
    }

    /// Describes a key whose values differ between a consumer's copy and the disks, if there is one.
    pub(crate) fn mirror_difference(&self, consumer: &Consumer) -> Option<String> {
        if consumer.request.bucket == DOCUMENT_BUCKET {
            return self.documents.mirror_difference(consumer);
        }
        let catalogue = Catalogue::from_bytes(&self.rings.newest().buckets).ok()?;
        let bucket = catalogue.find(&consumer.request.bucket).ok()?.id;
        let members = self
            .processes
            .iter()
            .filter(|process| self.rings.newest().voter_data_dir_id(process.id).is_some());
        let mut stored = BTreeMap::new();
        for (key, value) in members.flat_map(|process| process.disk.readable(Table::Objects)) {
            let key = RecordKey::parse_store_key(&key).filter(|key| key.bucket == bucket);
            if let Some((key, record)) = key
                .and_then(|key| Some((key.key_and_sort_key(), format::decode(&key, &value).ok()?)))
            {
                let state = stored
                    .entry(Name::new(key.0, key.1))
                    .or_insert_with(|| record.version_set.clone());
                state.merge(&record.version_set);
            }
        }
        let mut names =
            stored.keys().chain(consumer.rows.keys()).filter(|name| consumer.follows(&name.key));
        names.find_map(|name| {
            let versions = stored.get(name).into_iter().flat_map(|state| state.visible_values(0));
            let mut versions: Vec<_> = versions.collect();
            versions.sort_by_key(|(dot, version)| (version.written_at_ms, *dot));
            let expected: Vec<&Bytes> =
                versions.iter().filter_map(|(_, version)| version.value.as_ref()).collect();
            let versions = consumer.rows.get(name).into_iter().flat_map(|row| &row.versions);
            let copied: Vec<&Bytes> =
                versions.filter_map(|version| version.value.as_ref()).collect();
            let mut shown = stored.get(name).into_iter().flat_map(|state| state.visible_values(0));
            let misses_a_renewal = shown.any(|(_, on_disk)| {
                let mut mirrored =
                    consumer.rows.get(name).into_iter().flat_map(|row| &row.versions);
                on_disk.renewed_at_ms > 0
                    && mirrored.all(|copy| copy.expires_at_ms != on_disk.expires_at_ms)
            });
            (expected != copied || misses_a_renewal).then(|| {
                format!(
                    "{name:?} is {:?}, and its copy {:?}",
                    stored.get(name),
                    consumer.rows.get(name)
                )
            })
        })
    }
}

/// Reports a consumer whose final mirror differs from the bucket.
pub(crate) fn mirror_differs(consumer: &Consumer, detail: &str, at: u64) -> Violation {
    Violation::new(MIRROR_GUARANTEE, at, format!("in {}: {detail}", consumer.request.bucket))
}

/// Checks that a page is current, has a change, or moves the consumer's cursor.
pub(crate) fn check_progress(consumer: &Consumer, page: &FeedReply, at: u64) -> CheckResult {
    if page.current || !page.changes.is_empty() || page.cursor != consumer.request.cursor {
        return Ok(());
    }
    let detail = format!("a page makes no progress: {page:?}");
    Err(Violation::new(PROGRESS_GUARANTEE, at, detail))
}
