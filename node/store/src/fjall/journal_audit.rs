//! Checks the engine's journals for lost commits, before the engine itself reads them.
//!
//! The engine (fjall 3.1) replays a journal up to the first thing that it does not understand, and
//! silently drops the rest. If the last batch is torn in certain ways, it fails to open, or
//! panics; and a power cut can do this to many nodes simultaneously. So this module reads the journals
//! first. Every batch carries the number of its commit:
//!
//! - If a number is missing, or a batch is broken in any but the newest journal, there is a *hole*:
//!   acknowledged commits are lost although later ones exist.
//! - If a batch in the newest journal is broken, that journal has to be cut there. The commit marker then
//!   tells whether anything acknowledged was lost.
//! - The last number in the journals is the one that the engine must report once it is open.
//!
//! The format is that of the pinned version of the engine. A test reads what the engine really
//! writes.
#![expect(clippy::disallowed_types, reason = "adapters of the real disk may touch files")]

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use xxhash_rust::xxh3::Xxh3;

use crate::disk::deleted_wal_detector::numbered_files;

const BATCH_TRAILER_MAGIC: [u8; 4] = *b"FJL\x03";
const TAG_BATCH_START: u8 = 1;
const TAG_BATCH_ITEM: u8 = 2;
const TAG_BATCH_END: u8 = 3;
/// Size of a journal item's header: tag, kind, compression, keyspace, and the lengths of key, value and
/// stored value.
const ITEM_HEADER_BYTES: usize = 1 + 1 + 1 + 8 + 2 + 4 + 4;

/// The keys that the check of the journals looks for in each batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitMetadataKeys<'a> {
    /// The key whose value is the number of the commit.
    pub(super) sequence: &'a [u8],
    /// A batch that writes this key may skip commit numbers: it records a loss that is already known.
    pub(super) data_loss: &'a [u8],
}

/// The result of checking the journals for lost commits.
#[derive(Debug, Default)]
pub(super) struct JournalAuditResult {
    /// Set, with the reason, if commits are missing although later ones exist.
    pub(super) missing_commits: Option<String>,
    /// The newest journal has to be cut here before the engine can open safely.
    pub(super) torn_tail: Option<TornTail>,
    /// The number of the last commit in the journals; none if all commits have been flushed to SSTables.
    pub(super) last_commit: Option<u64>,
}

/// The torn end of the newest journal.
#[derive(Debug)]
pub(super) struct TornTail {
    /// The path of the journal file.
    pub(super) path: PathBuf,
    /// The byte offset in the journal at which the last intact batch ends.
    pub(super) intact_bytes: u64,
    /// Whether a complete batch follows the broken place, so that more than an interrupted write is
    /// lost.
    pub(super) has_later_batch: bool,
    /// What is wrong with the first broken batch.
    pub(super) reason: &'static str,
}

/// Reads every journal in `engine`.
pub(super) fn audit(engine: &Path, keys: CommitMetadataKeys<'_>) -> io::Result<JournalAuditResult> {
    let mut audit = JournalAuditResult::default();
    let journals = list_journal_files(engine)?;
    for (index, path) in journals.iter().enumerate() {
        let summary = JournalReader::new(path, keys)?.scan_journal(audit.last_commit)?;
        audit.last_commit = summary.last_commit;
        audit.missing_commits = audit.missing_commits.or(summary.missing_commits);
        let Some(reason) = summary.error else {
            continue;
        };
        if index + 1 < journals.len() {
            let at = summary.intact_bytes;
            audit
                .missing_commits
                .get_or_insert_with(|| format!("sealed journal, byte {at}: {reason}"));
        } else {
            let has_later_batch = has_batch_end_after(path, summary.intact_bytes)?;
            let intact_bytes = summary.intact_bytes;
            audit.torn_tail =
                Some(TornTail { path: path.clone(), intact_bytes, has_later_batch, reason });
        }
    }
    Ok(audit)
}

impl TornTail {
    /// Copies the torn end to the new file `copy`.
    pub(super) fn save_torn_tail(&self, copy: &Path) -> io::Result<()> {
        let mut journal = File::open(&self.path)?;
        journal.seek(SeekFrom::Start(self.intact_bytes))?;
        let mut saved = OpenOptions::new().write(true).create_new(true).open(copy)?;
        io::copy(&mut journal, &mut saved)?;
        saved.sync_all()
    }

    /// Cuts the torn end off the journal.
    pub(super) fn truncate_torn_tail(&self) -> io::Result<()> {
        let journal = OpenOptions::new().write(true).open(&self.path)?;
        journal.set_len(self.intact_bytes)?;
        journal.sync_all()
    }
}

/// Leaves one empty journal in `engine`. The database must be closed, with all its commits in SSTables.
pub(super) fn erase_journals(engine: &Path) -> io::Result<()> {
    let journals = list_journal_files(engine)?;
    let Some((newest, sealed)) = journals.split_last() else {
        return Ok(());
    };
    sealed.iter().try_for_each(fs::remove_file)?;
    // If a power cut brought a sealed journal back, the commits of the newest one would count as lost.
    File::open(engine)?.sync_all()?;
    File::create(newest)?.sync_all()
}

/// The journals, oldest first.
fn list_journal_files(engine: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(numbered_files(engine, "jnl")?.into_iter().map(|(_, path)| path).collect())
}

/// One pass over one journal.
struct JournalReader<'a> {
    reader: BufReader<File>,
    keys: CommitMetadataKeys<'a>,
    offset: u64,
    len: u64,
    item: Vec<u8>,
}

#[derive(Debug, Default)]
struct JournalSummary {
    intact_bytes: u64,
    last_commit: Option<u64>,
    missing_commits: Option<String>,
    error: Option<&'static str>,
}

#[derive(Debug, Default)]
struct JournalBatch {
    sequence: Option<u64>,
    records_loss: bool,
}

impl<'a> JournalReader<'a> {
    fn new(path: &Path, keys: CommitMetadataKeys<'a>) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        let reader = BufReader::with_capacity(256 * 1024, file);
        Ok(Self { reader, keys, offset: 0, len, item: Vec::new() })
    }

    fn scan_journal(mut self, last: Option<u64>) -> io::Result<JournalSummary> {
        let mut summary = JournalSummary { last_commit: last, ..JournalSummary::default() };
        while self.offset < self.len {
            match self.read_batch()? {
                Ok(batch) => {
                    let expected = summary.last_commit.map(|last| last + 1);
                    if !batch.records_loss
                        && expected.is_some_and(|next| batch.sequence != Some(next))
                    {
                        let found = batch.sequence;
                        let hole = || format!("commit {expected:?} is missing before {found:?}");
                        summary.missing_commits.get_or_insert_with(hole);
                    }
                    summary.last_commit = batch.sequence.or(summary.last_commit);
                    summary.intact_bytes = self.offset;
                }
                // The engine allocates journals ahead, so zeros up to the end are not corruption.
                Err(_) if self.rest_is_zero(summary.intact_bytes)? => break,
                Err(reason) => {
                    summary.error = Some(reason);
                    break;
                }
            }
        }
        Ok(summary)
    }

    fn read_batch(&mut self) -> io::Result<Result<JournalBatch, &'static str>> {
        let Some([TAG_BATCH_START, count @ ..]) = self.read_array::<13>()? else {
            return Ok(Err("expected the start of a batch"));
        };
        let count = u32::from_le_bytes([count[0], count[1], count[2], count[3]]);
        let mut batch = JournalBatch::default();
        let mut hasher = Xxh3::new();
        for _ in 0..count {
            match self.read_tag()? {
                Some(TAG_BATCH_ITEM) => {}
                Some(TAG_BATCH_END) => return Ok(Err("a batch is missing items")),
                Some(_) | None => return Ok(Err("a batch is truncated")),
            }
            if !self.read_item(&mut batch)? {
                return Ok(Err("an item is truncated"));
            }
            hasher.update(&self.item);
        }
        let Some([TAG_BATCH_END, rest @ ..]) = self.read_array::<13>()? else {
            return Ok(Err("a batch has no end marker"));
        };
        if rest[8..] != BATCH_TRAILER_MAGIC {
            return Ok(Err("the end of a batch is torn"));
        }
        if rest[..8] != hasher.digest().to_le_bytes() {
            return Ok(Err("the checksum of a batch is wrong"));
        }
        Ok(Ok(batch))
    }

    /// Reads the item whose tag has just been read. Returns false if the journal ends within it.
    fn read_item(&mut self, batch: &mut JournalBatch) -> io::Result<bool> {
        self.item.clear();
        self.item.push(TAG_BATCH_ITEM);
        if !self.read_item_bytes(ITEM_HEADER_BYTES - 1)? {
            return Ok(false);
        }
        let key_bytes = usize::from(u16::from_le_bytes([self.item[11], self.item[12]]));
        let stored = [self.item[17], self.item[18], self.item[19], self.item[20]];
        let value_bytes = usize::try_from(u32::from_le_bytes(stored)).unwrap_or(usize::MAX);
        if !self.read_item_bytes(key_bytes)? || !self.read_item_bytes(value_bytes)? {
            return Ok(false);
        }
        let (key, value) = self.item[ITEM_HEADER_BYTES..].split_at(key_bytes);
        if key == self.keys.sequence {
            batch.sequence = value.try_into().ok().map(u64::from_le_bytes);
        }
        batch.records_loss |= key == self.keys.data_loss;
        Ok(true)
    }

    fn read_tag(&mut self) -> io::Result<Option<u8>> {
        Ok(self.read_array::<1>()?.map(|[tag]| tag))
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        let mut array = [0; N];
        if self.len < self.offset + N as u64 {
            return Ok(None);
        }
        self.reader.read_exact(&mut array)?;
        self.offset += N as u64;
        Ok(Some(array))
    }

    /// Appends bytes of the journal to the item. Returns false, and allocates nothing, if the
    /// journal is shorter.
    fn read_item_bytes(&mut self, bytes: usize) -> io::Result<bool> {
        let end = self.offset.saturating_add(bytes as u64);
        if self.len < end {
            return Ok(false);
        }
        let start = self.item.len();
        self.item.resize(start + bytes, 0);
        self.reader.read_exact(&mut self.item[start..])?;
        self.offset = end;
        Ok(true)
    }

    fn rest_is_zero(&mut self, from: u64) -> io::Result<bool> {
        self.reader.seek(SeekFrom::Start(from))?;
        // Comparing slices is fast even in an unoptimised build.
        let zeros = vec![0; 64 * 1024];
        let mut block = zeros.clone();
        loop {
            let bytes = self.reader.read(&mut block)?;
            if bytes == 0 {
                return Ok(true);
            }
            if block[..bytes] != zeros[..bytes] {
                return Ok(false);
            }
        }
    }
}

/// Whether any batch ends after the position `from`.
fn has_batch_end_after(path: &Path, from: u64) -> io::Result<bool> {
    let mut reader = BufReader::with_capacity(256 * 1024, File::open(path)?);
    reader.seek(SeekFrom::Start(from))?;
    let mut window = [0; BATCH_TRAILER_MAGIC.len()];
    for byte in reader.bytes() {
        window.rotate_left(1);
        window[BATCH_TRAILER_MAGIC.len() - 1] = byte?;
        if window == BATCH_TRAILER_MAGIC {
            return Ok(true);
        }
    }
    Ok(false)
}
