//! The media type that a value may have. Nodes keep it, and never interpret it.

use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};

/// The media type of a value, such as `image/png`: 1 to 255 characters of visible ASCII, with spaces only
/// between them. So it is always valid as an HTTP header.
// Unlike `Arc<str>`, `Arc<String>` is a thin pointer, so an absent type costs only eight bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(try_from = "String")]
pub struct ContentType(Arc<String>);

/// The error for a string that is not a valid [`ContentType`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a content type must be 1 to 255 printable ASCII characters, without leading or trailing \
         spaces"
)]
pub struct BadContentType;

impl ContentType {
    /// The maximum length in bytes.
    pub const BYTES_MAX: usize = 255;

    /// Returns the text, exactly as it was given.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ContentType {
    type Error = BadContentType;

    fn try_from(text: String) -> Result<Self, BadContentType> {
        let is_valid = (1..=Self::BYTES_MAX).contains(&text.len())
            && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
            && text.trim() == text;
        is_valid.then(|| Self(Arc::new(text))).ok_or(BadContentType)
    }
}

impl std::str::FromStr for ContentType {
    type Err = BadContentType;

    fn from_str(text: &str) -> Result<Self, BadContentType> {
        text.to_owned().try_into()
    }
}

impl Serialize for ContentType {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_must_be_valid_http_header_value() {
        for good in ["a", "text/html; charset=\"utf-8\"", &"x".repeat(255)] {
            assert_eq!(good.parse::<ContentType>().unwrap().as_str(), good);
        }
        for bad in ["", " a", "a ", "a\r\nb: c", "a\x7f", "é", &"x".repeat(256)] {
            assert_eq!(bad.parse::<ContentType>(), Err(BadContentType), "{bad:?}");
        }
    }
}
