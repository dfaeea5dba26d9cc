//! The state of a client session as a token, which another client process can use to continue it.
//!
//! The token is a version byte and one `MessagePack` map. Clients never send the token to nodes, only
//! the contexts in it, for one key at a time.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use super::codec::decode_body;

const TOKEN_FORMAT_VERSION: u8 = 1;

/// The versions that a session has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionToken {
    /// The keys that the session has seen, ordered by last use; the most recent comes last.
    pub keys: Vec<KeyContexts>,
}

/// The versions that a session has seen of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyContexts {
    /// Name of the bucket.
    pub bucket: String,
    /// The key.
    pub key: Bytes,
    /// The sort key, in a sorted bucket.
    #[serde(default, skip_serializing_if = "Bytes::is_empty")]
    pub sort: Bytes,
    /// The causal contexts that the session has seen for this key; opaque to clients.
    pub contexts: Vec<Bytes>,
    /// True if the key's own replicas have these versions; false if perhaps only fallback nodes do.
    #[serde(rename = "settled")]
    pub on_owners: bool,
    /// True if one of the contexts covers values that the application has not read. The session's
    /// writes must not replace those values.
    #[serde(rename = "unread")]
    pub has_unread_values: bool,
}

impl SessionToken {
    /// Appends the encoded session token to `out`.
    ///
    /// # Panics
    ///
    /// Never: encoding into memory cannot fail.
    pub fn append_to(&self, out: &mut BytesMut) {
        out.put_u8(TOKEN_FORMAT_VERSION);
        let body = rmp_serde::to_vec_named(self).expect("encoding to memory cannot fail");
        out.extend_from_slice(&body);
    }

    /// Decodes a token; `None` if it is malformed.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (version, body) = bytes.split_first()?;
        (*version == TOKEN_FORMAT_VERSION).then(|| decode_body(body).ok())?
    }
}
