//! Describes quarantined records for an operator.
//!
//! Nothing is merged here. To restore a value, a client writes it like any other, and then deletes
//! the quarantined record.

use bytes::Bytes;
use quorate_dynamo::interface::client_version::fill_salvage_versions;
use quorate_model::{
    key::store_key_successor,
    storage::{
        format,
        scan::StoreRange,
        stale_record_quarantine::{self, QuarantineKey},
    },
};
use quorate_runtime::{
    context::Cx,
    message::{
        maintenance::QUARANTINE_ITEMS_MAX,
        range_read::{EpochFence, PageRejection, RangePage, RangeReadPurpose, ReadRange},
    },
};
use quorate_wire::{MaintenanceReply, QuarantinePage, QuarantineRow};

/// Returns the request for the page of quarantined records that begins at `start`.
pub(super) fn page_request(start: Bytes) -> ReadRange {
    let keys = StoreRange { start, end: Bytes::new() };
    ReadRange {
        fence: EpochFence::Off,
        ..ReadRange::new(RangeReadPurpose::Quarantine, keys, QUARANTINE_ITEMS_MAX)
    }
}

pub(super) fn build_listing_response(
    cx: &Cx<'_>,
    page: &Result<RangePage, PageRejection>,
) -> Option<MaintenanceReply> {
    let page = match page {
        Ok(page) => page,
        // A page that the store cannot read ends the list.
        Err(PageRejection::Unreadable(_)) => &RangePage::default(),
        Err(_) => return None,
    };
    let stored = page.rows.iter();
    Some(MaintenanceReply::Quarantine(QuarantinePage {
        rows: stored.filter_map(|stored| quarantine_row(cx, &stored.key, &stored.record)).collect(),
        next: page.last_key.as_deref().map(store_key_successor),
    }))
}

/// Describes a quarantined record. Returns `None` if its store key is invalid, or the cluster's time
/// is unknown.
fn quarantine_row(cx: &Cx<'_>, store_key: &Bytes, value: &Bytes) -> Option<QuarantineRow> {
    let quarantined = QuarantineKey::parse(store_key)?;
    let bucket = cx.cluster.catalogue.name(quarantined.key.bucket);
    let (key, sort) = quarantined.key.key_and_sort_key();
    let mut row = QuarantineRow {
        id: store_key.clone(),
        bucket: bucket.map(str::to_owned),
        key,
        sort,
        since_ms: quarantined.since_ms,
        bytes: value.len() as u64,
        hint_for: quarantined.hint_for.map(|owner| cx.cluster.node_name(owner)),
        corrupt: true,
        ..QuarantineRow::default()
    };
    if let Some((why, record)) = stale_record_quarantine::decode_reason_and_record(value) {
        row.reason = Some(why);
        if let Ok(record) = format::decode(&quarantined.key, &record) {
            fill_salvage_versions(&mut row, &record.version_set, cx.cluster_time_ms()?);
        }
    }
    Some(row)
}
