//! Imports a counter. No ordinary write replaces increments, so that takes a delete and an increment.

use std::time::{Duration, UNIX_EPOCH};

use quorate_client::{Context, Put, tools};
use quorate_wire::{ErrorCode, GetReply};

use super::{RecordResult, RecordWriter, amount, settled};
use crate::cli::{
    bulk::{record::line::BulkRecord, retry::Attempts},
    failure::Failure,
};

/// When a counter expires after it was set.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CounterExpiry {
    /// After the ttl of its bucket, if there is one.
    OfBucket,
    /// At this time in Unix milliseconds, or never.
    At(Option<u64>),
}

impl CounterExpiry {
    fn set_on(self, increment: Put) -> Put {
        match self {
            Self::OfBucket => increment,
            Self::At(None) => increment.never_expires(),
            Self::At(Some(at_ms)) => {
                increment.expires_at(UNIX_EPOCH + Duration::from_millis(at_ms))
            }
        }
    }
}

impl RecordWriter {
    /// Gives the counter with the key of `record` a decimal `value`. Increments that come while the
    /// counter is replaced are added to that value.
    pub(crate) async fn set_counter(
        &self,
        record: &BulkRecord,
        value: &[u8],
        expiry: CounterExpiry,
        attempts: &mut Attempts<'_>,
    ) -> Result<RecordResult, Failure> {
        let sum = amount(value)?;
        let bucket = self.client.bucket(&self.bucket.name);
        let add = bucket
            .increment(&record.key.key, sum)
            .sort(&record.key.sort)
            .sloppy(false);
        let create = expiry.set_on(add.clone().if_absent());
        let mut result = RecordResult::Added;
        loop {
            let got = self.read(record, attempts).await?;
            // Once a delete was sent, the old value may be gone, so the new one must follow.
            if result == RecordResult::Added && !got.siblings.is_empty() {
                if self.is_set(&got, sum, expiry) {
                    return Ok(RecordResult::Same);
                }
                result = RecordResult::Replaced;
            }
            if !self.clear_counter(record, got, attempts).await? {
                continue;
            }
            if settled(send!(
                self.batchers.puts,
                self.client.op_id(),
                attempts,
                create.clone()
            ))? {
                return Ok(result);
            }
            if result == RecordResult::Replaced {
                send!(
                    self.batchers.puts,
                    self.client.op_id(),
                    attempts,
                    add.clone()
                )?;
                return Ok(result);
            }
        }
    }

    /// True if the counter has this sum and expiry. A ttl of the bucket must begin anew.
    fn is_set(&self, got: &GetReply, sum: i64, expiry: CounterExpiry) -> bool {
        let expires_at_ms = match expiry {
            CounterExpiry::OfBucket if self.bucket.ttl_ms != 0 => return false,
            CounterExpiry::OfBucket => None,
            CounterExpiry::At(at_ms) => at_ms,
        };
        let value = Some(sum.to_string().into());
        let mut versions = got.siblings.iter();
        versions.any(|live| live.value == value && live.expires_at_ms == expires_at_ms)
    }

    /// Deletes the increments in `got`. Returns false if the counter must be read again: a fold outdates
    /// its context, so a retry with that one may never succeed.
    async fn clear_counter(
        &self,
        record: &BulkRecord,
        got: GetReply,
        attempts: &mut Attempts<'_>,
    ) -> Result<bool, Failure> {
        if got.siblings.is_empty() {
            return Ok(true);
        }
        let delete = self
            .client
            .delete(self.bucket.name.as_str(), &record.key.key)
            .sort(&record.key.sort)
            .context(&got.context.map(Context::from_bytes))
            .sloppy(false);
        let Err(failure) = self.batchers.deletes.send(delete).await else {
            return Ok(true);
        };
        if matches!(failure.code, ErrorCode::Conflict | ErrorCode::Stale) {
            attempts.pause(failure).await?;
        } else {
            attempts.again(failure).await?;
        }
        Ok(false)
    }
}
