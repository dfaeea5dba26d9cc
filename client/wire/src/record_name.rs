//! The name of a record in its bucket: the key, and in a sorted bucket also the sort key.

use bytes::Bytes;

/// Maximum length of a key in bytes.
pub const KEY_BYTES_MAX: usize = 4_096;
/// Maximum length of a sort key in bytes.
pub const SORT_KEY_BYTES_MAX: usize = 1_024;

/// A key, with the sort key of one of its items.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name {
    /// The key.
    pub key: Bytes,
    /// The sort key. It is empty unless the bucket is sorted.
    pub sort: Bytes,
}

impl From<&str> for Name {
    fn from(key: &str) -> Self {
        Self::from_key(key.to_owned())
    }
}

impl Name {
    /// Returns the name with these parts.
    pub fn new(key: impl Into<Bytes>, sort: impl Into<Bytes>) -> Self {
        let key = key.into();
        let sort = sort.into();
        Self { key, sort }
    }

    /// Returns the name with an empty sort key.
    pub fn from_key(key: impl Into<Bytes>) -> Self {
        Self::new(key, Bytes::new())
    }

    /// Returns the combined length of the key and the sort key in bytes.
    #[must_use]
    pub const fn byte_len(&self) -> usize {
        self.key.len() + self.sort.len()
    }
}

/// Encodes an item's name for storage: the key's length (u16, big-endian), the key and the sort key. Within a
/// token, nodes store and list items in this byte order, which keeps each collection contiguous.
#[must_use]
pub fn encode_key_and_sort(key: &[u8], sort: &[u8]) -> Bytes {
    let length = u16::try_from(key.len()).unwrap_or(u16::MAX);
    [&length.to_be_bytes(), key, sort].concat().into()
}

/// Reverses [`encode_key_and_sort`]. Malformed input is returned whole as the key, with an empty sort key.
#[must_use]
pub fn split_key_and_sort(name: &Bytes) -> (Bytes, Bytes) {
    let parts = name
        .split_first_chunk()
        .and_then(|(length, rest)| rest.split_at_checked(u16::from_be_bytes(*length).into()));
    match parts {
        Some((key, sort)) => (name.slice_ref(key), name.slice_ref(sort)),
        None => (name.clone(), Bytes::new()),
    }
}
