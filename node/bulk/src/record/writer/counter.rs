//! Sets a counter to an imported value. Counters cannot be overwritten, so this deletes and then increments.
//!
//! The increment requires that the counter is absent. Of two commands that set it at once, one therefore
//! fails this condition and reads the counter again, instead of adding its count to the other's.

use std::time::{Duration, UNIX_EPOCH};

use quorate_client::{Context, Put, raw};
use quorate_wire::{ErrorCode, GetReply, Version};

use super::{RecordWriteOutcome, RecordWriter, parse_counter, was_conditional_write_applied};
use crate::{
    error::BulkError,
    record::{existing_values::DifferentValue, json_line::BulkRecord},
    retry::Backoff,
};

/// How often a counter is deleted, if it exists again each time before it can be set. Another import gets in
/// between only once, so after that many attempts, an application is incrementing the counter all the time.
const SET_ATTEMPTS_MAX: u32 = 8;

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
    /// Sets the counter at `record.key` to the decimal `value`. Later increments are added to it.
    pub(crate) async fn set_counter(
        &self,
        record: &BulkRecord,
        value: &[u8],
        expiry: CounterExpiry,
        mut different: DifferentValue,
        backoff: &mut Backoff<'_>,
    ) -> Result<RecordWriteOutcome, BulkError> {
        let sum = parse_counter(value)?;
        let bucket = self.client.bucket(&self.bucket.name);
        let add = bucket.increment(&record.key.key, sum).sort(&record.key.sort);
        let add = add.sloppy(false).sites(self.sites());
        let create = expiry.set_expiry_on(add.clone().if_absent());
        let text = Some(sum.to_string().into());
        let mut result = RecordWriteOutcome::Added;
        let (mut is_delete_pending, mut attempts) = (false, 0);
        loop {
            let got = self.read_stored_record(record, backoff).await?;
            if let Some(live) = got.siblings.first() {
                // An equal counter is not final while an earlier delete may still take effect.
                let is_equal = live.value == text;
                if is_equal && !is_delete_pending && self.has_expiry(live, expiry, attempts > 0) {
                    return Ok(RecordWriteOutcome::Identical);
                }
                if !is_equal && different == DifferentValue::Keep {
                    return Ok(RecordWriteOutcome::KeptExisting);
                }
                // Once the counter is deleted, its count must be put back.
                (result, different) = (RecordWriteOutcome::Replaced, DifferentValue::Replace);
            }
            is_delete_pending = !self.clear_counter(record, got, backoff).await?;
            if is_delete_pending {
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
            attempts += 1;
            if attempts >= SET_ATTEMPTS_MAX && result == RecordWriteOutcome::Replaced {
                send!(self.batchers.puts, self.client.op_id(), backoff, add.clone())?;
                return Ok(result);
            }
        }
    }

    /// True if the counter has this expiry. The bucket's TTL must be renewed, unless the counter `is_new`.
    fn has_expiry(&self, counter: &Version, expiry: CounterExpiry, is_new: bool) -> bool {
        match expiry {
            CounterExpiry::BucketTtl if self.bucket.ttl_ms != 0 => is_new,
            CounterExpiry::BucketTtl => counter.expires_at_ms.is_none(),
            CounterExpiry::At(at_ms) => counter.expires_at_ms == at_ms,
        }
    }

    /// Deletes the increments in `got`. Returns false if the caller must read the counter again: counter
    /// compaction invalidates the context, so retrying the same delete might never succeed.
    async fn clear_counter(
        &self,
        record: &BulkRecord,
        got: GetReply,
        backoff: &mut Backoff<'_>,
    ) -> Result<bool, BulkError> {
        if got.siblings.is_empty() {
            return Ok(true);
        }
        let delete = self
            .client
            .bucket(self.bucket.name.as_str())
            .delete(&record.key.key)
            .sort(&record.key.sort)
            .context(&got.context.map(Context::from_bytes))
            .sloppy(false)
            .sites(self.sites());
        let Err(failure) = self.batchers.deletes.send(delete).await else {
            return Ok(true);
        };
        if matches!(failure.code(), ErrorCode::Conflict | ErrorCode::Stale) {
            backoff.wait_before_retry(failure).await?;
        } else {
            backoff.on_error(failure).await?;
        }
        Ok(false)
    }
}
