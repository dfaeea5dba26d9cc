//! Range queries over the items of a collection, or over the terms (indexed values) of a secondary index.

use std::{collections::VecDeque, fmt, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use quorate_wire::{
    Conflicts, ErrorCode, QueryItem, QueryRange, QueryReply, QueryRequest, QuerySource, Request,
    Response, WatchedRead,
};

use super::{
    CommonOpFields, batch::Batch, decoder::Decoder, list_keys::PAGE_ITEMS_MAX,
    long_poll::poll_until_changed, write::Delete,
};
use crate::{
    api::{
        format::ValueName,
        sibling::{Conflict, Sibling, document_field_conflicts},
    },
    contexts_and_ids::{Context, Cursor},
    error::{Error, Result, Retry},
    routing::retry_loop::{Idempotency, unexpected_response_error},
};

/// One result of a scan or a query, with its values and causal context.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Item {
    /// The live values: at least one, and several if they were written concurrently.
    pub siblings: Vec<Sibling>,
    /// The context for the next write of this item.
    pub context: Context,
    /// In strong buckets: the item's [version](crate::Got::version).
    pub version: Option<u64>,
    /// The key.
    pub key: Bytes,
    /// The sort key, which for a set is the member. It is empty unless the bucket is sorted.
    pub sort: Bytes,
}

impl Item {
    pub(super) fn from_reply(item: QueryItem) -> Self {
        Self {
            siblings: item.siblings.into_iter().filter_map(Sibling::from_version).collect(),
            context: Context::from_bytes(item.context),
            version: item.version,
            key: item.key,
            sort: item.sort,
        }
    }

    pub(super) fn decode<Out>(self, bucket: &str, decoder: &Decoder<Self, Out>) -> Result<Out> {
        let (key, sort) = (self.key.clone(), self.sort.clone());
        decoder.decode(ValueName { bucket, key: &key, sort: &sort }, self)
    }

    /// Returns the value.
    ///
    /// # Errors
    ///
    /// If the item has siblings.
    pub fn value(&self) -> Result<&Bytes, Conflict> {
        Ok(&self.single_sibling()?.value)
    }

    /// Returns the [conflicts](crate::Got::conflicts) of a document.
    pub fn conflicts(&self) -> &Conflicts {
        document_field_conflicts(&self.siblings)
    }

    fn single_sibling(&self) -> Result<&Sibling, Conflict> {
        match &self.siblings[..] {
            [only] => Ok(only),
            several => {
                Err(Conflict { siblings: several.to_vec(), context: Some(self.context.clone()) })
            }
        }
    }
}

/// A page of a scan or a query.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ItemPage<Out = Item> {
    /// At most 1,000 items, or about 1 MiB. A page may be short or empty although more items follow.
    pub items: Vec<Out>,
    /// The cursor for the next page. The query has ended only when this is `None`.
    pub next: Option<Cursor>,
    /// The number of records scanned, including tombstones. At most 10,000, except in a long poll.
    pub examined: u32,
    pub(super) digest: u64,
}

impl ItemPage {
    pub(super) fn decode<Out>(
        self,
        bucket: &str,
        decoder: &Decoder<Item, Out>,
    ) -> Result<ItemPage<Out>> {
        let Self { items, next, examined, digest } = self;
        let items = items.into_iter().map(|item| item.decode(bucket, decoder));
        Ok(ItemPage { items: items.collect::<Result<_>>()?, next, examined, digest })
    }
}

/// Returns the items that `next` takes from `source`, until the first error that is not about a single key.
pub(super) fn stream_of_items<S, Out, F>(
    source: S,
    next: fn(S) -> F,
) -> impl Stream<Item = Result<Out>> + Send + Unpin + 'static
where
    S: Send + 'static,
    F: Future<Output = (Option<Result<Out>>, S)> + Send + 'static,
{
    let items = stream::unfold(Some(source), move |source| async move {
        let (item, source) = next(source?).await;
        let item = item?;
        let is_final = item.as_ref().is_err_and(|error| error.key().is_none());
        Some((item, (!is_final).then_some(source)))
    });
    Box::pin(items.fuse())
}

/// A query, from [`Bucket::items`](crate::Bucket::items) or [`Bucket::find`](crate::Bucket::find).
///
/// Each item is as fresh as a get with the same `r`, but a query is not a snapshot. It never reads from
/// fallbacks, and has no session guarantees. For a numeric index, give bounds as decimal text.
#[must_use = "nothing is read until `next`, `page` or another method asks for items"]
pub struct Query<Out = Item> {
    scope: CommonOpFields,
    request: QueryRequest,
    /// The maximum number of items still to fetch.
    limit: u64,
    /// The items that `next` has fetched and not returned.
    buffered: VecDeque<Item>,
    decoder: Decoder<Item, Out>,
}

impl<Out> fmt::Debug for Query<Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Query").field("bucket", &self.scope.bucket).finish_non_exhaustive()
    }
}

impl<Out> Clone for Query<Out> {
    fn clone(&self) -> Self {
        Self {
            scope: self.scope.clone(),
            request: self.request.clone(),
            limit: self.limit,
            buffered: self.buffered.clone(),
            decoder: self.decoder.clone(),
        }
    }
}

impl Query {
    pub(crate) fn new(scope: CommonOpFields, source: QuerySource) -> Self {
        let request = QueryRequest {
            bucket: scope.bucket.clone(),
            source,
            range: QueryRange::default(),
            reverse: false,
            cursor: Bytes::new(),
            limit: 0,
            r: None,
            timeout_ms: 0,
        };
        Self {
            scope,
            request,
            limit: u64::MAX,
            buffered: VecDeque::new(),
            decoder: Decoder::UNTYPED,
        }
    }

    pub(crate) fn decode_with<Out>(self, decoder: Decoder<Item, Out>) -> Query<Out> {
        let Self { scope, request, limit, buffered, .. } = self;
        Query { scope, request, limit, buffered, decoder }
    }
}

impl<Out: Send + 'static> Query<Out> {
    /// Finds only this term or sort key.
    pub fn eq(mut self, term: impl AsRef<[u8]>) -> Self {
        self.request.range.eq = Some(Bytes::copy_from_slice(term.as_ref()));
        self
    }

    /// Finds only the sort keys or terms that begin with these bytes.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.request.range.prefix = Some(Bytes::copy_from_slice(prefix.as_ref()));
        self
    }

    /// Sets the inclusive lower bound, in both ascending and descending queries.
    pub fn from(mut self, lowest: impl AsRef<[u8]>) -> Self {
        self.request.range.from = Some(Bytes::copy_from_slice(lowest.as_ref()));
        self
    }

    /// Sets the upper bound, which is excluded.
    pub fn to(mut self, end: impl AsRef<[u8]>) -> Self {
        self.request.range.to = Some(Bytes::copy_from_slice(end.as_ref()));
        self
    }

    /// Selects, instead of a range, the keys that could not be indexed: the value is not JSON, or the field
    /// or one of its elements has the wrong type.
    pub const fn unindexed(mut self) -> Self {
        self.request.range.skipped = true;
        self
    }

    /// Returns the items in descending order, at no extra cost.
    pub const fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Limits the number of items: of the single page for `page`, else of the whole query.
    pub const fn limit(mut self, limit: u64) -> Self {
        self.limit = limit;
        self
    }

    /// Continues from the [`ItemPage::next`] of a query with the same range and direction. A cursor works on
    /// any node, and never expires.
    pub fn after(mut self, cursor: &Cursor) -> Self {
        self.request.cursor = cursor.as_bytes().clone();
        self
    }

    /// Sets how many replicas of each item must respond: 1 to n. Strong buckets reject this option.
    pub const fn r(mut self, r: u8) -> Self {
        self.request.r = Some(r);
        self
    }

    /// Sets the timeout for each page, instead of the client's default.
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.scope.timeout = Some(timeout);
        self
    }

    /// Fetches one page, which may be short or empty although more items follow. For the first `limit` items,
    /// use [`next`](Self::next) or [`stream`](Self::stream).
    ///
    /// # Errors
    ///
    /// - [`Unavailable`](ErrorCode::Unavailable): too few replicas responded.
    /// - [`UnknownIndex`](ErrorCode::UnknownIndex), or [`IndexBuilding`](ErrorCode::IndexBuilding) while
    ///   too few nodes have built it.
    /// - The errors of [every operation](Error#errors-of-every-operation). A limit of 0, a lower bound
    ///   above the upper one, and the cursor of another query are invalid.
    /// - In a typed bucket, one value that [cannot be read](crate::TypedBucket#errors-of-typed-reads) fails
    ///   the page; [`next`](Self::next) can skip it.
    pub async fn page(&self) -> Result<ItemPage<Out>> {
        self.page_from_reply(self.fetch_raw_page().await?).decode(&self.scope.bucket, &self.decoder)
    }

    /// Waits until the items differ from `seen`, an earlier result of this query, and returns the new page.
    /// Returns `None` if nothing changes within `wait`. Supported for collections, but not for indexes.
    ///
    /// The node watches the first `limit` items, up to 1,000 or 1 MiB, skipping any number of deleted items.
    /// If it cannot read that far within the timeout, it returns a shorter page with a cursor.
    ///
    /// # Errors
    ///
    /// The errors of [`page`](Self::page); `Unavailable` only at the end of the wait.
    pub async fn changed(
        &self,
        seen: &ItemPage<Out>,
        wait: Duration,
    ) -> Result<Option<ItemPage<Out>>> {
        let watched = WatchedRead::Items { query: self.next_page_request(), unless: seen.digest };
        match poll_until_changed(&self.scope, watched, wait).await? {
            Some(Response::Query(reply)) => {
                self.page_from_reply(reply).decode(&self.scope.bucket, &self.decoder).map(Some)
            }
            Some(other) => Err(Error::from_failed_read(unexpected_response_error(&other))),
            None => Ok(None),
        }
    }

    fn page_from_reply(&self, reply: QueryReply) -> ItemPage {
        let item = |hit: QueryItem| match &self.request.source {
            QuerySource::Items(key) => Item { key: key.clone(), ..Item::from_reply(hit) },
            QuerySource::Index(_) => Item::from_reply(hit),
        };
        ItemPage {
            items: reply.items.into_iter().map(item).collect(),
            next: reply.cursor.map(Cursor::from_bytes),
            examined: reply.examined,
            digest: reply.digest,
        }
    }

    /// Returns the next item, and fetches pages as needed. After an error about one [key](Error::key), the
    /// next call continues with the following item. After a temporary error, it tries again, and after
    /// a [permanent](Retry::Never) one, it returns `None`.
    pub async fn next(&mut self) -> Option<Result<Out>> {
        while self.buffered.is_empty() {
            match self.next_page().await {
                Ok(items) => self.buffered = items?.into(),
                Err(error) => {
                    if error.retry() == Retry::Never {
                        self.limit = 0;
                    }
                    return Some(Err(error));
                }
            }
        }
        Some(self.buffered.pop_front()?.decode(&self.scope.bucket, &self.decoder))
    }

    /// Returns the items as a stream. It ends after an error, unless the error is about one key.
    pub fn stream(self) -> impl Stream<Item = Result<Out>> + Send + Unpin + 'static {
        stream_of_items(self, |mut query: Self| async move { (query.next().await, query) })
    }

    /// Counts the items, by reading all of them.
    ///
    /// # Errors
    ///
    /// The errors of [`page`](Self::page).
    pub async fn count(mut self) -> Result<u64> {
        let mut count = 0;
        while let Some(items) = self.next_page().await? {
            count += items.len() as u64;
        }
        Ok(count)
    }

    /// Deletes the matching items individually, and returns their number. Only the versions that the query
    /// read are deleted, so concurrent writes survive, except in last-write-wins buckets.
    ///
    /// # Errors
    ///
    /// The errors of [`page`](Self::page) and of [a write](crate::Write#errors). Some items may be deleted by
    /// then. Call it again to delete the rest. An empty prefix or bound is invalid: it is usually a
    /// variable that was not set, and could select every item.
    pub async fn delete(self) -> Result<u64> {
        self.delete_with(|_| {}).await
    }

    /// Like [`delete`](Self::delete), but calls `progress` with the running total after each page.
    ///
    /// # Errors
    ///
    /// The errors of [`delete`](Self::delete).
    pub async fn delete_with(mut self, mut progress: impl FnMut(u64)) -> Result<u64> {
        let QueryRange { prefix, from, to, .. } = &self.request.range;
        if [prefix, from, to].into_iter().flatten().any(Bytes::is_empty) {
            return Err(Error::invalid_argument(
                "a prefix or bound of this delete is empty; nothing was applied. To delete \
                 without that restriction, omit it",
            ));
        }
        let mut count = 0;
        while let Some(items) = self.next_page().await? {
            let delete = |item: &Item| {
                let delete = Delete::delete(self.scope.clone(), &item.key);
                delete.sort(&item.sort).context(&item.context)
            };
            // Skip the batch's duplicate check, because an index may list one key under several terms.
            let results =
                items.iter().map(delete).collect::<Batch<_>>().send_allowing_duplicates().await;
            for (item, result) in items.iter().zip(results) {
                match result {
                    Ok(_) => count += 1,
                    // In a strong bucket, a conflict means that the item changed after the read. Keep it.
                    Err(error) if item.version.is_some() && error.code() == ErrorCode::Conflict => {
                    }
                    Err(error) => return Err(error.without_op_id()),
                }
            }
            progress(count);
        }
        Ok(count)
    }

    /// Returns the buffered items, or else fetches the next page. Returns `None` at the end.
    async fn next_page(&mut self) -> Result<Option<Vec<Item>>> {
        if !self.buffered.is_empty() {
            return Ok(Some(std::mem::take(&mut self.buffered).into()));
        }
        if self.limit == 0 {
            return Ok(None);
        }
        self.scope.client.outlasts_transfers = true;
        let ItemPage { items, next, .. } = self.page_from_reply(self.fetch_raw_page().await?);
        let left = self.limit.saturating_sub(items.len() as u64);
        self.limit = next.as_ref().map_or(0, |_| left);
        self.request.cursor = next.map_or_default(|next| next.as_bytes().clone());
        Ok(Some(items))
    }

    fn next_page_request(&self) -> QueryRequest {
        QueryRequest {
            limit: u32::try_from(self.limit)
                .map_or(PAGE_ITEMS_MAX, |limit| limit.min(PAGE_ITEMS_MAX)),
            ..self.request.clone()
        }
    }

    pub(crate) async fn fetch_raw_page(&self) -> Result<QueryReply> {
        let request = Request::Query(self.next_page_request());
        let scope = &self.scope;
        let call = scope.client.send_request(request, Idempotency::Read, scope.timeout);
        let response = call.await.map_err(Error::from_failed_read)?;
        let Response::Query(reply) = response else {
            return Err(Error::from_failed_read(unexpected_response_error(&response)));
        };
        Ok(reply)
    }
}
