//! The fields that the builders of all key operations share.

use std::{fmt, time::Duration};

use tokio::time::Instant;

use crate::{
    api::{client::Client, session::Session},
    error::Result,
    policy::backpressure::{AdmissionPermit, OperationTimeout},
};

/// The client, bucket and session of an operation, and its timeout.
#[derive(Clone)]
pub(crate) struct CommonOpFields {
    pub(crate) client: Client,
    pub(crate) bucket: String,
    pub(crate) session: Option<Session>,
    pub(crate) timeout: Option<Duration>,
}

impl fmt::Debug for CommonOpFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.bucket.fmt(f)
    }
}

impl CommonOpFields {
    pub(crate) const fn new(client: Client, bucket: String, session: Option<Session>) -> Self {
        Self { client, bucket, session, timeout: None }
    }

    /// Acquires one admission permit for all requests of an operation, and deducts the queueing time from an
    /// explicit timeout. `bytes` is the size of the operation's value.
    pub(crate) async fn acquire_permit(&mut self, bytes: usize) -> Result<Option<AdmissionPermit>> {
        if self.client.skips_queue {
            return Ok(None);
        }
        let limit = self.client.effective_timeout(self.timeout);
        let permit = self.client.pool.operation_queue.wait_for_admission(bytes, limit).await?;
        self.client.skips_queue = true;
        if let OperationTimeout::Explicit(_) = limit {
            self.timeout = Some(permit.time_left);
        }
        Ok(Some(permit))
    }

    /// Deducts a preliminary request that `began` earlier from an explicit timeout.
    pub(super) fn deduct_time_since(&mut self, began: Instant) {
        if let OperationTimeout::Explicit(limit) = self.client.effective_timeout(self.timeout) {
            self.timeout = Some(limit.saturating_sub(began.elapsed()));
        }
    }
}

/// Converts a time to milliseconds. It rounds up, because nodes read 0 as "never expires".
pub(crate) fn millis_ceil(lifetime: Duration) -> u64 {
    let millis = lifetime.as_nanos().div_ceil(1_000_000);
    u64::try_from(millis).unwrap_or(u64::MAX)
}
