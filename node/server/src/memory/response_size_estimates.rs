//! Estimates the size of a response before its request starts, from recent responses of the same kind.
//!
//! Each bucket has one estimate for gets, one for pages, and one for writes, whose responses hold a merged
//! document or the values of concurrent writers. So large values in one bucket do not slow down the requests
//! for another. An estimate only paces requests, and no bound depends on it: a client can always lower it.

use std::{
    hash::BuildHasher as _,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use quorate_wire::{KeyItem, QueryItem, Request, Response, UpdateKind, Version, WatchedRead};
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

#[derive(Clone, Copy, Debug)]
enum ResponseKind {
    Get,
    Page,
    Write,
}

/// Identifies the estimate for one kind of response in one bucket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketEstimateIndex(ResponseKind, usize);

impl BucketEstimateIndex {
    /// Returns `None` for admin requests, which must work in an overload, and for requests that may be idle.
    pub(crate) fn for_request(request: &Request) -> Option<Self> {
        let (kind, bucket) = match request {
            Request::Get(get) => (ResponseKind::Get, &get.bucket),
            Request::Put(write) | Request::Delete(write) | Request::Restore(write) => {
                (ResponseKind::Write, &write.bucket)
            }
            Request::WriteBatch(batch) => (ResponseKind::Write, &batch.bucket),
            Request::Keys(keys) => (ResponseKind::Page, &keys.bucket),
            Request::Query(query) => (ResponseKind::Page, &query.bucket),
            Request::Feed(feed) if feed.wait_ms == 0 => (ResponseKind::Page, &feed.bucket),
            Request::Wait(wait) if wait.wait_ms == 0 => match &wait.watched {
                WatchedRead::Key { get, .. } => (ResponseKind::Get, &get.bucket),
                WatchedRead::Items { query, .. } => (ResponseKind::Page, &query.bucket),
            },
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
        Some(Self(kind, usize::try_from(hash % ESTIMATE_TABLE_SLOTS as u64).ok()?))
    }
}

/// The mean bytes of the stored data in recent responses, by bucket and `ResponseKind`.
#[derive(Debug)]
pub struct ResponseSizeEstimates(Vec<[AtomicUsize; 3]>);

impl ResponseSizeEstimates {
    pub(crate) fn new() -> Self {
        let initial = |_| [INITIAL_ESTIMATE, INITIAL_ESTIMATE, 0].map(AtomicUsize::new);
        Self((0..ESTIMATE_TABLE_SLOTS).map(initial).collect())
    }

    /// Returns the estimated response size in bytes. A put's value size also updates the estimate for gets.
    pub fn estimate(&self, request: &Request) -> usize {
        let Some(BucketEstimateIndex(kind, slot)) = BucketEstimateIndex::for_request(request)
        else {
            return 0;
        };
        if matches!(request, Request::Get(get) if get.all_conflicts) {
            return GET_ALL_CONFLICTS_ESTIMATE_BYTES;
        }
        if let Request::Put(write) = request
            && write.update != UpdateKind::Patch
        {
            let bytes = write.value.as_ref().map_or(0, Bytes::len);
            self.add_sample(BucketEstimateIndex(ResponseKind::Get, slot), bytes);
        }
        self.0[slot][kind as usize].load(Ordering::Relaxed)
    }

    /// Updates a moving average. Concurrent calls may lose a sample, which is harmless.
    pub(crate) fn add_sample(
        &self,
        BucketEstimateIndex(kind, slot): BucketEstimateIndex,
        bytes: usize,
    ) {
        let mean = &self.0[slot][kind as usize];
        let before = mean.load(Ordering::Relaxed);
        let samples = if before < bytes { AVERAGE_WINDOW_RISING } else { AVERAGE_WINDOW_FALLING };
        mean.store((before * (samples - 1) + bytes) / samples, Ordering::Relaxed);
    }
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
