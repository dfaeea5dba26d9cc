//! The size of a bucket as JSON, worked out from the start of its listing and a sample of its values.
//!
//! A listing is ordered by token, which is a hash. Its beginning is therefore a random sample of the keys,
//! and the last token indicates which fraction of all keys has been listed.
//!
//! No node keeps a count for each bucket. The sample consists of ordinary reads with the caller's role and
//! the bucket's quorum, so it works wherever the bucket is placed, and while nodes are down.

use std::{fmt, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use quorate_ring::Token;
use quorate_wire::{
    ErrorBody, ErrorCode, GetRequest, KeyItem, KeysRequest, Request, Response, Version,
};
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::Instant;

use super::text_formats::format_size;

const TIMEOUT_MS: u32 = 5_000;
const PAGE_ITEMS: u32 = 1_000;
/// Listing stops after this many items, or after `LISTING_TIME_MAX`.
const LISTED_ITEMS_MAX: usize = 5_000;
const LISTING_TIME_MAX: Duration = Duration::from_secs(2);
/// Sampling stops after this many reads, or after `SAMPLED_BYTES_MAX` bytes.
const SAMPLED_READS_MAX: usize = 100;
const SAMPLED_BYTES_MAX: usize = 16 << 20;
const CONCURRENT_READS: usize = 4;
/// The minimum number of listed keys from which the total is extrapolated.
const EXTRAPOLATION_KEYS_MIN: usize = 100;

/// What a bucket holds, without replicas, deleted keys and expired values.
#[derive(Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SizeView {
    /// The number of keys. In a sorted bucket, each is a collection.
    keys: Amount,
    /// The number of items in all collections. Equal to `keys` unless the bucket is sorted.
    items: Amount,
    /// The bytes of keys, sort keys and values, with all siblings, before compression.
    bytes: Amount,
}

/// A count with its accuracy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
struct Amount {
    /// The number.
    value: u64,
    accuracy: Accuracy,
}

/// `exact`: fully counted. `estimate`: extrapolated from a sample. `at_least`: a lower bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum Accuracy {
    Exact,
    Estimate,
    AtLeast,
}

/// What has been read of a bucket.
#[derive(Debug)]
struct BucketSample<'a> {
    /// The start of the listing.
    listed: &'a [KeyItem],
    /// The token of the last listed key. `None` if the listing is complete.
    last_token: Option<Token>,
    /// The sizes of some of the listed items.
    sizes: &'a [usize],
}

impl SizeView {
    fn new(sample: &BucketSample<'_>) -> Self {
        let BucketSample { listed, last_token, sizes } = *sample;
        let collections: Vec<_> = listed.chunk_by(|a, b| a.key == b.key).collect();
        let seen = [collections.len(), listed.len()].map(|count| count as u64);
        // The last collection may be cut off, so an estimate uses only what lies before it.
        let whole_items = listed.len() - collections.last().map_or(0, |last| last.len());
        let is_representative =
            collections.len() >= EXTRAPOLATION_KEYS_MIN && whole_items > listed.len() / 2;
        let ([keys, items], accuracy) = match last_token {
            // An item without a digest has too many corrupt copies, and may not exist.
            None if listed.iter().any(|item| item.digest.is_none()) => (seen, Accuracy::Estimate),
            None => (seen, Accuracy::Exact),
            Some(token) if is_representative => {
                let all = |count: usize| extrapolate(count as u64, u64::MAX, token.get());
                let keys = all(collections.len() - 1);
                let items = all(whole_items);
                ([keys.max(seen[0]), items.max(seen[1])], Accuracy::Estimate)
            }
            Some(_) => (seen, Accuracy::AtLeast),
        };
        let amount = |value, accuracy| Amount { value, accuracy };
        let read = sizes.iter().sum::<usize>() as u64;
        let bytes = if accuracy == Accuracy::AtLeast || sizes.len() as u64 == items {
            amount(read, accuracy)
        } else {
            amount(extrapolate(read, items, sizes.len() as u64), Accuracy::Estimate)
        };
        Self { keys: amount(keys, accuracy), items: amount(items, accuracy), bytes }
    }
}

/// Formats the size as in `bucket list`: `keys=12 size=~1.5MiB`. `~` marks an estimate, and `>=` a lower
/// bound.
impl fmt::Display for SizeView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = |amount: Amount| match amount.accuracy {
            Accuracy::Exact => "=",
            Accuracy::Estimate => "=~",
            Accuracy::AtLeast => ">=",
        };
        let size = format_size(self.bytes.value).replace(' ', "");
        write!(f, "keys{}{} size{}{size}", sign(self.keys), self.keys.value, sign(self.bytes))
    }
}

/// Returns `value * all / part`.
fn extrapolate(value: u64, all: u64, part: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(all) / u128::from(part.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// Measures a bucket in a ring with this `token_seed`. `send` executes a read, and returns an error response
/// as `Err`.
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
            sort: Some(item.sort.clone()),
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures a bucket of equal collections, of which `listed` items are listed and two are read.
    fn measure(keys: usize, items_each: usize, listed: usize) -> SizeView {
        let token = |key: &[u8]| Token::for_key(7, "b", key);
        let item = |number: usize| KeyItem {
            key: (number / items_each).to_string().into(),
            sort: number.to_string().into(),
            digest: Some(0),
            ..KeyItem::default()
        };
        let mut all: Vec<_> = (0..keys * items_each).map(item).collect();
        all.sort_by_cached_key(|item| token(&item.key).get());
        SizeView::new(&BucketSample {
            listed: &all[..listed],
            last_token: (listed < all.len()).then(|| token(&all[listed - 1].key)),
            sizes: &[10, 30][..listed.min(2)],
        })
    }

    fn parts(size: &SizeView) -> [(u64, Accuracy); 3] {
        [size.keys, size.items, size.bytes].map(|amount| (amount.value, amount.accuracy))
    }

    #[test]
    fn bucket_size_is_exact_only_if_fully_counted() {
        use Accuracy::{Estimate, Exact};
        assert_eq!(parts(&measure(0, 1, 0)), [(0, Exact); 3]);
        assert_eq!(parts(&measure(1, 2, 2)), [(1, Exact), (2, Exact), (40, Exact)]);
        assert_eq!(parts(&measure(5, 2, 10)), [(5, Exact), (10, Exact), (200, Estimate)]);
    }

    #[test]
    fn partial_listing_estimates_size_within_ten_percent() {
        let found = parts(&measure(30_000, 2, 5_000));
        for ((value, accuracy), truth) in found.into_iter().zip([30_000, 60_000, 1_200_000]) {
            assert_eq!(accuracy, Accuracy::Estimate);
            assert!(value.abs_diff(truth) < truth / 10, "{value} for {truth}");
        }
    }

    #[test]
    fn few_large_collections_give_only_lower_bound() {
        let expected = [2, 5_000, 40].map(|value| (value, Accuracy::AtLeast));
        assert_eq!(parts(&measure(4, 3_000, 5_000)), expected);
        assert_eq!(measure(4, 3_000, 5_000).to_string(), "keys>=2 size>=40B");
    }
}
