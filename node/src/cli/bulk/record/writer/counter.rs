//! Sets a counter to an imported value. Counters cannot be overwritten, so this deletes and then increments.

use std::time::{Duration, UNIX_EPOCH};

use quorate_client::{Context, Put, raw};
use quorate_wire::{ErrorCode, GetReply};

use super::{RecordWriteOutcome, RecordWriter, parse_counter, was_conditional_write_applied};
use crate::cli::{
    bulk::{record::json_line::BulkRecord, retry::Backoff},
    failure::Failure,
};

/// When a counter expires after it was set.
#[derive(Clone, Copy, Debug)]
pub(crate) enum CounterExpiry {
    /// After the ttl of its bucket, if there is one.
    BucketTtl,
    /// At this time in Unix milliseconds, or never.
    At(Option<u64>),
}

impl CounterExpiry {
    fn set_expiry_on(self, increment: Put) -> Put {
        match self {
            Self::BucketTtl => increment,
            Self::At(None) => increment.never_expires(),
            Self::At(Some(at_ms)) => {
                increment.expires_at(UNIX_EPOCH + Duration::from_millis(at_ms))
            }
        }
    }
}

impl RecordWriter {
    /// Sets the counter at `record.key` to the decimal `value`. Concurrent increments are added to it.
    pub(crate) async fn set_counter(
        &self,
        record: &BulkRecord,
        value: &[u8],
        expiry: CounterExpiry,
        backoff: &mut Backoff<'_>,
    ) -> Result<RecordWriteOutcome, Failure> {
        let sum = parse_counter(value)?;
        let bucket = self.client.bucket(&self.bucket.name);
        let add = bucket.increment(&record.key.key, sum).sort(&record.key.sort).sloppy(false);
        let create = expiry.set_expiry_on(add.clone().if_absent());
        let mut result = RecordWriteOutcome::Added;
        loop {
            let got = self.read_stored_record(record, backoff).await?;
            // Skip an equal counter only before any delete was sent, as that delete may still take effect.
            if result == RecordWriteOutcome::Added && !got.siblings.is_empty() {
                if self.counter_matches(&got, sum, expiry) {
                    return Ok(RecordWriteOutcome::Identical);
                }
                result = RecordWriteOutcome::Replaced;
            }
            if !self.clear_counter(record, got, backoff).await? {
                continue;
            }
            if was_conditional_write_applied(send!(
                self.batchers.puts,
                self.client.op_id(),
                backoff,
                create.clone()
            ))? {
                return Ok(result);
            }
            if result == RecordWriteOutcome::Replaced {
                send!(self.batchers.puts, self.client.op_id(), backoff, add.clone())?;
                return Ok(result);
            }
        }
    }

    /// True if the counter already has this value and expiry. False if the bucket's TTL must be renewed.
    fn counter_matches(&self, got: &GetReply, sum: i64, expiry: CounterExpiry) -> bool {
        let expires_at_ms = match expiry {
            CounterExpiry::BucketTtl if self.bucket.ttl_ms != 0 => return false,
            CounterExpiry::BucketTtl => None,
            CounterExpiry::At(at_ms) => at_ms,
        };
        let value = Some(sum.to_string().into());
        let mut versions = got.siblings.iter();
        versions.any(|live| live.value == value && live.expires_at_ms == expires_at_ms)
    }

    /// Deletes the increments in `got`. Returns false if the caller must read the counter again: counter
    /// compaction invalidates the context, so retrying the same delete might never succeed.
    async fn clear_counter(
        &self,
        record: &BulkRecord,
        got: GetReply,
        backoff: &mut Backoff<'_>,
    ) -> Result<bool, Failure> {
        if got.siblings.is_empty() {
            return Ok(true);
        }
        let delete = self
            .client
            .bucket(self.bucket.name.as_str())
            .delete(&record.key.key)
            .sort(&record.key.sort)
            .context(&got.context.map(Context::from_bytes))
            .sloppy(false);
        let Err(failure) = self.batchers.deletes.send(delete).await else {
            return Ok(true);
        };
        if matches!(failure.code, ErrorCode::Conflict | ErrorCode::Stale) {
            backoff.wait_before_retry(failure).await?;
        } else {
            backoff.on_error(failure).await?;
        }
        Ok(false)
    }
}
