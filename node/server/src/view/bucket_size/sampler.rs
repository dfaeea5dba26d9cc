//! Measures a bucket with a bounded effort: lists its first keys, and reads some of them.
//!
//! No node keeps a count for each bucket. These are ordinary reads with the caller's role and the bucket's
//! quorum, so they work wherever the bucket is placed, and while nodes are down.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_ring::Token;
use quorate_wire::{
    ErrorBody, ErrorCode, GetRequest, KeyItem, KeysRequest, Request, Response, Version,
};
use tokio::time::Instant;

use super::{BucketSample, SizeView};

const TIMEOUT_MS: u32 = 5_000;
const PAGE_ITEMS: u32 = 1_000;
/// Listing stops after this many items, or after `LISTING_TIME_MAX`.
const LISTED_ITEMS_MAX: usize = 5_000;
const LISTING_TIME_MAX: Duration = Duration::from_secs(2);
/// Sampling stops after this many reads, or after `SAMPLED_BYTES_MAX` bytes.
const SAMPLED_READS_MAX: usize = 100;
const SAMPLED_BYTES_MAX: usize = 16 << 20;
const CONCURRENT_READS: usize = 4;

/// Measures a bucket in a ring with this `token_seed`. `send` executes a read, and returns an error response as `Err`.
pub async fn measure_bucket<E: From<ErrorBody>, F: Future<Output = Result<Response, E>>>(
    bucket: &str,
    token_seed: u32,
    send: impl Fn(Request) -> F,
) -> Result<SizeView, E> {
    let sampler = BucketSampler { bucket, send };
    let (listed, is_complete) = sampler.list_first_items().await?;
    let last = listed.last().map(|item| Token::for_key(token_seed, bucket, &item.key));
    Ok(SizeView::new(&BucketSample {
        listed: &listed,
        last_token: (!is_complete).then(|| last.unwrap_or(Token::new(0))),
        sizes: &sampler.sample_item_sizes(&listed).await?,
    }))
}

struct BucketSampler<'a, S> {
    bucket: &'a str,
    send: S,
}

impl<E: From<ErrorBody>, F: Future<Output = Result<Response, E>>, S: Fn(Request) -> F>
    BucketSampler<'_, S>
{
    /// Returns the first items of the bucket, and whether the listing is complete.
    async fn list_first_items(&self) -> Result<(Vec<KeyItem>, bool), E> {
        let mut listed = Vec::new();
        let mut cursor = Bytes::new();
        let began = Instant::now();
        while listed.len() < LISTED_ITEMS_MAX && began.elapsed() < LISTING_TIME_MAX {
            let request = Request::Keys(KeysRequest {
                bucket: self.bucket.to_owned(),
                prefix: Bytes::new(),
                cursor,
                limit: PAGE_ITEMS,
                r: None,
                timeout_ms: TIMEOUT_MS,
                ..KeysRequest::default()
            });
            let Response::Keys(page) = (self.send)(request).await? else {
                return Err(ErrorBody::new(
                    ErrorCode::Internal,
                    "the response to a listing has another type",
                )
                .into());
            };
            listed.extend(page.items);
            let Some(next) = page.cursor else {
                return Ok((listed, true));
            };
            cursor = next;
        }
        Ok((listed, false))
    }

    /// Returns the sizes of some items, which are spread evenly over `listed`.
    async fn sample_item_sizes(&self, listed: &[KeyItem]) -> Result<Vec<usize>, E> {
        let count = listed.len().min(SAMPLED_READS_MAX);
        let reads = (0..count).map(|at| self.read_item_size(&listed[at * listed.len() / count]));
        let mut reads = stream::iter(reads).buffered(CONCURRENT_READS);
        let mut sizes = Vec::new();
        while sizes.iter().sum::<usize>() < SAMPLED_BYTES_MAX
            && let Some(size) = reads.next().await
        {
            sizes.push(size?);
        }
        Ok(sizes)
    }

    async fn read_item_size(&self, item: &KeyItem) -> Result<usize, E> {
        let request = Request::Get(GetRequest {
            bucket: self.bucket.to_owned(),
            key: item.key.clone(),
            sort: item.sort.clone(),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        });
        let mut bytes = item.key.len() + item.sort.len();
        if let Response::Got(got) = (self.send)(request).await? {
            bytes += got.siblings.iter().map(Version::value_bytes).sum::<usize>();
        }
        Ok(bytes)
    }
}
