//! Contexts, cursors and operation ids, which callers keep between operations.
//!
//! A context identifies the versions of a key that a read has seen. It is opaque to clients; only nodes can
//! decode it.

use std::{
    fmt,
    hash::{Hash, Hasher},
    str::FromStr,
    sync::Arc,
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A causal context, which identifies the versions of a key that a read has seen. A write with this context
/// replaces exactly those versions. A context is valid in any process and on any node. Serde
/// writes it as its [text](Self::to_text).
///
/// The context of a typed read or put also holds on to the encoded value, so that the next
/// [typed put](crate::TypedBucket::put) can keep its unknown fields without a read. The text omits the value.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let got = client.bucket("default").get("k").await?;
/// client.bucket("default").put("k", "new").context(&got.context).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Eq)]
pub struct Context {
    bytes: Bytes,
    /// The values that the context covers, if they are at hand.
    pub(crate) values: Option<Arc<[Bytes]>>,
}

impl PartialEq for Context {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Hash for Context {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes.hash(state);
    }
}

impl Context {
    /// Wraps the bytes from [`as_bytes`](Self::as_bytes).
    #[must_use]
    pub const fn from_bytes(bytes: Bytes) -> Self {
        Self { bytes, values: None }
    }

    pub(crate) fn covering(self, values: impl IntoIterator<Item = Bytes>) -> Self {
        Self { values: Some(values.into_iter().collect()), ..self }
    }

    /// Returns the context as bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The context as text without blanks or quotes, for command lines and JSON.
    ///
    /// ```
    /// # use quorate_client::Context;
    /// let context = Context::from_text("AAEC_w")?;
    /// assert_eq!(context.to_text(), "AAEC_w");
    /// # Ok::<(), quorate_client::TextError>(())
    /// ```
    #[must_use]
    pub fn to_text(&self) -> String {
        URL_SAFE_NO_PAD.encode(&self.bytes)
    }

    /// Parses the text of [`to_text`](Self::to_text).
    ///
    /// # Errors
    ///
    /// If the text is not base64url. Only a node can tell whether the bytes are a context.
    pub fn from_text(text: &str) -> Result<Self, TextError> {
        match URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')) {
            Ok(bytes) => Ok(Self::from_bytes(bytes.into())),
            Err(_) => Err(TextError::Context),
        }
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Context({} bytes)", self.bytes.len())
    }
}

/// A position in a key listing. It holds no state on a node, and stays valid when the ring changes.
/// As text, which is also what serde writes, it fits into a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(Bytes);

impl Cursor {
    /// Wraps the bytes from [`as_bytes`](Self::as_bytes).
    #[must_use]
    pub const fn from_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the cursor as bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the cursor as text without blanks or quotes.
    #[must_use]
    pub fn to_text(&self) -> String {
        URL_SAFE_NO_PAD.encode(&self.0)
    }

    /// Parses the text of [`to_text`](Self::to_text).
    ///
    /// # Errors
    ///
    /// If the text is not base64url.
    pub fn from_text(text: &str) -> Result<Self, TextError> {
        let bytes = URL_SAFE_NO_PAD.decode(text);
        Ok(Self(bytes.map_err(|_| TextError::Cursor)?.into()))
    }
}

/// The id of a write. A write that is repeated with the same id is applied once. Serde writes it as 32
/// hex digits.
///
/// ```
/// use quorate_client::OpId;
///
/// let id = OpId::from_bytes(*b"order 2026-00017");
/// assert_eq!(id.to_string().parse(), Ok(id));
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OpId([u8; 16]);

impl OpId {
    /// Creates an id from 16 unique bytes. For frequently written keys, prefer a version 7 UUID, whose
    /// timestamp lets nodes recognise the operation as new.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }

    /// Creates an id from a hash of the data that identifies the operation. The six UUID version and variant
    /// bits are overwritten, so that nodes do not mistake part of the hash for a timestamp.
    #[must_use]
    pub const fn from_hash(hash: [u8; 16]) -> Self {
        Self(uuid::Builder::from_random_bytes(hash).into_uuid().into_bytes())
    }

    /// Builds a UUID of version 7 from a time in Unix milliseconds and random bytes. If the time is
    /// zero, the id is just the random bytes.
    #[must_use]
    pub fn from_parts(time_ms: u64, random: [u8; 16]) -> Self {
        if time_ms == 0 {
            return Self(random);
        }
        let random = std::array::from_fn(|at| random[at]);
        let id = uuid::Builder::from_unix_timestamp_millis(time_ms, &random);
        Self(id.into_uuid().into_bytes())
    }

    /// Returns the 16 bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    pub(crate) fn to_bytes(self) -> Bytes {
        Bytes::copy_from_slice(&self.0)
    }
}

impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for OpId {
    type Err = TextError;

    /// Parses 32 hex digits, also with the dashes of a UUID.
    fn from_str(text: &str) -> Result<Self, TextError> {
        let id = uuid::Uuid::try_parse(text).map_err(|_| TextError::OpId)?;
        Ok(Self(id.into_bytes()))
    }
}

/// Makes serde use the text form of a type, which is also the form that HTTP and the command line use.
macro_rules! serde_as_text {
    ($name:ty, $to_text:expr, $from_text:expr) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&$to_text(self))
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                $from_text(&String::deserialize(deserializer)?).map_err(de::Error::custom)
            }
        }
    };
}
serde_as_text!(Context, Context::to_text, Context::from_text);
serde_as_text!(Cursor, Cursor::to_text, Cursor::from_text);
serde_as_text!(OpId, OpId::to_string, OpId::from_str);

/// Why a text cannot be parsed.
///
/// ```
/// use quorate_client::{Context, OpId, TextError};
///
/// assert_eq!(Context::from_text("not one"), Err(TextError::Context));
/// assert_eq!("7".parse::<OpId>(), Err(TextError::OpId));
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// The text is not a listing cursor.
    #[error("invalid cursor: expected the base64url text from an earlier page")]
    Cursor,
    /// The text is not a causal context.
    #[error("invalid context: expected the base64url text from an earlier response")]
    Context,
    /// The text is not the saved state of a session.
    #[error("invalid session: expected the base64url text from Session::to_text")]
    Session,
    /// The text is not an operation id.
    #[error("an operation id must be a UUID: 32 hex digits")]
    OpId,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_round_trips_through_text() {
        for bytes in [&b""[..], b"a", b"\xff\xfe\xfd", &[7; 100]] {
            let context = Context::from_bytes(Bytes::copy_from_slice(bytes));
            assert_eq!(Context::from_text(&context.to_text()), Ok(context));
        }
        assert_eq!(Context::from_text("a b"), Err(TextError::Context));
    }

    #[test]
    fn serde_uses_the_text_forms() {
        let bytes = Bytes::from_static(b"\0\x01\x02\xff");
        let all = (Context::from_bytes(bytes.clone()), Cursor::from_bytes(bytes), OpId([0x11; 16]));
        let json = serde_json::to_string(&all).unwrap();
        assert_eq!(json, r#"["AAEC_w","AAEC_w","11111111111111111111111111111111"]"#);
        assert_eq!(serde_json::from_str::<(Context, Cursor, OpId)>(&json).unwrap(), all);
        serde_json::from_str::<Context>(r#""a b""#).unwrap_err();
    }

    #[test]
    fn op_id_embeds_uuid_v7_timestamp() {
        let id = OpId::from_parts(0x0123_4567_89ab, [0xff; 16]);
        assert_eq!(id.to_string(), "0123456789ab7fffbfffffffffffffff");
        assert_eq!("01234567-89ab-7fff-bfff-ffffffffffff".parse(), Ok(id));
        assert_eq!(OpId::from_parts(0, [5; 16]), OpId([5; 16]));
    }

    #[test]
    fn op_id_round_trips_through_text() {
        let id = OpId::from_bytes(*b"0123456789abcdef");
        assert_eq!(id.to_string(), "30313233343536373839616263646566");
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in
            ["", "12", "+0313233343536373839616263646566", "3031323334353637383961626364656g"]
        {
            assert_eq!(bad.parse::<OpId>(), Err(TextError::OpId));
        }
    }
}
