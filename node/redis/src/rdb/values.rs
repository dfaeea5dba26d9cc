//! The value of a key in a snapshot: its encodings, and its elements.

use std::io::BufRead;

use bytes::Bytes;

use super::{
    packed_encodings::PackedEncoding,
    primitives::{ChecksummingReader, RdbError},
};

/// The length of the id of a stream's entry.
const STREAM_ID_BYTES: u64 = 16;

/// The server that wrote a snapshot. Redis and Valkey interpret type codes from 22 upwards differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RdbDialect {
    /// Redis, and Valkey before version 9.
    Redis,
    Valkey,
}

/// A part of a value.
#[derive(Debug)]
pub(super) enum ValueElement {
    String(Bytes),
    /// A field of a hash, its value, and when the field expires.
    Field(Bytes, Bytes, Option<u64>),
    /// A member of a set.
    Member(Bytes),
    /// A member of a sorted set.
    ZsetMember(Bytes, f64),
    /// An element of a list.
    ListItem(Bytes),
    /// One or more elements that no bucket could store.
    TooLarge,
    /// A whole stream.
    Stream,
    /// A whole array, which is a type of Redis 8.
    Array,
    /// A whole value of a module's type.
    Module,
}

impl ValueElement {
    /// Returns the length of the element's strings.
    pub(super) fn byte_len(&self) -> usize {
        match self {
            Self::String(text)
            | Self::Member(text)
            | Self::ZsetMember(text, _)
            | Self::ListItem(text) => text.len(),
            Self::Field(name, value, _) => name.len() + value.len(),
            Self::TooLarge | Self::Stream | Self::Array | Self::Module => 0,
        }
    }
}

/// Streams the elements of one value to a callback, with only one string in memory at a time.
pub(super) struct ValueReader<'a, R> {
    pub(super) input: &'a mut ChecksummingReader<R>,
    pub(super) on_element: &'a mut dyn FnMut(ValueElement),
}

impl<R: BufRead> ValueReader<'_, R> {
    /// Reads a value whose entry began with the byte `kind`.
    pub(super) fn read(&mut self, kind: u8, dialect: RdbDialect) -> Result<(), RdbError> {
        use PackedEncoding::{Intset, Listpack, Ziplist};
        let member = |[member]: [Bytes; 1]| Ok(ValueElement::Member(member));
        let list_item = |[element]: [Bytes; 1]| Ok(ValueElement::ListItem(element));
        let field = |[name, value]: [Bytes; 2]| Ok(ValueElement::Field(name, value, None));
        let scored = |[member, score]: [Bytes; 2]| zset_member(member, parse_number(&score)?);
        match (kind, dialect) {
            (0, _) => self.read_string_element(ValueElement::String),
            (2, _) => {
                self.read_counted_sequence(|this| this.read_string_element(ValueElement::Member))
            }
            (11, _) => self.read_packed(Intset, member),
            (20, _) => self.read_packed(Listpack, member),
            (4, _) => self.read_counted_sequence(|this| this.read_hash_field(|_| Ok(None))),
            (13, _) => self.read_packed(Ziplist, field),
            (16, _) => self.read_packed(Listpack, field),
            (22, RdbDialect::Valkey) => self.read_counted_sequence(|this| {
                this.read_hash_field(ChecksummingReader::read_time_ms)
            }),
            (24, RdbDialect::Redis) => self.read_expiring_fields(),
            (25, RdbDialect::Redis) => self.read_packed_expiring_fields(),
            (5, _) => self.read_counted_sequence(Self::read_scored_member),
            (12, _) => self.read_packed(Ziplist, scored),
            (17, _) => self.read_packed(Listpack, scored),
            (14, _) => self.read_counted_sequence(|this| this.read_packed(Ziplist, list_item)),
            // Each quicklist node is either one large element or a listpack.
            (18, _) => self.read_counted_sequence(|this| match this.input.read_number()? {
                1 => this.read_string_element(ValueElement::ListItem),
                2 => this.read_packed(Listpack, list_item),
                _ => Err(RdbError::Invalid("a part of a list")),
            }),
            (15, _) => self.skip_stream(1),
            (19, _) => self.skip_stream(2),
            (21, _) => self.skip_stream(3),
            (26, RdbDialect::Redis) => self.skip_stream(4),
            (27, RdbDialect::Redis) => self.skip_stream(5),
            (28, RdbDialect::Redis) => self.skip_array(),
            (7, _) => skip_module(self.input).map(|_| (self.on_element)(ValueElement::Module)),
            _ => Err(RdbError::UnknownType(kind)),
        }
    }

    /// Reads a count, and calls `part` that many times. Each call consumes at least one byte, so a corrupt
    /// count fails at the end of the input.
    fn read_counted_sequence(
        &mut self,
        part: impl Fn(&mut Self) -> Result<(), RdbError>,
    ) -> Result<(), RdbError> {
        (0..self.input.read_number()?).try_for_each(|_| part(self))
    }

    fn emit_element(&mut self, element: Option<ValueElement>) {
        (self.on_element)(element.unwrap_or(ValueElement::TooLarge));
    }

    fn read_string_element(&mut self, element: fn(Bytes) -> ValueElement) -> Result<(), RdbError> {
        let string = self.input.read_string()?;
        self.emit_element(string.map(element));
        Ok(())
    }

    fn read_packed<const N: usize>(
        &mut self,
        packing: PackedEncoding,
        element: impl Fn([Bytes; N]) -> Result<ValueElement, RdbError>,
    ) -> Result<(), RdbError> {
        let Some(packed) = self.input.read_string()? else {
            self.emit_element(None);
            return Ok(());
        };
        packing.unpack(packed, |group| element(group).map(&mut *self.on_element))
    }

    fn read_scored_member(&mut self) -> Result<(), RdbError> {
        let member = self.input.read_string()?;
        let score = f64::from_le_bytes(self.input.read_byte_array()?);
        self.emit_element(member.map(|member| zset_member(member, score)).transpose()?);
        Ok(())
    }

    /// Reads a field and its value. `expiry` then gives the field's expiry.
    fn read_hash_field(
        &mut self,
        expiry: impl Fn(&mut ChecksummingReader<R>) -> Result<Option<u64>, RdbError>,
    ) -> Result<(), RdbError> {
        let pair = self.input.read_string()?.zip(self.input.read_string()?);
        let expires_at_ms = expiry(self.input)?;
        self.emit_element(
            pair.map(|(name, value)| ValueElement::Field(name, value, expires_at_ms)),
        );
        Ok(())
    }

    fn read_expiring_fields(&mut self) -> Result<(), RdbError> {
        let earliest = self.input.read_time_ms()?.unwrap_or(0);
        self.read_counted_sequence(|this| {
            // The expiry is stored as its offset from `earliest` plus one. Zero means no expiry.
            let later = this.input.read_number()?.checked_sub(1);
            this.read_hash_field(|_| Ok(later.map(|later| earliest.saturating_add(later))))
        })
    }

    fn read_packed_expiring_fields(&mut self) -> Result<(), RdbError> {
        self.input.read_time_ms()?;
        self.read_packed(PackedEncoding::Listpack, |[name, value, expiry]| {
            let expires_at_ms = Some(parse_number(&expiry)?).filter(|at| *at > 0);
            Ok(ValueElement::Field(name, value, expires_at_ms))
        })
    }

    /// Skips a stream. Each `revision` of the encoding adds fields to the previous one.
    fn skip_stream(&mut self, revision: u8) -> Result<(), RdbError> {
        // The blocks of entries, each with its first id; then the length, ids and counters.
        self.read_counted_sequence(|this| {
            this.input.read_string().and_then(|_| this.input.read_string()).map(drop)
        })?;
        self.input.skip_numbers(if revision >= 2 { 8 } else { 3 })?;
        self.read_counted_sequence(|this| this.skip_consumer_group(revision))?;
        if revision >= 4 {
            // The state of idempotent `XADD`: two limits, each producer's entries, and two counters.
            self.input.skip_numbers(2)?;
            self.read_counted_sequence(|this| {
                this.input.read_string()?;
                this.read_counted_sequence(|this| {
                    this.input.read_string().and_then(|_| this.input.skip_numbers(2))
                })
            })?;
            self.input.skip_numbers(2)?;
        }
        (self.on_element)(ValueElement::Stream);
        Ok(())
    }

    fn skip_consumer_group(&mut self, revision: u8) -> Result<(), RdbError> {
        let ids =
            |this: &mut Self| this.read_counted_sequence(|this| this.input.skip(STREAM_ID_BYTES));
        // The group's name and read position.
        self.input.read_string()?;
        self.input.skip_numbers(if revision >= 2 { 3 } else { 2 })?;
        // The pending entries: id, time and count of deliveries.
        self.read_counted_sequence(|this| {
            this.input.skip(STREAM_ID_BYTES + 8)?;
            this.input.skip_numbers(1)
        })?;
        // The consumers: name, one or two times, and pending entries.
        self.read_counted_sequence(|this| {
            this.input.read_string()?;
            this.input.skip(if revision >= 3 { 16 } else { 8 })?;
            ids(this)
        })?;
        // The entries that consumers have released with `XNACK`.
        if revision >= 5 { ids(self) } else { Ok(()) }
    }

    /// Skips an array: a count, perhaps a cursor, and elements with an index and a type.
    fn skip_array(&mut self) -> Result<(), RdbError> {
        let count = self.input.read_number()?;
        if self.input.read_number()? != 0 {
            self.input.read_number()?;
        }
        for _ in 0..count {
            self.input.read_number()?;
            match self.input.read_number()? {
                0 | 3 => drop(self.input.read_string()?),
                1 | 2 => self.input.skip(8)?,
                _ => return Err(RdbError::Invalid("an array")),
            }
        }
        (self.on_element)(ValueElement::Array);
        Ok(())
    }
}

/// Skips a module's data, which is a sequence of type-tagged values. Returns the module's type name.
pub(super) fn skip_module(input: &mut ChecksummingReader<impl BufRead>) -> Result<Bytes, RdbError> {
    const MODULE_NAME_ALPHABET: &[u8; 64] =
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // The id packs a name of nine 6-bit characters and a 10-bit version.
    let id = input.read_number()?;
    let name = (0..9).map(|at| MODULE_NAME_ALPHABET[((id >> (58 - 6 * at)) & 0x3f) as usize]);
    loop {
        match input.read_number()? {
            0 => return Ok(name.collect()),
            1 | 2 => input.skip_numbers(1)?,
            3 => input.skip(4)?,
            4 => input.skip(8)?,
            5 => drop(input.read_string()?),
            _ => return Err(RdbError::Invalid("the data of a module")),
        }
    }
}

fn zset_member(member: Bytes, score: f64) -> Result<ValueElement, RdbError> {
    if score.is_nan() {
        return Err(RdbError::Invalid("a score"));
    }
    Ok(ValueElement::ZsetMember(member, score))
}

fn parse_number<T: std::str::FromStr>(text: &[u8]) -> Result<T, RdbError> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
    number.ok_or(RdbError::Invalid("a score or an expiry"))
}
