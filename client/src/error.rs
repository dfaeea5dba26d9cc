//! Errors of operations: whether a write was applied, and whether a retry makes sense.
//!
//! The client itself has already retried where that could help, until the deadline. For a write,
//! check [`Outcome`]: unless it is *unknown*, the write was certainly not applied.

use crate::{profile::ProfileError, tls::TlsError};
use quorate_wire::{ErrorBody, ErrorCode};

/// What is known about a failed write.
///
/// ```
/// use quorate_client::{Outcome, WriteError, wire::{ErrorBody, ErrorCode}};
///
/// let error = WriteError::from(ErrorBody::new(ErrorCode::Conflict, "somebody was faster"));
/// assert_eq!(error.outcome(), Outcome::NotApplied);
/// let error = WriteError::from(ErrorBody::new(ErrorCode::UnknownOutcome, "no answer"));
/// assert_eq!(error.outcome(), Outcome::Unknown);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was certainly not applied.
    NotApplied,
    /// The write may have been applied, or may still be.
    Unknown,
}

/// Whether a retry makes sense.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) -> Result<(), WriteError> {
/// let id = client.op_id();
/// loop {
///     match client.put("default", "k", "v").op_id(id).send().await {
///         Ok(_) => return Ok(()),
///         Err(error) if error.retry() == Retry::Never => return Err(error),
///         // The same operation id each time: applied once, whatever became of the first.
///         Err(_) => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
///     }
/// }
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// A retry would fail in the same way.
    Never,
    /// Retry after a pause.
    AfterPause,
    /// Retry with the same operation id, so that the write is applied once.
    SameOperation,
}

/// Why a read, a listing or a query about the cluster failed.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) {
/// match client.get("default", "k").r(3).send().await {
///     Ok(got) => println!("{} values", got.siblings.len()),
///     Err(ReadError::Unavailable(why)) => println!("too few replicas: {why}"),
///     Err(ReadError::Overloaded(why)) => println!("limit {:?}", why.limit),
///     Err(other) => println!("{other}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// Too few replicas answered, no node could be reached, or the time ran out.
    #[error(transparent)]
    Unavailable(ErrorBody),
    /// No replica that answered in time has all versions that this session has seen.
    #[error(transparent)]
    Stale(ErrorBody),
    /// A limit was reached; `limit` names it.
    #[error(transparent)]
    Overloaded(ErrorBody),
    /// The request is invalid, and will always fail.
    #[error(transparent)]
    Invalid(ErrorBody),
    /// The client's certificate does not permit the request.
    #[error(transparent)]
    Denied(ErrorBody),
    /// A bug, or a failing node.
    #[error(transparent)]
    Internal(ErrorBody),
}

impl ReadError {
    /// Code, message and details.
    #[must_use]
    pub const fn body(&self) -> &ErrorBody {
        match self {
            Self::Unavailable(body)
            | Self::Stale(body)
            | Self::Overloaded(body)
            | Self::Invalid(body)
            | Self::Denied(body)
            | Self::Internal(body) => body,
        }
    }

    /// Whether a retry makes sense.
    #[must_use]
    pub const fn retry(&self) -> Retry {
        match self {
            Self::Unavailable(_) | Self::Stale(_) | Self::Overloaded(_) => Retry::AfterPause,
            Self::Invalid(_) | Self::Denied(_) | Self::Internal(_) => Retry::Never,
        }
    }
}

impl From<ErrorBody> for ReadError {
    fn from(body: ErrorBody) -> Self {
        match body.code {
            ErrorCode::Unavailable | ErrorCode::UnknownOutcome => Self::Unavailable(body),
            ErrorCode::Stale => Self::Stale(body),
            ErrorCode::Overloaded => Self::Overloaded(body),
            ErrorCode::Denied => Self::Denied(body),
            ErrorCode::Internal => Self::Internal(body),
            ErrorCode::InvalidArgument
            | ErrorCode::UnknownBucket
            | ErrorCode::BadContext
            | ErrorCode::NotAvailableYet
            | ErrorCode::NotFound
            | ErrorCode::Conflict
            | ErrorCode::TooManySiblings
            | ErrorCode::OpIdReused => Self::Invalid(body),
        }
    }
}

/// Why a put, a delete or a change of a bucket failed.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) {
/// match client.put("default", "k", "v").if_absent().send().await {
///     Ok(written) => println!("durable on {:?}", written.durable_on),
///     Err(WriteError::Conflict(_)) => println!("there is one; nothing was changed"),
///     Err(WriteError::Unknown(why)) => println!("perhaps, on {:?}", why.stored_on),
///     Err(other) => println!("not applied: {other}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// The write may have been applied, or may still be. `stored_on` names the nodes known to have
    /// it.
    #[error(transparent)]
    Unknown(ErrorBody),
    /// A precondition failed, there are too many siblings, or the operation id was used before.
    #[error(transparent)]
    Conflict(ErrorBody),
    /// Too few replicas answered, or no node could be reached.
    #[error(transparent)]
    Unavailable(ErrorBody),
    /// A limit was reached; `limit` names it.
    #[error(transparent)]
    Overloaded(ErrorBody),
    /// The request is invalid, and will always fail.
    #[error(transparent)]
    Invalid(ErrorBody),
    /// The client's certificate does not permit the request.
    #[error(transparent)]
    Denied(ErrorBody),
    /// A bug, or a failing node.
    #[error(transparent)]
    Internal(ErrorBody),
}

impl WriteError {
    /// Code, message and details.
    #[must_use]
    pub const fn body(&self) -> &ErrorBody {
        match self {
            Self::Unknown(body)
            | Self::Conflict(body)
            | Self::Unavailable(body)
            | Self::Overloaded(body)
            | Self::Invalid(body)
            | Self::Denied(body)
            | Self::Internal(body) => body,
        }
    }

    /// Whether the write was applied.
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        match self {
            Self::Unknown(_) => Outcome::Unknown,
            Self::Conflict(_)
            | Self::Unavailable(_)
            | Self::Overloaded(_)
            | Self::Invalid(_)
            | Self::Denied(_)
            | Self::Internal(_) => Outcome::NotApplied,
        }
    }

    /// Whether a retry makes sense.
    #[must_use]
    pub const fn retry(&self) -> Retry {
        match self {
            Self::Unknown(_) => Retry::SameOperation,
            Self::Unavailable(_) | Self::Overloaded(_) => Retry::AfterPause,
            Self::Conflict(_) | Self::Invalid(_) | Self::Denied(_) | Self::Internal(_) => {
                Retry::Never
            }
        }
    }
}

impl From<ErrorBody> for WriteError {
    fn from(body: ErrorBody) -> Self {
        match body.code {
            ErrorCode::UnknownOutcome => Self::Unknown(body),
            ErrorCode::Conflict | ErrorCode::TooManySiblings | ErrorCode::OpIdReused => {
                Self::Conflict(body)
            }
            ErrorCode::Unavailable | ErrorCode::Stale => Self::Unavailable(body),
            ErrorCode::Overloaded => Self::Overloaded(body),
            ErrorCode::Denied => Self::Denied(body),
            ErrorCode::Internal => Self::Internal(body),
            ErrorCode::InvalidArgument
            | ErrorCode::UnknownBucket
            | ErrorCode::BadContext
            | ErrorCode::NotAvailableYet
            | ErrorCode::NotFound => Self::Invalid(body),
        }
    }
}

/// Why an update failed.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(client: Client) {
/// if let Err(error) = client.update("default", "k", |_| "merged").await {
///     println!("{error}: {:?}", error.outcome());
/// }
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UpdateError {
    /// The read failed; nothing was written.
    #[error("cannot read before writing: {0}")]
    Read(ReadError),
    /// The write failed.
    #[error(transparent)]
    Write(WriteError),
}

impl UpdateError {
    /// Code, message and details.
    #[must_use]
    pub const fn body(&self) -> &ErrorBody {
        match self {
            Self::Read(error) => error.body(),
            Self::Write(error) => error.body(),
        }
    }

    /// Whether the write was applied.
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        match self {
            Self::Read(_) => Outcome::NotApplied,
            Self::Write(error) => error.outcome(),
        }
    }

    /// Whether a retry makes sense. Never if the outcome is unknown: a second update would merge
    /// with the result of the first.
    #[must_use]
    pub const fn retry(&self) -> Retry {
        match self {
            Self::Read(error) => error.retry(),
            Self::Write(WriteError::Unknown(_)) => Retry::Never,
            Self::Write(error) => error.retry(),
        }
    }
}

/// Why the client could not connect.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(profile: Profile) {
/// match Client::connect(&profile).await {
///     Ok(client) => client.close().await,
///     Err(ConnectError::Unreachable { tried }) => println!("{}", tried.join(", ")),
///     Err(other) => println!("{other}"),
/// }
/// # }
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// There is no usable profile.
    #[error(transparent)]
    Profile(#[from] ProfileError),
    /// The client's certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// No socket can be opened.
    #[error("cannot open a socket: {0}")]
    Socket(#[from] std::io::Error),
    /// No node of the profile answered as a member of the cluster.
    #[error("no node could be reached: {}", tried.join("; "))]
    Unreachable {
        /// Each address, and why it failed.
        tried: Vec<String>,
    },
    /// A node refused the client, or belongs to another cluster.
    #[error("{0}")]
    Denied(String),
    /// A node answered, but did not report its ring.
    #[error("cannot learn the ring: {0}")]
    Ring(String),
}

impl ConnectError {
    /// Code and message of this error, in the same form as for other errors.
    #[must_use]
    pub fn body(&self) -> ErrorBody {
        let code = match self {
            Self::Profile(_) | Self::Tls(_) => ErrorCode::InvalidArgument,
            Self::Socket(_) => ErrorCode::Internal,
            Self::Unreachable { .. } | Self::Ring(_) => ErrorCode::Unavailable,
            Self::Denied(_) => ErrorCode::Denied,
        };
        ErrorBody::new(code, self.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CODES: [ErrorCode; 14] = [
        ErrorCode::InvalidArgument,
        ErrorCode::UnknownBucket,
        ErrorCode::BadContext,
        ErrorCode::NotAvailableYet,
        ErrorCode::NotFound,
        ErrorCode::UnknownOutcome,
        ErrorCode::Unavailable,
        ErrorCode::Stale,
        ErrorCode::Overloaded,
        ErrorCode::Conflict,
        ErrorCode::TooManySiblings,
        ErrorCode::OpIdReused,
        ErrorCode::Denied,
        ErrorCode::Internal,
    ];

    #[test]
    fn only_an_unknown_outcome_is_unknown() {
        for code in CODES {
            let error = WriteError::from(ErrorBody::new(code, "m"));
            let unknown = error.outcome() == Outcome::Unknown;
            assert_eq!(unknown, code == ErrorCode::UnknownOutcome);
            assert_eq!(unknown, error.retry() == Retry::SameOperation);
            assert_eq!(error.body().code, code);
        }
    }

    #[test]
    fn every_error_keeps_its_body() {
        for code in CODES {
            let error = ReadError::from(ErrorBody::new(code, "m"));
            assert_eq!(error.body().code, code);
            assert_eq!(error.to_string(), "m");
        }
    }
}
