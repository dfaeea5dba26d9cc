//! The header, the entries and the end of a snapshot.

use std::io::BufRead;

use bytes::Bytes;

use super::{
    input::{Damage, Input, SnapshotError},
    values::{Dialect, Element, ValueReader, skip_module},
};

/// The version that Redis 5 and 6 write. Later versions only add types, so there is no upper limit.
const VERSION_MIN: u32 = 9;
const HEADER_BYTES: usize = 9;
/// The length of the hexadecimal mark that `redis-cli --rdb -` prints after a snapshot.
const MARK_BYTES: usize = 40;

// The first bytes of the entries that are not keys.
const SLOT_SIZES: u8 = 0xf4;
const FUNCTIONS: u8 = 0xf5;
const MODULE_DATA: u8 = 0xf7;
const IDLE_TIME: u8 = 0xf8;
const FREQUENCY: u8 = 0xf9;
const PROPERTY: u8 = 0xfa;
const DATABASE_SIZES: u8 = 0xfb;
const EXPIRY: u8 = 0xfc;
const DATABASE: u8 = 0xfe;
const END: u8 = 0xff;
/// No key has a type above this one.
const KEY_TYPE_MAX: u8 = 0x7f;

/// Whether the bytes begin with the header of a snapshot.
pub fn is_snapshot(begin: &[u8]) -> bool {
    begin.first_chunk().copied().and_then(header).is_some()
}

fn header(bytes: [u8; HEADER_BYTES]) -> Option<(Dialect, u32)> {
    let (dialect, digits) = match bytes.strip_prefix(b"REDIS") {
        Some(digits) => (Dialect::Redis, digits),
        None => (Dialect::Valkey, bytes.strip_prefix(b"VALKEY")?),
    };
    Some((dialect, str::from_utf8(digits).ok()?.parse().ok()?))
}

/// Something that a snapshot contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotEntry {
    /// A key. Its value follows.
    Key(SnapshotKey),
    /// A library of functions, by its name.
    Functions(Bytes),
    /// What a module keeps beside the keys, by its name.
    ModuleData(Bytes),
}

/// A key of a snapshot, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotKey {
    /// The number of the key's database.
    pub database: u16,
    /// The key. It is empty if it has many megabytes.
    pub name: Bytes,
    /// When the key expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

/// Reads the entries of a snapshot in order.
pub struct SnapshotReader<R> {
    input: Input<R>,
    dialect: Dialect,
    database: u16,
    /// The type of the last key's value, until the value has been read.
    unread: Option<u8>,
    is_verified: bool,
    is_of_one_shard: bool,
}

impl<R: BufRead> SnapshotReader<R> {
    /// Reads the header.
    pub fn new(source: R) -> Result<Self, SnapshotError> {
        let mut input = Input::new(source);
        let dialect = input.array().and_then(|bytes| match header(bytes) {
            Some((dialect, VERSION_MIN..)) => Ok(dialect),
            Some((_, version)) => Err(Damage::Old(version)),
            None => Err(Damage::Header),
        });
        Ok(Self {
            dialect: dialect.map_err(|damage| input.error(damage))?,
            input,
            database: 0,
            unread: None,
            is_verified: false,
            is_of_one_shard: false,
        })
    }

    /// Returns the next entry. If the value of the last key was not asked for, it is checked and dropped.
    /// `None` means that the snapshot has ended as it should; do not call again then, nor after an error.
    pub fn next_entry(&mut self) -> Result<Option<SnapshotEntry>, SnapshotError> {
        self.elements(&mut drop)?;
        self.entry().map_err(|damage| self.input.error(damage))
    }

    /// Whether the snapshot has ended with a checksum that matches. A server may be set to write none.
    pub const fn is_verified(&self) -> bool {
        self.is_verified
    }

    /// Whether the entries so far show a node of a Redis Cluster. Redis before 7.4 leaves no such sign.
    pub const fn is_of_one_shard(&self) -> bool {
        self.is_of_one_shard
    }

    /// Passes the elements of the last key's value to `each`.
    pub(super) fn elements(&mut self, each: &mut dyn FnMut(Element)) -> Result<(), SnapshotError> {
        let Some(kind) = self.unread.take() else {
            return Ok(());
        };
        let input = &mut self.input;
        let read = ValueReader { input, each }.read(kind, self.dialect);
        read.map_err(|damage| self.input.error(damage))
    }

    fn entry(&mut self) -> Result<Option<SnapshotEntry>, Damage> {
        let input = &mut self.input;
        let mut expires_at_ms = None;
        let entry = loop {
            match input.byte()? {
                END => return self.end().map(|()| None),
                DATABASE => {
                    let number = input.number()?.try_into();
                    self.database =
                        number.map_err(|_| Damage::Invalid("the number of a database"))?;
                }
                EXPIRY => expires_at_ms = Some(input.time_ms()?.unwrap_or(0)),
                IDLE_TIME => input.skip_numbers(1)?,
                DATABASE_SIZES => input.skip_numbers(2)?,
                SLOT_SIZES => {
                    self.is_of_one_shard = true;
                    input.skip_numbers(3)?;
                }
                FREQUENCY => input.skip(1)?,
                PROPERTY => {
                    let name = input.string()?.unwrap_or_default();
                    let value = input.string()?.unwrap_or_default();
                    if name == "aof-base" && value != "0" {
                        return Err(Damage::AppendOnlyBase);
                    }
                    self.is_of_one_shard |= name == "slot-info";
                }
                MODULE_DATA => break SnapshotEntry::ModuleData(skip_module(input)?),
                FUNCTIONS => {
                    let code = input.string()?.unwrap_or_default();
                    break SnapshotEntry::Functions(library_name(&code));
                }
                kind @ ..=KEY_TYPE_MAX => {
                    self.unread = Some(kind);
                    break SnapshotEntry::Key(SnapshotKey {
                        database: self.database,
                        name: input.string()?.unwrap_or_default(),
                        expires_at_ms,
                    });
                }
                kind => return Err(Damage::UnknownType(kind)),
            }
        };
        Ok(Some(entry))
    }

    fn end(&mut self) -> Result<(), Damage> {
        let computed = self.input.checksum();
        match u64::from_le_bytes(self.input.array()?) {
            0 => {}
            stored if stored == computed => self.is_verified = true,
            _ => return Err(Damage::Checksum),
        }
        if self.input.is_at_end()? {
            return Ok(());
        }
        // An append-only file begins with a snapshot. To ignore the rest would lose its newest writes.
        let mark = self.input.array::<MARK_BYTES>();
        if mark.is_ok_and(|mark| mark.iter().all(u8::is_ascii_hexdigit))
            && self.input.is_at_end()?
        {
            return Ok(());
        }
        Err(Damage::Trailing)
    }
}

/// Returns the name in the first line of a library, which is like `#!lua name=tools`.
fn library_name(code: &[u8]) -> Bytes {
    let mut words = code.split(u8::is_ascii_whitespace);
    let name = words.find_map(|word| word.strip_prefix(b"name="));
    Bytes::copy_from_slice(name.unwrap_or_default())
}
