//! The two kinds of errors that the load generator itself raises.

use quorate_wire::{ErrorBody, ErrorCode};

pub(crate) fn internal_error(error: impl ToString) -> ErrorBody {
    ErrorBody::new(ErrorCode::Internal, error.to_string())
}

/// Returns an error that the user can fix by changing the command line.
pub(crate) fn usage_error(error: impl ToString) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, error.to_string())
}
