//! Decides what a store writes when it drops the unreadable key ranges of an SSTable.
//!
//! The keys in a corrupt block are unknown, and the block may have overwritten or deleted rows in older
//! SSTables. Both engines therefore make the following changes, no later than they drop the block:
//!
//! | lost | change |
//! |---|---|
//! | records | a gap is opened, and possibly superseded records move to the quarantine |
//! | chunks | a gap is opened for their records, which read as corrupt until they are refilled |
//! | hints | possibly superseded hints are emptied, so that the node counts them as lost |
//! | the node's metadata | it is restored from the writer's copy |
//! | Merkle hashes | their seal is deleted |
//! | other derived rows | a gap without records is opened, which makes the node rebuild them |
#![expect(clippy::disallowed_methods, reason = "a quarantined record has a timestamp")]

use std::{collections::BTreeSet, path::Path, time::SystemTime};

use bytes::Bytes;
use quorate_model::storage::{
    BucketId, MERKLE_VALID_MARKER_KEY, Table, Write,
    lost_range::LostTokenRange,
    record_chunks,
    scan::token_of_store_key,
    stale_record_quarantine::{self, QUARANTINE_KEY_RANGE_END, QUARANTINE_PREFIX},
};
use quorate_wire::QuarantineReason;

use super::{
    engine_adapter::EngineReadView,
    key_layout::{self, KeyRange, engine_key, engine_key_to_store_key, table_of_engine_key},
    maintenance::RepairError,
    writer::Writer,
};

/// Returns the writes that invalidate an older row, which a corrupt block may have overwritten or deleted.
/// `view` supplies the chunks of a record.
pub(crate) fn stale_row_cleanup_writes(
    view: &dyn EngineReadView,
    full_key: &[u8],
    value: &Bytes,
) -> Vec<Write> {
    let Some(table) = table_of_engine_key(full_key) else {
        return Vec::new();
    };
    let key = Bytes::copy_from_slice(engine_key_to_store_key(full_key));
    match table {
        Table::Objects => record_quarantine_writes(view, &key, value)
            .unwrap_or_else(|| vec![Write::Delete { table, key }]),
        Table::Hints => vec![Write::Put { table, key, value: Bytes::new() }],
        // Chunks and quarantined records are never overwritten, so they cannot be outdated.
        Table::Chunks => Vec::new(),
        Table::Meta if key.starts_with(QUARANTINE_PREFIX) => Vec::new(),
        Table::Meta | Table::Trees | Table::Index | Table::Feed | Table::DueWork => {
            vec![Write::Delete { table, key }]
        }
    }
}

/// Returns the writes that move a record to the quarantine, or `None` if some of its chunks are gone.
fn record_quarantine_writes(
    view: &dyn EngineReadView,
    key: &Bytes,
    head: &Bytes,
) -> Option<Vec<Write>> {
    let mut record = head.to_vec();
    for chunk in record_chunks::chunk_keys(key, head) {
        record.extend(view.get(&engine_key(Table::Chunks, &chunk)).ok()??);
    }
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now_ms = u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(0);
    let reason = QuarantineReason::LostWrites;
    let mut writes = stale_record_quarantine::move_to_quarantine_writes(
        reason,
        now_ms,
        Table::Objects,
        key,
        &record.into(),
    );
    // A commit that waits for this repair may rely on the chunks.
    writes.retain(|write| write.table() != Table::Chunks);
    (!writes.is_empty()).then_some(writes)
}

/// Returns the writes that record the loss of these key ranges, to be applied after
/// [`stale_row_cleanup_writes`]'s. `corrupt` reads the store with its corrupt blocks, and `surviving`
/// returns only the rows that remain.
///
/// # Errors
///
/// If the node's metadata is affected, and the writer has no copy of it.
pub(crate) fn data_loss_marker_writes(
    writer: &Writer,
    corrupt: &dyn EngineReadView,
    surviving: &dyn EngineReadView,
    lost: &[KeyRange],
) -> Result<Vec<Write>, RepairError> {
    let buckets = writer.known_buckets();
    let mut batch = Vec::new();
    let mut gaps = BTreeSet::new();
    for range in lost {
        for table in Table::ALL {
            let Some(range) = key_layout::clamp_range_to_prefix(range, &[table as u8]) else {
                continue;
            };
            match table {
                Table::Objects => {
                    gaps.extend(key_layout::lost_record_token_ranges(&range, buckets.as_deref()));
                }
                Table::Chunks => {
                    gaps.extend(lost_ranges_for_chunks(surviving, &range, buckets.as_deref()));
                }
                Table::Meta => batch.extend(meta_table_restore_writes(writer, corrupt, &range)?),
                Table::Hints => {}
                Table::Trees => {
                    batch.push(Write::Delete { table, key: MERKLE_VALID_MARKER_KEY.into() });
                }
                Table::Index | Table::Feed | Table::DueWork => {
                    let ids = key_layout::u64_range_after_prefix(&range, &[table as u8]);
                    gaps.insert(LostTokenRange::of_derived_rows(table, ids.first, ids.last));
                }
            }
        }
    }
    let gaps =
        gaps.into_iter().flat_map(|gap| gap.cover_with_unrecorded_ranges(&writer.earlier_gaps));
    batch.extend(gaps.map(LostTokenRange::put_marker));
    Ok(batch)
}

/// Returns the gaps that cover the records whose chunks were in the range `lost`.
fn lost_ranges_for_chunks(
    surviving: &dyn EngineReadView,
    lost: &KeyRange,
    buckets: Option<&[BucketId]>,
) -> Vec<LostTokenRange> {
    let tokens = key_layout::u64_range_after_prefix(lost, &[Table::Chunks as u8]);
    let Some(buckets) = buckets else {
        return vec![tokens];
    };
    let is_lost = |chunk: Bytes| {
        let key = engine_key(Table::Chunks, &chunk);
        lost.contains(&key) && !matches!(surviving.get(&key), Ok(Some(_)))
    };
    let gap_in = |bucket: BucketId| {
        let widest = LostTokenRange { bucket: Some(bucket), ..tokens };
        let mut gap = None;
        for entry in surviving.range(key_layout::engine_range_for_tokens(bucket, tokens), false) {
            let Ok((key, head)) = entry else {
                return Some(widest);
            };
            let key = engine_key_to_store_key(&key);
            if record_chunks::chunk_keys(key, &head).any(is_lost) {
                let first = token_of_store_key(key);
                gap.get_or_insert(LostTokenRange { first, ..widest }).last = first;
            }
        }
        gap
    };
    buckets.iter().copied().filter_map(gap_in).collect()
}

/// Returns the writes that restore the rows of the `Meta` table in the range `lost`.
fn meta_table_restore_writes(
    writer: &Writer,
    corrupt: &dyn EngineReadView,
    lost: &KeyRange,
) -> Result<Vec<Write>, RepairError> {
    let table = Table::Meta;
    if engine_key(table, QUARANTINE_PREFIX) <= lost.start
        && lost.end <= engine_key(table, QUARANTINE_KEY_RANGE_END)
    {
        return Ok(Vec::new());
    }
    let Some(meta) = &writer.meta else {
        let reason =
            "a block with the node's own state is unreadable, and there is no current copy";
        return Err(RepairError::Unrepairable(reason.to_owned()));
    };
    let restore = |(key, copy): (&Bytes, &Bytes)| {
        let full_key = Some(engine_key(table, key)).filter(|key| lost.contains(key))?;
        // At startup, a readable row may be newer than the copy.
        let value = corrupt.get(&full_key).unwrap_or_else(|_| Some(copy.clone()))?;
        Some(Write::Put { table, key: key.clone(), value })
    };
    Ok(meta.iter().filter_map(restore).collect())
}

/// Logs that a corrupt SSTable has been replaced, and where the original is kept.
pub(crate) fn log_repair(file: &Path, saved_as: &Path, lost_ranges: usize) {
    tracing::error!(
        file = %file.display(),
        kept = %saved_as.display(),
        lost_ranges,
        "a store file was corrupt and has been replaced by its readable parts; the node fetches any lost \
         records from the other replicas. The disk may be failing"
    );
}
