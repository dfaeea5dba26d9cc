//! Parses the header, the entries and the trailer of an RDB snapshot.

use std::io::BufRead;

use bytes::Bytes;

use super::{
    primitives::{ChecksummingReader, RdbError, RdbErrorAtOffset},
    values::{RdbDialect, ValueElement, ValueReader, skip_module},
};

/// The version that Redis 5 and 6 write. Later versions only add types, so there is no upper limit.
const VERSION_MIN: u32 = 9;
const HEADER_BYTES: usize = 9;
/// The length of the hexadecimal mark that `redis-cli --rdb -` prints after a snapshot.
const EOF_MARK_BYTES: usize = 40;

// The opcodes of the entries that are not keys.
const OPCODE_SLOT_INFO: u8 = 0xf4;
const OPCODE_FUNCTION: u8 = 0xf5;
const OPCODE_MODULE_AUX: u8 = 0xf7;
const OPCODE_IDLE: u8 = 0xf8;
const OPCODE_FREQ: u8 = 0xf9;
const OPCODE_AUX: u8 = 0xfa;
const OPCODE_RESIZE_DB: u8 = 0xfb;
const OPCODE_EXPIRY_MS: u8 = 0xfc;
const OPCODE_SELECT_DB: u8 = 0xfe;
const OPCODE_EOF: u8 = 0xff;
/// Opcodes up to this value introduce a key, and give the type of its value.
const VALUE_TYPE_OPCODE_MAX: u8 = 0x7f;

/// Whether the bytes begin with the header of a snapshot.
pub fn is_snapshot(head: &[u8]) -> bool {
    head.first_chunk().copied().and_then(parse_header).is_some()
}

fn parse_header(bytes: [u8; HEADER_BYTES]) -> Option<(RdbDialect, u32)> {
    let (dialect, digits) = match bytes.strip_prefix(b"REDIS") {
        Some(digits) => (RdbDialect::Redis, digits),
        None => (RdbDialect::Valkey, bytes.strip_prefix(b"VALKEY")?),
    };
    Some((dialect, str::from_utf8(digits).ok()?.parse().ok()?))
}

/// A top-level entry of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotEntry {
    /// A key. Its value follows.
    Key(SnapshotKey),
    /// The name of a Redis function library.
    Functions(Bytes),
    /// The name of a Redis module's auxiliary data.
    ModuleData(Bytes),
}

/// A key of a snapshot, without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotKey {
    /// The number of the key's database.
    pub database: u16,
    /// The key, or empty if it exceeds the reader's string limit of several megabytes.
    pub name: Bytes,
    /// When the key expires, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
}

/// Reads the entries of a snapshot in order.
pub struct SnapshotReader<R> {
    input: ChecksummingReader<R>,
    dialect: RdbDialect,
    database: u16,
    /// The type of the last key's value, until the value has been read.
    unread_type: Option<u8>,
    is_verified: bool,
    is_cluster_shard: bool,
}

impl<R: BufRead> SnapshotReader<R> {
    /// Reads the header. Fails if it is missing, or the format is older than that of Redis 5.
    pub fn new(source: R) -> Result<Self, RdbErrorAtOffset> {
        let mut input = ChecksummingReader::new(source);
        let dialect = input.read_byte_array().and_then(|bytes| match parse_header(bytes) {
            Some((dialect, VERSION_MIN..)) => Ok(dialect),
            Some((_, version)) => Err(RdbError::OldVersion(version)),
            None => Err(RdbError::MissingHeader),
        });
        Ok(Self {
            dialect: dialect.map_err(|cause| input.error_at_offset(cause))?,
            input,
            database: 0,
            unread_type: None,
            is_verified: false,
            is_cluster_shard: false,
        })
    }

    /// Returns the next entry, after validating and skipping the previous key's value if it is still unread.
    /// Returns `None` at the end of a valid snapshot. Do not call this again after `None` or an error.
    pub fn next_entry(&mut self) -> Result<Option<SnapshotEntry>, RdbErrorAtOffset> {
        self.read_value_elements(&mut drop)?;
        self.read_entry().map_err(|cause| self.input.error_at_offset(cause))
    }

    /// Whether the snapshot ended with a matching checksum. Redis can be configured to omit the checksum.
    pub const fn is_checksum_verified(&self) -> bool {
        self.is_verified
    }

    /// Whether the entries so far identify a Redis Cluster shard. Not detectable before Redis 7.4.
    pub const fn is_cluster_shard(&self) -> bool {
        self.is_cluster_shard
    }

    /// Passes the elements of the last key's value to `each`.
    pub(super) fn read_value_elements(
        &mut self,
        each: &mut dyn FnMut(ValueElement),
    ) -> Result<(), RdbErrorAtOffset> {
        let Some(kind) = self.unread_type.take() else {
            return Ok(());
        };
        let input = &mut self.input;
        let read = ValueReader { input, on_element: each }.read(kind, self.dialect);
        read.map_err(|cause| self.input.error_at_offset(cause))
    }

    fn read_entry(&mut self) -> Result<Option<SnapshotEntry>, RdbError> {
        let input = &mut self.input;
        let mut expires_at_ms = None;
        let entry = loop {
            match input.read_byte()? {
                OPCODE_EOF => return self.read_trailer().map(|()| None),
                OPCODE_SELECT_DB => {
                    let number = input.read_number()?.try_into();
                    self.database =
                        number.map_err(|_| RdbError::Invalid("the number of a database"))?;
                }
                OPCODE_EXPIRY_MS => expires_at_ms = Some(input.read_time_ms()?.unwrap_or(0)),
                OPCODE_IDLE => input.skip_numbers(1)?,
                OPCODE_RESIZE_DB => input.skip_numbers(2)?,
                OPCODE_SLOT_INFO => {
                    self.is_cluster_shard = true;
                    input.skip_numbers(3)?;
                }
                OPCODE_FREQ => input.skip(1)?,
                OPCODE_AUX => {
                    let name = input.read_string()?.unwrap_or_default();
                    let value = input.read_string()?.unwrap_or_default();
                    if name == "aof-base" && value != "0" {
                        return Err(RdbError::AppendOnlyBase);
                    }
                    self.is_cluster_shard |= name == "slot-info";
                }
                OPCODE_MODULE_AUX => break SnapshotEntry::ModuleData(skip_module(input)?),
                OPCODE_FUNCTION => {
                    let code = input.read_string()?.unwrap_or_default();
                    break SnapshotEntry::Functions(lua_library_name(&code));
                }
                kind @ ..=VALUE_TYPE_OPCODE_MAX => {
                    self.unread_type = Some(kind);
                    break SnapshotEntry::Key(SnapshotKey {
                        database: self.database,
                        name: input.read_string()?.unwrap_or_default(),
                        expires_at_ms,
                    });
                }
                kind => return Err(RdbError::UnknownType(kind)),
            }
        };
        Ok(Some(entry))
    }

    fn read_trailer(&mut self) -> Result<(), RdbError> {
        let computed = self.input.checksum();
        match u64::from_le_bytes(self.input.read_byte_array()?) {
            0 => {}
            stored if stored == computed => self.is_verified = true,
            _ => return Err(RdbError::Checksum),
        }
        if self.input.is_at_end()? {
            return Ok(());
        }
        // Reject trailing data: it may be the commands of an append-only file, which would be lost.
        let mark = self.input.read_byte_array::<EOF_MARK_BYTES>();
        if mark.is_ok_and(|mark| mark.iter().all(u8::is_ascii_hexdigit))
            && self.input.is_at_end()?
        {
            return Ok(());
        }
        Err(RdbError::TrailingData)
    }
}

/// Returns the name in the first line of a library, which is like `#!lua name=tools`.
fn lua_library_name(code: &[u8]) -> Bytes {
    let mut words = code.split(u8::is_ascii_whitespace);
    let name = words.find_map(|word| word.strip_prefix(b"name="));
    Bytes::copy_from_slice(name.unwrap_or_default())
}
