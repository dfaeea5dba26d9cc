//! Bearer tokens for HTTP and Redis: their format, and the keys that sign and check them.
//!
//! The CA signs tokens with Ed25519. Nodes have only the public key, so their files cannot be used to issue
//! one. After its prefix, a token is the base64 encoding of these fields, with little-endian numbers:
//!
//! | role | scoped | random id | expiry | name | signature | tag |
//! |---|---|---|---|---|---|---|
//! | 1 byte | 1 | 8 | 8 | up to 64 | 64 | 8 |
//!
//! Verifying a signature is slow, so a node caches verified tokens, and checks the tag first. The tag is a
//! hash keyed with the public key, which clients do not know. It does not authenticate the token, but
//! prevents clients from overloading a node with forged signatures.

use std::{
    io,
    num::NonZeroUsize,
    path::Path,
    sync::{Arc, Mutex},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use lru::LruCache;
use quorate_runtime::message::{Principal, Role};
use quorate_wire::CredentialId;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};

use super::user::{AuthMethod, User};
use crate::{
    config::{error::ServeError, files::read_key_file},
    os::random::random,
    view::text_formats::hex,
};

/// The prefix of every token, so that people and secret scanners recognise it.
pub const TOKEN_PREFIX: &str = "quorate1.";
const SIGNATURE_BYTES: usize = 64;
const TOKEN_CHARS_MAX: usize = 256;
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
    seed: [u8; 32],
    key_pair: Ed25519KeyPair,
}

impl SigningKey {
    fn from_seed(seed: [u8; 32]) -> Self {
        let key_pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a seed");
        Self { seed, key_pair }
    }

    /// Makes a new key. Fails if the system has no randomness.
    pub fn generate() -> io::Result<Self> {
        random().map(Self::from_seed).map_err(io::Error::other)
    }

    /// Reads a key from a private file that holds its [`to_key_file_text`](Self::to_key_file_text).
    pub fn read(path: &Path) -> Result<Self, ServeError> {
        Ok(Self::from_seed(read_key_file(path)?.secret))
    }

    /// Returns the content of the key's file.
    pub fn to_key_file_text(&self) -> String {
        format!("{}\n", hex(&self.seed))
    }

    /// Returns the public key, which nodes need.
    pub fn public_key(&self) -> [u8; 32] {
        let mut public = [0; 32];
        public.copy_from_slice(self.key_pair.public_key().as_ref());
        public
    }

    /// Issues a token with a random id. Fails if the system's random number generator does.
    pub fn issue_token(&self, claims: &Claims<'_>) -> io::Result<IssuedToken> {
        let id: [u8; 8] = random().map_err(io::Error::other)?;
        let mut bytes = vec![claims.role as u8, u8::from(claims.scoped)];
        bytes.extend(id);
        bytes.extend(claims.expires.unwrap_or(NO_EXPIRY).to_le_bytes());
        bytes.extend(claims.name.as_bytes());
        let signature = self.key_pair.sign(&bytes);
        bytes.extend(signature.as_ref());
        Ok(IssuedToken {
            text: encode_token_text(&self.public_key(), &bytes),
            id: CredentialId::Token(u64::from_le_bytes(id)),
        })
    }
}

/// Returns the id of a token without verifying its signature. `None` if the token is malformed.
pub fn unverified_token_id(token: &str) -> Option<CredentialId> {
    let bytes = URL_SAFE_NO_PAD.decode(token.strip_prefix(TOKEN_PREFIX)?).ok()?;
    let (claims, _) = bytes.split_last_chunk::<{ SIGNATURE_BYTES + 8 }>()?;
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
    keys: Vec<[u8; 32]>,
    /// Verified tokens, keyed by their hash so that lookup timing reveals nothing about other tokens.
    cache: Mutex<LruCache<[u8; 32], Arc<User>>>,
}

impl TokenVerifier {
    /// Creates a verifier that trusts these Ed25519 public keys.
    pub fn new(keys: Vec<[u8; 32]>) -> Self {
        Self { keys, cache: Mutex::new(LruCache::new(CACHED_TOKENS_MAX)) }
    }

    pub(crate) fn trusts_public_key(&self, key: &[u8; 32]) -> bool {
        self.keys.contains(key)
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
            .find(|key| keyed_hash_of_token(key, signed) == u64::from_le_bytes(*given))?;
        let (claims, signature) = signed.split_last_chunk::<SIGNATURE_BYTES>()?;
        let public = UnparsedPublicKey::new(&ED25519, key);
        public.verify(claims, signature).ok()?;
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
            auth_method: AuthMethod::Token { signer: *key },
            expires: Some(u64::from_le_bytes(*expires)).filter(|end| *end != NO_EXPIRY),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHOP_CLAIMS: Claims<'_> =
        Claims { name: "shop", role: Role::Write, scoped: true, expires: Some(100) };

    fn keys(seed: u8) -> (SigningKey, TokenVerifier) {
        let key = SigningKey::from_seed([seed; 32]);
        let verifier = TokenVerifier::new(vec![key.public_key()]);
        (key, verifier)
    }

    #[test]
    fn token_round_trips_claims_and_has_unique_id() {
        let (key, verifier) = keys(7);
        let name = "n".repeat(quorate_ring::NAME_BYTES_MAX);
        let claims = Claims { name: &name, ..SHOP_CLAIMS };
        let token = key.issue_token(&claims).unwrap();
        assert_ne!(token.id, key.issue_token(&claims).unwrap().id);
        let user = verifier.verified_user(&token.text).unwrap();
        let credential = token.id;
        assert_eq!(user.principal, Principal { name, role: Role::Write, scoped: true, credential });
        assert_eq!(user.expires, Some(100));
        assert!(Arc::ptr_eq(&user, &verifier.verified_user(&token.text).unwrap()));
        assert!(keys(8).1.verified_user(&token.text).is_none());
    }

    #[test]
    fn token_cannot_be_forged_with_public_key() {
        let (key, verifier) = keys(7);
        let token = key.issue_token(&SHOP_CLAIMS).unwrap().text;
        let mut signed = URL_SAFE_NO_PAD.decode(&token[TOKEN_PREFIX.len()..]).unwrap();
        signed.truncate(signed.len() - size_of::<u64>());
        assert!(verifier.verified_user(&encode_token_text(&key.public_key(), &signed)).is_some());
        assert!(verifier.verified_user(&encode_token_text(&[0; 32], &signed)).is_none());
        for at in 0..signed.len() {
            let mut changed = signed.clone();
            changed[at] ^= 1;
            for forged in [&changed[..], &signed[..at]] {
                assert!(
                    verifier.verified_user(&encode_token_text(&key.public_key(), forged)).is_none(),
                    "byte {at}"
                );
            }
        }
        assert_eq!(verifier.cache.lock().unwrap().len(), 1);
    }
}
