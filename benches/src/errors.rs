//! The errors that the load generator itself raises, and those of a store that end a run.

use quorate_wire::{ErrorBody, ErrorCode, Limit};

pub(crate) fn internal_error(error: impl ToString) -> ErrorBody {
    ErrorBody::new(ErrorCode::Internal, error.to_string())
}

/// Returns true if the request itself is invalid, so that repeating it is useless. A clock that is ahead
/// causes the same code, but only for a while.
pub(crate) fn is_invalid_request(error: &ErrorBody) -> bool {
    error.code == ErrorCode::InvalidArgument && error.limit != Some(Limit::FutureDate)
}

/// Returns an error that the user can fix by changing the command line.
pub(crate) fn usage_error(error: impl ToString) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, error.to_string())
}
