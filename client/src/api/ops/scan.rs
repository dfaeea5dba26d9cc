//! Listings of keys with their values.

use std::{collections::VecDeque, fmt, time::Duration};

use futures_util::Stream;
use quorate_wire::KeyItem;

use super::{
    batch::send_concurrently,
    decoder::Decoder,
    get::{Get, Got},
    list_keys::Keys,
    query::{Item, ItemPage, stream_of_items},
};
use crate::{
    contexts_and_ids::Cursor,
    error::{Result, Retry},
};

/// How many keys of a page are read at a time, if their replicas disagree.
const CONCURRENT_GETS: usize = 32;

/// A listing of keys with their values, from [`Bucket::scan`](crate::Bucket::scan) or
/// [`TypedBucket::scan`](crate::TypedBucket::scan).
///
/// Like a [listing of keys](Keys), it is ordered by the hashes of the keys, and is not a snapshot. Each value
/// is as fresh as a get with the same `r`. A scan has no session guarantees.
#[must_use = "nothing is read until `next`, `stream` or `page` asks for items"]
pub struct Scan<Out = Item> {
    keys: Keys,
    decoder: Decoder<Item, Out>,
    /// The items that `next` has fetched and not returned.
    buffered: VecDeque<Item>,
}

impl<Out> fmt::Debug for Scan<Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scan").field("bucket", &self.keys.scope.bucket).finish_non_exhaustive()
    }
}

impl<Out> Clone for Scan<Out> {
    fn clone(&self) -> Self {
        let Self { keys, decoder, buffered } = self;
        Self { keys: keys.clone(), decoder: decoder.clone(), buffered: buffered.clone() }
    }
}

impl<Out: Send + 'static> Scan<Out> {
    pub(crate) fn new(mut keys: Keys, decoder: Decoder<Item, Out>) -> Self {
        keys.request.values = true;
        keys.scope.session = None;
        Self { keys, decoder, buffered: VecDeque::new() }
    }

    /// Lists only keys that begin with these bytes. The nodes still read the whole bucket.
    pub fn prefix(self, prefix: impl AsRef<[u8]>) -> Self {
        Self { keys: self.keys.prefix(prefix), ..self }
    }

    /// Limits the number of items: of the single page for `page`, else of the whole scan.
    pub fn limit(self, limit: u64) -> Self {
        Self { keys: self.keys.limit(limit), ..self }
    }

    /// Continues an earlier scan of this bucket from its [`ItemPage::next`].
    pub fn after(self, cursor: &Cursor) -> Self {
        Self { keys: self.keys.after(cursor), ..self }
    }

    /// Sets how many replicas of each key must respond, as [`Keys::r`] does.
    pub fn r(self, r: u8) -> Self {
        Self { keys: self.keys.r(r), ..self }
    }

    /// Sets the timeout of each request, instead of the client's default.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { keys: self.keys.timeout(timeout), ..self }
    }

    /// Returns the next item, and fetches pages as needed. After an error about one [key](crate::Error::key),
    /// the next call continues with the following key. After a temporary error, it tries again, and after
    /// a [permanent](Retry::Never) one, it returns `None`.
    pub async fn next(&mut self) -> Option<Result<Out>> {
        self.keys.scope.client.outlasts_transfers = true;
        while self.buffered.is_empty() && self.keys.limit > 0 {
            match self.fetch_page().await {
                Ok(page) => {
                    self.keys.advance(page.items.len(), page.next);
                    self.buffered = page.items.into();
                }
                Err(error) => {
                    if error.retry() == Retry::Never {
                        self.keys.limit = 0;
                    }
                    return Some(Err(error));
                }
            }
        }
        Some(self.buffered.pop_front()?.decode(&self.keys.scope.bucket, &self.decoder))
    }

    /// Returns the items as a stream. It ends after an error, unless the error is about one key.
    pub fn stream(self) -> impl Stream<Item = Result<Out>> + Send + Unpin + 'static {
        stream_of_items(self, |mut scan: Self| async move { (scan.next().await, scan) })
    }

    /// Fetches one page, which may be short or empty although more items follow.
    ///
    /// # Errors
    ///
    /// The errors of [`Keys::page`]. In a typed bucket, one value that [cannot be
    /// read](crate::TypedBucket#errors-of-typed-reads) fails the page; [`next`](Self::next) can skip it.
    pub async fn page(&self) -> Result<ItemPage<Out>> {
        self.fetch_page().await?.decode(&self.keys.scope.bucket, &self.decoder)
    }

    async fn fetch_page(&self) -> Result<ItemPage> {
        let reply = self.keys.fetch_raw_page().await?;
        let examined = u32::try_from(reply.items.len()).unwrap_or(u32::MAX);
        let items =
            send_concurrently(reply.items, CONCURRENT_GETS, |key| self.read_item(key)).await;
        Ok(ItemPage {
            items: items.into_iter().filter_map(Result::transpose).collect::<Result<_>>()?,
            next: reply.cursor.map(Cursor::from_bytes),
            examined,
            digest: 0,
        })
    }

    /// Returns a listed key with its values, or `None` if it has none.
    async fn read_item(&self, listed: KeyItem) -> Result<Option<Item>> {
        let KeyItem { key, sort, values, .. } = listed;
        if let Some(values) = values {
            return Ok(Some(Item { key, sort, ..Item::from_reply(values) }));
        }
        // A listing has only the values on which the replicas agree. A get merges the others.
        let mut get = Get::new(self.keys.scope.clone(), &key).sort(&sort);
        get.request.r = self.keys.request.r;
        let Got { siblings, context, version, .. } = get.await?;
        let context = context.filter(|_| !siblings.is_empty());
        Ok(context.map(|context| Item { siblings, context, version, key, sort }))
    }
}
