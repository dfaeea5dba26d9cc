//! Lets `quorate-test` give a chosen write an unknown outcome.
//!
//! A real network fault cannot single out one write: it also hits the read that precedes the write, and the
//! client's own retries hide a short fault.

use std::sync::{Mutex, MutexGuard, PoisonError};

use quorate_wire::{ErrorBody, ErrorCode, Request};

/// Which half of a write's round trip is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// No node receives the write.
    Request,
    /// The cluster handles the write, and the caller does not get the response.
    Response,
}

impl Loss {
    /// Returns the error that the caller sees. It does not reveal which half was lost.
    pub(crate) fn error() -> ErrorBody {
        let message = "the write may or may not have been applied: the test cluster lost a message";
        ErrorBody::new(ErrorCode::UnknownOutcome, message)
    }
}

/// The losses that a test has ordered, each with its bucket, oldest first.
#[derive(Debug, Default)]
pub struct LostWrites(Mutex<Vec<(String, Loss)>>);

impl LostWrites {
    /// Orders a loss for the next write to `bucket` that has none yet.
    pub fn push(&self, bucket: &str, loss: Loss) {
        self.lock().push((bucket.to_owned(), loss));
    }

    /// Removes and returns the loss that applies to this request.
    pub(crate) fn take(&self, request: &Request) -> Option<Loss> {
        let (Request::Put(write) | Request::Delete(write)) = request else {
            return None;
        };
        let mut losses = self.lock();
        let position = losses.iter().position(|(bucket, _)| *bucket == write.bucket)?;
        Some(losses.remove(position).1)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(String, Loss)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
