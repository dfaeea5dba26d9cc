//! Reads a key, merges its siblings, and writes the result.

use std::time::Duration;

use bytes::Bytes;
use quorate_wire::ErrorCode;
use tokio::time::{Instant, sleep};

use super::{
    Target,
    get::Get,
    write::{Put, Written},
};
use crate::{
    error::{Error, Result},
    retry::Backoff,
    sibling::Sibling,
};

/// A read, a merge and a write of one key, from [`Bucket::update`](crate::Bucket::update). The result
/// is a new value: it has the bucket's ttl or [its own](Self::ttl), not that of the old values.
#[derive(Clone, Debug)]
#[must_use = "nothing is updated until it is sent"]
pub struct Update<Merge> {
    target: Target,
    key: Bytes,
    ttl: Option<Duration>,
    merge: Merge,
}

impl<Merge: FnMut(&[Sibling]) -> Result<Bytes>> Update<Merge> {
    pub(crate) fn new(target: Target, key: &[u8], merge: Merge) -> Self {
        Self {
            target,
            key: Bytes::copy_from_slice(key),
            ttl: None,
            merge,
        }
    }

    /// Lets the new value expire, as [`Put::ttl`](crate::Write::ttl) does.
    pub const fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the time for all reads and writes together, instead of the client's timeout.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.target.timeout = Some(timeout);
        self
    }

    /// Updates the key.
    ///
    /// # Errors
    ///
    /// Those of [a get](Get::send) and of [a put](crate::Write::send).
    /// [`Conflict`](ErrorCode::Conflict) means that other writers came between until the timeout.
    /// After [`UnknownOutcome`](ErrorCode::UnknownOutcome), read the key: another update might merge with
    /// the result of this one, and so apply its change twice.
    pub async fn send(mut self) -> Result<Written> {
        let client = &self.target.client;
        let deadline = Instant::now() + client.timeout(self.target.timeout);
        let left = || deadline.saturating_duration_since(Instant::now());
        let mut backoff = Backoff::new(client.pool.seed());
        loop {
            let began = Instant::now();
            let get = Get::new(self.target.clone(), &self.key);
            let got = get.timeout(left()).send().await?;
            let value = (self.merge)(&got.siblings)?;
            let mut put = Put::put(self.target.clone(), &self.key, value).if_match(&got.context);
            if let Some(ttl) = self.ttl {
                put = put.ttl(ttl);
            }
            let result = put.timeout(left()).send().await;
            let is_overtaken = matches!(&result, Err(error) if error.code() == ErrorCode::Conflict);
            // A round that the deadline cuts short would turn a certain refusal into an unknown outcome.
            let pause = backoff.pause();
            if !is_overtaken || left() < pause + 2 * began.elapsed() {
                return result.map_err(Error::not_repeatable);
            }
            sleep(pause).await;
        }
    }
}
