//! Finds out what became of a write with an unknown outcome, by repeating it under its operation id.

use std::time::Duration;

use quorate_wire::{ErrorBody, ErrorCode, Request, Response};

use crate::{
    api::client::Client,
    error::{Error, Result, Retry},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// How long after its first attempt a write may be repeated. After 15 minutes, a key that has forgotten the
/// write no longer says so, and would take the repetition for a new write. The rest is a margin for clocks
/// and delays.
const RESOLVE_WINDOW: Duration = Duration::from_mins(10);

/// What became of a write, from [`Client::resolve`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the write may not have been applied"]
pub enum Resolved {
    /// The write was applied once, either by an earlier attempt or now.
    Applied,
    /// The write was not applied and never will be, because another write to its strong key came first. An
    /// update can safely run again. Only updates and conditional writes end like this: a plain put is applied
    /// when it is resolved, even over a later write.
    NotApplied,
}

impl Client {
    /// Settles the [unknown outcome](crate::Outcome::Unknown) of a write or an update, given its error.
    ///
    /// This sends exactly the same write again under its operation id, so it **applies the write** if no
    /// earlier attempt did and it is still possible. The function of an update does not run again. Call this
    /// soon: a busy key may forget the id after 30 seconds, and after ten minutes the client no longer tries.
    ///
    /// ```no_run
    /// # use quorate_client::*;
    /// async fn add_interest(client: &Client, balances: &TypedBucket<u64>) -> Result<()> {
    ///     loop {
    ///         let add = |cents: Option<u64>| Update::Put(cents.unwrap_or(0) * 102 / 100);
    ///         match balances.update("anna", add).await {
    ///             Ok(_) => return Ok(()),
    ///             Err(error) if client.resolve(&error).await? == Resolved::Applied => return Ok(()),
    ///             Err(_) => {} // Not applied, so it is safe to begin again.
    ///         }
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// - A copy of `error`, if its outcome is not unknown or cannot be resolved.
    /// - [`UnknownOutcome`](ErrorCode::UnknownOutcome), if the outcome is still unknown. If the new error's
    ///   [`retry`](Error::retry) is [`Retry::Resolve`], call this again after a pause. If it is
    ///   [`Retry::AfterReading`], only the key's value can tell. Outside strong buckets, an update ends like
    ///   this if another write came first: it is not applied now, but a failed node might hold it.
    pub async fn resolve(&self, error: &Error) -> Result<Resolved> {
        let Some(unresolved) = error.unresolved_write() else {
            return Err(error.clone());
        };
        let time_left = RESOLVE_WINDOW.saturating_sub(unresolved.first_sent.elapsed());
        let timeout = self.timeout_or_default(None).min(time_left);
        if timeout.is_zero() {
            return Err(still_unknown("it was sent too long ago to be repeated safely"));
        }
        let mut request = unresolved.request.clone();
        if let Request::Put(write) | Request::Delete(write) = &mut request {
            write.retry = true;
            write.resent = true;
        }
        let failure = match self.send_request(request, Idempotency::Idempotent, Some(timeout)).await
        {
            Ok(Response::Written(_)) => return Ok(Resolved::Applied),
            Err(body) if body.definite => return Ok(Resolved::NotApplied),
            Ok(other) => unexpected_response_error(&other),
            Err(body) => body,
        };
        // Any other rejection concerns only this attempt, and says nothing about the earlier ones.
        let unknown = still_unknown(failure.problem());
        let may_succeed_later = if failure.code == ErrorCode::UnknownOutcome {
            !Error::is_forgotten(&failure)
        } else {
            Error::from(failure).retry() == Retry::AfterPause
        };
        Err(if may_succeed_later {
            unknown.with_unresolved_write(unresolved.clone()).advising_to_resolve()
        } else {
            unknown
        })
    }
}

fn still_unknown(problem: &str) -> Error {
    let message = format!("it is still unknown whether the write was applied: {problem}");
    let body = ErrorBody::new(ErrorCode::UnknownOutcome, message);
    body.with_advice("Read the key before you repeat the change").into()
}
