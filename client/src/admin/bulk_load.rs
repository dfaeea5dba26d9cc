//! Bulk loads, which fill a new generation of a bucket's data and then swap it in atomically.

use std::time::Duration;

use quorate_wire::{
    BucketChange, BucketInfo, ErrorBody, ErrorCode, Response,
    bulk_load::{BulkLoad, BulkLoadChange},
};

use super::Admin;
use crate::{
    api::{bucket::Bucket, client::Client, ops::millis_ceil},
    error::{Error, Result},
    raw,
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

impl Client {
    /// Returns a handle for writing the data of a [bulk load](Admin::begin_load). Its writes fail with
    /// [`UnknownBucket`](ErrorCode::UnknownBucket) once the bulk load ends or another client takes it over.
    #[must_use]
    pub fn loading(&self, bulk_load: &BulkLoad) -> Bucket {
        raw::with_bulk_load_guard(self, bulk_load).bucket(&bulk_load.contents)
    }
}

#[expect(clippy::missing_errors_doc, reason = "the type lists the common errors")]
impl Admin {
    /// Starts a bulk load into a new generation of a bucket, which must not be strong. The bucket rejects
    /// writes until the swap or cancellation, or until `lease` passes without a [renewal](Self::renew_load).
    ///
    /// `source` identifies the input, in at most 64 bytes. A bulk load in progress is resumed if it has the
    /// same source, and deleted otherwise. Its previous client then gets [`Conflict`](ErrorCode::Conflict).
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> quorate_client::Result<()> {
    /// let admin = client.admin();
    /// let load = admin.begin_load("prices", "monday", std::time::Duration::from_secs(600)).await?;
    /// client.loading(&load).put("tea", "3").await?;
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
        // Do not retry: a delayed first attempt would invalidate the ticket that the retry returned.
        let info = self.change_bulk_load(bucket, begin, Idempotency::AtMostOnce).await?;
        let bulk_load = info.open_load().cloned();
        bulk_load.ok_or_else(|| {
            ErrorBody::new(ErrorCode::Internal, "the response does not identify the bulk load")
                .into()
        })
    }

    /// Renews the lease of a bulk load. Each renewal needs consensus, so renew only every few minutes.
    pub async fn renew_load(&self, bucket: &str, bulk_load: &BulkLoad) -> Result<()> {
        let renew = BulkLoadChange::Renew(bulk_load.ticket);
        self.change_bulk_load(bucket, renew, Idempotency::Idempotent).await.map(drop)
    }

    /// Waits until the new generation's indexes are built, and then starts serving that generation. Call it
    /// after all writes of the bulk load are acknowledged. Idempotent.
    ///
    /// The replaced generation is retained. Older ones are deleted, unless they may have received late
    /// writes.
    pub async fn swap(&self, bucket: &str, bulk_load: &BulkLoad) -> Result<BucketInfo> {
        for index in self.bucket(&bulk_load.contents).await?.indexes {
            self.wait_for_index(&bulk_load.contents, &index.name).await?;
        }
        self.change_bulk_load(
            bucket,
            BulkLoadChange::Swap(bulk_load.ticket),
            Idempotency::Idempotent,
        )
        .await
    }

    /// Cancels a bulk load, and deletes its data. The bucket accepts writes again.
    pub async fn cancel_load(&self, bucket: &str, bulk_load: &BulkLoad) -> Result<BucketInfo> {
        self.change_bulk_load(
            bucket,
            BulkLoadChange::Cancel(bulk_load.ticket),
            Idempotency::AtMostOnce,
        )
        .await
    }

    /// Reverts a bucket to the generation `to`, by default the one from before the last swap. The replaced
    /// generation is retained. Fails with [`Conflict`](ErrorCode::Conflict) if there is no such generation,
    /// or during a bulk load.
    pub async fn roll_back(&self, bucket: &str, to: Option<&str>) -> Result<BucketInfo> {
        self.change_bulk_load(
            bucket,
            BulkLoadChange::Rollback(to.map(str::to_owned)),
            Idempotency::AtMostOnce,
        )
        .await
    }

    /// Permanently deletes an earlier generation of a bucket, including any late writes to it.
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
        idempotency: Idempotency,
    ) -> Result<BucketInfo> {
        let request = BucketChange::Load(change).for_bucket(bucket);
        send_request!(self, request.with_timeout(0), idempotency, Response::Bucket(info) => info)
    }
}
