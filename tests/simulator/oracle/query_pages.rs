//! Checks that a query page has the items of its range in strict order, within its limits. Each returned or
//! omitted item is validated as a read. An `Unchanged` response revalidates the omitted items.
//!
//! Work is bounded too: each message carries at most one fetch of rows, or one batch of subranges of keys.

use std::rc::Rc;

use bytes::Bytes;
use quorate_runtime::message::{
    Message,
    anti_entropy::{BatchLimits, TreeMessage},
    range_read::RangeReadPurpose,
};
use quorate_wire::{GetReply, Name, QueryItem, QueryRange, QueryReply, QueryRequest, QuerySource};

use super::{CheckResult, Violation, listing, read_consistency::PendingRead};
use crate::{clients::workload::R_DEFAULT, world::World};

const GUARANTEE: &str = "pages (P1, P3)";
const WORK_GUARANTEE: &str = "work (P7)";
/// A page is full with this many bytes.
const PAGE_BYTES: usize = 1 << 20;

/// The request for one page.
#[derive(Debug)]
pub struct SentQuery {
    /// The request.
    pub request: QueryRequest,
    /// For each key, the writes that a read had to see when the request was sent.
    pub reads: Rc<[PendingRead]>,
    /// For a long poll, the page that the client already has.
    pub known_page: Option<QueryReply>,
}

/// True if a sort key meets all conditions of a range.
fn is_in_range(range: &QueryRange, bytes: &[u8]) -> bool {
    range.eq.as_ref().is_none_or(|eq| eq == bytes)
        && range.prefix.as_ref().is_none_or(|prefix| bytes.starts_with(prefix))
        && range.from.as_ref().is_none_or(|from| &from[..] <= bytes)
        && range.to.as_ref().is_none_or(|to| bytes < &to[..])
}

/// Returns the position in a cursor, without the trailing checksum.
fn position_of(cursor: &Bytes) -> Option<&[u8]> {
    cursor.split_last_chunk::<8>().map(|(position, _)| position)
}

impl SentQuery {
    /// Returns whether position `one` precedes `other` in the direction of the query.
    pub(crate) fn precedes(&self, one: &[u8], other: &[u8]) -> bool {
        if self.request.reverse { other < one } else { one < other }
    }

    /// True if a position lies after the cursor of the request.
    pub(crate) fn is_after_cursor(&self, position: &[u8]) -> bool {
        position_of(&self.request.cursor).is_none_or(|begin| self.precedes(begin, position))
    }

    /// True if a position lies between the cursors of the request and of its page.
    pub(crate) fn page_covers(&self, page: &QueryReply, position: &[u8]) -> bool {
        let end = page.cursor.as_ref().and_then(position_of);
        self.is_after_cursor(position) && end.is_none_or(|end| !self.precedes(end, position))
    }
}

impl World {
    /// Checks a page of a collection or of an index.
    pub(crate) fn check_query_page(&mut self, query: &SentQuery, page: &QueryReply) -> CheckResult {
        let request = &query.request;
        let now = self.now;
        let violation = |problem: String| {
            Err(Violation::new(GUARANTEE, now, format!("{problem}: {request:?} = {page:?}")))
        };
        let is_stuck = page
            .cursor
            .as_ref()
            .and_then(position_of)
            .is_some_and(|end| !query.is_after_cursor(end));
        if is_stuck
            || page.items.len() > request.limit as usize
            || query.known_page.is_none()
                && page.examined as usize > self.options.limits.query_records_max
        {
            return violation("the page is too long, or its cursor does not move".to_owned());
        }
        self.queries.pages += 1;
        let QuerySource::Items(key) = &request.source else {
            return self.check_index_hits(query, page);
        };
        let is_within = |name: &Name| {
            name.key == key
                && is_in_range(&request.range, &name.sort)
                && query.page_covers(page, &name.sort)
        };
        let is_ordered = page.items.is_sorted_by(|a, b| query.precedes(&a.sort, &b.sort));
        let mut shown = 0;
        for read in query.reads.iter() {
            let name = self.workload.name(read.key);
            match page.items.iter().find(|item| item.sort == name.sort) {
                _ if !is_within(&name) => {}
                Some(item) => {
                    shown += 1;
                    self.check_item(read, item)?;
                }
                None => {
                    listing::check_omitted_key(
                        &self.history,
                        &self.read_oracle,
                        &self.capped_to_ring(read),
                        now,
                    )?;
                }
            }
        }
        if !is_ordered || shown != page.items.len() {
            return violation("items are out of order, or out of the range".to_owned());
        }
        Ok(())
    }

    /// Checks an `Unchanged` response: the waiter's page must still omit no required item. Unless that page
    /// is full, the response covers the whole range.
    pub(crate) fn check_unchanged(&self, query: &SentQuery) -> CheckResult {
        let request = &query.request;
        let (Some(seen), QuerySource::Items(key)) = (&query.known_page, &request.source) else {
            let detail = format!("{request:?} did not wait, and got no page");
            return Err(Violation::new(GUARANTEE, self.now, detail));
        };
        let is_full = seen.items.len() == request.limit as usize
            || seen.items.iter().map(QueryItem::estimated_size).sum::<usize>() >= PAGE_BYTES;
        let last = seen.items.last().filter(|_| is_full);
        for read in query.reads.iter() {
            let name = self.workload.name(read.key);
            let is_gap = name.key == key
                && is_in_range(&request.range, &name.sort)
                && query.is_after_cursor(&name.sort)
                && last.is_none_or(|last| query.precedes(&name.sort, &last.sort))
                && seen.items.iter().all(|item| item.sort != name.sort);
            if is_gap {
                listing::check_omitted_key(
                    &self.history,
                    &self.read_oracle,
                    &self.capped_to_ring(read),
                    self.now,
                )?;
            }
        }
        Ok(())
    }

    /// Returns the read with its R capped to the size of the smallest ring since it began.
    pub(crate) fn capped_to_ring(&self, read: &PendingRead) -> PendingRead {
        // The oracles assume N = 3. If N may be four or five, three replicas are only a majority.
        let r = if self.options.sites.changes_n { read.r.min(R_DEFAULT) } else { read.r };
        PendingRead { r: r.min(self.rings.min_size_since(read.started)), ..read.clone() }
    }

    /// Checks an item as the response to a get.
    pub(crate) fn check_item(&mut self, read: &PendingRead, item: &QueryItem) -> CheckResult {
        self.queries.items += 1;
        let reply = GetReply {
            siblings: item.siblings.clone(),
            context: Some(item.context.clone()),
            responded: self.capped_to_ring(read).r,
            ..GetReply::default()
        };
        self.check_get_reply(read, &reply).map(drop)
    }

    /// Checks that a message respects the limits on query rows and anti-entropy keys, and counts them.
    pub(crate) fn check_row_limits(&mut self, from: usize, to: usize, message: &Message) {
        if let Message::ReadRange { id, request, .. } = message
            && matches!(request.kind, RangeReadPurpose::Items { .. } | RangeReadPurpose::Index(_))
        {
            self.queries.range_reads.insert((from, *id));
        }
        let limits = &self.options.limits;
        let (count, max) = if let Message::RangePage { id, page } = message
            && let Ok(page) = &**page
            && self.queries.range_reads.contains(&(to, *id))
        {
            self.queries.rows += page.rows.len();
            (page.rows.len(), limits.query_fetch_max)
        } else if let Message::Tree { body: TreeMessage::Leaves { entries, .. }, .. } = message {
            self.queries.leaf_keys += entries.len();
            let portions = if self.is_same_site(from, to) {
                BatchLimits::SAME_SITE_LIMITS
            } else {
                BatchLimits::CROSS_SITE_LIMITS
            };
            (entries.len(), limits.subrange_records * portions.subranges_listed)
        } else {
            return;
        };
        if count > max {
            let detail = format!("a message has {count} rows or keys, and may have {max}");
            self.record_check(Err(Violation::new(WORK_GUARANTEE, self.now, detail)));
        }
    }
}

/// Reports that a query fails or does not end, although all faults have ended.
pub(crate) fn query_never_finished(request: &QueryRequest, at: u64) -> Violation {
    Violation::new(GUARANTEE, at, format!("{request:?} fails after all faults"))
}
