//! Errors: what went wrong, whether a write was applied, and whether a retry makes sense.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use quorate_wire::{Cause, ErrorBody, ErrorCode, Limit, Request};
use tokio::time::Instant;

use crate::{contexts_and_ids::OpId, profile::ProfileError, tls::TlsError};

/// The result of an operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Any error of a [`Codec`](crate::Codec) or of a merge function.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// What is known about a failed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was certainly not applied.
    NotApplied,
    /// The write may have been applied, or may still be.
    Unknown,
}

/// Whether another attempt makes sense. The client itself has already tried other nodes, if that could help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retry {
    /// The same request would fail in the same way.
    Never,
    /// Nothing was applied, and the cause may be temporary. Retry after a pause.
    AfterPause,
    /// Repeat the write unchanged, with [this operation id](crate::Write::retry_of). It is applied once.
    /// [`Client::resolve`](crate::Client::resolve) does that for you.
    SameOperation(OpId),
    /// The change may have been applied, and running the call again could apply it twice. Pass the error to
    /// [`Client::resolve`](crate::Client::resolve).
    Resolve,
    /// The change may have been applied, and repeating it could apply it twice. Read the current
    /// state before you retry.
    AfterReading,
}

/// Why an operation failed. Its text says what happened, and what to do next.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(counters: Bucket) -> Result<Written> {
/// let mut increment = counters.increment("visits", 1);
/// loop {
///     let error = match increment.clone().await {
///         Ok(written) => return Ok(written),
///         Err(error) => error,
///     };
///     match error.retry() {
///         Retry::SameOperation(id) => increment = increment.retry_of(id),
///         Retry::AfterPause => tokio::time::sleep(std::time::Duration::from_secs(1)).await,
///         _ => return Err(error),
///     }
/// }
/// # }
/// ```
///
/// # Errors of every operation
///
/// - [`InvalidArgument`](ErrorCode::InvalidArgument): a key, value or option is outside its limits.
/// - [`UnknownBucket`](ErrorCode::UnknownBucket): there is no such bucket.
/// - [`Overloaded`](ErrorCode::Overloaded): a node or this client reached the limit that
///   [`limit`](Self::limit) names.
/// - [`Denied`](ErrorCode::Denied): the role in the client's certificate does not permit the operation.
/// - [`Internal`](ErrorCode::Internal): a bug, or a failing node.
/// - [`Closed`](ErrorCode::Closed): the client was [closed](crate::Client::close).
#[derive(Clone)]
pub struct Error {
    pub(crate) body: Box<ErrorBody>,
    op_id: Option<OpId>,
    details: Option<Box<Details>>,
}

/// What only the client knows about an error.
#[derive(Clone, Default)]
struct Details {
    key_and_sort: Option<(Bytes, Bytes)>,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
    unresolved: Option<UnresolvedWrite>,
    /// True for a batch of which some writes may have been applied.
    is_partly_applied: bool,
}

/// A write with an unknown outcome, as it was sent.
#[derive(Clone)]
pub(crate) struct UnresolvedWrite {
    pub(crate) request: Request,
    pub(crate) first_sent: Instant,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.body.fmt(f)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut error = f.debug_struct("Error");
        error.field("code", &self.code()).field("message", &self.body.message);
        error.field("retry", &self.retry()).finish_non_exhaustive()
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self.details.as_ref()?.source.as_deref()?)
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.body == other.body && self.op_id == other.op_id
    }
}

impl Eq for Error {}

impl Error {
    /// Creates an error, for example for an application's unit tests.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        ErrorBody::new(code, message).into()
    }

    /// Returns the kind of the error. The command line and HTTP use the same codes.
    #[must_use]
    pub const fn code(&self) -> ErrorCode {
        self.body.code
    }

    /// Returns whether this attempt to write may have been applied. It says nothing about earlier calls
    /// with the same operation id.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let is_partly_applied = self.details.as_ref().is_some_and(|it| it.is_partly_applied);
        if self.code() == ErrorCode::UnknownOutcome || is_partly_applied {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        }
    }

    /// Returns whether and how to try again.
    #[must_use]
    pub fn retry(&self) -> Retry {
        let transient = [
            ErrorCode::Unavailable,
            ErrorCode::Overloaded,
            ErrorCode::Stale,
            ErrorCode::IndexBuilding,
        ];
        match (self.outcome(), self.op_id) {
            // A retry helps only if no limit is named. A limit means that the key no longer remembers
            // this operation id, and could not recognise the retry.
            (Outcome::Unknown, Some(id)) if self.body.limit.is_none() => Retry::SameOperation(id),
            (Outcome::Unknown, _) if self.unresolved_write().is_some() => Retry::Resolve,
            (Outcome::Unknown, _) => Retry::AfterReading,
            (Outcome::NotApplied, _) if transient.contains(&self.code()) => Retry::AfterPause,
            (Outcome::NotApplied, _) => Retry::Never,
        }
    }

    /// Returns the id with which the failed write can be repeated. `None` for an update, or a write
    /// that depends on its own read: a repeat would read again, and send a different write.
    #[must_use]
    pub const fn op_id(&self) -> Option<OpId> {
        self.op_id
    }

    /// Returns the resource limit that caused this error, if any.
    #[must_use]
    pub const fn limit(&self) -> Option<Limit> {
        self.body.limit
    }

    /// Returns why the request failed, where the code and the limit are not specific enough.
    // Not named `cause`, which would shadow the method of `std::error::Error`.
    #[must_use]
    pub const fn cause_code(&self) -> Option<Cause> {
        self.body.cause
    }

    /// After a write with an unknown outcome: returns the names of the nodes known to have stored it.
    #[must_use]
    pub fn stored_on(&self) -> &[String] {
        &self.body.stored_on
    }

    /// After a [typed read](crate::TypedBucket#errors-of-typed-reads) of a value that cannot be decoded or
    /// merged: returns its key.
    #[must_use]
    pub fn key(&self) -> Option<&Bytes> {
        Some(&self.details.as_ref()?.key_and_sort.as_ref()?.0)
    }

    /// Returns the sort key that belongs to [`key`](Self::key). It is empty unless the bucket is sorted.
    #[must_use]
    pub fn sort(&self) -> Option<&Bytes> {
        Some(&self.details.as_ref()?.key_and_sort.as_ref()?.1)
    }

    pub(crate) fn with_key(mut self, key: &[u8], sort: &[u8]) -> Self {
        let names = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(sort));
        self.details.get_or_insert_default().key_and_sort = Some(names);
        self
    }

    pub(crate) fn with_source(mut self, source: BoxError) -> Self {
        self.details.get_or_insert_default().source = Some(source.into());
        self
    }

    pub(crate) fn partly_applied(mut self, is_partly_applied: bool) -> Self {
        self.details.get_or_insert_default().is_partly_applied = is_partly_applied;
        self
    }

    /// True if the key no longer remembers the operation id, so that no repetition can learn the outcome.
    pub(crate) fn is_forgotten(body: &ErrorBody) -> bool {
        body.limit == Some(Limit::RememberedOperations)
    }

    /// Keeps the write that failed, if repeating it can still show its outcome.
    pub(crate) fn with_unresolved_write(mut self, write: UnresolvedWrite) -> Self {
        if self.outcome() == Outcome::Unknown && !Self::is_forgotten(&self.body) {
            self.details.get_or_insert_default().unresolved = Some(write);
        }
        self
    }

    pub(crate) fn unresolved_write(&self) -> Option<&UnresolvedWrite> {
        self.details.as_ref()?.unresolved.as_ref()
    }

    /// Converts the error of an update's write, which the caller cannot build again.
    pub(crate) fn for_update(mut self) -> Self {
        self.op_id = None;
        if self.unresolved_write().is_none() {
            return self;
        }
        self.advising_to_resolve()
    }

    /// Replaces the advice to repeat the write or to read the key.
    pub(crate) fn advising_to_resolve(mut self) -> Self {
        let mut body = *self.body;
        if let Some(advice) = body.advice.take()
            && let Some(message) = body.message.strip_suffix(&format!(". {advice}"))
        {
            body.message.truncate(message.len());
        }
        let advice =
            "Pass this error to Client::resolve; another update could apply the change twice";
        self.body = Box::new(body.with_advice(advice));
        self
    }

    pub(crate) fn invalid_argument(message: impl Into<String>) -> Self {
        ErrorBody::new(ErrorCode::InvalidArgument, message).into()
    }

    pub(crate) fn lock_lost() -> Self {
        Self::from_failed_read(ErrorBody::new(
            ErrorCode::Conflict,
            "the lock was not renewed in time, and may be lost",
        ))
    }

    /// Converts the error of a read. A read changes nothing, so its outcome is never reported as unknown.
    pub(crate) fn from_failed_read(mut body: ErrorBody) -> Self {
        if body.code == ErrorCode::UnknownOutcome {
            body.code = ErrorCode::Unavailable;
        }
        body.into()
    }

    pub(crate) fn from_failed_write(body: ErrorBody, op_id: Option<OpId>) -> Self {
        let body = Box::new(body);
        Self { body, op_id, details: None }
    }

    /// Rewrites the error of the read that precedes a delete. The node's advice to lower `r` does not apply,
    /// because deletes have no such option.
    pub(crate) fn reword_read_error_for_delete(mut self) -> Self {
        if self.body.cause == Some(Cause::ReadQuorum) {
            *self.body = ErrorBody::new(self.code(), self.body.problem())
                .not_applied()
                .with_advice("Try again, or read with a lower r, and delete with that context")
                .with_cause(Cause::ReadQuorum);
        }
        self
    }

    pub(crate) fn without_op_id(self) -> Self {
        Self::from_failed_write(*self.body, None)
    }
}

#[doc(hidden)]
impl From<ErrorBody> for Error {
    fn from(body: ErrorBody) -> Self {
        Self::from_failed_write(body, None)
    }
}

/// Why the client could not connect. The operator `?` turns this into an [`Error`].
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
    /// No node of the profile responded as a member of the cluster.
    #[error("no node could be reached: {}", join_first_reasons(tried))]
    Unreachable {
        /// Each node address that was tried, and why connecting to it failed.
        tried: Vec<String>,
    },
    /// A node rejected the client, or belongs to another cluster.
    #[error("{0}")]
    Denied(String),
    /// The nodes of the profile are not in the client's site, or not all in one site.
    #[error("{0}")]
    Site(String),
    /// A node responded, but did not report its ring.
    #[error("cannot fetch the ring: {0}")]
    Ring(String),
}

/// Joins the first few reasons, and counts the others: a profile may name hundreds of nodes.
fn join_first_reasons(reasons: &[String]) -> String {
    const LISTED_REASONS_MAX: usize = 5;
    match reasons.split_at_checked(LISTED_REASONS_MAX) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{}; and {} more", first.join("; "), rest.len())
        }
        _ => reasons.join("; "),
    }
}

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        let code = match error {
            ConnectError::Profile(_) | ConnectError::Tls(_) | ConnectError::Site(_) => {
                ErrorCode::InvalidArgument
            }
            ConnectError::Socket(_) => ErrorCode::Internal,
            ConnectError::Unreachable { .. } | ConnectError::Ring(_) => ErrorCode::Unavailable,
            ConnectError::Denied(_) => ErrorCode::Denied,
        };
        ErrorBody::new(code, error.to_string()).into()
    }
}

impl From<ProfileError> for Error {
    fn from(error: ProfileError) -> Self {
        ConnectError::from(error).into()
    }
}
