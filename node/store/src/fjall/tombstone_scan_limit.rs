//! Finds out how far a scan may go without passing too many *markers*: fjall's entries for deleted keys.
//!
//! A marker stays until a compaction takes it to the last level. fjall's iterator hides markers, so one call
//! of it may pass millions. The iterator of a single file shows them. Markers in memtables are not counted,
//! because the size of a memtable limits them.

use std::ops::{Bound, Range};

use fjall::{AbstractTree as _, Keyspace};
use lsm_tree::{Table as File, UserKey};

/// Returns the key at which a scan should stop: the nearest key at which an SSTable with deletion markers
/// reaches `entries` entries within the range. `None` if there is no such key, or if the range certainly has
/// fewer than `markers_max` markers.
pub(super) fn scan_stop_key(
    keyspace: &Keyspace,
    range: &Range<Vec<u8>>,
    reverse: bool,
    entries: usize,
    markers_max: usize,
) -> Option<UserKey> {
    let overlaps = |file: &File, low: &[u8], high: &[u8]| {
        let keys = &file.metadata.key_range;
        *low <= keys.max()[..] && keys.min()[..] <= *high
    };
    let version = keyspace.tree.current_version();
    let mut files: Vec<&File> = version
        .iter_tables()
        .filter(|file| file.tombstone_count() > 0 && overlaps(file, &range.start, &range.end))
        .collect();
    let markers: u64 = files.iter().map(|file| file.tombstone_count()).sum();
    if range.is_empty() || markers < markers_max as u64 {
        return None;
    }
    // Check the nearest files first, because a close stopping key avoids reading the others.
    if reverse {
        files.sort_by_key(|file| std::cmp::Reverse(file.metadata.key_range.max()));
    } else {
        files.sort_by_key(|file| file.metadata.key_range.min());
    }
    let mut horizon: Option<UserKey> = None;
    for file in files {
        let (low, high) = match &horizon {
            Some(horizon) if reverse => (&horizon[..], &range.end[..]),
            Some(horizon) => (&range.start[..], &horizon[..]),
            None => (&range.start[..], &range.end[..]),
        };
        if low >= high || !overlaps(file, low, high) {
            continue;
        }
        let mut within =
            file.range((Bound::Included(UserKey::from(low)), Bound::Excluded(UserKey::from(high))));
        let next = || {
            if reverse { within.next_back() } else { within.next() }
        };
        // A corrupt block ends the count. The scan itself stops there too, and reports it.
        let mut intact = std::iter::from_fn(next).map_while(Result::ok);
        if let Some(entry) = intact.nth(entries.saturating_sub(1)) {
            horizon = Some(entry.key.user_key);
        }
    }
    horizon
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_model::{
        key::store_key_successor,
        storage::{ScanBounds, Table},
    };

    use super::*;
    use crate::{
        DiskOptions, DiskReader, EngineKind,
        disk::key_layout::engine_key,
        fjall::{FjallAdapter, database},
    };

    const KEYS: u32 = 5_000;
    const MARKERS_MAX: usize = 100;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    /// Scans the whole table in pages. Returns the live keys, and the most keys that a page has passed.
    fn scan_all_pages(reader: &DiskReader, reverse: bool, items_max: usize) -> (Vec<u32>, u32) {
        let mut bounds = ScanBounds {
            reverse,
            items_max,
            delete_markers_max: Some(MARKERS_MAX),
            ..ScanBounds::whole_table()
        };
        let number = |key: &Bytes| u32::from_be_bytes(key[..].try_into().unwrap());
        let mut found = Vec::new();
        let mut widest = 0;
        let [mut reached, end] = if reverse { [KEYS, 0] } else { [0, KEYS] };
        loop {
            let page = reader.scan(Table::Hints, &bounds).unwrap();
            assert!(page.items.len() <= items_max);
            let live = page.items.iter().filter(|(_, value)| !value.is_empty());
            found.extend(live.map(|(key, _)| number(key)));
            if !page.more {
                return (found, widest.max(reached.abs_diff(end)));
            }
            let (last, _) = page.items.last().unwrap();
            widest = widest.max(reached.abs_diff(number(last)));
            reached = number(last);
            if reverse {
                bounds.end = last.clone();
            } else {
                bounds.start = store_key_successor(last);
            }
        }
    }

    #[test]
    fn scan_stops_at_deletion_marker_limit_and_resumes() {
        let directory = tempfile::tempdir().unwrap();
        // Without workers, no compaction removes the markers.
        let opened = database::open(directory.path(), DiskOptions::default(), 0);
        let (db, keyspace) = opened.unwrap().unwrap();
        let stored = |number| engine_key(Table::Hints, &key(number));
        let flush = || keyspace.tree.flush_active_memtable(0).unwrap();
        for number in 0..KEYS {
            keyspace.insert(stored(number), "value").unwrap();
        }
        flush();
        // Write two SSTables of deletion markers: interleaved below key 3,000, and only the second above.
        let is_kept = |number: &u32| number % 1_000 == 500 || (2_000..2_300).contains(number);
        for is_first in [true, false] {
            for number in (0..KEYS).filter(|number| !is_kept(number)) {
                if is_first == (number % 2 == 0 && number < 3_000) {
                    keyspace.remove(stored(number)).unwrap();
                }
            }
            flush();
        }
        // A key that has a marker in a file is live again in the memtable.
        keyspace.insert(stored(KEYS - 1), "again").unwrap();
        let fjall =
            FjallAdapter::new((db, keyspace), directory.path().into(), DiskOptions::default());
        let reader = DiskReader::new(std::sync::Arc::new(fjall), EngineKind::Fjall);
        let live: Vec<u32> = (0..KEYS).filter(is_kept).chain([KEYS - 1]).collect();
        for (reverse, items_max) in [(false, 1), (false, 60), (true, 1), (true, 60)] {
            let (mut found, widest) = scan_all_pages(&reader, reverse, items_max);
            if reverse {
                found.reverse();
            }
            assert_eq!(found, live);
            // Each of the two files adds its markers.
            assert!(widest as usize <= 2 * MARKERS_MAX + items_max, "{widest}");
        }
    }
}
