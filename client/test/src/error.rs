//! The error of starting a test cluster.

use std::{error::Error, fmt};

/// Why a test cluster could not start. Everything that was started has been removed again.
#[derive(thiserror::Error)]
#[error("cannot start the test cluster: {0}")]
pub struct StartError(#[source] pub(crate) Failure);

/// A test that returns an error prints it with `Debug`.
impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Any error. Callers can only report it.
pub(crate) type Failure = Box<dyn Error + Send + Sync>;
