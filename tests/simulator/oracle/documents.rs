//! Checks that documents merge field by field. The oracle uses no dots or version vectors, only the clients'
//! requests and responses, and the times at which nodes applied each write.
//!
//! Each value is the number of its write. A response *reflects* a write if its quorum guarantees that, or if
//! it contains any value of the write. The fields of one write must therefore become visible together.
//!
//! - *Presence:* each value of a reflected write appears in the document or its conflicts, unless a write
//!   that could have seen it removed it, or replaced it by a value that satisfies this rule. Each value must
//!   last for the TTL of its own write, however often the document has expired before.
//!   A put or patch with a context has seen the document, but not its conflicts, unless it resolves them.
//! - *Absence:* no value appears that a reflected write must have seen and has replaced or removed.
//! - If two writes conflict in several fields, the same write wins in all of them.

pub(crate) mod fields;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, rc::Rc};

use self::fields::{FieldChanges, Fields};
use super::{Violation, exempt_if};

pub(crate) const GUARANTEE: &str = "documents (P1 to P4, P6)";
/// The maximum error of a node's cluster time, in nanoseconds.
const CLOCK_ERROR: u64 = 2_000_000_000;
/// How far the dates of two simultaneous writes may differ, in nanoseconds. Callers' clocks may be fast.
const DATE_ERROR: u64 = 3_000_000_000;

/// The time of a quorum in simulated nanoseconds, and a bitmask of the sites that it covers.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TimedQuorum {
    pub(crate) at: u64,
    pub(crate) sites: u8,
}

/// A response that has passed the checks. A later write may use its context.
#[derive(Debug)]
pub(crate) struct CheckedRead {
    pub(crate) fields: Fields,
    /// The indexes of the writes that the response reflects.
    visible_writes: BTreeSet<usize>,
}

/// A patch, a put or a delete. Times are in simulated nanoseconds.
#[derive(Debug, Default)]
pub(crate) struct DocumentWrite {
    pub(crate) change: FieldChanges,
    /// The response whose context the write carries. Without a context, the coordinator reads first.
    pub(crate) context: Option<Rc<CheckedRead>>,
    /// True if the write also replaces the conflicts in that response.
    pub(crate) resolves: bool,
    pub(crate) began: u64,
    /// A bitmask of the sites in which the coordinator must read a strict quorum.
    pub(crate) read_sites: u8,
    /// The times at which nodes applied the write.
    pub(crate) applied: Vec<u64>,
    /// The number of attempts that were not definitely rejected.
    pub(crate) unrejected_attempts: u32,
    /// A bitmask of the sites for which the write was acknowledged.
    pub(crate) acked_sites: u8,
    /// When, and in which sites, a majority of the owners first acknowledged the write.
    pub(crate) quorum_ack: TimedQuorum,
}

impl DocumentWrite {
    /// True if the client knew the value of `write` at `path` from `read`.
    fn knows(&self, read: &CheckedRead, path: &str, write: usize) -> bool {
        if self.resolves {
            read.fields.has(path, write)
        } else {
            read.fields.winner(path) == Some(write)
        }
    }
}

/// The timing and quorum of a response, which determine the writes that it must reflect.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadInfo {
    /// When the request began, and the sites in which it read a majority of the owners.
    pub(crate) quorum: TimedQuorum,
    /// The write that the response acknowledges, if any.
    pub(crate) write: Option<usize>,
    /// Whether the replicas have converged, so that every acknowledged write must be reflected.
    pub(crate) is_final: bool,
    pub(crate) at: u64,
}

/// The history of one document.
#[derive(Debug, Default)]
pub(crate) struct DocumentHistory {
    pub(crate) writes: Vec<DocumentWrite>,
    /// The TTL of every write to the document, in nanoseconds.
    pub(crate) ttl: Option<u64>,
    /// When a node last purged the document's tombstone, and with it the operation ids.
    pub(crate) purged_at: u64,
    /// A bitmask of the client sites that a lost site served. Writes acknowledged only there may be lost.
    pub(crate) orphaned_sites: u8,
}

impl DocumentHistory {
    /// Checks the document in a response against this history.
    pub(crate) fn check(&self, fields: Fields, reader: ReadInfo) -> Result<CheckedRead, Violation> {
        let required = (0..self.writes.len()).filter(|write| self.must_be_visible(*write, reader));
        let visible = fields.values().map(|(_, write)| write);
        let visible_writes = required.chain(visible).chain(reader.write).collect();
        let view = CheckedRead { fields, visible_writes };
        let first_problem = self
            .find_phantom(&view.fields, reader)
            .or_else(|| self.find_lost_value(&view, reader.at))
            .or_else(|| self.find_resurrected(&view))
            .or_else(|| self.find_leftover_object(&view))
            .or_else(|| view.fields.mixed_winners());
        match first_problem {
            None => Ok(view),
            Some(problem) => {
                let detail = format!("{problem}, in {:?} for {reader:?}", view.fields.leaves);
                Err(Violation::new(GUARANTEE, reader.at, detail))
            }
        }
    }

    /// True if a reader must find the value of `write` at `path`, and no other.
    pub(crate) fn must_show(&self, write: usize, path: &str, reader: ReadInfo) -> bool {
        let is_harmless = |(number, other): (usize, &DocumentWrite)| {
            number == write
                || other.applied.is_empty()
                || !other.change.may_replace(path)
                || other.applied.len() == 1 && self.must_have_seen(write, number)
        };
        self.must_be_visible(write, reader)
            && self.writes[write].change.sets(path)
            && !self.may_expire_early(write, reader.at)
            && self.writes.iter().enumerate().all(is_harmless)
    }

    /// Returns the time from which no read may find the document, if it has a TTL.
    pub(crate) fn expired_by(&self) -> Option<u64> {
        let last = self.writes.iter().flat_map(|write| &write.applied).max()?;
        Some(last + self.ttl? + CLOCK_ERROR)
    }

    /// True if the expiry that a write has set may have passed.
    fn may_be_expired(&self, write: &DocumentWrite, at: u64) -> bool {
        self.ttl.is_some_and(|ttl| write.began + ttl <= at + CLOCK_ERROR)
    }

    /// Returns whether `write`, or a write applied later such as a retry, set an expiry that may have passed.
    fn may_expire_early(&self, write: usize, at: u64) -> bool {
        let may_win = |applied: &u64| self.writes[write].began <= applied + DATE_ERROR;
        let mut writes = self.writes.iter();
        writes.any(|other| {
            self.may_be_expired(other, at) && other.applied.last().is_some_and(may_win)
        })
    }

    fn must_be_visible(&self, write: usize, reader: ReadInfo) -> bool {
        self.quorums_overlap(write, reader.quorum)
            || reader.is_final && self.writes[write].acked_sites & !self.orphaned_sites != 0
    }

    /// Returns whether this read quorum must include a replica that has the write.
    fn quorums_overlap(&self, write: usize, read: TimedQuorum) -> bool {
        let TimedQuorum { at, sites } = self.writes[write].quorum_ack;
        at < read.at && sites & read.sites != 0 && sites & !self.orphaned_sites != 0
    }

    /// True if each node that has applied `later` knew of `earlier`.
    fn must_have_seen(&self, later: usize, earlier: usize) -> bool {
        let later = &self.writes[later];
        let read = TimedQuorum { at: later.began, sites: later.read_sites };
        match &later.context {
            Some(view) => view.visible_writes.contains(&earlier),
            None => self.quorums_overlap(earlier, read),
        }
    }

    /// Returns whether the write was applied twice, and a purge may have removed its operation id.
    fn exempts_retry(&self, write: usize) -> bool {
        let DocumentWrite { applied, began, .. } = &self.writes[write];
        let is_late = applied.len() > 1 && *began < self.purged_at;
        exempt_if(is_late, GUARANTEE, "a retry has outlasted the tombstone")
    }

    /// True if `replacer` may have replaced or removed the value of `write` at `path`.
    fn may_replace(&self, replacer: usize, write: usize, path: &str) -> bool {
        let DocumentWrite { change, context, applied, .. } = &self.writes[replacer];
        if applied.is_empty() || !change.may_replace(path) {
            return false;
        }
        if let Some(view) = context {
            return self.writes[replacer].knows(view, path, write);
        }
        // If `write` had seen `replacer`, a node that holds `write` deduplicates retries of `replacer`.
        self.writes[write].applied.first() <= applied.last()
            && (!self.must_have_seen(write, replacer) || self.exempts_retry(replacer))
    }

    fn find_phantom(&self, fields: &Fields, reader: ReadInfo) -> Option<String> {
        if !fields.json.is_null() && self.expired_by().is_some_and(|end| end < reader.quorum.at) {
            return Some("the document has outlived its ttl".to_owned());
        }
        let (path, write) = fields.values().find(|(path, write)| {
            self.writes.get(*write).is_none_or(|write| {
                write.unrejected_attempts == 0
                    || write.applied.is_empty()
                    || !write.change.sets(path)
            })
        })?;
        Some(format!("{path} = {write} was never written, or rejected"))
    }

    fn find_lost_value(&self, view: &CheckedRead, at: u64) -> Option<String> {
        view.visible_writes.iter().find_map(|write| {
            let mut paths = self.writes[*write].change.leaves.iter();
            let path =
                paths.find(|path| !self.is_present_or_replaced(&view.fields, *write, path, at))?;
            Some(format!("{path} = {write} is lost"))
        })
    }

    /// Returns whether a chain of replacements leads from a value to a present value, a removal or an expiry.
    /// A cycle of writes that replace each other does not count.
    fn is_present_or_replaced(&self, fields: &Fields, write: usize, path: &str, at: u64) -> bool {
        let mut chain = vec![(write, path)];
        let mut next = 0;
        while let Some(&(write, path)) = chain.get(next) {
            if fields.has(path, write) || self.may_be_expired(&self.writes[write], at) {
                return true;
            }
            for replacer in (0..self.writes.len())
                .filter(|replacer| *replacer != write && self.may_replace(*replacer, write, path))
            {
                let successors = self.writes[replacer].change.replacements_at(path);
                if successors.is_empty() {
                    return true;
                }
                for successor in successors {
                    if !chain.contains(&(replacer, successor)) {
                        chain.push((replacer, successor));
                    }
                }
            }
            next += 1;
        }
        let is_shortened = chain.iter().any(|(write, _)| self.may_expire_early(*write, at));
        if exempt_if(is_shortened, GUARANTEE, "an older write may have set the expiry last") {
            return true;
        }
        chain.retain(|(write, _)| self.writes[*write].applied.len() > 1);
        let are_crossed = chain.iter().any(|&(one, outer)| {
            chain.iter().any(|&(other, inner)| {
                outer != inner
                    && one != other
                    && self.may_replace(one, other, inner)
                    && self.may_replace(other, one, outer)
            })
        });
        exempt_if(
            are_crossed,
            GUARANTEE,
            "an object and a leaf, both applied twice, have replaced each other",
        )
    }

    fn find_resurrected(&self, view: &CheckedRead) -> Option<String> {
        view.fields.values().find_map(|(path, write)| {
            let replacer = view.visible_writes.iter().find(|replacer| {
                let DocumentWrite { change, context, .. } = &self.writes[**replacer];
                change.must_replace(path)
                    && self.must_have_seen(**replacer, write)
                    && context
                        .as_ref()
                        .is_none_or(|read| self.writes[**replacer].knows(read, path, write))
            })?;
            (!self.exempts_retry(write))
                .then(|| format!("{path} = {write} is back after write {replacer}"))
        })
    }

    /// Looks for an empty object that no write explains.
    fn find_leftover_object(&self, view: &CheckedRead) -> Option<String> {
        let stands = |number: usize, path: &String| {
            let write = &self.writes[number];
            let has_cleared = |replacer: &usize| {
                self.writes[*replacer].change.clears(path) && self.must_have_seen(*replacer, number)
            };
            !write.applied.is_empty()
                && write.change.objects.contains(path)
                && (!view.visible_writes.iter().any(has_cleared) || self.exempts_retry(number))
        };
        let mut empty = view.fields.empty_objects.iter();
        let path = empty.find(|path| !(0..self.writes.len()).any(|write| stands(write, path)))?;
        Some(format!("the object at {path:?} is left over"))
    }
}
