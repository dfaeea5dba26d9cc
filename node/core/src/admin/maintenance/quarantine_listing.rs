//! Describes quarantined records for an operator.
//!
//! Nothing is merged here. To restore a value, a client writes it like any other, and then deletes
//! the quarantined record.

use bytes::Bytes;
use quorate_dynamo::interface::client_version::fill_salvage_versions;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{
        format,
        scan::StoreRange,
        stale_record_quarantine::{self, QuarantineKey},
    },
};
use quorate_ring::{MemberId, Shard};
use quorate_runtime::{
    context::{Cx, Origin},
    message::{
        maintenance::QUARANTINE_ITEMS_MAX,
        range_read::{EpochFence, PageRejection, RangePage, RangeReadPurpose, ReadRange},
    },
};
use quorate_wire::{MaintenanceReply, QuarantinePage, QuarantineRow};

use super::call_shards;

/// Begins a cursor into a further shard, followed by that shard's position and a store key. No key of a
/// quarantined record begins with it.
const FURTHER_SHARD_TAG: u8 = 0xff;

/// Returns what precedes the store key in the ids of a member's quarantined records. Two shards of a node can
/// have different records under one key. The prefix of the first shard is empty.
pub(crate) fn quarantine_id_prefix(cx: &Cx<'_>, member: MemberId) -> Vec<u8> {
    let (_, shard) = Shard::split_member_name(&cx.cluster.member_name(member));
    if shard == Shard::FIRST { Vec::new() } else { vec![shard.get()] }
}

/// Responds with the page that begins at `cursor`. The `shards` of a node are listed one after another.
pub(super) fn list_page(
    cx: &mut Cx<'_>,
    origin: Origin,
    shards: &[MemberId],
    cursor: Bytes,
    deadline: Instant,
) {
    let (position, start) = match *cursor {
        [FURTHER_SHARD_TAG, position, ..] if usize::from(position) < shards.len() => {
            (position, cursor.slice(2..))
        }
        _ => (0, cursor),
    };
    let keys = StoreRange { start, end: Bytes::new() };
    let call = ReadRange {
        fence: EpochFence::Off,
        ..ReadRange::new(RangeReadPurpose::Quarantine, keys, QUARANTINE_ITEMS_MAX)
    };
    let is_last = usize::from(position) + 1 == shards.len();
    let shard = shards[usize::from(position)];
    let prefix = quarantine_id_prefix(cx, shard);
    call_shards(cx, origin, vec![shard], &call, deadline, move |cx, pages| {
        let mut page = describe_page(cx, pages[0])?;
        for row in &mut page.rows {
            row.id = [&prefix, &row.id[..]].concat().into();
        }
        page.next = match page.next {
            Some(key) if position == 0 => Some(key),
            Some(key) => Some([&[FURTHER_SHARD_TAG, position], &key[..]].concat().into()),
            None => (!is_last).then(|| vec![FURTHER_SHARD_TAG, position + 1].into()),
        };
        Some(MaintenanceReply::Quarantine(page))
    });
}

fn describe_page(cx: &Cx<'_>, page: &Result<RangePage, PageRejection>) -> Option<QuarantinePage> {
    let page = match page {
        Ok(page) => page,
        // A page that the store cannot read ends the list.
        Err(PageRejection::Unreadable(_)) => &RangePage::default(),
        Err(_) => return None,
    };
    let stored = page.rows.iter();
    Some(QuarantinePage {
        rows: stored.filter_map(|stored| quarantine_row(cx, &stored.key, &stored.record)).collect(),
        next: page.last_key.as_deref().map(store_key_successor),
    })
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
