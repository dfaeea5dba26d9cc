//! The error type of all commands.

use std::{fmt, io};

use quorate_bulk::BulkError;
use quorate_client::{Error, raw};
use quorate_view::escape::escape_text;
use quorate_wire::{Cause, ErrorBody, ErrorCode};
use serde_json::{Value, json};

/// The maximum size of an error or a note. It leaves room for a cursor or a command with the longest key.
pub(crate) const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// A failed command. Its error code determines the exit code.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) code: ErrorCode,
    pub(crate) message: String,
    pub(crate) cause: Option<Cause>,
    /// Additional fields for the JSON form of the error, beside `code` and `message`.
    pub(crate) details: Value,
    /// A suggested next step for the user. Not part of the JSON output.
    pub(crate) advice: Option<String>,
}

impl Failure {
    /// Returns the failure for a response of the wrong type, which indicates a bug.
    pub(crate) fn unexpected_response() -> Self {
        Self::new(
            ErrorCode::Internal,
            "the node sent an unexpected type of response; please report this as a bug",
        )
    }

    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), cause: None, details: json!({}), advice: None }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidArgument, message)
    }

    pub(crate) fn to_json(&self) -> Value {
        let message = escape_text(&self.message, MESSAGE_BYTES_MAX);
        quorate_view::error::error_json_from_parts(self.code, &message, &self.details)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl From<ErrorBody> for Failure {
    fn from(mut body: ErrorBody) -> Self {
        // Commands add to the message what they have applied so far, so the JSON omits the node's parts.
        body.problem = None;
        body.advice = None;
        Self {
            code: body.code,
            details: quorate_view::error::error_details_json(&body),
            message: body.message,
            cause: body.cause,
            advice: None,
        }
    }
}

impl From<BulkError> for Failure {
    fn from(error: BulkError) -> Self {
        let code = error.code();
        let BulkError { message, advice, cause, response, .. } = error;
        let parts = response.map_or_else(|| Self::new(code, ""), |body| (*body).into());
        Self { message, cause, advice, ..parts }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(ErrorCode::Internal, error.to_string())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        raw::error_body(error).into()
    }
}
