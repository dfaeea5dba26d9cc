//! Measures how many bytes each bucket has in each token range of this node's store.
//!
//! No node keeps such counts. So the sampler reads the buckets in turns, each from its lowest token, until it
//! has read everything or used up its budget. Tokens are hashes, so the start of a bucket is a random sample.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    key::store_key_successor,
    storage::{BucketId, ScanBounds, scan::token_of_store_key},
};
use quorate_ring::{PartitionCount, Token};
use quorate_runtime::message::range_read::{BucketSizeSample, LastToken};

/// Once a sample has this many bytes or records, only the buckets that have had no turn are still read.
const SAMPLE_BYTES_MAX: usize = 64 << 20;
const SAMPLE_RECORDS_MAX: usize = 250_000;
const SAMPLE_TIME_MAX: Duration = Duration::from_secs(2);
const TURN_BYTES: usize = 512 << 10;
const TURN_RECORDS: usize = 2_048;

/// A measurement in progress.
#[derive(Debug)]
pub(super) struct SizeSampler {
    ranges: PartitionCount,
    deadline: Instant,
    /// The buckets with records left to read, each with the store key to continue at. The first has its turn.
    waiting: VecDeque<(BucketSizeSample, Bytes)>,
    complete: Vec<BucketSizeSample>,
    bytes: usize,
    records: usize,
}

impl SizeSampler {
    pub(super) fn new(
        buckets: impl Iterator<Item = BucketId>,
        ranges: PartitionCount,
        now: Instant,
        time: Duration,
    ) -> Self {
        let unread = |bucket| {
            let stopped_in = Some(LastToken { token: 0, bytes: 0 });
            (BucketSizeSample { bucket, range_bytes: Vec::new(), stopped_in }, Bytes::new())
        };
        Self {
            ranges,
            deadline: now + time.min(SAMPLE_TIME_MAX),
            waiting: buckets.map(unread).collect(),
            complete: Vec::new(),
            bytes: 0,
            records: 0,
        }
    }

    /// Returns the next scan of the records; `None` if the measurement has ended.
    pub(super) fn next_scan(&self, now: Instant) -> Option<ScanBounds> {
        let (sample, start) = self.waiting.front()?;
        let has_budget = self.bytes < SAMPLE_BYTES_MAX && self.records < SAMPLE_RECORDS_MAX;
        (now < self.deadline && (has_budget || start.is_empty())).then(|| ScanBounds {
            only_bucket: Some(sample.bucket),
            ..ScanBounds::new(start.clone(), Bytes::new(), TURN_RECORDS, TURN_BYTES)
        })
    }

    /// Adds the result of the [next scan](Self::next_scan). `more` is true if it has stopped at a limit.
    pub(super) fn add_scan_result(&mut self, pairs: &[(Bytes, Bytes)], more: bool) {
        let Some((mut sample, _)) = self.waiting.pop_front() else {
            return;
        };
        for (key, record) in pairs {
            let token = token_of_store_key(key);
            if sample.stopped_in.is_some_and(|last| last.token != token) {
                self.close_token(&mut sample);
            }
            let bytes = key.len() + record.len();
            sample.stopped_in.get_or_insert(LastToken { token, bytes: 0 }).bytes += bytes as u64;
            self.bytes += bytes;
        }
        self.records += pairs.len();
        if let Some((last, _)) = pairs.last().filter(|_| more) {
            self.waiting.push_back((sample, store_key_successor(last)));
        } else {
            self.close_token(&mut sample);
            self.complete.push(sample);
        }
    }

    /// Adds the last token to its range, once all its records have been read.
    fn close_token(&self, sample: &mut BucketSizeSample) {
        let Some(last) = sample.stopped_in.take().filter(|last| last.bytes > 0) else {
            return;
        };
        let range = self.ranges.partition_of_token(Token::new(last.token)).0;
        match sample.range_bytes.last_mut() {
            Some((latest, bytes)) if *latest == range => *bytes += last.bytes,
            Some(_) | None => sample.range_bytes.push((range, last.bytes)),
        }
    }

    pub(super) fn finish(self) -> Vec<BucketSizeSample> {
        self.complete
            .into_iter()
            .chain(self.waiting.into_iter().map(|(sample, _)| sample))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::storage::RecordKey;

    use super::*;

    const RANGE: u64 = 1 << 61;

    #[test]
    fn every_bucket_gets_one_turn_after_budget_is_spent() {
        let now = Instant::default();
        let buckets = [1, 2].map(BucketId);
        let ranges = PartitionCount::new(8).unwrap();
        let mut sampler =
            SizeSampler::new(buckets.into_iter(), ranges, now, Duration::from_secs(1));
        // Returns a pair of this many bytes.
        let pair = |token, bytes: usize| {
            let key = RecordKey::new(token, buckets[0], Bytes::from_static(b"k")).store_key();
            let record = Bytes::from(vec![0; bytes - key.len()]);
            (key, record)
        };
        let first =
            [pair(1, 100), pair(2, 200), pair(RANGE, SAMPLE_BYTES_MAX), pair(3 * RANGE, 50)];
        sampler.add_scan_result(&first, true);
        assert_eq!(sampler.next_scan(now + Duration::from_secs(1)), None);
        assert_eq!(sampler.next_scan(now).unwrap().only_bucket, Some(buckets[1]));
        sampler.add_scan_result(&[pair(7 * RANGE, 70)], false);
        assert_eq!(sampler.next_scan(now), None);
        let expected = [
            BucketSizeSample { bucket: buckets[1], range_bytes: vec![(7, 70)], stopped_in: None },
            BucketSizeSample {
                bucket: buckets[0],
                range_bytes: vec![(0, 300), (1, SAMPLE_BYTES_MAX as u64)],
                stopped_in: Some(LastToken { token: 3 * RANGE, bytes: 50 }),
            },
        ];
        assert_eq!(sampler.finish(), expected);
    }
}
