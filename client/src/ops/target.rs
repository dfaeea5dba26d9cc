//! The fields that the builders of all key operations share.

use std::time::Duration;

use crate::{client::Client, session::Session};

/// The client, bucket and session of an operation, and its timeout.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) client: Client,
    pub(crate) bucket: String,
    pub(crate) session: Option<Session>,
    pub(crate) timeout: Option<Duration>,
}

impl Target {
    pub(crate) const fn new(client: Client, bucket: String, session: Option<Session>) -> Self {
        Self {
            client,
            bucket,
            session,
            timeout: None,
        }
    }
}

/// Converts a time to live to milliseconds. The result is at least 1, because nodes read 0 as "never
/// expires".
pub(crate) fn millis(lifetime: Duration) -> u64 {
    let millis = lifetime.as_nanos().div_ceil(1_000_000);
    u64::try_from(millis).unwrap_or(u64::MAX).max(1)
}
