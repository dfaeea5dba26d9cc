//! Bulk loads: new contents for a bucket, which replace the old ones in one step.

use std::time::Duration;

use quorate_wire::{
    BucketChange, BucketInfo, ErrorBody, ErrorCode, Response,
    bulk_load::{BulkLoad, BulkLoadChange},
};

use super::Admin;
use crate::{
    attempts::{Idempotency, unexpected_response},
    bucket::Bucket,
    client::Client,
    error::{Error, Result},
    ops::millis_ceil,
    raw,
};

impl Client {
    /// Returns the handle for writing the new contents of a [bulk load](Admin::begin_load). Its writes fail
    /// with [`UnknownBucket`](ErrorCode::UnknownBucket) once the load has ended or has another owner.
    #[must_use]
    pub fn loading(&self, bulk_load: &BulkLoad) -> Bucket {
        raw::with_bulk_load_guard(self, bulk_load).bucket(&bulk_load.contents)
    }
}

#[expect(
    clippy::missing_errors_doc,
    reason = "the type lists the common errors"
)]
impl Admin {
    /// Begins to load new contents for a bucket that is not strong. The bucket refuses writes until the load
    /// is swapped in or cancelled, or until `lease` passes without a [renewal](Self::renew_load).
    ///
    /// `source` identifies the data, in at most 64 bytes. An open load of the same source is resumed, and one
    /// of another source is deleted. Its earlier owner then gets [`Conflict`](ErrorCode::Conflict).
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let admin = client.admin();
    /// let load = admin.begin_load("prices", "monday", std::time::Duration::from_secs(600)).await?;
    /// client.loading(&load).put("tea", "3").send().await?;
    /// admin.swap("prices", &load).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn begin_load(
        &self,
        bucket: &str,
        source: &str,
        lease: Duration,
    ) -> Result<BulkLoad> {
        let begin = BulkLoadChange::Begin {
            source: source.to_owned(),
            lease_ms: u32::try_from(millis_ceil(lease)).unwrap_or(u32::MAX),
        };
        // A second attempt that overtook the first would lose its ticket to it.
        let info = self
            .change_bulk_load(bucket, begin, Idempotency::AtMostOnce)
            .await?;
        let bulk_load = info.open_load().cloned();
        bulk_load.ok_or_else(|| {
            ErrorBody::new(
                ErrorCode::Internal,
                "the response does not identify the bulk load",
            )
            .into()
        })
    }

    /// Lets the lease of a load begin again. All members agree on that, so renew only every few minutes.
    pub async fn renew_load(&self, bucket: &str, bulk_load: &BulkLoad) -> Result<()> {
        let renew = BulkLoadChange::Renew(bulk_load.ticket);
        self.change_bulk_load(bucket, renew, Idempotency::Idempotent)
            .await
            .map(drop)
    }

    /// Waits until the indexes of a load answer, and then lets the bucket serve its contents. Call it once
    /// all writes of the load are acknowledged. Repeating it is harmless.
    ///
    /// The replaced contents are kept. Older ones are deleted, unless they may have late writes.
    pub async fn swap(&self, bucket: &str, bulk_load: &BulkLoad) -> Result<BucketInfo> {
        for index in self.bucket(&bulk_load.contents).await?.indexes {
            self.wait_for_index(&bulk_load.contents, &index.name)
                .await?;
        }
        self.change_bulk_load(
            bucket,
            BulkLoadChange::Swap(bulk_load.ticket),
            Idempotency::Idempotent,
        )
        .await
    }

    /// Ends a load, and deletes its contents. The bucket takes writes again.
    pub async fn cancel_load(&self, bucket: &str, bulk_load: &BulkLoad) -> Result<BucketInfo> {
        self.change_bulk_load(
            bucket,
            BulkLoadChange::Cancel(bulk_load.ticket),
            Idempotency::AtMostOnce,
        )
        .await
    }

    /// Lets a bucket serve the kept contents `to`, or else those from before the last swap. The replaced
    /// contents are kept. Fails with [`Conflict`](ErrorCode::Conflict) if there are none, or a load is open.
    pub async fn roll_back(&self, bucket: &str, to: Option<&str>) -> Result<BucketInfo> {
        self.change_bulk_load(
            bucket,
            BulkLoadChange::Rollback(to.map(str::to_owned)),
            Idempotency::AtMostOnce,
        )
        .await
    }

    /// Deletes kept contents of a bucket for good, with any late writes.
    pub async fn free_contents(&self, bucket: &str, generation: &str) -> Result<BucketInfo> {
        self.change_bulk_load(
            bucket,
            BulkLoadChange::Free(generation.to_owned()),
            Idempotency::AtMostOnce,
        )
        .await
    }

    async fn change_bulk_load(
        &self,
        bucket: &str,
        change: BulkLoadChange,
        effect: Idempotency,
    ) -> Result<BucketInfo> {
        let request = BucketChange::BulkLoad(change).for_bucket(bucket);
        send_request!(self, request.with_timeout(0), effect, Response::Bucket(info) => info)
    }
}
