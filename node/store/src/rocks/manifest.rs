//! Removes SSTables from the MANIFEST of a closed database, like `ldb unsafe_remove_sst_file`.
//!
//! RocksDB's API cannot do this: a compaction must read the file, and `delete_file_in_range` skips level 0.
//! The MANIFEST is a log of *version edits*, in a format that RocksDB has kept from LevelDB
//! (`doc/log_format.md`). It is divided into blocks, and no record crosses the end of a block:
//!
//! ```text
//! record   masked CRC-32C of the kind and data, u32 | length of the data, u16 | kind, u8 | data
//! ```

use std::{fs, io, path::Path};

use rocksdb::LiveFile;

use super::database::file_number;

const BLOCK_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 7;
/// The kinds of records that hold a whole edit, and the last part of one.
const FULL: u8 = 1;
const LAST: u8 = 4;
/// The tag of an edit that removes a file. The level and the file number follow.
const DELETED_FILE: u64 = 6;
const CRC_MASK_DELTA: u32 = 0xa282_ead8;

/// Appends an edit for each file to the MANIFEST in `engine`. The next open makes the edits durable.
pub(super) fn remove_tables(engine: &Path, files: &[LiveFile]) -> io::Result<()> {
    let path = engine.join(fs::read_to_string(engine.join("CURRENT"))?.trim_end());
    let mut log = fs::read(&path)?;
    log.truncate(complete_bytes(&log));
    for file in files {
        let mut body = vec![FULL];
        for number in [
            DELETED_FILE,
            file.level.unsigned_abs().into(),
            file_number(file),
        ] {
            put_varint(&mut body, number);
        }
        // Readers skip zeros up to the end of a block, so the edit never has to be split.
        log.resize(log.len().next_multiple_of(BLOCK_BYTES), 0);
        let crc = crc32c::crc32c(&body)
            .rotate_right(15)
            .wrapping_add(CRC_MASK_DELTA);
        log.extend(crc.to_le_bytes());
        log.extend(&(body.len() - 1).to_le_bytes()[..2]);
        log.extend(body);
    }
    fs::write(path, log)
}

/// Returns the length of the log without an edit that a crash has left incomplete.
fn complete_bytes(log: &[u8]) -> usize {
    let mut complete = 0;
    for (start, block) in (0..).step_by(BLOCK_BYTES).zip(log.chunks(BLOCK_BYTES)) {
        let mut end = 0;
        while let Some(&[.., low, high, kind]) = block.get(end..end + HEADER_BYTES) {
            end += HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
            if end <= block.len() && matches!(kind, FULL | LAST) {
                complete = start + end;
            }
        }
    }
    complete
}

fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}
