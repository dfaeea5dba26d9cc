//! The names that one round of a page reads, and how far that takes each log.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::NodeId;

use super::cursor::LogCursor;
use crate::{
    message::{
        feed::LogPage,
        range::{PageExtra, RangePage, ReadRange, Row},
    },
    model::{key::successor, quorum::Nodes},
    runtime::scatter_gather::Gather,
    serve::range::merge::MergedPages,
    storage::{RecordKey, feed::LoggedChange, scan::ScanOrder},
};

/// What one member has sent in a round.
#[derive(Debug)]
pub(super) struct MemberChanges {
    pub(super) log: LogPage,
    /// The next of the member's records, during a snapshot.
    listing: RangePage,
}

impl MemberChanges {
    pub(super) fn from_page(mut listing: RangePage) -> Option<Self> {
        let PageExtra::Log(log) = listing.extra.take()? else {
            return None;
        };
        Some(Self { log, listing })
    }
}

/// A listed record counts like an entry of the log.
fn row_as_log_entry(row: &Row) -> Option<LoggedChange> {
    Some(LoggedChange(RecordKey::parse(&row.key)?, row.digest?))
}

/// A record to read.
#[derive(Debug)]
pub(super) struct ChangedKey {
    pub(super) key: RecordKey,
    /// The nodes that have named it. The read must include their states.
    pub(super) notifiers: Nodes,
    /// True once the page has the result.
    pub(super) is_read: bool,
}

/// The names in the answers of one round, each once.
#[derive(Debug, Default)]
pub(super) struct ChangedKeys {
    /// In the order in which they are read.
    pub(super) keys: Vec<ChangedKey>,
    positions: BTreeMap<RecordKey, usize>,
}

impl ChangedKeys {
    /// Takes the entries of all logs and the listed records in turn, so that a short page advances each of
    /// them. The listings advance together: only what lies before the nearest stop is read.
    pub(super) fn from_responses(
        members: &Gather<ReadRange, MemberChanges>,
        delivered: &BTreeSet<u64>,
    ) -> Self {
        let mut queues: Vec<Vec<(NodeId, LoggedChange)>> = Vec::new();
        for (node, response) in members.responses() {
            let entries = response.log.entries.iter();
            queues.push(entries.map(|(_, name)| (node, name.clone())).collect());
        }
        let listings = members
            .responses()
            .map(|(node, response)| (node, &response.listing));
        let listed = MergedPages::of(listings, ScanOrder::Ascending)
            .rows
            .into_iter();
        queues.push(
            listed
                .filter_map(|(node, row)| Some((node, row_as_log_entry(row)?)))
                .collect(),
        );
        let mut changed = Self::default();
        for at in 0..queues.iter().map(Vec::len).max().unwrap_or(0) {
            let next = queues.iter().filter_map(|queue| queue.get(at));
            for (node, LoggedChange(key, _)) in
                next.filter(|(_, name)| !delivered.contains(&name.1))
            {
                changed.add(*node, key);
            }
        }
        changed
    }

    fn add(&mut self, node: NodeId, key: &RecordKey) {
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

    /// Moves a log up to its first name that the consumer has not got. True if the log is at its head.
    pub(super) fn advance_log_position(
        &self,
        log: &mut LogCursor,
        response: &MemberChanges,
        delivered: &BTreeSet<u64>,
    ) -> bool {
        let is_passed = |LoggedChange(key, digest): &LoggedChange| {
            let changed = self.positions.get(key).map(|at| &self.keys[*at]);
            delivered.contains(digest)
                || changed
                    .is_some_and(|changed| changed.is_read && changed.notifiers.contains(&log.node))
        };
        let entries = &response.log.entries;
        let passed = entries
            .iter()
            .take_while(|(_, name)| is_passed(name))
            .count();
        let is_all_passed = passed == entries.len();
        if is_all_passed {
            log.after = Some(response.log.read_up_to);
        } else if let Some((position, _)) = entries[..passed].last() {
            log.after = Some(*position);
        }
        let mut listed = response.listing.rows.iter().filter_map(row_as_log_entry);
        log.snapshot_key = match listed.find(|name| !is_passed(name)) {
            Some(LoggedChange(key, _)) => Some(key.store_key()),
            None => response.listing.last_key.as_deref().map(successor),
        };
        log.directory = Some(response.log.directory);
        let is_at_head = is_all_passed && response.log.is_head && log.snapshot_key.is_none();
        log.is_caught_up |= is_at_head;
        is_at_head
    }
}
