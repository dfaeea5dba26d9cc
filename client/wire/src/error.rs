//! Errors, as nodes send them.
//!
//! The code says whether a write was applied: for a put or delete, every code but `unknown_outcome`
//! means that it certainly was not.

use serde::{Deserialize, Serialize};

/// The kind of an error, for programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request is invalid, and will always fail.
    InvalidArgument,
    /// No such bucket.
    UnknownBucket,
    /// The context is forged or damaged, or belongs to another key or cluster.
    BadContext,
    /// This release does not support the request yet.
    NotAvailableYet,
    /// No such key.
    NotFound,
    /// The write may or may not have been applied.
    UnknownOutcome,
    /// Too few replicas; nothing was applied.
    Unavailable,
    /// A limit was reached; nothing was applied.
    Overloaded,
    /// No reachable replica has all versions that the reader has already seen.
    Stale,
    /// A precondition failed.
    Conflict,
    /// A blind write to a key with too many siblings.
    TooManySiblings,
    /// The operation id was used before for another operation.
    OpIdReused,
    /// The certificate's role does not permit this.
    Denied,
    /// A bug, or a failing node.
    Internal,
}

impl ErrorCode {
    /// The name of the code on the wire and in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::InvalidArgument => "invalid_argument",
            Self::UnknownBucket => "unknown_bucket",
            Self::BadContext => "bad_context",
            Self::NotAvailableYet => "not_available_yet",
            Self::NotFound => "not_found",
            Self::UnknownOutcome => "unknown_outcome",
            Self::Unavailable => "unavailable",
            Self::Overloaded => "overloaded",
            Self::Stale => "stale",
            Self::Conflict => "conflict",
            Self::TooManySiblings => "too_many_siblings",
            Self::OpIdReused => "op_id_reused",
            Self::Denied => "denied",
            Self::Internal => "internal",
        }
    }

    /// The exit code of the command line.
    #[must_use]
    pub const fn exit_code(self) -> u8 {
        match self {
            Self::InvalidArgument
            | Self::UnknownBucket
            | Self::BadContext
            | Self::NotAvailableYet => 2,
            Self::NotFound => 3,
            Self::UnknownOutcome => 4,
            Self::Unavailable | Self::Overloaded | Self::Stale => 5,
            Self::Conflict | Self::TooManySiblings | Self::OpIdReused => 6,
            Self::Denied => 7,
            Self::Internal => 1,
        }
    }
}

/// The body of an error answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ErrorBody {
    /// What went wrong.
    pub code: ErrorCode,
    /// For people: what happened, to which node and key, and what to do next.
    pub message: String,
    /// The limit that was reached, when `code` is `overloaded`.
    #[serde(default)]
    pub limit: Option<String>,
    /// Names of the nodes known to have the write, when `code` is `unknown_outcome`.
    #[serde(default)]
    pub stored_on: Vec<String>,
}

impl ErrorBody {
    /// An error without a limit or nodes.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            limit: None,
            stored_on: Vec::new(),
        }
    }

    /// A refusal because of the limit `limit`.
    #[must_use]
    pub fn overloaded(limit: &str, message: impl Into<String>) -> Self {
        Self {
            limit: Some(limit.to_owned()),
            ..Self::new(ErrorCode::Overloaded, message)
        }
    }
}
