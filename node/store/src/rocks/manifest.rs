//! Removes SSTables from the MANIFEST of a closed database, like `ldb unsafe_remove_sst_file`.
//!
//! RocksDB's API cannot do this: a compaction must read the file, and `delete_file_in_range` skips level 0.
//! The MANIFEST is a log of *version edits*, in a format that RocksDB has kept from `LevelDB`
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
const RECORD_TYPE_FULL: u8 = 1;
const RECORD_TYPE_LAST_FRAGMENT: u8 = 4;
/// The tag of an edit that removes a file. The level and the file number follow.
const TAG_DELETED_FILE: u64 = 6;
const CRC_MASK_DELTA: u32 = 0xa282_ead8;

/// Appends an edit for each file to the MANIFEST in `engine`. The next open makes the edits durable.
pub(super) fn remove_sstables(engine: &Path, files: &[LiveFile]) -> io::Result<()> {
    let path = engine.join(fs::read_to_string(engine.join("CURRENT"))?.trim_end());
    let mut log = fs::read(&path)?;
    log.truncate(intact_log_len(&log));
    for file in files {
        let mut body = vec![RECORD_TYPE_FULL];
        for number in [TAG_DELETED_FILE, file.level.unsigned_abs().into(), file_number(file)] {
            put_varint(&mut body, number);
        }
        // Readers skip zeros up to the end of a block, so the edit never has to be split.
        log.resize(log.len().next_multiple_of(BLOCK_BYTES), 0);
        log.extend(encode_record(&body));
    }
    fs::write(path, log)
}

/// Writes a MANIFEST that lists only the SSTable with this number and size, whatever its keys are.
pub(super) fn create_for_single_sstable(engine: &Path, number: u64, bytes: u64) -> io::Result<()> {
    const TAG_LOG_NUMBER: u64 = 2;
    const TAG_NEXT_FILE_NUMBER: u64 = 3;
    const TAG_LAST_SEQUENCE: u64 = 4;
    const TAG_NEW_FILE: u64 = 100;
    const SEQUENCE_MAX: u64 = 1 << 55;
    // A bound is its length, a key of one byte, its type, and seven bytes of sequence number.
    let bound = |key| [9, key, 1, 0, 0, 0, 0, 0, 0, 0];
    let level = 0;
    let fields: [&[u64]; 7] = [
        &[TAG_LOG_NUMBER, 0],
        &[TAG_NEXT_FILE_NUMBER, number + 1],
        &[TAG_LAST_SEQUENCE, SEQUENCE_MAX],
        &[TAG_NEW_FILE, level, number, bytes],
        &bound(0),
        &bound(0x7f),
        &[0, SEQUENCE_MAX],
    ];
    let mut body = vec![RECORD_TYPE_FULL];
    for number in fields.concat() {
        put_varint(&mut body, number);
    }
    fs::write(engine.join("MANIFEST-000001"), encode_record(&body))?;
    fs::write(engine.join("CURRENT"), "MANIFEST-000001\n")
}

/// Returns the record for a kind and its data.
fn encode_record(body: &[u8]) -> Vec<u8> {
    let crc = crc32c::crc32c(body).rotate_right(15).wrapping_add(CRC_MASK_DELTA);
    [&crc.to_le_bytes(), &(body.len() - 1).to_le_bytes()[..2], body].concat()
}

/// Returns the length of the log without an edit that a crash has left incomplete.
fn intact_log_len(log: &[u8]) -> usize {
    let mut complete = 0;
    for (start, block) in (0..).step_by(BLOCK_BYTES).zip(log.chunks(BLOCK_BYTES)) {
        let mut end = 0;
        while let Some(&[.., low, high, kind]) = block.get(end..end + HEADER_BYTES) {
            end += HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
            if end <= block.len() && matches!(kind, RECORD_TYPE_FULL | RECORD_TYPE_LAST_FRAGMENT) {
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
