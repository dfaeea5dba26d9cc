//! The compact encoding of version vectors and numbers, shared by records and contexts.
//!
//! Numbers are little-endian base-128 varints in their shortest form, and sets are strictly ascending. The
//! encoding is therefore canonical, and the reader rejects non-canonical input. It never panics, and its
//! allocations are proportional to the size of the input.

use bytes::{BufMut, BytesMut};
use quorate_ring::NodeUuid;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

use super::{dot::Actor, version_vector::VersionVector};

/// Decoding error: the bytes are not a valid encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Malformed;

/// Appends a varint.
#[inline]
pub(crate) fn put_varint(out: &mut BytesMut, mut value: u64) {
    while 0x80 <= value {
        #[expect(clippy::cast_possible_truncation, reason = "the low seven bits are wanted")]
        out.extend_from_slice(&[value as u8 | 0x80]);
        value >>= 7;
    }
    #[expect(clippy::cast_possible_truncation, reason = "less than 0x80 is left")]
    out.extend_from_slice(&[value as u8]);
}

/// Appends a signed number as a varint, with the sign in its lowest bit.
pub(crate) fn put_signed_varint(out: &mut BytesMut, value: i64) {
    put_varint(out, (value << 1 ^ value >> 63).cast_unsigned());
}

/// Appends a count as a varint.
pub(crate) fn put_count(out: &mut BytesMut, count: usize) {
    put_varint(out, u64::try_from(count).expect("counts fit 64 bits"));
}

/// The minimum size of an encoded actor.
pub(crate) const ACTOR_BYTES: usize = 16 + 1;

pub(crate) fn put_actor(out: &mut BytesMut, actor: Actor) {
    out.put_u128(actor.uuid.get());
    put_varint(out, actor.epoch);
}

/// Appends a version vector to `out`, grouped by node UUID: the UUID, then its delta-encoded epochs, each
/// with its counter.
pub fn put_version_vector(out: &mut BytesMut, vector: &VersionVector) {
    let groups = || vector.entries().chunk_by(|a, b| a.0.uuid == b.0.uuid);
    put_count(out, groups().count());
    for group in groups() {
        out.put_u128(group[0].0.uuid.get());
        put_count(out, group.len());
        let mut before = 0;
        for (actor, n) in group {
            put_varint(out, actor.epoch - before);
            put_varint(out, *n);
            before = actor.epoch;
        }
    }
}

/// Returns the number of bytes that [`put_varint`] appends.
pub(crate) const fn varint_size(value: u64) -> usize {
    (value | 1).ilog2() as usize / 7 + 1
}

/// Returns the number of bytes that [`put_version_vector`] appends.
pub(crate) fn exact_vector_size(vector: &VersionVector) -> usize {
    let groups = || vector.entries().chunk_by(|a, b| a.0.uuid == b.0.uuid);
    let mut bytes = varint_size(groups().count() as u64);
    for group in groups() {
        bytes += size_of::<u128>() + varint_size(group.len() as u64);
        let mut before = 0;
        for (actor, n) in group {
            bytes += varint_size(actor.epoch - before) + varint_size(*n);
            before = actor.epoch;
        }
    }
    bytes
}

/// Serializes a version vector for messages between nodes, as a byte string in the compact encoding.
impl Serialize for VersionVector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = BytesMut::with_capacity(estimated_vector_size(self));
        put_version_vector(&mut out, self);
        serializer.serialize_bytes(&out)
    }
}

impl<'de> Deserialize<'de> for VersionVector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut reader = Reader::new(Deserialize::deserialize(deserializer)?);
        let vector = reader.read_version_vector();
        let vector = vector.and_then(|vector| reader.expect_end().map(|()| vector));
        vector.map_err(|Malformed| D::Error::custom("a malformed version vector"))
    }
}

/// Returns the approximate encoded size of a version vector, in bytes.
pub(crate) fn estimated_vector_size(vector: &VersionVector) -> usize {
    2 + vector.len() * (16 + 1 + 3 + 3)
}

/// Reads values from the front of a slice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a> {
    unread: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) const fn new(unread: &'a [u8]) -> Self {
        Self { unread }
    }

    pub(crate) fn read_array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (head, tail) = self.unread.split_first_chunk().ok_or(Malformed)?;
        self.unread = tail;
        Ok(*head)
    }

    pub(crate) fn read_slice(&mut self, count: usize) -> Result<&'a [u8], Malformed> {
        let (head, tail) = self.unread.split_at_checked(count).ok_or(Malformed)?;
        self.unread = tail;
        Ok(head)
    }

    pub(crate) fn read_byte(&mut self) -> Result<u8, Malformed> {
        Ok(self.read_array::<1>()?[0])
    }

    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call costs more than the fast paths")]
    pub(crate) fn read_varint(&mut self) -> Result<u64, Malformed> {
        // Fast paths for one and two bytes. Nearly all varints have one byte; the ages of recent
        // operations on a frequently written key have two.
        let (value, rest) = match *self.unread {
            [low @ 0..0x80, ref rest @ ..] => (u64::from(low), rest),
            [low, high @ 1..0x80, ref rest @ ..] => {
                (u64::from(low & 0x7f) | (u64::from(high) << 7), rest)
            }
            _ => return self.read_long_varint(),
        };
        self.unread = rest;
        Ok(value)
    }

    pub(crate) fn read_signed_varint(&mut self) -> Result<i64, Malformed> {
        let bits = self.read_varint()?;
        Ok((bits >> 1).cast_signed() ^ -(bits & 1).cast_signed())
    }

    #[inline(never)]
    fn read_long_varint(&mut self) -> Result<u64, Malformed> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28, 35, 42, 49, 56, 63] {
            let byte = self.read_byte()?;
            let bits = u64::from(byte & 0x7f);
            // The tenth byte holds only one bit. The last byte may be zero only if it is also the
            // first.
            let fits = shift < 63 || bits < 2;
            value |= bits << shift;
            if byte < 0x80 {
                let shortest = shift == 0 || bits != 0;
                return (fits && shortest).then_some(value).ok_or(Malformed);
            }
        }
        Err(Malformed)
    }

    /// Reads the length of a list whose items take at least `item_bytes_min` bytes. Fails if the remaining
    /// input is too short for that many items.
    pub(crate) fn read_count(&mut self, item_bytes_min: usize) -> Result<usize, Malformed> {
        let count = usize::try_from(self.read_varint()?).map_err(|_| Malformed)?;
        let fits = count <= self.unread.len() / item_bytes_min;
        fits.then_some(count).ok_or(Malformed)
    }

    pub(crate) fn read_actor(&mut self) -> Result<Actor, Malformed> {
        let uuid = NodeUuid::new(u128::from_be_bytes(self.read_array()?));
        let epoch = self.read_varint()?;
        Ok(Actor { uuid, epoch })
    }

    pub(crate) fn read_version_vector(&mut self) -> Result<VersionVector, Malformed> {
        let groups = self.read_count(19)?;
        let mut entries = Vec::with_capacity(groups);
        for _ in 0..groups {
            let uuid = NodeUuid::new(u128::from_be_bytes(self.read_array()?));
            if entries.last().is_some_and(|(last, _): &(Actor, u64)| uuid <= last.uuid) {
                return Err(Malformed);
            }
            let mut epoch = 0_u64;
            let epochs = self.read_count(2)?;
            if epochs == 0 {
                return Err(Malformed);
            }
            for index in 0..epochs {
                let step = self.read_varint()?;
                if step == 0 && index > 0 {
                    return Err(Malformed);
                }
                epoch = epoch.checked_add(step).ok_or(Malformed)?;
                entries.push((Actor { uuid, epoch }, self.read_varint()?));
            }
        }
        VersionVector::from_sorted(entries).ok_or(Malformed)
    }

    /// Returns the number of bytes that have not been read.
    pub(crate) const fn remaining(&self) -> usize {
        self.unread.len()
    }

    /// Succeeds if the whole input was read.
    pub(crate) const fn expect_end(&self) -> Result<(), Malformed> {
        if self.unread.is_empty() { Ok(()) } else { Err(Malformed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn varint_fast_path_matches_slow_path() {
        for bytes in (0..=u16::MAX).map(u16::to_le_bytes) {
            let mut short = Reader::new(&bytes);
            let mut long = Reader::new(&bytes);
            assert_eq!(short.read_varint(), long.read_long_varint());
            assert_eq!(short.unread, long.unread);
        }
    }
}
