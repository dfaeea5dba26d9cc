//! Checks the engine's journals for lost commits, before the engine itself reads them.
//!
//! The engine (fjall 3.1) replays a journal up to the first thing that it does not understand, and
//! silently drops the rest. If the last batch is torn in certain ways, it refuses to open, or
//! panics; and a power cut can do this to many nodes at once. So this module reads the journals
//! first. Every batch carries the number of its commit:
//!
//! - If a number is missing, or a batch is broken in any but the newest journal, there is a *hole*:
//!   acknowledged commits are lost although later ones exist.
//! - If a batch in the newest journal is broken, that journal has to be cut there. The mark then
//!   tells whether anything acknowledged was lost.
//! - The last number in the journals is the one that the engine must report once it is open.
//!
//! The format is that of the pinned version of the engine. A test reads what the engine really
//! writes.
#![expect(
    clippy::disallowed_types,
    reason = "adapters of the real disk may touch files"
)]

use std::{
    fs::{File, OpenOptions},
    io::{self, BufReader, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use xxhash_rust::xxh3::Xxh3;

use crate::disk::wal::numbered_files;

const TRAILER: [u8; 4] = *b"FJL\x03";
const TAG_START: u8 = 1;
const TAG_ITEM: u8 = 2;
const TAG_END: u8 = 3;
/// Size of a journal item's header: tag, kind, compression, keyspace, and the lengths of key, value and
/// stored value.
const ITEM_HEADER_BYTES: usize = 1 + 1 + 1 + 8 + 2 + 4 + 4;

/// The keys that the check of the journals looks for in each batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Keys<'a> {
    /// The key whose value is the number of the commit.
    pub(super) sequence: &'a [u8],
    /// A batch that writes this key may skip commit numbers: it records a loss that is already known.
    pub(super) skip: &'a [u8],
}

/// The result of checking the journals for lost commits.
#[derive(Debug, Default)]
pub(super) struct Audit {
    /// Set, with the reason, if commits are missing although later ones exist.
    pub(super) hole: Option<String>,
    /// The newest journal has to be cut here before the engine can open safely.
    pub(super) tail: Option<Tail>,
    /// The number of the last commit in the journals; none if all commits have been flushed to SSTables.
    pub(super) last: Option<u64>,
}

/// The torn end of the newest journal.
#[derive(Debug)]
pub(super) struct Tail {
    /// The path of the journal file.
    pub(super) path: PathBuf,
    /// The byte offset in the journal at which the last intact batch ends.
    pub(super) good_bytes: u64,
    /// Whether a complete batch follows the broken place, so that more than an interrupted write is
    /// lost.
    pub(super) worth_saving: bool,
    /// What is wrong with the first broken batch.
    pub(super) reason: &'static str,
}

/// Reads every journal in `engine`.
pub(super) fn audit(engine: &Path, keys: Keys<'_>) -> io::Result<Audit> {
    let mut audit = Audit::default();
    let journals = journals(engine)?;
    for (index, path) in journals.iter().enumerate() {
        let walk = Walk::new(path, keys)?.run(audit.last)?;
        audit.last = walk.last;
        audit.hole = audit.hole.or(walk.hole);
        let Some(reason) = walk.broken else { continue };
        if index + 1 < journals.len() {
            let at = walk.good_bytes;
            audit
                .hole
                .get_or_insert_with(|| format!("sealed journal, byte {at}: {reason}"));
        } else {
            let worth_saving = has_trailer_after(path, walk.good_bytes)?;
            let good_bytes = walk.good_bytes;
            audit.tail = Some(Tail {
                path: path.clone(),
                good_bytes,
                worth_saving,
                reason,
            });
        }
    }
    Ok(audit)
}

impl Tail {
    /// Copies the torn end to the new file `copy`.
    pub(super) fn save(&self, copy: &Path) -> io::Result<()> {
        let mut journal = File::open(&self.path)?;
        journal.seek(SeekFrom::Start(self.good_bytes))?;
        let mut saved = OpenOptions::new().write(true).create_new(true).open(copy)?;
        io::copy(&mut journal, &mut saved)?;
        saved.sync_all()
    }

    /// Cuts the torn end off the journal.
    pub(super) fn cut(&self) -> io::Result<()> {
        let journal = OpenOptions::new().write(true).open(&self.path)?;
        journal.set_len(self.good_bytes)?;
        journal.sync_all()
    }
}

/// The journals, oldest first.
fn journals(engine: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(numbered_files(engine, "jnl")?
        .into_iter()
        .map(|(_, path)| path)
        .collect())
}

/// One pass over one journal.
struct Walk<'a> {
    reader: BufReader<File>,
    keys: Keys<'a>,
    at: u64,
    len: u64,
    item: Vec<u8>,
}

#[derive(Debug, Default)]
struct Walked {
    good_bytes: u64,
    last: Option<u64>,
    hole: Option<String>,
    broken: Option<&'static str>,
}

#[derive(Debug, Default)]
struct Batch {
    sequence: Option<u64>,
    skips: bool,
}

impl<'a> Walk<'a> {
    fn new(path: &Path, keys: Keys<'a>) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        let reader = BufReader::with_capacity(256 * 1024, file);
        Ok(Self {
            reader,
            keys,
            at: 0,
            len,
            item: Vec::new(),
        })
    }

    fn run(mut self, last: Option<u64>) -> io::Result<Walked> {
        let mut walked = Walked {
            last,
            ..Walked::default()
        };
        while self.at < self.len {
            match self.batch()? {
                Ok(batch) => {
                    let expected = walked.last.map(|last| last + 1);
                    if !batch.skips && expected.is_some_and(|next| batch.sequence != Some(next)) {
                        let found = batch.sequence;
                        let hole = || format!("commit {expected:?} is missing before {found:?}");
                        walked.hole.get_or_insert_with(hole);
                    }
                    walked.last = batch.sequence.or(walked.last);
                    walked.good_bytes = self.at;
                }
                // The engine allocates journals ahead, so zeros up to the end are not damage.
                Err(_) if self.rest_is_zero(walked.good_bytes)? => break,
                Err(reason) => {
                    walked.broken = Some(reason);
                    break;
                }
            }
        }
        Ok(walked)
    }

    fn batch(&mut self) -> io::Result<Result<Batch, &'static str>> {
        let Some([TAG_START, count @ ..]) = self.array::<13>()? else {
            return Ok(Err("expected the start of a batch"));
        };
        let count = u32::from_le_bytes([count[0], count[1], count[2], count[3]]);
        let mut batch = Batch::default();
        let mut hasher = Xxh3::new();
        for _ in 0..count {
            match self.tag()? {
                Some(TAG_ITEM) => {}
                Some(TAG_END) => return Ok(Err("a batch is missing items")),
                Some(_) | None => return Ok(Err("a batch is truncated")),
            }
            if !self.item(&mut batch)? {
                return Ok(Err("an item is truncated"));
            }
            hasher.update(&self.item);
        }
        let Some([TAG_END, rest @ ..]) = self.array::<13>()? else {
            return Ok(Err("a batch has no end marker"));
        };
        if rest[8..] != TRAILER {
            return Ok(Err("the end of a batch is torn"));
        }
        if rest[..8] != hasher.digest().to_le_bytes() {
            return Ok(Err("the checksum of a batch is wrong"));
        }
        Ok(Ok(batch))
    }

    /// Reads the item whose tag has just been read. Returns false if the journal ends within it.
    fn item(&mut self, batch: &mut Batch) -> io::Result<bool> {
        self.item.clear();
        self.item.push(TAG_ITEM);
        if !self.extend(ITEM_HEADER_BYTES - 1)? {
            return Ok(false);
        }
        let key_bytes = usize::from(u16::from_le_bytes([self.item[11], self.item[12]]));
        let stored = [self.item[17], self.item[18], self.item[19], self.item[20]];
        let value_bytes = usize::try_from(u32::from_le_bytes(stored)).unwrap_or(usize::MAX);
        if !self.extend(key_bytes)? || !self.extend(value_bytes)? {
            return Ok(false);
        }
        let (key, value) = self.item[ITEM_HEADER_BYTES..].split_at(key_bytes);
        if key == self.keys.sequence {
            batch.sequence = value.try_into().ok().map(u64::from_le_bytes);
        }
        batch.skips |= key == self.keys.skip;
        Ok(true)
    }

    fn tag(&mut self) -> io::Result<Option<u8>> {
        Ok(self.array::<1>()?.map(|[tag]| tag))
    }

    fn array<const N: usize>(&mut self) -> io::Result<Option<[u8; N]>> {
        let mut array = [0; N];
        if self.len < self.at + N as u64 {
            return Ok(None);
        }
        self.reader.read_exact(&mut array)?;
        self.at += N as u64;
        Ok(Some(array))
    }

    /// Appends bytes of the journal to the item. Returns false, and allocates nothing, if the
    /// journal is shorter.
    fn extend(&mut self, bytes: usize) -> io::Result<bool> {
        let end = self.at.saturating_add(bytes as u64);
        if self.len < end {
            return Ok(false);
        }
        let start = self.item.len();
        self.item.resize(start + bytes, 0);
        self.reader.read_exact(&mut self.item[start..])?;
        self.at = end;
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
fn has_trailer_after(path: &Path, from: u64) -> io::Result<bool> {
    let mut reader = BufReader::with_capacity(256 * 1024, File::open(path)?);
    reader.seek(SeekFrom::Start(from))?;
    let mut window = [0; TRAILER.len()];
    for byte in reader.bytes() {
        window.rotate_left(1);
        window[TRAILER.len() - 1] = byte?;
        if window == TRAILER {
            return Ok(true);
        }
    }
    Ok(false)
}
