//! Fills one page from this node's store.
//!
//! Most pages take one scan. A feed's page begins with a scan of the log. A listing continues scanning while
//! too few keys match its prefix. An inspection (`verify`) skips unreadable ranges, and scans again. A
//! measurement of sizes leaves its scans to `size_sampler`. The keys of hints come from memory.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_model::{
    key::store_key_successor,
    storage::{
        BucketId, RecordKey, ScanBounds, ScanResult, Table, UnreadableError,
        merkle_trie::MerkleDepth,
        scan::{ScanOrder, StoreRange, token_of_store_key},
    },
};
use quorate_ring::{MemberId, PartitionCount};
use quorate_runtime::{
    context::Cx,
    message::range_read::{
        PAGE_BYTES, PageExtra, PageRejection, RangePage, RangeReadPurpose, ReadRange, Row,
        page_digest,
    },
};

use super::{
    scan_rules::{self, DerivedTableStates, RowBuilder, ScanRules},
    size_sampler::SizeSampler,
};
use crate::feeds::log_page;

/// The scan that a page needs next; `None` if the page is complete.
pub(super) type NextScan = Result<Option<(Table, ScanBounds)>, PageRejection>;

/// A page that is being read.
#[derive(Debug)]
pub(super) struct PageRead {
    receiver: MemberId,
    pub(super) request: ReadRange,
    pub(super) rules: ScanRules,
    /// The part of the range that is still to scan.
    remaining: StoreRange,
    is_reading_log: bool,
    scanned_records: usize,
    scanned_bytes: usize,
    /// How far to skip ahead if the next scan fails, in token ranges of one Merkle leaf.
    leaves_to_skip: u32,
    sampler: Option<Box<SizeSampler>>,
    page: RangePage,
}

impl PageRead {
    pub(super) fn new(receiver: MemberId, request: ReadRange, rules: ScanRules) -> Self {
        Self {
            receiver,
            remaining: scan_rules::permitted_key_range(&request),
            request,
            rules,
            is_reading_log: false,
            scanned_records: 0,
            scanned_bytes: 0,
            leaves_to_skip: 1,
            sampler: None,
            page: RangePage::default(),
        }
    }

    pub(super) fn begin(&mut self, cx: &Cx<'_>, sources: DerivedTableStates<'_>) -> NextScan {
        if let Some(end) = scan_rules::position_before_gap(cx, &self.request) {
            self.request
                .keys
                .truncate_before_key(RecordKey::token_lower_bound(end.token).store_key());
            self.remaining = self.request.keys.clone();
            self.page.last_key = Some(end.store_key());
        }
        scan_rules::check_no_rows_missing(cx, sources, &self.request)?;
        self.page.extra = scan_rules::initial_page_metadata(cx, sources, &self.request)?;
        if let RangeReadPurpose::Changes(log) = &self.request.kind
            && let Some(bounds) = log_page::scan_bounds(sources.logs, log, self.rules.rows_max)?
        {
            self.is_reading_log = true;
            return Ok(Some((Table::Feed, bounds)));
        }
        if let RangeReadPurpose::HintKeys { bucket } = self.request.kind {
            self.add_hint_keys(cx, bucket);
            return Ok(None);
        }
        if let RangeReadPurpose::Sizes { ranges, time_ms } = self.request.kind {
            let Some(ranges) = PartitionCount::new(ranges) else {
                return Ok(None);
            };
            let time = Duration::from_millis(time_ms.into());
            let sampler = SizeSampler::new(cx.cluster.catalogue.ids(), ranges, cx.now.mono, time);
            self.sampler = Some(Box::new(sampler));
        }
        Ok(self.next_row_scan(cx))
    }

    /// Fills the page from the index of hints, which has a sorted list of keys for each owner.
    fn add_hint_keys(&mut self, cx: &Cx<'_>, bucket: BucketId) {
        let index = cx.replica.hint_index();
        let (first, last) = self.remaining.token_range().into_inner();
        let start = RecordKey::parse_store_key(&self.remaining.start)
            .unwrap_or_else(|| RecordKey::token_lower_bound(first));
        // The range begins at the successor of a key, which is that key and a zero byte.
        let before = start.key.slice(..start.key.len().saturating_sub(1));
        let before = RecordKey::new(start.token, start.bucket, before);
        let mut keys = BTreeSet::new();
        let mut stops = Vec::new();
        for owner in index.hint_target_nodes() {
            let hints = index.keys_after(owner, Some(&before)).map(|(key, _)| key);
            let mut found = 0;
            for (examined, key) in hints.take_while(|key| key.token <= last).enumerate() {
                if key.bucket == bucket {
                    keys.insert(key);
                    found += 1;
                    if found == self.rules.rows_max {
                        stops.push(key.clone());
                        break;
                    }
                } else if examined >= cx.limits.listing_records_max && first < key.token {
                    stops.push(RecordKey::new(key.token, bucket, Bytes::new()));
                    break;
                }
            }
        }
        stops.extend(keys.iter().nth(self.rules.rows_max - 1).map(|key| (*key).clone()));
        let stop = stops.into_iter().min();
        let keys = keys.into_iter().take_while(|key| stop.as_ref().is_none_or(|stop| *key <= stop));
        self.page.rows = keys.map(|key| Row { key: key.store_key(), ..Row::default() }).collect();
        self.page.last_key = stop.map(|stop| stop.store_key());
    }

    /// Adds the result of a scan to the page. `more` is true if the scan has stopped at a limit.
    pub(super) fn add_scan_result(
        &mut self,
        cx: &mut Cx<'_>,
        sources: DerivedTableStates<'_>,
        scanned: ScanResult<'_>,
        more: bool,
    ) -> NextScan {
        // The node may have lost records during the scan.
        scan_rules::check_no_rows_missing(cx, sources, &self.request)?;
        let pairs = match scanned {
            Ok(pairs) => pairs,
            Err(unreadable) => return self.skip_unreadable_range(cx, unreadable),
        };
        if std::mem::take(&mut self.is_reading_log)
            && let RangeReadPurpose::Changes(log) = &self.request.kind
            && let Some(PageExtra::Log(page)) = &mut self.page.extra
        {
            log_page::add_entries(page, sources.logs, log, pairs, more)?;
            return Ok(self.next_row_scan(cx));
        }
        if let Some(sampler) = &mut self.sampler {
            sampler.add_scan_result(pairs, more);
            return Ok(self.next_row_scan(cx));
        }
        let taken = self.add_rows(cx, pairs);
        let is_full = taken < pairs.len();
        let Some((last, _)) = pairs[..taken].last().filter(|_| more || is_full) else {
            return Ok(None);
        };
        if self.page_has_capacity(self.page.size_bytes()) && self.has_scan_budget(cx) {
            self.remaining.advance_past(last, self.request.order);
            return Ok(self.next_row_scan(cx));
        }
        self.page.last_key = Some(last.clone());
        Ok(None)
    }

    /// Converts scanned pairs to rows until the page is full. Returns the number of pairs consumed.
    fn add_rows(&mut self, cx: &mut Cx<'_>, pairs: &[(Bytes, Bytes)]) -> usize {
        let mut builder = RowBuilder::new(&self.request.kind, self.receiver);
        let mut page_bytes = self.page.size_bytes();
        let mut taken = 0;
        for (key, value) in pairs {
            if !self.page_has_capacity(page_bytes) {
                break;
            }
            taken += 1;
            self.scanned_records += 1;
            self.scanned_bytes += key.len() + value.len();
            if let Some(row) = builder.build_row(cx, key, value) {
                page_bytes += row.size_bytes();
                self.page.rows.push(row);
            }
        }
        if let Some(PageExtra::Transfer { missing, .. }) = &mut self.page.extra {
            missing.gaps.extend(builder.corrupt_keys);
        }
        taken
    }

    const fn page_has_capacity(&self, page_bytes: usize) -> bool {
        self.page.rows.len() < self.rules.rows_max && page_bytes < PAGE_BYTES
    }

    /// True if another scan is within the budget that keeps the read below the caller's timeout.
    fn has_scan_budget(&self, cx: &Cx<'_>) -> bool {
        self.rules.scans_until_full
            && self.scanned_records < cx.limits.listing_records_max
            && self.scanned_bytes < cx.limits.listing_bytes_max
    }

    fn next_row_scan(&self, cx: &Cx<'_>) -> Option<(Table, ScanBounds)> {
        if let Some(sampler) = &self.sampler {
            return sampler.next_scan(cx.now.mono).map(|bounds| (Table::Objects, bounds));
        }
        let rules = &self.rules;
        let bounds = ScanBounds {
            start: self.remaining.start.clone(),
            end: self.remaining.end.clone(),
            items_max: rules.scan_records,
            bytes_max: rules.scan_bytes,
            reverse: self.request.order == ScanOrder::Descending,
            only_bucket: rules.bucket,
            is_urgent: rules.is_urgent,
            // If the store stops at a deleted key, that key becomes an inconclusive row, resolved by a get.
            delete_markers_max: rules.is_urgent.then_some(cx.limits.query_records_max),
        };
        (!self.remaining.is_empty()).then_some((rules.table, bounds))
    }

    /// Skips an unreadable range in doubling steps, for an inspection. Other kinds of read are rejected.
    fn skip_unreadable_range(&mut self, cx: &Cx<'_>, unreadable: &UnreadableError) -> NextScan {
        let Some(PageExtra::Inspection { unreadable_range, .. }) = &mut self.page.extra else {
            return Err(PageRejection::Unreadable(unreadable.reason.clone()));
        };
        let unreadable_range = unreadable_range.insert(self.request.keys.clone());
        let leaf = MerkleDepth::MIN
            .leaf_of_token(token_of_store_key(&self.remaining.start))
            .saturating_add(self.leaves_to_skip);
        let Some(token) =
            MerkleDepth::MIN.first_token_of_leaf(leaf.min(MerkleDepth::MIN.leaf_count()))
        else {
            return Ok(None);
        };
        self.leaves_to_skip = self.leaves_to_skip.saturating_mul(2);
        self.remaining.start = RecordKey::token_lower_bound(token).store_key();
        unreadable_range.truncate_before_key(self.remaining.start.clone());
        Ok(self.next_row_scan(cx))
    }

    /// Returns the page, after filling in the metadata that depends on the scan.
    pub(super) fn finish(mut self, cx: &mut Cx<'_>) -> RangePage {
        match &mut self.page.extra {
            Some(PageExtra::Inspection { bytes, unreadable_range }) => {
                *bytes = self.scanned_bytes as u64;
                let mut covered = self.request.keys;
                if let Some(stop) = &self.page.last_key {
                    covered.truncate_before_key(store_key_successor(stop));
                }
                let has_gap = cx.copies().gaps_in(None, &covered.token_range()).next().is_some();
                if has_gap || cx.copies().must_rebuild() {
                    *unreadable_range = Some(covered);
                }
            }
            Some(PageExtra::Transfer { time_share, missing, .. }) => {
                *time_share = cx.governor.grant_time_share_to_peer_job();
                // The scan itself may have met a corrupt block.
                missing.merge(scan_rules::ranges_missing_records(cx, &self.request));
            }
            Some(PageExtra::Digest { hashes, time_share }) => {
                *time_share = cx.governor.grant_time_share_to_peer_job();
                hashes.extend(self.page.rows.drain(..).filter_map(|row| row.digest));
                let digest = page_digest(hashes.iter().copied());
                if matches!(
                    self.request.kind,
                    RangeReadPurpose::Digest { expected, .. } if expected == digest
                ) {
                    *hashes = vec![digest];
                }
            }
            Some(PageExtra::Log(_) | PageExtra::Sizes(_)) => {}
            None => {
                self.page.extra = self.sampler.map(|sampler| PageExtra::Sizes(sampler.finish()));
            }
        }
        self.page
    }
}
