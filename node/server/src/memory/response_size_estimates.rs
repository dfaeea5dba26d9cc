//! Estimates the size of a response before its request starts, from recent responses of the same kind.
//!
//! Each bucket has one estimate for gets, one for pages, and one for writes, whose responses hold a merged
//! document or the values of concurrent writers. So large values in one bucket do not slow down the requests
//! for another.

use std::{
    hash::BuildHasher as _,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use quorate_wire::{KeyItem, KeysRequest, QueryItem, Request, Response, UpdateKind, Version};
use rustc_hash::FxBuildHasher;

/// The size of each hash table of estimates. Buckets that collide share one estimate.
const ESTIMATE_TABLE_SLOTS: usize = 1_024;
/// The initial estimate for reads. It is high, so that concurrency starts low while sizes are unknown.
const INITIAL_ESTIMATE: usize = 1 << 20;
/// The estimate for a get of all conflicts. It fills the smallest pool for responses without exhausting it.
const GET_ALL_CONFLICTS_ESTIMATE_BYTES: usize = 32 << 20;
/// The moving average's window when it falls and when it rises. It rises faster because an underestimate
/// costs memory, while an overestimate only reduces concurrency.
const AVERAGE_WINDOW_FALLING: usize = 16;
const AVERAGE_WINDOW_RISING: usize = 4;
/// The encoded size of a version without its value and content type.
const VERSION_OVERHEAD_BYTES: usize = 128;

/// The index of a bucket among the estimates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketEstimateIndex(usize);

impl BucketEstimateIndex {
    /// Returns `None` for admin requests, which need no memory for values, and for long polls and feeds.
    pub(crate) fn for_request(request: &Request) -> Option<Self> {
        let bucket = match request {
            Request::Get(get) => &get.bucket,
            Request::Put(write) | Request::Delete(write) | Request::Restore(write) => &write.bucket,
            Request::WriteBatch(batch) => &batch.bucket,
            Request::Keys(keys) => &keys.bucket,
            Request::Query(query) => &query.bucket,
            Request::Wait(_)
            | Request::Feed(_)
            | Request::Explain(_)
            | Request::Bucket(_)
            | Request::Ring
            | Request::Status
            | Request::Maintenance(_)
            | Request::Access(_)
            | Request::RingChange(_) => return None,
        };
        let hash = FxBuildHasher.hash_one(bucket);
        Some(Self(usize::try_from(hash % ESTIMATE_TABLE_SLOTS as u64).ok()?))
    }
}

/// The mean bytes of the values in recent responses, for each bucket.
#[derive(Debug)]
pub(crate) struct ResponseSizeEstimates {
    reads: Vec<AtomicUsize>,
    pages: Vec<AtomicUsize>,
    writes: Vec<AtomicUsize>,
}

impl ResponseSizeEstimates {
    pub(crate) fn new() -> Self {
        let all = |first| (0..ESTIMATE_TABLE_SLOTS).map(|_| AtomicUsize::new(first)).collect();
        Self { reads: all(INITIAL_ESTIMATE), pages: all(INITIAL_ESTIMATE), writes: all(0) }
    }

    /// Returns the estimated response size in bytes. A put's value size also updates the estimate for gets.
    pub(crate) fn estimate(&self, request: &Request) -> usize {
        let Some(BucketEstimateIndex(slot)) = BucketEstimateIndex::for_request(request) else {
            return 0;
        };
        if matches!(request, Request::Get(get) if get.all_conflicts) {
            return GET_ALL_CONFLICTS_ESTIMATE_BYTES;
        }
        if let Request::Put(write) = request
            && write.update != UpdateKind::Patch
        {
            add_sample(&self.reads[slot], write.value.as_ref().map_or(0, Bytes::len));
        }
        if let Request::Query(_) | Request::Keys(KeysRequest { values: true, .. }) = request {
            return self.pages[slot].load(Ordering::Relaxed);
        }
        let is_write = matches!(
            request,
            Request::Put(_) | Request::Delete(_) | Request::Restore(_) | Request::WriteBatch(_)
        );
        let means = if is_write { &self.writes } else { &self.reads };
        means[slot].load(Ordering::Relaxed)
    }

    /// Lowers the estimates of a bucket whose request was rejected. Rejections provide no samples, so the
    /// estimates would otherwise stay too high, and small reads would keep waiting for memory.
    pub(crate) fn lower_estimates_on_rejection(&self, bucket: Option<BucketEstimateIndex>) {
        if let Some(BucketEstimateIndex(slot)) = bucket {
            add_sample(&self.reads[slot], 0);
            add_sample(&self.pages[slot], 0);
            add_sample(&self.writes[slot], 0);
        }
    }

    /// Updates the bucket's estimate with the size of a response.
    pub(crate) fn record_response(
        &self,
        BucketEstimateIndex(slot): BucketEstimateIndex,
        response: &Response,
    ) {
        if let Response::Got(got) = response {
            add_sample(&self.reads[slot], total_value_bytes(&got.siblings));
        } else if matches!(response, Response::Query(_))
            || matches!(response, Response::Keys(page) if page.items.iter().any(|item| item.values.is_some()))
        {
            add_sample(&self.pages[slot], response_bytes(response));
        } else if let Response::Written(written) = response {
            add_sample(&self.writes[slot], total_value_bytes(&written.siblings));
        }
    }
}

/// Updates a moving average. Concurrent calls may lose a sample, which is harmless.
fn add_sample(mean: &AtomicUsize, bytes: usize) {
    let before = mean.load(Ordering::Relaxed);
    let samples = if before < bytes { AVERAGE_WINDOW_RISING } else { AVERAGE_WINDOW_FALLING };
    mean.store((before * (samples - 1) + bytes) / samples, Ordering::Relaxed);
}

/// The size of the stored data in a response.
pub(crate) fn response_bytes(response: &Response) -> usize {
    if let Response::Got(got) = response {
        total_value_bytes(&got.siblings)
    } else if let Response::Written(written) = response {
        total_value_bytes(&written.siblings)
    } else if let Response::Explained(explained) = response {
        let replicas = explained.replicas.iter().map(|replica| &replica.versions[..]);
        let hints = explained.hints.iter().map(|hint| &hint.versions[..]);
        replicas.chain(hints).map(total_value_bytes).sum()
    } else if let Response::Query(page) = response {
        page.items.iter().map(QueryItem::estimated_size).sum()
    } else if let Response::Keys(page) = response {
        page.items.iter().map(KeyItem::estimated_size).sum()
    } else if let Response::Feed(page) = response {
        page.changes.iter().map(QueryItem::estimated_size).sum()
    } else {
        0
    }
}

/// The total size of these versions, excluding the first one's metadata, which fits into any response.
fn total_value_bytes(siblings: &[Version]) -> usize {
    let metadata = siblings.iter().skip(1).map(|version| {
        VERSION_OVERHEAD_BYTES + version.content_type.as_ref().map_or(0, |text| text.as_str().len())
    });
    siblings.iter().map(Version::value_bytes).chain(metadata).sum()
}

#[cfg(test)]
mod tests {
    use quorate_wire::{GetRequest, WriteRequest};

    use super::*;

    #[test]
    fn large_values_raise_get_estimate_only_in_their_bucket() {
        let sizes = ResponseSizeEstimates::new();
        let after_puts = |bucket: &str, bytes| {
            let put = Request::Put(WriteRequest {
                bucket: bucket.to_owned(),
                value: Some(vec![0; bytes].into()),
                ..WriteRequest::default()
            });
            assert!((0..200).all(|_| sizes.estimate(&put) == 0));
            Request::Get(GetRequest { bucket: bucket.to_owned(), ..GetRequest::default() })
        };
        let small = after_puts("small", 100);
        let large = after_puts("large", 4_000_000);
        assert!(sizes.estimate(&small) < 200 && 3_900_000 < sizes.estimate(&large));
    }
}
