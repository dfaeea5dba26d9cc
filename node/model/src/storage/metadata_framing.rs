//! Frames the small records that a node stores about itself: magic, version, body, checksum.

use bytes::{BufMut as _, Bytes, BytesMut};

/// The magic bytes and format version of one kind of metadata record that a node stores.
#[derive(Debug)]
pub struct MetadataFormat {
    /// The first bytes of the record, which identify its kind.
    pub magic: [u8; 4],
    /// The version that this release reads and writes.
    pub version: u16,
}

/// Why a stored metadata record cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataDecodeError {
    /// The record is truncated, fails its checksum, or has the wrong magic bytes or an older version.
    Corrupt,
    /// A later release wrote the record, in this format version.
    NewerVersion(u16),
}

impl MetadataFormat {
    /// Encodes a metadata record: magic, version, the body that `write` appends, and a checksum.
    pub fn encode(&self, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        let mut out = BytesMut::from(&self.magic[..]);
        out.put_u16_le(self.version);
        write(&mut out);
        with_checksum(out)
    }

    /// Checks the magic, version and checksum of a metadata record, and returns its body.
    pub fn decode<'a>(&self, bytes: &'a [u8]) -> Result<&'a [u8], MetadataDecodeError> {
        let split = |bytes: &'a [u8]| {
            let (version, body) = bytes.strip_prefix(&self.magic)?.split_first_chunk()?;
            Some((u16::from_le_bytes(*version), body))
        };
        // Check the version before the checksum: a later release may use another checksum.
        match split(bytes) {
            Some((version, _)) if version > self.version => {
                Err(MetadataDecodeError::NewerVersion(version))
            }
            _ => match verify_checksum(bytes).and_then(split) {
                Some((version, body)) if version == self.version => Ok(body),
                Some(_) | None => Err(MetadataDecodeError::Corrupt),
            },
        }
    }
}

/// Appends the CRC-32C of the bytes.
pub fn with_checksum(mut out: BytesMut) -> Bytes {
    out.put_u32_le(crc32c::crc32c(&out));
    out.freeze()
}

/// Verifies the trailing CRC-32C, and returns the bytes before it. None if the checksum is wrong.
pub fn verify_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (body, crc) = bytes.split_last_chunk()?;
    (crc32c::crc32c(body).to_le_bytes() == *crc).then_some(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_decode_rejects_corruption_and_other_versions() {
        let format = |version| MetadataFormat { magic: *b"TEST", version };
        let bytes = format(2).encode(|out| out.put_slice(b"body"));
        assert_eq!(format(2).decode(&bytes), Ok(&b"body"[..]));
        assert_eq!(format(3).decode(&bytes), Err(MetadataDecodeError::Corrupt));
        assert_eq!(format(1).decode(&bytes), Err(MetadataDecodeError::NewerVersion(2)));
        for at in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[at] ^= 1;
            assert!(format(2).decode(&flipped).is_err());
            assert_eq!(format(2).decode(&bytes[..at]), Err(MetadataDecodeError::Corrupt));
        }
    }
}
