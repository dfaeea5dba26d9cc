//! The commit marker: the number of the last durable commit, kept in the file `mark` outside the engine.
//!
//! The engine cannot distinguish a torn end of its journal from corruption in the middle, and drops
//! everything that follows either. The marker reveals the loss: an engine behind its marker has lost
//! acknowledged commits.
//!
//! The engine keeps its own commit number in a row, which a corrupt block can make unreadable. The marker
//! therefore also records the engine's *position*: its internal sequence number, which is in no data block.
//! Release 0.5.0 neither reads nor updates the position, so a checksum ties it to its commit number.
//!
//! The file has two slots of one block each, written alternately, so that a torn write leaves the
//! other slot intact. The marker is written after its commit is durable and before the commit is
//! acknowledged, so it is never ahead of a disk that honours syncs.
//!
//! The marker is not synced with every commit. It survives `kill -9` in the page cache, but after a
//! power cut it may lag by the commits since its last sync, at most a tenth of a second. If corruption
//! takes only commits from that window, the loss goes unnoticed. Closing the window would cost a
//! third of the throughput: with groups of 32 KiB, on a disk that syncs in 0.23-0.32 ms, writing
//! the marker takes 0.001 ms, and syncing it with every group 0.13-0.16 ms.
#![expect(clippy::disallowed_types, reason = "adapters of the real disk may touch files")]

use std::{
    fs::{File, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::Path,
};

const MAGIC: [u8; 8] = *b"QRMARK\0\x01";
const SLOT_BYTES: u64 = 4096;
const RECORD_BYTES: usize = 28;
/// The size of the engine's position and its checksum, which follow the record.
const POSITION_BYTES: usize = 12;

/// The open marker file, which stores the number of the last durable commit.
#[derive(Debug)]
pub(super) struct CommitMarker {
    file: File,
    slot: u64,
    dirty: bool,
    /// The last commit number that this process has written.
    last_sequence: u64,
    /// The hash of the node metadata's backup file (`metadata_backup`), if that is current. It is stored XOR
    /// the commit number, so that it is valid only together with that number.
    pub(super) meta_hash: Option<u64>,
    /// The engine's position just after the last commit, if it is known.
    pub(super) engine_position: Option<u64>,
}

/// The last commit that an engine must have, according to the marker.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MarkedCommit {
    pub(super) sequence: u64,
    pub(super) engine_position: Option<u64>,
}

impl MarkedCommit {
    /// Returns the commit number to assume for an engine at `position`, if its own number is unreadable.
    /// Unless the position proves that the engine has this commit, the result is lower, which reports a loss.
    pub(super) fn assume_commit_number(self, position: Option<u64>) -> u64 {
        if self.engine_position.zip(position).is_some_and(|(marked, found)| marked <= found) {
            return self.sequence;
        }
        tracing::error!("the number of the last commit is unreadable, so the log counts as lost");
        self.sequence.saturating_sub(1)
    }
}

/// What was read from an existing marker file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MarkerReadResult {
    /// The last commit known to have been durable.
    Sequence(u64),
    /// Neither of the file's two copies of the commit number can be read.
    Corrupt,
}

impl CommitMarker {
    /// Creates a marker file with commit number zero. Syncs the file, but not its directory entry.
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        file.set_len(2 * SLOT_BYTES)?;
        let mut marker = Self {
            file,
            slot: 0,
            dirty: false,
            last_sequence: 0,
            meta_hash: None,
            engine_position: None,
        };
        marker.write(0)?;
        marker.write(0)?;
        marker.file.sync_all()?;
        marker.dirty = false;
        Ok(marker)
    }

    /// Opens an existing marker file, and reads the commit number in it.
    pub(super) fn open(path: &Path) -> io::Result<(Self, MarkerReadResult)> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let slots = [read_slot(&file, 0), read_slot(&file, 1)];
        let found = slots.iter().flatten().max().copied();
        // The file has two slots. The next write must not overwrite the one with the newest intact number.
        let slot = u64::from(slots[0].is_some() && slots[0] == found);
        let meta_hash = found.and_then(|(_, hash)| hash);
        let engine_position = found.and_then(|(sequence, _)| {
            (0..2).filter_map(|slot| read_position(&file, slot, sequence)).max()
        });
        let found = found.map_or(MarkerReadResult::Corrupt, |(sequence, _)| {
            MarkerReadResult::Sequence(sequence)
        });
        Ok((Self { file, slot, dirty: false, last_sequence: 0, meta_hash, engine_position }, found))
    }

    /// Writes the number of a durable commit to the marker file, without syncing the file.
    pub(super) fn write(&mut self, sequence: u64) -> io::Result<()> {
        // A lower marker would hide the loss of acknowledged writes.
        assert!(self.last_sequence <= sequence, "the commit marker never decreases");
        self.last_sequence = sequence;
        let mut record = [0; RECORD_BYTES + POSITION_BYTES];
        record[..8].copy_from_slice(&MAGIC);
        record[8..16].copy_from_slice(&sequence.to_le_bytes());
        let crc = crc32c::crc32c(&record[..16]);
        record[16..20].copy_from_slice(&crc.to_le_bytes());
        let hash = self.meta_hash.map_or(0, |hash| hash ^ sequence);
        record[20..RECORD_BYTES].copy_from_slice(&hash.to_le_bytes());
        if let Some(position) = self.engine_position {
            record[RECORD_BYTES..].copy_from_slice(&encode_position(sequence, position));
        }
        self.file.write_all_at(&record, self.slot * SLOT_BYTES)?;
        self.slot = 1 - self.slot;
        self.dirty = true;
        Ok(())
    }

    /// Syncs the marker file.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        if self.dirty {
            self.file.sync_data()?;
            self.dirty = false;
        }
        Ok(())
    }
}

/// Returns the commit number and the [hash](CommitMarker::meta_hash) in a slot, if the slot is intact.
fn read_slot(file: &File, slot: u64) -> Option<(u64, Option<u64>)> {
    let mut record = [0; RECORD_BYTES];
    file.read_exact_at(&mut record, slot * SLOT_BYTES).ok()?;
    let (body, rest) = record.split_first_chunk::<16>()?;
    let intact = body[..8] == MAGIC && rest[..4] == crc32c::crc32c(body).to_le_bytes();
    let sequence = u64::from_le_bytes(*body.last_chunk()?);
    let hash = u64::from_le_bytes(*rest.last_chunk()?);
    intact.then_some((sequence, (hash != 0).then_some(hash ^ sequence)))
}

fn encode_position(sequence: u64, position: u64) -> [u8; POSITION_BYTES] {
    let crc = crc32c::crc32c([sequence, position].map(u64::to_le_bytes).as_flattened());
    let mut bytes = [0; POSITION_BYTES];
    bytes[..8].copy_from_slice(&position.to_le_bytes());
    bytes[8..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the engine's position in a slot, if it is intact and was written for the commit `sequence`.
fn read_position(file: &File, slot: u64, sequence: u64) -> Option<u64> {
    let mut bytes = [0; POSITION_BYTES];
    file.read_exact_at(&mut bytes, slot * SLOT_BYTES + RECORD_BYTES as u64).ok()?;
    let position = u64::from_le_bytes(*bytes.first_chunk()?);
    (bytes == encode_position(sequence, position)).then_some(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn corrupt_slot(path: &Path, slot: u64) {
        let file = OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(&[0xff; 20], slot * SLOT_BYTES).unwrap();
    }

    #[test]
    fn commit_marker_returns_last_sequence_after_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        let mut marker = CommitMarker::create(&path).unwrap();
        for sequence in 1..8 {
            marker.write(sequence).unwrap();
            let (reopened, found) = CommitMarker::open(&path).unwrap();
            assert_eq!(found, MarkerReadResult::Sequence(sequence));
            marker = reopened;
        }
    }

    #[test]
    fn engine_position_counts_only_for_its_own_commit() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        let mut marker = CommitMarker::create(&path).unwrap();
        marker.engine_position = Some(70);
        marker.write(1).unwrap();
        assert_eq!(CommitMarker::open(&path).unwrap().0.engine_position, Some(70));
        // Release 0.5.0 overwrites the record, and leaves the position behind it.
        marker.engine_position = None;
        marker.write(2).unwrap();
        let outdated = encode_position(1, 70);
        marker.file.write_all_at(&outdated, SLOT_BYTES + RECORD_BYTES as u64).unwrap();
        let (reopened, found) = CommitMarker::open(&path).unwrap();
        assert_eq!((found, reopened.engine_position), (MarkerReadResult::Sequence(2), None));
    }

    #[test]
    fn commit_marker_survives_one_torn_slot() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("mark");
        let mut marker = CommitMarker::create(&path).unwrap();
        marker.write(1).unwrap();
        marker.write(2).unwrap();
        corrupt_slot(&path, 1);
        let (mut marker, found) = CommitMarker::open(&path).unwrap();
        assert_eq!(found, MarkerReadResult::Sequence(1));
        marker.write(3).unwrap();
        assert_eq!(read_slot(&marker.file, 0), Some((1, None)), "the good slot was overwritten");
        corrupt_slot(&path, 0);
        corrupt_slot(&path, 1);
        assert_eq!(CommitMarker::open(&path).unwrap().1, MarkerReadResult::Corrupt);
    }
}
