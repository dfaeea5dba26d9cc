//! Tokens: the position of a key on the ring.
//!
//! The token of (bucket, key) is the low 64 bits of murmur3 x64 128 over the length of the bucket's
//! name in bytes (u16, little-endian), the name and the key, with the cluster's 32-bit seed. The
//! length distinguishes ("ab", "c") from ("a", "bc").
//!
//! The seed is no protection against attacks: murmur3 has collisions for every seed. Only admission
//! control can stop a client that aims its keys at one partition.

use std::fmt;

/// A position on the ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Token(u64);

impl Token {
    /// Wraps a token read from the wire or from disk.
    #[must_use]
    pub const fn new(raw: u64) -> Self {
        Self(raw)
    }

    /// Returns the token as a number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Hashes a key to its token. The `@ID` suffix of a bucket generation does not affect the token.
    ///
    /// # Panics
    ///
    /// If the bucket's name is longer than 65,535 bytes. Requests are checked for that earlier.
    #[must_use]
    pub fn for_key(seed: u32, bucket: &str, key: &[u8]) -> Self {
        let bucket = bucket.as_bytes().split(|byte| *byte == b'@').next().unwrap_or_default();
        let length = u16::try_from(bucket.len()).expect("bucket names are short");
        Self::hash(&[&length.to_le_bytes(), bucket, key].concat(), seed)
    }

    fn hash(bytes: &[u8], seed: u32) -> Self {
        let hash = murmur3::murmur3_x64_128_of_slice(bytes, seed);
        #[expect(clippy::cast_possible_truncation, reason = "the low half is the token")]
        Self(hash as u64)
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0x{:016x}", self.0)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0x{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn murmur3_matches_published_test_vector() {
        let hash = murmur3::murmur3_x64_128_of_slice(b"hello", 0);
        assert_eq!(hash, 0x5b1e_906a_48ae_1d19_cbd8_a7b3_41bd_9b02);
        assert_eq!(Token::hash(b"hello", 0).get(), 0xcbd8_a7b3_41bd_9b02);
    }

    /// Release 0.5.0 placed its keys with the streaming function, which is a separate implementation.
    #[test]
    fn murmur3_of_slice_equals_that_of_stream() {
        let bytes: Vec<u8> = (156..=255).collect();
        for mut input in (0..=bytes.len()).map(|length| &bytes[..length]) {
            let of_slice = murmur3::murmur3_x64_128_of_slice(input, u32::MAX);
            assert_eq!(of_slice, murmur3::murmur3_x64_128(&mut input, u32::MAX).unwrap());
        }
    }

    #[test]
    fn token_hashes_length_prefixed_bucket_and_key() {
        for (bucket, key) in [("b", &b"k"[..]), ("default", b""), ("a-long-bucket-name", &[7; 100])]
        {
            let mut bytes = vec![u8::try_from(bucket.len()).unwrap(), 0];
            bytes.extend_from_slice(bucket.as_bytes());
            bytes.extend_from_slice(key);
            let whole = Token::hash(&bytes, 42);
            assert_eq!(Token::for_key(42, bucket, key), whole);
        }
    }

    #[test]
    fn token_depends_on_bucket_boundary_and_seed() {
        assert_ne!(Token::for_key(1, "ab", b"c"), Token::for_key(1, "a", b"bc"));
        assert_ne!(Token::for_key(1, "a", b"b"), Token::for_key(2, "a", b"b"));
    }
}
