//! Bearer tokens for HTTP and Redis: their format, and the keys that sign and check them.
//!
//! The CA signs tokens with ECDSA on P-384, or with Ed25519 if it still has such a key. Nodes have only the
//! public key, so their files cannot be used to issue one.
//!
//! After its prefix, a token is the base64 encoding of these fields, with little-endian numbers:
//!
//! | role | scoped | random id | expiry | name | signature | tag |
//! |---|---|---|---|---|---|---|
//! | 1 byte | 1 | 8 | 8 | up to 64 | 96, or 64 with Ed25519 | 8 |
//!
//! Verifying a signature is slow, so a node caches verified tokens, and checks the tag first. The tag is a
//! hash with a key that clients do not know. It does not authenticate the token, but selects the public key,
//! and prevents clients from overloading a node with forged signatures.

use std::{
    fmt, io,
    num::NonZeroUsize,
    path::Path,
    sync::{Arc, Mutex},
};

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{
        ECDSA_P384_SHA384_FIXED, ECDSA_P384_SHA384_FIXED_SIGNING, ED25519, EcdsaKeyPair,
        Ed25519KeyPair, KeyPair as _, UnparsedPublicKey,
    },
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use data_encoding::HEXLOWER_PERMISSIVE;
use lru::LruCache;
use quorate_runtime::message::{Principal, Role};
use quorate_view::text_formats::hex;
use quorate_wire::CredentialId;

use super::user::{AuthMethod, User};
use crate::{
    config::{error::ServeError, files::parse_private_file},
    os::random::random,
};

/// The prefix of every token, so that people and secret scanners recognise it.
pub const TOKEN_PREFIX: &str = "quorate1.";
const P384_SIGNATURE_BYTES: usize = 96;
const ED25519_SIGNATURE_BYTES: usize = 64;
/// The size of a word in `cluster.key`, and of an Ed25519 key.
const WORD_BYTES: usize = 32;
/// The first byte of a public key that has both coordinates.
const UNCOMPRESSED_POINT: u8 = 4;
const TOKEN_CHARS_MAX: usize = 320;
/// The capacity of the cache of verified tokens.
const CACHED_TOKENS_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("it is not zero");
/// The encoded expiry of a token that never expires.
const NO_EXPIRY: u64 = u64::MAX;

/// The identity and permissions to encode in a new token.
#[derive(Clone, Copy, Debug)]
pub struct Claims<'a> {
    /// The user's name.
    pub name: &'a str,
    /// The role, which is the upper bound on the user's permissions.
    pub role: Role,
    /// True if the user is further restricted to the grants for `name`.
    pub scoped: bool,
    /// The expiry time in Unix seconds; `None` if the token never expires.
    pub expires: Option<u64>,
}

/// A new token.
pub struct IssuedToken {
    /// The secret that clients send to authenticate.
    pub text: String,
    /// The token's id in logs and revocations.
    pub id: CredentialId,
}

/// The private key that signs tokens.
pub struct SigningKey {
    /// The content of the key's file: a P-384 key in PKCS #8, or an Ed25519 seed.
    secret: Vec<u8>,
    key_pair: SigningKeyPair,
}

enum SigningKeyPair {
    P384(EcdsaKeyPair),
    /// The key of a CA from release 0.6.0 or earlier, whose nodes know no other kind.
    Ed25519(Ed25519KeyPair),
}

impl SigningKey {
    fn from_secret(secret: Vec<u8>) -> Option<Self> {
        let key_pair = if secret.len() == WORD_BYTES {
            SigningKeyPair::Ed25519(Ed25519KeyPair::from_seed_unchecked(&secret).ok()?)
        } else {
            let key_pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P384_SHA384_FIXED_SIGNING, &secret);
            SigningKeyPair::P384(key_pair.ok()?)
        };
        Some(Self { secret, key_pair })
    }

    /// Makes a new P-384 key. Fails if the system has no randomness.
    pub fn generate() -> io::Result<Self> {
        let secret =
            EcdsaKeyPair::generate_pkcs8(&ECDSA_P384_SHA384_FIXED_SIGNING, &SystemRandom::new());
        let key = secret.ok().and_then(|secret| Self::from_secret(secret.as_ref().to_vec()));
        key.ok_or_else(|| io::Error::other("cannot generate a key for tokens"))
    }

    /// Reads a key from a private file that holds its [`to_key_file_text`](Self::to_key_file_text).
    pub fn read(path: &Path) -> Result<Self, ServeError> {
        let parse = |text: &str| {
            Self::from_secret(HEXLOWER_PERMISSIVE.decode(text.trim().as_bytes()).ok()?)
        };
        parse_private_file(path, parse, "it does not hold a key that signs tokens")
    }

    /// Returns the content of the key's file.
    pub fn to_key_file_text(&self) -> String {
        format!("{}\n", hex(&self.secret))
    }

    /// Returns the key with which nodes verify the tokens.
    pub fn public_key(&self) -> VerifyingKey {
        match &self.key_pair {
            SigningKeyPair::P384(key_pair) => VerifyingKey {
                tag_key: blake3::derive_key("Quorate 2027-01-10 tag of tokens", &self.secret),
                p384_point: Some(key_pair.public_key().as_ref().to_vec()),
            },
            SigningKeyPair::Ed25519(key_pair) => VerifyingKey {
                tag_key: std::array::from_fn(|at| key_pair.public_key().as_ref()[at]),
                p384_point: None,
            },
        }
    }

    /// Issues a token with a random id. Fails if the system's random number generator does.
    pub fn issue_token(&self, claims: &Claims<'_>) -> io::Result<IssuedToken> {
        let id: [u8; 8] = random().map_err(io::Error::other)?;
        let mut bytes = vec![claims.role as u8, u8::from(claims.scoped)];
        bytes.extend(id);
        bytes.extend(claims.expires.unwrap_or(NO_EXPIRY).to_le_bytes());
        bytes.extend(claims.name.as_bytes());
        let signature = match &self.key_pair {
            SigningKeyPair::P384(key_pair) => {
                key_pair.sign(&SystemRandom::new(), &bytes).map_err(io::Error::other)?
            }
            SigningKeyPair::Ed25519(key_pair) => key_pair.sign(&bytes),
        };
        bytes.extend(signature.as_ref());
        Ok(IssuedToken {
            text: encode_token_text(&self.public_key().tag_key, &bytes),
            id: CredentialId::Token(u64::from_le_bytes(id)),
        })
    }
}

/// What a node needs to verify tokens. It is displayed as a line of `cluster.key`.
///
/// The line is an Ed25519 public key, or else the tag's key and both coordinates of a P-384 public key. Both
/// are split into words of 64 hex digits, because a node of release 0.6.0 does not start with any other word.
#[derive(Clone)]
pub struct VerifyingKey {
    /// The key of the tags, which also identifies this key. For Ed25519, it is the public key. That would not
    /// do for P-384, whose public key can be computed from a signature.
    tag_key: [u8; WORD_BYTES],
    /// The P-384 public key, uncompressed as in SEC 1; `None` for Ed25519.
    p384_point: Option<Vec<u8>>,
}

impl VerifyingKey {
    /// Reads the decoded words of a line.
    pub(crate) fn from_words(words: &[[u8; WORD_BYTES]]) -> Option<Self> {
        let (&tag_key, coordinates) = words.split_first()?;
        let p384_point = match coordinates.len() {
            0 => None,
            3 => Some([&[UNCOMPRESSED_POINT], coordinates.as_flattened()].concat()),
            _ => return None,
        };
        Some(Self { tag_key, p384_point })
    }

    /// True for an Ed25519 key, which is weaker than the certificates' keys.
    pub const fn is_weak(&self) -> bool {
        self.p384_point.is_none()
    }

    /// Returns the claims at the start of `signed`, if the signature at its end is valid.
    fn verified_claims<'a>(&self, signed: &'a [u8]) -> Option<&'a [u8]> {
        let (key, signature_bytes) = match &self.p384_point {
            Some(point) => {
                (UnparsedPublicKey::new(&ECDSA_P384_SHA384_FIXED, &point[..]), P384_SIGNATURE_BYTES)
            }
            None => (UnparsedPublicKey::new(&ED25519, &self.tag_key[..]), ED25519_SIGNATURE_BYTES),
        };
        let (claims, signature) = signed.split_at(signed.len().checked_sub(signature_bytes)?);
        key.verify(claims, signature).is_ok().then_some(claims)
    }
}

impl fmt::Display for VerifyingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.tag_key))?;
        let mut words = self.p384_point.iter().flat_map(|point| point[1..].chunks(WORD_BYTES));
        words.try_for_each(|word| write!(f, " {}", hex(word)))
    }
}

/// Returns the id of a token without verifying its signature. `None` if the token is malformed.
pub fn unverified_token_id(token: &str) -> Option<CredentialId> {
    let bytes = URL_SAFE_NO_PAD.decode(token.strip_prefix(TOKEN_PREFIX)?).ok()?;
    let (claims, _) = bytes.split_last_chunk::<{ ED25519_SIGNATURE_BYTES + 8 }>()?;
    let id = claims.get(2..)?.first_chunk()?;
    Some(CredentialId::Token(u64::from_le_bytes(*id)))
}

fn encode_token_text(key: &[u8; 32], signed: &[u8]) -> String {
    let tagged = [signed, &keyed_hash_of_token(key, signed).to_le_bytes()].concat();
    format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(tagged))
}

/// Computes a token's tag. It is a single integer, so that comparing it takes constant time.
fn keyed_hash_of_token(key: &[u8; 32], signed: &[u8]) -> u64 {
    let hash = blake3::keyed_hash(key, signed);
    u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

/// Verifies the signatures of tokens. Does not check expiry or revocation.
pub struct TokenVerifier {
    /// The trusted public keys. There are two during a rotation of the signing key.
    keys: Vec<VerifyingKey>,
    /// Verified tokens, keyed by their hash so that lookup timing reveals nothing about other tokens.
    cache: Mutex<LruCache<[u8; 32], Arc<User>>>,
}

impl TokenVerifier {
    /// Creates a verifier that trusts these keys.
    pub fn new(keys: Vec<VerifyingKey>) -> Self {
        Self { keys, cache: Mutex::new(LruCache::new(CACHED_TOKENS_MAX)) }
    }

    /// True if the key that has verified a user's token is still trusted.
    pub(crate) fn trusts_public_key(&self, signer: &[u8; 32]) -> bool {
        self.keys.iter().any(|key| key.tag_key == *signer)
    }

    pub(crate) fn has_weak_key(&self) -> bool {
        self.keys.iter().any(VerifyingKey::is_weak)
    }

    /// Returns the user of a token. `None` if it is malformed, forged, or of another cluster.
    pub fn verified_user(&self, token: &str) -> Option<Arc<User>> {
        if token.len() > TOKEN_CHARS_MAX {
            return None;
        }
        let text = token.strip_prefix(TOKEN_PREFIX)?;
        let hash = *blake3::hash(text.as_bytes()).as_bytes();
        if let Some(user) = self.cache.lock().ok()?.get(&hash) {
            return Some(user.clone());
        }
        let user = Arc::new(self.verify(text)?);
        self.cache.lock().ok()?.put(hash, user.clone());
        Some(user)
    }

    fn verify(&self, text: &str) -> Option<User> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (signed, given) = bytes.split_last_chunk()?;
        let key = self
            .keys
            .iter()
            .find(|key| keyed_hash_of_token(&key.tag_key, signed) == u64::from_le_bytes(*given))?;
        let claims = key.verified_claims(signed)?;
        let (&[role, scoped], rest) = claims.split_first_chunk::<2>()?;
        let (id, rest) = rest.split_first_chunk()?;
        let (expires, name) = rest.split_first_chunk()?;
        let roles = [Role::Read, Role::Write, Role::Admin];
        Some(User {
            principal: Principal {
                name: String::from_utf8(name.to_vec()).ok()?,
                role: roles.into_iter().find(|known| *known as u8 == role)?,
                scoped: scoped != 0,
                credential: CredentialId::Token(u64::from_le_bytes(*id)),
            },
            auth_method: AuthMethod::Token { signer: key.tag_key },
            issuers: Vec::new(),
            expires: Some(u64::from_le_bytes(*expires)).filter(|end| *end != NO_EXPIRY),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{access::cluster_key::read_key_file, config::files::write_durably};

    const SHOP_CLAIMS: Claims<'_> =
        Claims { name: "shop", role: Role::Write, scoped: true, expires: Some(100) };

    /// Returns a P-384 and an Ed25519 key, and a verifier for both. All have been stored in files.
    fn keys(seed: u8) -> ([SigningKey; 2], TokenVerifier) {
        let dir = tempfile::tempdir().unwrap();
        let store = |text: String| {
            let path = dir.path().join("key");
            write_durably(&path, text.as_bytes(), 0o600).unwrap();
            path
        };
        let keys = [SigningKey::generate().unwrap().to_key_file_text(), hex(&[seed; 32])]
            .map(|text| SigningKey::read(&store(text)).unwrap());
        let text =
            format!("{}\n{}\n{}\n", hex(&[1; 32]), keys[0].public_key(), keys[1].public_key());
        assert!(text.split_whitespace().all(|word| word.len() == 64), "0.6.0 can read the file");
        (keys, TokenVerifier::new(read_key_file(&store(text)).unwrap().token_keys))
    }

    #[test]
    fn token_round_trips_claims_and_has_unique_id() {
        let (keys_of_cluster, verifier) = keys(7);
        assert_eq!(keys_of_cluster.each_ref().map(|key| key.public_key().is_weak()), [false, true]);
        for key in keys_of_cluster {
            let name = "n".repeat(quorate_ring::NAME_BYTES_MAX);
            let claims = Claims { name: &name, ..SHOP_CLAIMS };
            let token = key.issue_token(&claims).unwrap();
            assert_ne!(token.id, key.issue_token(&claims).unwrap().id);
            assert_eq!(unverified_token_id(&token.text), Some(token.id));
            let user = verifier.verified_user(&token.text).unwrap();
            let credential = token.id;
            assert_eq!(
                user.principal,
                Principal { name, role: Role::Write, scoped: true, credential }
            );
            assert_eq!(user.expires, Some(100));
            assert!(Arc::ptr_eq(&user, &verifier.verified_user(&token.text).unwrap()));
            assert!(keys(8).1.verified_user(&token.text).is_none());
        }
    }

    #[test]
    fn token_cannot_be_forged_with_public_key() {
        let (keys, verifier) = keys(7);
        for key in keys {
            let token = key.issue_token(&SHOP_CLAIMS).unwrap().text;
            let tag_key = key.public_key().tag_key;
            let mut signed = URL_SAFE_NO_PAD.decode(&token[TOKEN_PREFIX.len()..]).unwrap();
            signed.truncate(signed.len() - size_of::<u64>());
            assert!(verifier.verified_user(&encode_token_text(&tag_key, &signed)).is_some());
            assert!(verifier.verified_user(&encode_token_text(&[0; 32], &signed)).is_none());
            for at in 0..signed.len() {
                let mut changed = signed.clone();
                changed[at] ^= 1;
                for forged in [&changed[..], &signed[..at]] {
                    let forged = encode_token_text(&tag_key, forged);
                    assert!(verifier.verified_user(&forged).is_none(), "byte {at}");
                }
            }
        }
        assert_eq!(verifier.cache.lock().unwrap().len(), 2);
    }
}
