//! The three ways in which a snapshot packs the elements of a small collection into one string.

use bytes::{Buf as _, Bytes};

use super::primitives::RdbError;

/// The last byte of a ziplist or listpack.
const END_MARKER: u8 = 0xff;

/// A way to pack elements.
#[derive(Clone, Copy, Debug)]
pub(super) enum PackedEncoding {
    /// Strings and integers, up to Redis 6.
    Ziplist,
    /// Strings and integers, from Redis 7 on.
    Listpack,
    /// Integers of one width.
    Intset,
}

impl PackedEncoding {
    const fn invalid_encoding_error(self) -> RdbError {
        RdbError::Invalid(match self {
            Self::Ziplist => "a ziplist",
            Self::Listpack => "a listpack",
            Self::Intset => "an intset",
        })
    }

    /// Passes the elements of `packed` to `each`, in groups of `N`. Integers become decimal text.
    pub(super) fn unpack<const N: usize>(
        self,
        mut packed: Bytes,
        mut each: impl FnMut([Bytes; N]) -> Result<(), RdbError>,
    ) -> Result<(), RdbError> {
        let (count, width) =
            self.strip_header(&mut packed).ok_or_else(|| self.invalid_encoding_error())?;
        let mut found = 0;
        while !packed.is_empty() {
            let mut group = [const { Bytes::new() }; N];
            for element in &mut group {
                let next = match self {
                    Self::Ziplist => read_ziplist_element(&mut packed),
                    Self::Listpack => read_listpack_element(&mut packed),
                    Self::Intset => read_integer_as_text(&mut packed, width),
                };
                *element = next.ok_or_else(|| self.invalid_encoding_error())?;
            }
            found += N;
            each(group)?;
        }
        if count.is_some_and(|count| count != found) {
            return Err(self.invalid_encoding_error());
        }
        Ok(())
    }

    /// Strips the header and terminator. Returns the element count if known, and an intset's integer width.
    fn strip_header(self, packed: &mut Bytes) -> Option<(Option<usize>, usize)> {
        let length = packed.len();
        let first = read_length(packed, 4)?;
        match self {
            Self::Intset if matches!(first, 2 | 4 | 8) => {
                return Some((Some(read_length(packed, 4)?), first));
            }
            Self::Ziplist if first == length => drop(take_bytes(packed, 4)?),
            Self::Listpack if first == length => {}
            Self::Intset | Self::Ziplist | Self::Listpack => return None,
        }
        // A count of 0xffff means that the real count does not fit into 16 bits.
        let count = Some(read_length(packed, 2)?).filter(|count| *count != 0xffff);
        packed.truncate(packed.strip_suffix(&[END_MARKER])?.len());
        Some((count, 0))
    }
}

fn take_bytes(packed: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= packed.len()).then(|| packed.split_to(length))
}

fn read_length(packed: &mut Bytes, width: usize) -> Option<usize> {
    packed.try_get_uint_le(width).ok()?.try_into().ok()
}

fn read_integer_as_text(packed: &mut Bytes, width: usize) -> Option<Bytes> {
    let unused = 64 - 8 * width;
    let bits = packed.try_get_uint_le(width).ok()? << unused;
    Some(to_decimal_text(bits.cast_signed() >> unused))
}

fn to_decimal_text(number: i64) -> Bytes {
    number.to_string().into()
}

fn read_ziplist_element(packed: &mut Bytes) -> Option<Bytes> {
    // An element begins with the length of the one before it, in one byte or five.
    if packed.try_get_u8().ok()? == 0xfe {
        take_bytes(packed, 4)?;
    }
    let first = packed.try_get_u8().ok()?;
    let length = match first {
        0..0x40 => first.into(),
        0x40..0x80 => (usize::from(first & 0x3f) << 8) + read_length(packed, 1)?,
        0x80 => packed.try_get_u32().ok()?.try_into().ok()?,
        0xfe => return read_integer_as_text(packed, 1),
        0xc0 => return read_integer_as_text(packed, 2),
        0xf0 => return read_integer_as_text(packed, 3),
        0xd0 => return read_integer_as_text(packed, 4),
        0xe0 => return read_integer_as_text(packed, 8),
        0xf1..=0xfd => return Some(to_decimal_text((first - 0xf1).into())),
        _ => return None,
    };
    take_bytes(packed, length)
}

fn read_listpack_element(packed: &mut Bytes) -> Option<Bytes> {
    let before = packed.len();
    let first = packed.try_get_u8().ok()?;
    let element = match first {
        0..0x80 => to_decimal_text(first.into()),
        0x80..0xc0 => take_bytes(packed, (first & 0x3f).into())?,
        0xc0..0xe0 => {
            // The shifts sign-extend the 13-bit integer.
            let bits = i16::from_be_bytes([first, packed.try_get_u8().ok()?]);
            to_decimal_text(((bits << 3) >> 3).into())
        }
        0xe0..0xf0 => {
            let length = (usize::from(first & 0x0f) << 8) + read_length(packed, 1)?;
            take_bytes(packed, length)?
        }
        0xf0 => read_length(packed, 4).and_then(|length| take_bytes(packed, length))?,
        0xf1 => read_integer_as_text(packed, 2)?,
        0xf2 => read_integer_as_text(packed, 3)?,
        0xf3 => read_integer_as_text(packed, 4)?,
        0xf4 => read_integer_as_text(packed, 8)?,
        _ => return None,
    };
    // Skip the element's trailing length, which has seven bits per byte. Redis adds a leading zero byte to
    // some lengths that fill their bytes exactly.
    let width = (before - packed.len()).ilog2() as usize / 7 + 1;
    let padding = usize::from(packed.first() == Some(&0));
    take_bytes(packed, padding + width)?;
    Some(element)
}
