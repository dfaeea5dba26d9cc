//! Reads the primitive numbers and strings of an RDB file, and computes its checksum.

use std::io::{self, BufRead, ErrorKind};

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Digest, Table};
use quorate_wire::frame::VALUE_BYTES_MAX;

/// Longer strings are skipped. This exceeds the value limit, as a packed collection may shrink on import.
const STRING_BYTES_MAX: u64 = 4 * VALUE_BYTES_MAX as u64;
/// The maximum compression ratio of LZF: three bytes expand to at most 264.
const LZF_RATIO_MAX: u64 = 88;

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// Why a snapshot cannot be read, and where.
#[derive(Debug, thiserror::Error)]
#[error("{cause} (at byte {offset})")]
pub struct RdbErrorAtOffset {
    /// The kind of error.
    pub cause: RdbError,
    /// The number of bytes that had been read.
    pub offset: u64,
}

/// What is wrong with a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum RdbError {
    /// The header is missing.
    #[error("it does not begin with REDIS or VALKEY and a version")]
    MissingHeader,
    /// The format has this version, which is older than that of Redis 5.
    #[error("its version {0} is too old: load it into Redis 6 or later, and save it again")]
    OldVersion(u32),
    /// The input ends before the snapshot does.
    #[error("it is truncated")]
    Truncated,
    /// The checksum does not match.
    #[error("it is corrupt: the checksum does not match")]
    Checksum,
    /// The named part breaks the rules of the format.
    #[error("it is corrupt: {0} is invalid")]
    Invalid(&'static str),
    /// An entry has this unknown type. It cannot be skipped, because entries have no length field.
    #[error("it has an entry of the unknown type {0}, so it is corrupt or from a newer server")]
    UnknownType(u8),
    /// More data follows the checksum.
    #[error("more data follows its end, as in an append-only file")]
    TrailingData,
    /// The snapshot is the base of a multi-part append-only file, so it lacks later writes.
    #[error("it is only the base of an append-only file, and lacks the later writes")]
    AppendOnlyBase,
    /// Reading the input failed.
    #[error("{0}")]
    Io(io::Error),
}

impl From<io::Error> for RdbError {
    fn from(error: io::Error) -> Self {
        if error.kind() == ErrorKind::UnexpectedEof { Self::Truncated } else { Self::Io(error) }
    }
}

/// A reader that tracks the offset and the running checksum of a snapshot.
pub(super) struct ChecksummingReader<R> {
    source: R,
    digest: Digest<'static, u64, Table<16>>,
    offset: u64,
}

impl<R: BufRead> ChecksummingReader<R> {
    pub(super) fn new(source: R) -> Self {
        Self { source, digest: CRC.digest(), offset: 0 }
    }

    pub(super) fn checksum(&self) -> u64 {
        self.digest.clone().finalize()
    }

    pub(super) const fn error_at_offset(&self, cause: RdbError) -> RdbErrorAtOffset {
        RdbErrorAtOffset { cause, offset: self.offset }
    }

    pub(super) fn is_at_end(&mut self) -> Result<bool, RdbError> {
        Ok(self.source.fill_buf()?.is_empty())
    }

    /// Passes the next `count` bytes to `each`, in chunks.
    fn read_chunks(&mut self, mut count: u64, mut each: impl FnMut(&[u8])) -> Result<(), RdbError> {
        while count > 0 {
            let buffer = self.source.fill_buf()?;
            let length = buffer.len().min(usize::try_from(count).unwrap_or(usize::MAX));
            if length == 0 {
                return Err(RdbError::Truncated);
            }
            self.digest.update(&buffer[..length]);
            each(&buffer[..length]);
            self.source.consume(length);
            self.offset += length as u64;
            count -= length as u64;
        }
        Ok(())
    }

    pub(super) fn skip(&mut self, count: u64) -> Result<(), RdbError> {
        self.read_chunks(count, |_| {})
    }

    pub(super) fn read_byte_array<const N: usize>(&mut self) -> Result<[u8; N], RdbError> {
        let mut array = [0; N];
        let mut filled = 0;
        self.read_chunks(N as u64, |chunk| {
            array[filled..filled + chunk.len()].copy_from_slice(chunk);
            filled += chunk.len();
        })?;
        Ok(array)
    }

    pub(super) fn read_byte(&mut self) -> Result<u8, RdbError> {
        self.read_byte_array().map(|[byte]| byte)
    }

    /// Reads Unix milliseconds. `None` stands for a negative number.
    pub(super) fn read_time_ms(&mut self) -> Result<Option<u64>, RdbError> {
        Ok(u64::try_from(i64::from_le_bytes(self.read_byte_array()?)).ok())
    }

    /// Reads a length or another number, which takes 1 to 9 bytes.
    pub(super) fn read_number(&mut self) -> Result<u64, RdbError> {
        let first = self.read_byte()?;
        self.read_number_after_first_byte(first)
    }

    fn read_number_after_first_byte(&mut self, first: u8) -> Result<u64, RdbError> {
        Ok(match first {
            0..0x40 => first.into(),
            0x40..0x80 => u16::from_be_bytes([first & 0x3f, self.read_byte()?]).into(),
            0x80 => u32::from_be_bytes(self.read_byte_array()?).into(),
            0x81 => u64::from_be_bytes(self.read_byte_array()?),
            _ => return Err(RdbError::Invalid("a length")),
        })
    }

    pub(super) fn skip_numbers(&mut self, count: usize) -> Result<(), RdbError> {
        (0..count).try_for_each(|_| self.read_number().map(drop))
    }

    /// Reads a string, which may be stored as an integer or compressed. Returns `None` if the string is
    /// too long for any bucket.
    pub(super) fn read_string(&mut self) -> Result<Option<Bytes>, RdbError> {
        let integer = match self.read_byte()? {
            0xc0 => i8::from_le_bytes(self.read_byte_array()?).into(),
            0xc1 => i16::from_le_bytes(self.read_byte_array()?).into(),
            0xc2 => i32::from_le_bytes(self.read_byte_array()?),
            0xc3 => return self.read_lzf_string(),
            first => {
                let length = self.read_number_after_first_byte(first)?;
                return Ok(self.read_bytes(length)?.map(Bytes::from));
            }
        };
        Ok(Some(integer.to_string().into()))
    }

    fn read_bytes(&mut self, length: u64) -> Result<Option<Vec<u8>>, RdbError> {
        if length > STRING_BYTES_MAX {
            return self.skip(length).map(|()| None);
        }
        let mut bytes = Vec::new();
        self.read_chunks(length, |chunk| bytes.extend_from_slice(chunk))?;
        Ok(Some(bytes))
    }

    fn read_lzf_string(&mut self) -> Result<Option<Bytes>, RdbError> {
        let stored = self.read_number()?;
        let length = self.read_number()?;
        let invalid = RdbError::Invalid("a compressed string");
        // Reject an impossible ratio, so that a corrupt length is not skipped as an oversized value.
        if length > stored.saturating_mul(LZF_RATIO_MAX) {
            return Err(invalid);
        }
        let Some(stored) = self.read_bytes(stored)?.filter(|_| length <= STRING_BYTES_MAX) else {
            return Ok(None);
        };
        let string = decompress_lzf(&stored, length).ok_or(invalid)?;
        Ok(Some(string.into()))
    }
}

/// Expands LZF: runs of literal bytes, and references to earlier output. Returns `None` unless the result has
/// exactly `length` bytes.
fn decompress_lzf(mut rest: &[u8], length: u64) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    while let Some(&control) = rest.split_off_first() {
        let mut count = usize::from(control >> 5);
        let low = usize::from(control & 0x1f);
        if count == 0 {
            out.extend_from_slice(rest.split_off(..=low)?);
        } else {
            if count == 7 {
                count += usize::from(*rest.split_off_first()?);
            }
            let distance = (low << 8) + usize::from(*rest.split_off_first()?) + 1;
            let from = out.len().checked_sub(distance)?;
            // Copy byte by byte, because a back-reference may overlap its own output.
            for at in from..from + count + 2 {
                out.push(out[at]);
            }
        }
        if out.len() as u64 > length {
            return None;
        }
    }
    (out.len() as u64 == length).then_some(out)
}
