//! Bearer tokens for HTTP and Redis: who may do what, without a certificate.
//!
//! A token contains a name, a role and optionally an expiry. It is authenticated with a key that
//! every node derives from the cluster's secret, so all nodes accept it, and no node stores it.
//! Therefore every node needs the list of revoked tokens (`revoked_tokens` in node.toml, by id).
//! Tokens that expire keep this list short.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::{Arc, RwLock},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use quorate_core::message::{Principal, Role};

use super::{error::ServeError, files::cluster_key};

/// The prefix of every token, so that people and secret scanners recognise it.
const PREFIX: &str = "quorate1.";
/// The key-derivation label for the MAC key that authenticates bearer tokens. It must be unique to this key.
const PURPOSE: &str = "quorate 2026 http token mac";
const MAC_BYTES: usize = 32;
/// The length in bytes of a bearer token's header: the role, then the expiry in Unix seconds.
const HEAD_BYTES: usize = 9;
const TOKEN_CHARS_MAX: usize = 512;

/// Returns the id of a token, 16 hex digits. The id does not reveal the token.
pub fn token_id(token: &str) -> String {
    let hash = blake3::hash(token.as_bytes()).to_hex();
    hash[..16].to_owned()
}

/// Creates and checks the tokens of one cluster. While the secret of tokens is being replaced, there are two
/// MAC keys: both are accepted, and the last one creates tokens.
#[derive(Clone)]
pub struct TokenKey(Vec<[u8; 32]>);

/// Why a token is refused. Reveals no more than its holder may know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    /// The token is malformed, forged, or belongs to another cluster.
    #[error("that is no token of this cluster")]
    Foreign,
    /// The token's expiry has passed.
    #[error("the token has expired")]
    Expired,
    /// The token's id is in `revoked_tokens`.
    #[error("the token has been revoked")]
    Revoked,
}

impl TokenKey {
    /// Derives the MAC keys of bearer tokens from their secrets, of which there is at least one.
    pub(super) fn of(secrets: &[[u8; 32]]) -> Self {
        let keys = secrets
            .iter()
            .map(|secret| blake3::derive_key(PURPOSE, secret));
        Self(keys.collect())
    }

    /// Derives the MAC key of bearer tokens from the file with the cluster's secret.
    pub fn load(path: &Path) -> Result<Self, ServeError> {
        Ok(Self::of(&cluster_key(path)?.tokens))
    }

    /// Creates a token for `principal` that expires at `expires` (Unix seconds), or never.
    #[expect(
        clippy::missing_panics_doc,
        reason = "a key file without a secret is refused"
    )]
    pub fn seal(&self, principal: &Principal, expires: Option<u64>) -> String {
        let mut bytes = vec![principal.role as u8];
        bytes.extend(expires.unwrap_or(0).to_le_bytes());
        bytes.extend(principal.name.as_bytes());
        let newest = self.0.last().expect("there is at least one key");
        let mac = blake3::keyed_hash(newest, &bytes);
        bytes.extend(mac.as_bytes());
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Checks a token, and returns its principal.
    fn open(&self, token: &str, now: u64) -> Result<Principal, BadToken> {
        let text = token.strip_prefix(PREFIX).ok_or(BadToken::Foreign)?;
        if text.len() > TOKEN_CHARS_MAX {
            return Err(BadToken::Foreign);
        }
        let bytes = URL_SAFE_NO_PAD.decode(text);
        let bytes = bytes.map_err(|_| BadToken::Foreign)?;
        let body = bytes.len().checked_sub(MAC_BYTES);
        let (body, mac) = bytes.split_at(body.ok_or(BadToken::Foreign)?);
        let mac: [u8; MAC_BYTES] = mac.try_into().map_err(|_| BadToken::Foreign)?;
        // `blake3::Hash` compares in constant time, so timing does not reveal the MAC.
        let fits = |key| blake3::keyed_hash(key, body) == blake3::Hash::from_bytes(mac);
        if !self.0.iter().any(fits) {
            return Err(BadToken::Foreign);
        }
        let (head, name) = body.split_at_checked(HEAD_BYTES).ok_or(BadToken::Foreign)?;
        let role = [Role::Read, Role::Write, Role::Admin]
            .into_iter()
            .find(|role| *role as u8 == head[0]);
        let end: [u8; 8] = head[1..].try_into().map_err(|_| BadToken::Foreign)?;
        let end = u64::from_le_bytes(end);
        if end != 0 && end <= now {
            return Err(BadToken::Expired);
        }
        Ok(Principal::internal(
            String::from_utf8(name.to_vec()).map_err(|_| BadToken::Foreign)?,
            role.ok_or(BadToken::Foreign)?,
        ))
    }
}

/// Checks tokens against the cluster's key and this node's list of revoked tokens. Clones share both.
#[derive(Clone)]
pub(super) struct Tokens {
    key: Arc<RwLock<TokenKey>>,
    revoked: Arc<RwLock<BTreeSet<String>>>,
}

impl Tokens {
    pub(super) fn new(key: TokenKey, revoked_ids: &[String]) -> Self {
        let tokens = Self {
            key: Arc::new(RwLock::new(key)),
            revoked: Arc::default(),
        };
        tokens.revoke(revoked_ids);
        tokens
    }

    /// Returns the principal of a token that is valid at `now` (Unix seconds).
    pub(super) fn principal(&self, token: &str, now: u64) -> Result<Principal, BadToken> {
        let key = self.key.read().expect("a panic ends the process");
        let principal = key.open(token, now)?;
        // Check revocation only after the MAC, so that a forged token learns nothing about the
        // revocation list.
        let revoked = self.revoked.read().expect("a panic ends the process");
        if revoked.contains(&token_id(token)) {
            return Err(BadToken::Revoked);
        }
        Ok(principal)
    }

    /// Replaces the key.
    pub(super) fn rekey(&self, key: TokenKey) {
        *self.key.write().expect("a panic ends the process") = key;
    }

    /// Replaces the list of revoked tokens.
    pub(super) fn revoke(&self, ids: &[String]) {
        let ids = ids.iter().map(|id| id.to_ascii_lowercase()).collect();
        *self.revoked.write().expect("a panic ends the process") = ids;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn principal() -> Principal {
        Principal::internal("grafana", Role::Write)
    }

    #[test]
    fn a_token_says_who_may_do_what() {
        let key = TokenKey::of(&[[7; 32]]);
        let token = key.seal(&principal(), None);
        assert_eq!(key.open(&token, u64::MAX), Ok(principal()));
        assert_eq!(
            TokenKey::of(&[[8; 32]]).open(&token, 0),
            Err(BadToken::Foreign)
        );
    }

    #[test]
    fn a_token_ends_when_it_says() {
        let key = TokenKey::of(&[[7; 32]]);
        let token = key.seal(&principal(), Some(100));
        assert_eq!(key.open(&token, 99), Ok(principal()));
        assert_eq!(key.open(&token, 100), Err(BadToken::Expired));
    }

    #[test]
    fn a_changed_token_is_no_token() {
        let key = TokenKey::of(&[[7; 32]]);
        let token = key.seal(&principal(), Some(100));
        let bytes = URL_SAFE_NO_PAD.decode(&token[PREFIX.len()..]).unwrap();
        for at in 0..bytes.len() {
            let mut bad = bytes.clone();
            bad[at] ^= 1;
            let bad = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bad));
            assert_eq!(key.open(&bad, 0), Err(BadToken::Foreign), "byte {at}");
        }
        for at in 0..token.len() {
            assert_eq!(key.open(&token[..at], 0), Err(BadToken::Foreign));
        }
    }
}
