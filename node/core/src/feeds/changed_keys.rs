//! Merges the changed keys that members report in one round of a feed request, and advances the cursor.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::{
    key::store_key_successor,
    quorum::Nodes,
    storage::{RecordKey, change_log::LoggedChange, scan::ScanOrder},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    message::{
        change_feed::LogPage,
        range_read::{PageExtra, RangePage, ReadRange, Row},
    },
    scatter_gather::ScatterGather,
};

use super::cursor::LogCursor;
use crate::queries::merge_pages::MergedPages;

/// One member's response in a round of a feed request.
#[derive(Debug)]
pub(super) struct ChangesFromMember {
    pub(super) log: LogPage,
    /// The next page of the member's records, during the initial snapshot.
    listing: RangePage,
}

impl ChangesFromMember {
    pub(super) fn from_page(mut listing: RangePage) -> Option<Self> {
        let PageExtra::Log(log) = listing.extra.take()? else {
            return None;
        };
        Some(Self { log, listing })
    }

    pub(super) fn size_bytes(&self) -> usize {
        let keys = self.log.entries.iter().map(|(_, change)| change.0.key.len());
        keys.sum::<usize>() + self.listing.size_bytes()
    }

    pub(super) fn discard_keys(&mut self) {
        self.log.entries = Vec::new();
        self.listing.rows = Vec::new();
    }
}

/// Converts a row of the initial snapshot to a log entry, so that both are handled alike.
fn row_as_log_entry(row: &Row) -> Option<LoggedChange> {
    Some(LoggedChange(RecordKey::parse_store_key(&row.key)?, row.digest?))
}

/// A changed record that must be read for the feed.
#[derive(Debug)]
pub(super) struct ChangedKey {
    pub(super) key: RecordKey,
    /// The nodes that reported the change. The read must include their copies.
    pub(super) notifiers: Nodes,
    /// True once the read's result has been accepted for the page.
    pub(super) is_read: bool,
}

/// The distinct changed keys that the members reported in one round.
#[derive(Debug, Default)]
pub(super) struct ChangedKeys {
    /// In the order in which they are read.
    pub(super) keys: Vec<ChangedKey>,
    positions: BTreeMap<RecordKey, usize>,
}

impl ChangedKeys {
    /// Interleaves the entries of all logs and the snapshot rows, so that even a short page advances each
    /// source. Snapshot rows are used only up to the lowest key at which any member's scan stopped.
    pub(super) fn from_responses(
        members: &ScatterGather<ReadRange, ChangesFromMember>,
        delivered: &BTreeSet<u64>,
    ) -> Self {
        let mut queues: Vec<Vec<(MemberId, LoggedChange)>> = Vec::new();
        for (node, response) in members.responses() {
            let entries = response.log.entries.iter();
            queues.push(entries.map(|(_, change)| (node, change.clone())).collect());
        }
        let listings = members.responses().map(|(node, response)| (node, &response.listing));
        let listed = MergedPages::from_pages(listings, ScanOrder::Ascending).rows.into_iter();
        queues
            .push(listed.filter_map(|(node, row)| Some((node, row_as_log_entry(row)?))).collect());
        let mut changed = Self::default();
        for at in 0..queues.iter().map(Vec::len).max().unwrap_or(0) {
            let next = queues.iter().filter_map(|queue| queue.get(at));
            for (node, LoggedChange(key, _)) in
                next.filter(|(_, change)| !delivered.contains(&change.1))
            {
                changed.add(*node, key);
            }
        }
        changed
    }

    fn add(&mut self, node: MemberId, key: &RecordKey) {
        let at = *self.positions.entry(key.clone()).or_insert(self.keys.len());
        if at == self.keys.len() {
            self.keys.push(ChangedKey {
                key: key.clone(),
                notifiers: Nodes::new(),
                is_read: false,
            });
        }
        let notifiers = &mut self.keys[at].notifiers;
        notifiers.extend((!notifiers.contains(&node)).then_some(node));
    }

    /// Advances a log's cursor to the first undelivered change. Returns true if it reaches the log's head.
    pub(super) fn advance_log_position(
        &self,
        log: &mut LogCursor,
        response: &ChangesFromMember,
        delivered: &BTreeSet<u64>,
    ) -> bool {
        let is_passed = |LoggedChange(key, digest): &LoggedChange| {
            let changed = self.positions.get(key).map(|at| &self.keys[*at]);
            delivered.contains(digest)
                || changed
                    .is_some_and(|changed| changed.is_read && changed.notifiers.contains(&log.node))
        };
        let entries = &response.log.entries;
        let passed = entries.iter().take_while(|(_, change)| is_passed(change)).count();
        let is_all_passed = passed == entries.len();
        if is_all_passed {
            log.after = Some(response.log.read_up_to);
        } else if let Some((position, _)) = entries[..passed].last() {
            log.after = Some(*position);
        }
        let mut listed = response.listing.rows.iter().filter_map(row_as_log_entry);
        log.snapshot_key = match listed.find(|change| !is_passed(change)) {
            Some(LoggedChange(key, _)) => Some(key.store_key()),
            None => response.listing.last_key.as_deref().map(store_key_successor),
        };
        log.directory = Some(response.log.directory);
        let is_at_head = is_all_passed && response.log.is_head && log.snapshot_key.is_none();
        log.is_caught_up |= is_at_head;
        is_at_head
    }
}
