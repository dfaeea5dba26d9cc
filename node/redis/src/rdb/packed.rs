//! The three ways in which a snapshot packs the elements of a small collection into one string.

use bytes::{Buf as _, Bytes};

use super::input::RdbError;

/// The last byte of a ziplist or listpack.
const END: u8 = 0xff;

/// A way to pack elements.
#[derive(Clone, Copy, Debug)]
pub(super) enum Packing {
    /// Strings and integers, up to Redis 6.
    Ziplist,
    /// Strings and integers, from Redis 7 on.
    Listpack,
    /// Integers of one width.
    Intset,
}

impl Packing {
    const fn invalid(self) -> RdbError {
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
        let (count, width) = self.header(&mut packed).ok_or_else(|| self.invalid())?;
        let mut found = 0;
        while !packed.is_empty() {
            let mut group = [const { Bytes::new() }; N];
            for element in &mut group {
                let next = match self {
                    Self::Ziplist => ziplist_element(&mut packed),
                    Self::Listpack => listpack_element(&mut packed),
                    Self::Intset => integer(&mut packed, width),
                };
                *element = next.ok_or_else(|| self.invalid())?;
            }
            found += N;
            each(group)?;
        }
        if count.is_some_and(|count| count != found) {
            return Err(self.invalid());
        }
        Ok(())
    }

    /// Strips the header and terminator. Returns the element count if known, and an intset's integer width.
    fn header(self, packed: &mut Bytes) -> Option<(Option<usize>, usize)> {
        let length = packed.len();
        let first = size(packed, 4)?;
        match self {
            Self::Intset if matches!(first, 2 | 4 | 8) => {
                return Some((Some(size(packed, 4)?), first));
            }
            Self::Ziplist if first == length => drop(take(packed, 4)?),
            Self::Listpack if first == length => {}
            Self::Intset | Self::Ziplist | Self::Listpack => return None,
        }
        // A count of 0xffff means that the real count does not fit into 16 bits.
        let count = Some(size(packed, 2)?).filter(|count| *count != 0xffff);
        packed.truncate(packed.strip_suffix(&[END])?.len());
        Some((count, 0))
    }
}

fn take(packed: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= packed.len()).then(|| packed.split_to(length))
}

fn size(packed: &mut Bytes, width: usize) -> Option<usize> {
    packed.try_get_uint_le(width).ok()?.try_into().ok()
}

fn integer(packed: &mut Bytes, width: usize) -> Option<Bytes> {
    let unused = 64 - 8 * width;
    let bits = packed.try_get_uint_le(width).ok()? << unused;
    Some(decimal(bits.cast_signed() >> unused))
}

fn decimal(number: i64) -> Bytes {
    number.to_string().into()
}

fn ziplist_element(packed: &mut Bytes) -> Option<Bytes> {
    // An element begins with the length of the one before it, in one byte or five.
    if packed.try_get_u8().ok()? == 0xfe {
        take(packed, 4)?;
    }
    let first = packed.try_get_u8().ok()?;
    let length = match first {
        0..0x40 => first.into(),
        0x40..0x80 => (usize::from(first & 0x3f) << 8) + size(packed, 1)?,
        0x80 => packed.try_get_u32().ok()?.try_into().ok()?,
        0xfe => return integer(packed, 1),
        0xc0 => return integer(packed, 2),
        0xf0 => return integer(packed, 3),
        0xd0 => return integer(packed, 4),
        0xe0 => return integer(packed, 8),
        0xf1..=0xfd => return Some(decimal((first - 0xf1).into())),
        _ => return None,
    };
    take(packed, length)
}

fn listpack_element(packed: &mut Bytes) -> Option<Bytes> {
    let before = packed.len();
    let first = packed.try_get_u8().ok()?;
    let element = match first {
        0..0x80 => decimal(first.into()),
        0x80..0xc0 => take(packed, (first & 0x3f).into())?,
        0xc0..0xe0 => {
            // The shifts sign-extend the 13-bit integer.
            let bits = i16::from_be_bytes([first, packed.try_get_u8().ok()?]);
            decimal(((bits << 3) >> 3).into())
        }
        0xe0..0xf0 => {
            let length = (usize::from(first & 0x0f) << 8) + size(packed, 1)?;
            take(packed, length)?
        }
        0xf0 => size(packed, 4).and_then(|length| take(packed, length))?,
        0xf1 => integer(packed, 2)?,
        0xf2 => integer(packed, 3)?,
        0xf3 => integer(packed, 4)?,
        0xf4 => integer(packed, 8)?,
        _ => return None,
    };
    // Skip the element's trailing length, which has seven bits per byte. Redis adds a leading zero byte to
    // some lengths that fill their bytes exactly.
    let width = (before - packed.len()).ilog2() as usize / 7 + 1;
    let padding = usize::from(packed.first() == Some(&0));
    take(packed, padding + width)?;
    Some(element)
}
