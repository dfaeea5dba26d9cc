//! Listings of keys.

use std::{collections::VecDeque, fmt, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use quorate_wire::{KeysReply, KeysRequest, Request, Response};

use super::CommonOpFields;
use crate::{
    contexts_and_ids::Cursor,
    error::{Error, Result, Retry},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// The maximum number of keys that a node puts into a page.
pub(super) const PAGE_ITEMS_MAX: u32 = 1_000;

/// A listing of keys, from [`Bucket::keys`](crate::Bucket::keys).
///
/// A listing is not a snapshot. It shows each key at most once, and may miss keys that are written or
/// deleted meanwhile. It never asks fallbacks. In a sorted bucket, it shows a key once for each of its items.
#[derive(Clone)]
#[must_use = "nothing is listed until `next`, `stream` or `page` asks for keys"]
pub struct Keys {
    pub(super) scope: CommonOpFields,
    pub(crate) request: KeysRequest,
    /// The maximum number of keys still to fetch.
    pub(super) limit: u64,
    /// The keys that `next` has fetched and not returned.
    buffered: VecDeque<Bytes>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("bucket", &self.scope.bucket).finish_non_exhaustive()
    }
}

/// A page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPage {
    /// At most 1,000 keys. A page may be short or empty although more keys follow.
    pub keys: Vec<Bytes>,
    /// The sort key of each entry in `keys`. All are empty unless the bucket is sorted.
    pub sorts: Vec<Bytes>,
    /// The cursor for the next page. The listing has ended only when this is `None`.
    pub next: Option<Cursor>,
}

impl Keys {
    pub(crate) fn new(scope: CommonOpFields) -> Self {
        let request = KeysRequest { bucket: scope.bucket.clone(), ..KeysRequest::default() };
        Self { scope, request, limit: u64::MAX, buffered: VecDeque::new() }
    }

    /// Lists only keys that begin with these bytes.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.request.prefix = Bytes::copy_from_slice(prefix.as_ref());
        self
    }

    /// Limits the number of keys: of the single page for `page`, else of the whole listing.
    pub const fn limit(mut self, limit: u64) -> Self {
        self.limit = limit;
        self
    }

    /// Continues an earlier listing of this bucket from its [`KeyPage::next`]. A cursor of another
    /// bucket, also of a dropped one with this name, fails with `invalid_argument`.
    pub fn after(mut self, cursor: &Cursor) -> Self {
        self.request.cursor = cursor.as_bytes().clone();
        self
    }

    /// Sets how many replicas of each key must respond: 1 to n. With fewer than the bucket's r, the
    /// listing may miss acknowledged keys.
    pub const fn r(mut self, r: u8) -> Self {
        self.request.r = Some(r);
        self
    }

    /// Sets the timeout for fetching each page, instead of the client's default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.scope.timeout = Some(timeout);
        self
    }

    /// Returns the next key, and fetches pages as needed. After a temporary error, the next call tries again.
    /// After a [permanent](Retry::Never) one, it returns `None`.
    pub async fn next(&mut self) -> Option<Result<Bytes>> {
        self.scope.client.outlasts_transfers = true;
        while self.buffered.is_empty() && self.limit > 0 {
            match self.page().await {
                Ok(page) => {
                    self.advance(page.keys.len(), page.next);
                    self.buffered = page.keys.into();
                }
                Err(error) => {
                    if error.retry() == Retry::Never {
                        self.limit = 0;
                    }
                    return Some(Err(error));
                }
            }
        }
        self.buffered.pop_front().map(Ok)
    }

    /// Moves past a page with this many keys.
    pub(super) fn advance(&mut self, count: usize, next: Option<Cursor>) {
        self.limit = next.as_ref().map_or(0, |_| self.limit.saturating_sub(count as u64));
        self.request.cursor = next.map_or_default(|next| next.as_bytes().clone());
    }

    /// Returns the keys as a stream, which ends after its first error.
    pub fn stream(self) -> impl Stream<Item = Result<Bytes>> + Send + Unpin + 'static {
        let keys = stream::try_unfold(self, async |mut keys: Self| {
            Ok(keys.next().await.transpose()?.map(|key| (key, keys)))
        });
        Box::pin(keys.fuse())
    }

    /// Fetches one page.
    ///
    /// ```no_run
    /// # async fn example(bucket: quorate_client::Bucket) -> quorate_client::Result<()> {
    /// let first = bucket.keys().limit(20).page().await?;
    /// if let Some(next) = first.next {
    ///     let second = bucket.keys().limit(20).after(&next).page().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Unavailable`](crate::ErrorCode::Unavailable) if too few replicas of some keys responded, and the
    /// errors of [every operation](Error#errors-of-every-operation). A limit of 0 is invalid.
    pub async fn page(&self) -> Result<KeyPage> {
        let reply = self.fetch_raw_page().await?;
        let (keys, sorts) = reply.items.into_iter().map(|item| (item.key, item.sort)).unzip();
        Ok(KeyPage { keys, sorts, next: reply.cursor.map(Cursor::from_bytes) })
    }

    pub(crate) async fn fetch_raw_page(&self) -> Result<KeysReply> {
        let request = Request::Keys(KeysRequest {
            limit: u32::try_from(self.limit)
                .map_or(PAGE_ITEMS_MAX, |limit| limit.min(PAGE_ITEMS_MAX)),
            ..self.request.clone()
        });
        let scope = &self.scope;
        let call = scope.client.send_request(request, Idempotency::Read, scope.timeout);
        let response = call.await.map_err(Error::from_failed_read)?;
        let Response::Keys(reply) = response else {
            return Err(Error::from_failed_read(unexpected_response_error(&response)));
        };
        Ok(reply)
    }
}
