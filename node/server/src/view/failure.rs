//! Errors as JSON: `{"error": {"code": ..., "message": ..., ...}}`.

use std::io;

use quorate_client::{ReadError, WriteError};
use quorate_wire::{ErrorBody, ErrorCode};
use serde_json::{Value, json};

/// A failed command or request. Its code determines the exit code, and the status of HTTP.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub code: ErrorCode,
    pub message: String,
    /// Further fields of the JSON.
    pub details: Value,
    /// What a person could do next. Not part of the JSON.
    pub advice: Option<String>,
}

impl Failure {
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self {
            code,
            message: message.into(),
            details: json!({}),
            advice: None,
        }
    }

    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidArgument, message)
    }

    pub fn to_json(&self) -> Value {
        let mut error = json!({ "code": self.code.as_str(), "message": self.message });
        if let (Some(error), Some(details)) = (error.as_object_mut(), self.details.as_object()) {
            error.extend(details.clone());
        }
        json!({ "error": error })
    }
}

impl From<ErrorBody> for Failure {
    fn from(body: ErrorBody) -> Self {
        let mut details = json!({});
        if let Some(limit) = &body.limit {
            details["limit"] = json!(limit);
        }
        if !body.stored_on.is_empty() {
            details["stored_on"] = json!(body.stored_on);
        }
        Self {
            code: body.code,
            message: body.message,
            details,
            advice: None,
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // The reader has closed the pipe, as in `quorate keys b | head`.
            std::process::exit(0);
        }
        Self::new(ErrorCode::Internal, error.to_string())
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        Self::from(error.body().clone())
    }
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Self {
        Self::from(error.body().clone())
    }
}
