//! Lists several token ranges of a bucket concurrently, and returns their pages in order.
//!
//! The first range is the whole bucket, so a small bucket takes few requests. Tokens are evenly distributed,
//! so the key density of each page is used to size the following ranges to about one page each.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesOrdered};
use quorate_client::{Cursor, Error, Keys, raw};
use quorate_model::cursor::ListingCursors;
use quorate_wire::KeysReply;
use tokio::task::{JoinHandle, yield_now};

use crate::error::BulkError;

/// The keys after `cursor` whose ring token is at most `last_token`.
struct TokenRange {
    cursor: Bytes,
    last_token: u64,
    /// False for the remainder of a range. It may be one large collection, so its key density is ignored.
    is_whole: bool,
}

/// A range, the limit of its request, and its first page.
type TokenRangePage = (TokenRange, u32, Result<KeysReply, Error>);

/// A listing in progress.
pub(super) struct ParallelKeyListing {
    cursors: ListingCursors,
    /// A range that needs another request. It precedes all ranges in `requests`.
    unfinished: Option<TokenRange>,
    requests: FuturesOrdered<JoinHandle<TokenRangePage>>,
    /// Where the next new range begins; `None` if the ranges have reached the last token.
    next_range_start: Option<Bytes>,
    /// The number of tokens in a new range.
    range_width: u64,
    has_begun: bool,
}

impl ParallelKeyListing {
    /// Starts a listing after `cursor`.
    pub(super) fn new(cursors: ListingCursors, cursor: Bytes) -> Self {
        Self {
            cursors,
            unfinished: None,
            requests: FuturesOrdered::new(),
            next_range_start: Some(cursor),
            range_width: u64::MAX,
            has_begun: false,
        }
    }

    /// Returns the next page, or `None` at the end. Keeps `concurrency` requests in flight; new ones have the
    /// options of `keys`, and ask for `limit` keys. After an error, the next call repeats that request.
    pub(super) async fn next(
        &mut self,
        keys: &Keys,
        limit: u32,
        concurrency: usize,
    ) -> Result<Option<KeysReply>, BulkError> {
        if let Some(range) = self.unfinished.take() {
            self.requests.push_front(spawn_range_request(keys, limit, range));
        }
        while self.requests.len() < concurrency
            && let Some(range) = self.next_token_range()
        {
            self.requests.push_back(spawn_range_request(keys, limit, range));
        }
        // Let the spawned requests start now, or the nodes would idle while ready pages are processed.
        yield_now().await;
        let response = self.requests.next().await.transpose();
        match response? {
            None => Ok(None),
            Some((range, limit, Ok(page))) => {
                Ok(Some(self.schedule_rest_of_range(&range, limit, page)))
            }
            Some((range, _, Err(error))) => {
                self.unfinished = Some(range);
                Err(error.into())
            }
        }
    }

    /// After an error, forgets the later requests too, so that all are sent again with new options.
    pub(super) fn discard_requests(&mut self) {
        if let Some(range) = self.unfinished.take() {
            self.requests = FuturesOrdered::new();
            self.next_range_start = Some(range.cursor);
        }
    }

    fn next_token_range(&mut self) -> Option<TokenRange> {
        let cursor = self.next_range_start.take()?;
        let last_token = ListingCursors::token(&cursor).saturating_add(self.range_width);
        self.next_range_start = self.cursor_after_token(last_token);
        Some(TokenRange { cursor, last_token, is_whole: true })
    }

    fn cursor_after_token(&self, token: u64) -> Option<Bytes> {
        Some(self.cursors.before_token(token.checked_add(1)?))
    }

    /// Schedules the remainder of `range`, and returns its page with a cursor valid for the whole bucket.
    fn schedule_rest_of_range(
        &mut self,
        range: &TokenRange,
        limit: u32,
        mut page: KeysReply,
    ) -> KeysReply {
        let last_token = range.last_token;
        // Estimate the key density, but not from the first page, which is only a small probe of value sizes.
        if std::mem::replace(&mut self.has_begun, true) && range.is_whole {
            let reached = page.cursor.as_ref().map_or(last_token, ListingCursors::token);
            let covered = reached.saturating_sub(ListingCursors::token(&range.cursor));
            // Ranges aim at three quarters of a page, so that few overflow by chance.
            let percent = match page.cursor {
                Some(_) => 75,
                None => (75 * u64::from(limit))
                    .checked_div(page.items.len() as u64)
                    .map_or(400, |percent| percent.min(400)),
            };
            self.range_width = (covered / 100 + 1).saturating_mul(percent);
        }
        match page.cursor.clone() {
            None => page.cursor = self.cursor_after_token(last_token),
            Some(cursor) if last_token == u64::MAX => self.next_range_start = Some(cursor),
            Some(cursor) => {
                self.unfinished = Some(TokenRange { cursor, last_token, is_whole: false });
            }
        }
        page
    }
}

fn spawn_range_request(keys: &Keys, limit: u32, range: TokenRange) -> JoinHandle<TokenRangePage> {
    let keys = raw::with_last_token(keys.clone(), range.last_token)
        .after(&Cursor::from_bytes(range.cursor.clone()))
        .limit(limit.into());
    tokio::spawn(async move { (range, limit, raw::keys_page(&keys).await) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pages have one key if values are large or the link is slow.
    #[test]
    fn empty_ranges_grow_even_if_pages_have_one_key() {
        let bucket = quorate_wire::BucketInfo { id: Some(1), ..Default::default() };
        let cursors = ListingCursors::new(0, &bucket).unwrap();
        let mut listing = ParallelKeyListing::new(cursors, Bytes::new());
        (listing.has_begun, listing.range_width) = (true, 1_000);
        for _ in 0..64 {
            let Some(range) = listing.next_token_range() else { return };
            let empty = KeysReply { items: Vec::new(), cursor: None, background_share: None };
            listing.schedule_rest_of_range(&range, 1, empty);
        }
        panic!("the listing has not reached the last token");
    }
}
