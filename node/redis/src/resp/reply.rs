//! Replies, and their encoding in RESP 2 and 3.

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_wire::error::shorten;

/// Long strings are encoded in chunks of this size. The server accounts for a value or published message only
/// once, so thousands of connections must not each buffer a full copy.
const CHUNK_BYTES: usize = 32 << 10;

/// A reply to a Redis command.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// A short text, such as `OK`.
    Simple(&'static str),
    /// A simple string returned by a script. It contains no line break.
    Status(String),
    /// An error. The first word is its kind.
    Error(String),
    /// An integer.
    Integer(i64),
    /// A floating-point number. RESP2 clients get a string.
    Double(f64),
    /// A string.
    Bulk(Bytes),
    /// A null reply in place of a string.
    Nil,
    /// A null reply in place of an array.
    NilArray,
    /// An array.
    Array(Vec<Self>),
    /// Distinct elements. RESP2 clients get an array.
    Set(Vec<Self>),
    /// Key-value pairs. RESP2 clients get an array of keys and values.
    Map(Vec<(Self, Self)>),
    /// Ordered pairs. RESP2 clients get one flat array.
    Pairs(Vec<(Self, Self)>),
    /// A published message, or the confirmation of a subscription. RESP2 clients get an array.
    Push(Vec<Self>),
}

impl Reply {
    /// The reply `OK`.
    pub const OK: Self = Self::Simple("OK");

    /// Returns an error with the generic prefix `ERR`.
    #[must_use]
    pub fn error(message: &str) -> Self {
        Self::Error(format!("ERR {message}"))
    }

    /// The error for a command that lacks arguments, or has too many.
    #[must_use]
    pub fn wrong_arity_error(name: &str) -> Self {
        Self::error(&format!("wrong number of arguments for '{name}' command"))
    }

    /// True for the error of a command that may have taken effect.
    #[must_use]
    pub fn is_unknown_outcome(&self) -> bool {
        matches!(self, Self::Error(error) if error.starts_with("UNKNOWN"))
    }

    /// Returns a bulk string reply.
    #[must_use]
    pub fn bulk_text(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into())
    }

    /// Returns a count as an integer reply.
    #[must_use]
    pub fn from_count(count: usize) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }

    /// Returns the integer reply 1 for true, 0 for false.
    #[must_use]
    pub fn from_bool(yes: bool) -> Self {
        Self::Integer(i64::from(yes))
    }

    /// Returns a bulk string reply, or nil for `None`.
    #[must_use]
    pub fn bulk_or_nil(value: Option<&Bytes>) -> Self {
        value.map_or(Self::Nil, |value| Self::Bulk(value.clone()))
    }

    /// Returns the bytes of memory that the reply keeps alive. Shared strings count each time.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let inner = match self {
            Self::Simple(_) | Self::Integer(_) | Self::Double(_) | Self::Nil | Self::NilArray => 0,
            Self::Status(text) | Self::Error(text) => text.len(),
            Self::Bulk(bytes) => bytes.len(),
            Self::Array(all) | Self::Set(all) | Self::Push(all) => {
                all.iter().map(Self::memory_bytes).sum()
            }
            Self::Map(all) | Self::Pairs(all) => {
                all.iter().map(|(a, b)| a.memory_bytes() + b.memory_bytes()).sum()
            }
        };
        size_of::<Self>() + inner
    }

    /// An array of strings.
    #[must_use]
    pub fn bulk_array<'a>(items: impl IntoIterator<Item = &'a Bytes>) -> Self {
        Self::Array(items.into_iter().cloned().map(Self::Bulk).collect())
    }
}

/// Encodes a reply incrementally. A short command can request the same large value any number of times, so
/// the whole encoded reply may not fit into memory.
#[derive(Debug)]
pub struct Encoder {
    /// A stack of the parts that are not encoded yet.
    pending: Vec<Reply>,
    is_resp3: bool,
    /// The remainder of the long string that is being encoded.
    bulk_tail: Bytes,
}

impl Encoder {
    /// An encoder for version 2 or 3 of the protocol.
    #[must_use]
    pub fn new(reply: Reply, version: u8) -> Self {
        Self { bulk_tail: Bytes::new(), pending: vec![reply], is_resp3: version == 3 }
    }

    /// Encodes more of the reply into `out`, until `out` has at least `bytes`. True if the reply is complete.
    pub fn encode_next_chunk(&mut self, out: &mut BytesMut, bytes: usize) -> bool {
        while out.len() < bytes {
            if !self.bulk_tail.is_empty() {
                out.put_slice(&self.bulk_tail.split_to(self.bulk_tail.len().min(CHUNK_BYTES)));
                if self.bulk_tail.is_empty() {
                    out.put_slice(b"\r\n");
                }
            } else if let Some(part) = self.pending.pop() {
                self.write_reply_part(part, out);
            } else {
                break;
            }
        }
        self.pending.is_empty() && self.bulk_tail.is_empty()
    }

    fn write_reply_part(&mut self, part: Reply, out: &mut BytesMut) {
        let is_resp3 = self.is_resp3;
        let flat =
            |pairs: Vec<(Reply, Reply)>| pairs.into_iter().flat_map(<[_; 2]>::from).collect();
        let (prefix, count, mut items) = match part {
            Reply::Simple(text) => return write_line(out, b'+', text),
            Reply::Status(text) => return write_line(out, b'+', &text),
            Reply::Error(text) => {
                return write_line(out, b'-', &shorten(&text).replace(['\r', '\n'], " "));
            }
            Reply::Integer(number) => return write_line(out, b':', &number.to_string()),
            Reply::Double(number) if is_resp3 => {
                return write_line(out, b',', &format_double(number));
            }
            Reply::Double(number) => {
                return write_bulk_string(out, format_double(number).as_bytes());
            }
            Reply::Bulk(bytes) if bytes.len() > CHUNK_BYTES => {
                self.bulk_tail = bytes;
                return write_line(out, b'$', &self.bulk_tail.len().to_string());
            }
            Reply::Bulk(bytes) => return write_bulk_string(out, &bytes),
            Reply::Nil | Reply::NilArray if is_resp3 => return out.put_slice(b"_\r\n"),
            Reply::Nil => return out.put_slice(b"$-1\r\n"),
            Reply::NilArray => return out.put_slice(b"*-1\r\n"),
            Reply::Set(items) if is_resp3 => (b'~', items.len(), items),
            Reply::Push(items) if is_resp3 => (b'>', items.len(), items),
            Reply::Array(items) | Reply::Set(items) | Reply::Push(items) => {
                (b'*', items.len(), items)
            }
            Reply::Map(pairs) if is_resp3 => (b'%', pairs.len(), flat(pairs)),
            Reply::Pairs(pairs) if is_resp3 => {
                let nested = |(key, value)| Reply::Array(vec![key, value]);
                (b'*', pairs.len(), pairs.into_iter().map(nested).collect())
            }
            Reply::Map(pairs) | Reply::Pairs(pairs) => (b'*', pairs.len() * 2, flat(pairs)),
        };
        write_line(out, prefix, &count.to_string());
        items.reverse();
        if self.pending.is_empty() {
            // Avoid a second copy of a large array.
            self.pending = items;
        } else {
            self.pending.append(&mut items);
        }
    }
}

fn write_line(out: &mut BytesMut, prefix: u8, text: &str) {
    out.put_u8(prefix);
    out.put_slice(text.as_bytes());
    out.put_slice(b"\r\n");
}

fn write_bulk_string(out: &mut BytesMut, bytes: &[u8]) {
    write_line(out, b'$', &bytes.len().to_string());
    out.put_slice(bytes);
    out.put_slice(b"\r\n");
}

/// Formats a float as the shortest text that parses back to the same number.
pub(crate) fn format_double(number: f64) -> String {
    if number.is_infinite() {
        return if number < 0.0 { "-inf" } else { "inf" }.to_owned();
    }
    // Switch to exponent notation at the same magnitudes as Redis.
    let text = if number != 0.0 && !(1e-5..1e17).contains(&number.abs()) {
        format!("{number:e}")
    } else {
        number.to_string()
    };
    match text.split_once('e') {
        Some((digits, power)) if !power.starts_with('-') => format!("{digits}e+{power}"),
        _ if text == "-0" => "-0".to_owned(),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_string_is_encoded_in_chunks() {
        let long = "x".repeat(3 * CHUNK_BYTES + 1);
        for (version, prefix) in [(2, '*'), (3, '>')] {
            let push = Reply::Push(vec![Reply::bulk_text(long.clone()), Reply::Integer(1)]);
            let mut encoder = Encoder::new(push, version);
            let mut all = Vec::new();
            let mut is_complete = false;
            while !is_complete {
                let mut out = BytesMut::new();
                is_complete = encoder.encode_next_chunk(&mut out, 1);
                assert!(out.len() <= CHUNK_BYTES + 2);
                all.extend(out);
            }
            let expected = format!("{prefix}2\r\n${}\r\n{long}\r\n:1\r\n", long.len());
            assert!(all == expected.as_bytes());
        }
    }
}
