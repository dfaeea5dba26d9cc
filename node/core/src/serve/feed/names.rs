//! The names that one round of a page reads, and how far that takes each log.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::NodeId;

use super::cursor::Followed;
use crate::{
    message::{
        feed::LogPage,
        range::{PageAnnex, RangePage, ReadRange, Row},
    },
    model::{key::successor, quorum::Nodes},
    runtime::gather::Gather,
    serve::range::merge::MergedPages,
    storage::{RecordKey, feed::LoggedName, scan::ScanOrder},
};

/// What one member has sent in a round.
#[derive(Debug)]
pub(super) struct MemberNames {
    pub(super) log: LogPage,
    /// The next of the member's records, during a snapshot.
    listing: RangePage,
}

impl MemberNames {
    pub(super) fn from_page(mut listing: RangePage) -> Option<Self> {
        let PageAnnex::Log(log) = listing.annex.take()? else {
            return None;
        };
        Some(Self { log, listing })
    }
}

/// A listed record counts like an entry of the log.
fn row_as_log_entry(row: &Row) -> Option<LoggedName> {
    Some(LoggedName(RecordKey::parse(&row.key)?, row.digest?))
}

/// A record to read.
#[derive(Debug)]
pub(super) struct WantedName {
    pub(super) key: RecordKey,
    /// The nodes that have named it. The read must include their states.
    pub(super) notifiers: Nodes,
    /// True once the page has the result.
    pub(super) is_read: bool,
}

/// The names in the answers of one round, each once.
#[derive(Debug, Default)]
pub(super) struct Names {
    /// In the order in which they are read.
    pub(super) wanted: Vec<WantedName>,
    positions: BTreeMap<RecordKey, usize>,
}

impl Names {
    /// Takes the entries of all logs and the listed records in turn, so that a short page advances each of
    /// them. The listings advance together: only what lies before the nearest stop is read.
    pub(super) fn from_answers(
        members: &Gather<ReadRange, MemberNames>,
        delivered: &BTreeSet<u64>,
    ) -> Self {
        let mut queues: Vec<Vec<(NodeId, LoggedName)>> = Vec::new();
        for (node, answer) in members.answers() {
            let entries = answer.log.entries.iter();
            queues.push(entries.map(|(_, name)| (node, name.clone())).collect());
        }
        let listings = members
            .answers()
            .map(|(node, answer)| (node, &answer.listing));
        let listed = MergedPages::of(listings, ScanOrder::Ascending)
            .rows
            .into_iter();
        queues.push(
            listed
                .filter_map(|(node, row)| Some((node, row_as_log_entry(row)?)))
                .collect(),
        );
        let mut names = Self::default();
        for at in 0..queues.iter().map(Vec::len).max().unwrap_or(0) {
            let next = queues.iter().filter_map(|queue| queue.get(at));
            for (node, LoggedName(key, _)) in next.filter(|(_, name)| !delivered.contains(&name.1))
            {
                names.add(*node, key);
            }
        }
        names
    }

    fn add(&mut self, node: NodeId, key: &RecordKey) {
        let at = *self
            .positions
            .entry(key.clone())
            .or_insert(self.wanted.len());
        if at == self.wanted.len() {
            self.wanted.push(WantedName {
                key: key.clone(),
                notifiers: Nodes::new(),
                is_read: false,
            });
        }
        let notifiers = &mut self.wanted[at].notifiers;
        notifiers.extend((!notifiers.contains(&node)).then_some(node));
    }

    /// Moves a log up to its first name that the consumer has not got. True if the log is at its head.
    pub(super) fn advance_log_position(
        &self,
        log: &mut Followed,
        answer: &MemberNames,
        delivered: &BTreeSet<u64>,
    ) -> bool {
        let is_passed = |LoggedName(key, digest): &LoggedName| {
            let wanted = self.positions.get(key).map(|at| &self.wanted[*at]);
            delivered.contains(digest)
                || wanted
                    .is_some_and(|wanted| wanted.is_read && wanted.notifiers.contains(&log.node))
        };
        let entries = &answer.log.entries;
        let passed = entries
            .iter()
            .take_while(|(_, name)| is_passed(name))
            .count();
        let is_through = passed == entries.len();
        if is_through {
            log.after = Some(answer.log.reached);
        } else if let Some((position, _)) = entries[..passed].last() {
            log.after = Some(*position);
        }
        let mut listed = answer.listing.rows.iter().filter_map(row_as_log_entry);
        log.listing = match listed.find(|name| !is_passed(name)) {
            Some(LoggedName(key, _)) => Some(key.store_key()),
            None => answer.listing.stop.as_deref().map(successor),
        };
        log.directory = Some(answer.log.directory);
        let is_at_head = is_through && answer.log.is_head && log.listing.is_none();
        log.is_drained |= is_at_head;
        is_at_head
    }
}
