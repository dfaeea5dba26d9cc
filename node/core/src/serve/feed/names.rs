//! The names that one round of a page reads, and how far that takes each log.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::NodeId;

use super::cursor::Followed;
use crate::{
    message::feed::LogAnswer,
    model::quorum::Nodes,
    storage::{RecordKey, feed::LoggedName},
};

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
    pub(super) fn of(answers: &BTreeMap<NodeId, LogAnswer>, handed: &BTreeSet<u64>) -> Self {
        let stop = answers
            .values()
            .filter_map(|answer| answer.listing.as_ref())
            .min();
        let mut listed = Vec::new();
        let mut queues = Vec::new();
        for (node, answer) in answers {
            let rows = answer
                .listed
                .iter()
                .take_while(|name| stop.is_none_or(|stop| name.0.store_key() < stop));
            listed.extend(rows.map(|name| (*node, name)));
            let logged = answer.entries.iter().map(|(_, name)| (*node, name));
            queues.push(logged.collect::<Vec<_>>());
        }
        listed.sort_by_key(|(_, name)| &name.0);
        queues.push(listed);
        let mut names = Self::default();
        for at in 0..queues.iter().map(Vec::len).max().unwrap_or(0) {
            let next = queues.iter().filter_map(|queue| queue.get(at));
            for (node, LoggedName(key, _)) in next.filter(|(_, name)| !handed.contains(&name.1)) {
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
    pub(super) fn advance(
        &self,
        log: &mut Followed,
        answer: &LogAnswer,
        handed: &BTreeSet<u64>,
    ) -> bool {
        let is_passed = |LoggedName(key, digest): &LoggedName| {
            let wanted = self.positions.get(key).map(|at| &self.wanted[*at]);
            handed.contains(digest)
                || wanted
                    .is_some_and(|wanted| wanted.is_read && wanted.notifiers.contains(&log.node))
        };
        let passed = answer
            .entries
            .iter()
            .take_while(|(_, name)| is_passed(name))
            .count();
        let unpassed = answer.listed.iter().find(|name| !is_passed(name));
        let is_through = passed == answer.entries.len();
        let last = answer.entries[..passed]
            .last()
            .map(|(position, _)| *position);
        log.after = if is_through {
            Some(answer.reached)
        } else {
            last.or(log.after)
        };
        log.listing = unpassed
            .map(|name| name.0.store_key())
            .or_else(|| answer.listing.clone());
        log.directory = Some(answer.directory);
        let is_at_head = is_through && answer.is_head && log.listing.is_none();
        log.is_drained |= is_at_head;
        is_at_head
    }
}
