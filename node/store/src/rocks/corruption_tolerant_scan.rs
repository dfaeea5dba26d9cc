//! Iterates over a database with corrupt blocks, and finds the key range of each.
//!
//! A RocksDB iterator ends at a corrupt block, and does not reveal where that block ends. But a seek fails
//! exactly if its key falls into the block, so a binary search over the bytes of the key finds the end.

use std::{array, iter};

use quorate_model::key::store_key_successor;

use super::error_class::block_named_in_error;
use crate::disk::{
    engine_adapter::{EngineReadView, Entry, ReadError},
    key_layout::KeyRange,
};

pub(super) enum RowOrUnreadableRange {
    /// A row with its current value.
    Row(Entry),
    /// A key range that cannot be listed.
    Unreadable(KeyRange, ReadError),
}

/// Returns the rows and the unreadable parts of a key range, in ascending order.
pub(super) fn scan_skipping_corrupt_blocks(
    view: &dyn EngineReadView,
    mut remaining: KeyRange,
) -> impl Iterator<Item = RowOrUnreadableRange> {
    let mut open = None;
    iter::from_fn(move || {
        loop {
            let is_seek = open.is_none();
            match open.get_or_insert_with(|| view.range(remaining.clone(), false)).next()? {
                Ok(entry) => {
                    remaining.start = store_key_successor(&entry.0).into();
                    return Some(RowOrUnreadableRange::Row(entry));
                }
                // The block may have only older versions of the last row, so try a seek first.
                Err(_) if !is_seek => open = None,
                Err(error) => {
                    open = None;
                    let block = remaining.start.clone()
                        ..first_key_after_corrupt_block(view, &remaining, &error);
                    remaining.start.clone_from(&block.end);
                    return Some(RowOrUnreadableRange::Unreadable(block, error));
                }
            }
        }
    })
}

/// Returns the error of a seek to the start of `range`, if there is one.
pub(super) fn seek_error(view: &dyn EngineReadView, range: KeyRange) -> Option<ReadError> {
    view.range(range, false).next()?.err()
}

/// Returns the first key in `range` beyond the block that has caused `error` at the start of the range.
fn first_key_after_corrupt_block(
    view: &dyn EngineReadView,
    range: &KeyRange,
    error: &ReadError,
) -> Vec<u8> {
    let error = error.to_string();
    let is_before_end = |key: Vec<u8>| {
        key <= range.start
            || seek_error(view, key..range.end.clone()).is_some_and(|other| {
                block_named_in_error(&other.to_string()) == block_named_in_error(&error)
            })
    };
    let bytes: [u8; 256] = array::from_fn(|byte| byte.to_le_bytes()[0]);
    let mut end = range.end.clone();
    let mut prefix = Vec::new();
    // Stop after 16 bytes of 0xff: if the block extends to the end of the range, the search would never end.
    while prefix.len() <= range.start.len() || !prefix.ends_with(&[u8::MAX; 16]) {
        let extended = |byte: &u8| [&prefix[..], &[*byte]].concat();
        let (inside, beyond) =
            bytes.split_at(bytes.partition_point(|byte| is_before_end(extended(byte))));
        if let Some(byte) = beyond.first() {
            end = end.min(extended(byte));
        }
        match inside.last() {
            Some(byte) => prefix.push(*byte),
            None => break,
        }
    }
    end
}
