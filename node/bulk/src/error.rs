//! The error of all operations.

use std::io;

use quorate_client::raw;
use quorate_wire::{Cause, ErrorBody, ErrorCode};
use tokio::task::JoinError;

/// The maximum size of the text from a file that a message quotes.
pub const QUOTED_BYTES_MAX: usize = 512;

/// Why an operation, or its work on one key, has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A request to the cluster has failed with this code.
    Cluster(ErrorCode),
    /// The options or the input are invalid, or do not suit the cluster or the backup.
    Invalid,
    /// There is no backup in the given place.
    NoBackup,
    /// The bucket does not exist, was dropped meanwhile, or is not in the backup.
    NoBucket,
    /// Existing data, or another run, is in the way.
    Conflict,
    /// A file of a backup is malformed, fails its checksum, or is certainly missing.
    Corrupt,
    /// The backup lacks buckets that could not be read when it was taken.
    Incomplete,
    /// A file cannot be read or written. It may be intact.
    Io,
    /// Full disks have stopped the operation. The writes in progress may have been applied.
    DiskFull,
    /// A bug.
    Internal,
}

/// A failed operation.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct BulkError {
    /// Why it has failed.
    pub kind: ErrorKind,
    /// What happened, and what has been applied.
    pub message: String,
    /// What to do next, unless the message says so.
    pub advice: Option<String>,
    /// The state of the cluster that explains the failure.
    pub cause: Option<Cause>,
    /// The error of the request that has failed.
    pub response: Option<Box<ErrorBody>>,
}

impl BulkError {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), advice: None, cause: None, response: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, message)
    }

    /// The code that a node would give such an error.
    pub const fn code(&self) -> ErrorCode {
        match self.kind {
            ErrorKind::Cluster(code) => code,
            ErrorKind::Invalid => ErrorCode::InvalidArgument,
            ErrorKind::NoBackup => ErrorCode::NotFound,
            ErrorKind::NoBucket => ErrorCode::UnknownBucket,
            ErrorKind::Conflict => ErrorCode::Conflict,
            ErrorKind::DiskFull => ErrorCode::UnknownOutcome,
            ErrorKind::Corrupt | ErrorKind::Incomplete | ErrorKind::Io | ErrorKind::Internal => {
                ErrorCode::Internal
            }
        }
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.kind == ErrorKind::Corrupt
    }

    /// What happened to the request, without the node's outcome and advice.
    pub(crate) fn problem(&self) -> Option<&str> {
        self.response.as_ref()?.problem.as_deref()
    }
}

impl From<ErrorBody> for BulkError {
    fn from(body: ErrorBody) -> Self {
        let error = Self::new(ErrorKind::Cluster(body.code), &body.message);
        Self { cause: body.cause, response: Some(Box::new(body)), ..error }
    }
}

impl From<quorate_client::Error> for BulkError {
    fn from(error: quorate_client::Error) -> Self {
        raw::error_body(error).into()
    }
}

impl From<io::Error> for BulkError {
    fn from(error: io::Error) -> Self {
        Self::new(ErrorKind::Io, error.to_string())
    }
}

impl From<JoinError> for BulkError {
    fn from(error: JoinError) -> Self {
        Self::new(ErrorKind::Internal, error.to_string())
    }
}
