//! Requests about access: the buckets that are granted to each user, and the credentials that are revoked.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

/// Identifies one token or certificate. It is no secret.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(into = "String", try_from = "String")]
pub enum CredentialId {
    /// No credential: the node acts by itself.
    #[default]
    None,
    /// A token's random id, written as 16 hex digits.
    Token(u64),
    /// A hash of a certificate's public key, written as 32 hex digits. A renewal keeps it.
    Certificate(u128),
}

/// A text that is not the id of a credential.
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

/// The buckets that a user's scoped credentials may use. A pattern is a bucket's name, or a prefix with `*`.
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
    /// All tokens and client certificates with this name, also those that are made later.
    User(String),
    /// One token, or the certificates of one key.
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

/// A request about access. It needs the role `admin`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessRequest {
    /// Asks for the rules, and for the credentials in use.
    List,
    /// Changes the rules.
    Change(AccessChange),
}

/// A change of the rules of access. Repeating it is harmless.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AccessChange {
    /// Replaces a user's grant.
    Grant {
        /// The name in the user's credentials.
        user: String,
        /// The new grant. An empty one removes the entry.
        grant: Grant,
    },
    /// Ends an access. A revoked user also loses its grant.
    Revoke {
        /// What is revoked.
        subject: Subject,
        /// True if the sender accepts that it locks itself out.
        even_own: bool,
    },
    /// Takes a revocation back.
    Reinstate(Subject),
}

/// The rules of access on which the members have agreed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRules {
    /// The grants by user name.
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
    /// The number of its connections.
    pub connections: u32,
}

/// The answer to a request about access.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessReply {
    /// The rules in force on the answering node.
    pub rules: AccessRules,
    /// In a list: the credentials in use, ordered by user.
    pub in_use: Vec<CredentialUse>,
    /// The nodes that have not confirmed the change, or have not reported their credentials.
    pub unconfirmed: Vec<String>,
}
