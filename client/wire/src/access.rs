//! Access control messages: per-user bucket grants, and credential revocations.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

/// Identifies one token or certificate. The id is not secret.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(into = "String", try_from = "String")]
pub enum CredentialId {
    /// No credential, for a node's internal requests.
    #[default]
    None,
    /// A token's random id, written as 16 hex digits.
    Token(u64),
    /// A hash of a certificate's public key, written as 32 hex digits. It is unchanged by renewal.
    Certificate(u128),
}

/// The error for a string that is not a valid [`CredentialId`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a token id (16 hex digits) or a certificate id (32 hex digits)")]
pub struct BadCredentialId;

impl fmt::Display for CredentialId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Token(id) => write!(f, "{id:016x}"),
            Self::Certificate(hash) => write!(f, "{hash:032x}"),
        }
    }
}

impl FromStr for CredentialId {
    type Err = BadCredentialId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let id = match text.len() {
            16 if is_hex => u64::from_str_radix(text, 16).ok().map(Self::Token),
            32 if is_hex => u128::from_str_radix(text, 16).ok().map(Self::Certificate),
            _ => (text == "none").then_some(Self::None),
        };
        id.ok_or(BadCredentialId)
    }
}

impl From<CredentialId> for String {
    fn from(id: CredentialId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for CredentialId {
    type Error = BadCredentialId;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// The buckets to which a user is confined. A pattern is a bucket's name, or a prefix with `*`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The patterns of the buckets that the user may read.
    pub read: Vec<String>,
    /// The patterns of the buckets that the user may read and write.
    pub write: Vec<String>,
}

/// What a revocation applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// All tokens and client certificates with this name, including those that are made later.
    User(String),
    /// One token, or all certificates with the same public key.
    Credential(CredentialId),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) => write!(f, "user {name:?}"),
            Self::Credential(id) => write!(f, "credential {id}"),
        }
    }
}

/// An access control request. Requires the role `admin`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessRequest {
    /// Asks for the rules, and for the credentials in use.
    List,
    /// Changes the rules.
    Change(AccessChange),
}

/// An idempotent change to the access rules.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AccessChange {
    /// Replaces a user's grant.
    Grant {
        /// The name in the user's credentials.
        user: String,
        /// The new grant. An empty one confines the user to no bucket.
        grant: Grant,
    },
    /// Revokes a user or credential. A revoked user's grant becomes empty.
    Revoke {
        /// What is revoked.
        subject: Subject,
        /// Allows the revocation even if it locks out the caller.
        even_own: bool,
    },
    /// Undoes a revocation. All credentials that it blocked become valid again.
    Reinstate(Subject),
}

/// The cluster's grants and revocations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRules {
    /// The grants by user name. A user whose grant was removed has an empty one.
    pub grants: BTreeMap<String, Grant>,
    /// The names whose credentials are all revoked.
    pub revoked_users: BTreeSet<String>,
    /// The revoked tokens and certificates.
    pub revoked_credentials: BTreeSet<CredentialId>,
}

/// A credential that has open connections to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CredentialUse {
    /// The name in the credential.
    pub user: String,
    /// The credential's id.
    pub id: CredentialId,
    /// The name of the node.
    pub node: String,
    /// `read`, `write` or `admin`.
    pub role: String,
    /// True if the credential is limited to its user's grant.
    pub scoped: bool,
    /// When the credential expires, in Unix seconds; `None` if it never does.
    pub expires: Option<u64>,
    /// The number of open connections that use the credential.
    pub connections: u32,
}

/// The response to an access control request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessReply {
    /// The responding node's current access rules.
    pub rules: AccessRules,
    /// The credentials in use, ordered by user. Filled only in response to `List`.
    pub in_use: Vec<CredentialUse>,
    /// The nodes that have not confirmed the change, or have not reported their credentials.
    pub unconfirmed: Vec<String>,
}
