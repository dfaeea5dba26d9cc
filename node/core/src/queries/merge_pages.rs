//! Merges the pages that several nodes have sent for one range.
//!
//! Each node stops at its own limits. Beyond the earliest stop, a key missing from a page may be absent or
//! merely unread, so only the rows up to that point count. Cassandra calls this short read protection.

use bytes::Bytes;
use quorate_dynamo::get;
use quorate_model::{
    quorum::Threshold,
    storage::{RecordKey, format, scan::ScanOrder},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::{buckets::Bucket, key_owners::QuorumSiteScope},
    context::Cx,
    message::range_read::{RangePage, Row},
};
use quorate_wire::GetReply;

use crate::strong;

/// The rows that nodes have sent for one store key.
pub(crate) type RowCopies<'a> = [(MemberId, &'a Row)];

/// The rows in the part of a range that all pages cover.
#[derive(Debug)]
pub(crate) struct MergedPages<'a> {
    /// The last store key that all pages cover; `None` if they cover the whole range.
    pub(crate) last_key: Option<Bytes>,
    /// The rows in order, each with its sender.
    pub(crate) rows: Vec<(MemberId, &'a Row)>,
}

impl<'a> MergedPages<'a> {
    pub(crate) fn from_pages(
        pages: impl Iterator<Item = (MemberId, &'a RangePage)>,
        order: ScanOrder,
    ) -> Self {
        let mut stops = Vec::new();
        let mut rows = Vec::new();
        for (node, page) in pages {
            stops.extend(page.last_key.clone());
            rows.extend(page.rows.iter().map(|row| (node, row)));
        }
        let stop = stops.into_iter().min_by(|a, b| order.compare(a, b));
        if let Some(stop) = &stop {
            rows.retain(|(_, row)| order.compare(&row.key, stop).is_le());
        }
        rows.sort_by(|(_, a), (_, b)| order.compare(&a.key, &b.key));
        Self { last_key: stop, rows }
    }

    /// Returns each store key once, in order, with its copies.
    pub(crate) fn copies_by_key(&self) -> impl Iterator<Item = (&Bytes, &RowCopies<'a>)> {
        let copies = self.rows.chunk_by(|(_, a), (_, b)| a.key == b.key);
        copies.map(|copies| (&copies[0].1.key, copies))
    }
}

/// Returns the result that a get would have, if the copies agree; `None` if a real get is needed.
pub(super) fn result_if_copies_agree(
    cx: &Cx<'_>,
    bucket: &Bucket,
    key: &RecordKey,
    copies: &RowCopies<'_>,
) -> Option<GetReply> {
    let (_, first) = copies.first()?;
    let digest = first.digest?;
    if copies.iter().any(|(_, row)| row.digest != Some(digest)) {
        return None;
    }
    // During a ring change, the result must be in both rings, or a later read could miss it.
    if cx.cluster.second_ring.is_some() {
        let scope = QuorumSiteScope::client_site_only(cx.cluster.me);
        let holders = cx.cluster.write_quorum_in_both_rings(key, Threshold::Half, scope);
        let has_copy = |node| copies.iter().any(|(holder, _)| *holder == node);
        if holders.is_joint() && !holders.is_met(has_copy) {
            return None;
        }
    }
    if first.is_deleted {
        return Some(GetReply::default());
    }
    let (_, full) = copies.iter().find(|(_, row)| !row.record.is_empty())?;
    let state = format::decode(key, &full.record).ok()?.version_set;
    if !bucket.mode_rules().uses_consensus() {
        return get::to_get_response(cx, key, &state).ok();
    }
    // An expired strong value needs a real get, because the owners must agree on its deletion first.
    let now_ms = cx.now_for_expiry_check(&state)?;
    let is_current = state.expires_at_ms().is_none_or(|at| now_ms < at);
    is_current.then(|| strong::to_get_reply(cx, key, &state, 0, 0))
}
