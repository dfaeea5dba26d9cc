//! Records which writes were acknowledged, and checks reads against that.
//!
//! Each record belongs to one client. The client gives its values rising sequence numbers, and
//! writes each with the context of the last response. So a value replaces all acknowledged values
//! with lower numbers. This defines four anomalies:
//! - *stale*: a read returns only lower numbers than one that was acknowledged before it began;
//! - *lost*: the same, still half a minute after the run;
//! - *duplicated*: a read returns a number twice, so the write was applied twice;
//! - *resurrected*: a read returns an acknowledged number together with a higher one, which had
//!   replaced it. Failed writes are exempt: the client never got a context that covers them.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use quorate_wire::{ErrorBody, ErrorCode};

use crate::key_value_generator;

/// The maximum number of writes with an unknown outcome that are remembered. Beyond it, the check for
/// overwritten values that reappear is switched off.
const UNKNOWN_WRITES_MAX: usize = 100_000;

/// The highest acknowledged sequence number of each record; zero if no write was acknowledged.
#[derive(Debug)]
pub(crate) struct WriteLedger {
    acknowledged: Vec<AtomicU64>,
    unknown_writes: Mutex<UnknownWrites>,
    /// How many increments were acknowledged, and how many have an unknown outcome.
    increments: [AtomicU64; 2],
    /// The first sequence number that this run puts into values. Lower numbers come from earlier
    /// runs, and are not checked.
    first_sequence: u64,
}

/// The sequence numbers of failed writes, which may have been applied.
#[derive(Debug, Default)]
struct UnknownWrites {
    by_record: BTreeMap<usize, Vec<u64>>,
    count: usize,
}

/// The result of checking one read against the ledger.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReadCheck {
    /// The highest sequence number among the values that the read returned; zero if there is no value.
    pub(crate) newest: u64,
    pub(crate) stale: bool,
    pub(crate) duplicated: bool,
    pub(crate) resurrected: bool,
}

impl WriteLedger {
    pub(crate) fn new(records: usize, first_sequence: u64) -> Self {
        Self {
            acknowledged: (0..records).map(|_| AtomicU64::new(0)).collect(),
            unknown_writes: Mutex::default(),
            increments: <_>::default(),
            first_sequence,
        }
    }

    /// Returns the highest acknowledged sequence number of a record.
    pub(crate) fn acknowledged(&self, record: usize) -> u64 {
        self.acknowledged[record].load(Ordering::Acquire)
    }

    pub(crate) fn acknowledge(&self, record: usize, number: u64) {
        self.acknowledged[record].fetch_max(number, Ordering::AcqRel);
    }

    /// Records a write with an unknown outcome.
    pub(crate) fn record_unknown(&self, record: usize, number: u64) {
        let mut unknown_writes = self.unknown_writes.lock().unwrap_or_else(PoisonError::into_inner);
        unknown_writes.count += 1;
        if unknown_writes.count <= UNKNOWN_WRITES_MAX {
            unknown_writes.by_record.entry(record).or_default().push(number);
        }
    }

    /// Records an increment, which was acknowledged or has ended with `error`.
    pub(crate) fn record_increment(&self, error: Option<&ErrorBody>) {
        if error.is_none_or(|error| error.code == ErrorCode::UnknownOutcome) {
            self.increments[usize::from(error.is_some())].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the lower and upper bound on the number of applied increments.
    pub(crate) fn increment_bounds(&self) -> [u64; 2] {
        let [acked, unknown] =
            self.increments.each_ref().map(|count| count.load(Ordering::Relaxed));
        [acked, acked + unknown]
    }

    /// Checks the values that a read returned for anomalies. `acked` is the record's highest sequence
    /// number that was acknowledged before the read began.
    pub(crate) fn check_read(&self, record: usize, values: &[Bytes], acked: u64) -> ReadCheck {
        let numbers = || {
            values.iter().filter_map(|value| key_value_generator::sequence_number(record, value))
        };
        let newest = numbers().max().unwrap_or(0);
        let mut result = ReadCheck { newest, stale: newest < acked, ..ReadCheck::default() };
        if values.len() < 2 {
            return result;
        }
        let mut returned: Vec<u64> =
            numbers().filter(|number| *number > self.first_sequence).collect();
        returned.sort_unstable();
        result.duplicated = returned.windows(2).any(|pair| pair[0] == pair[1]);
        let unknown_writes = self.unknown_writes.lock().unwrap_or_else(PoisonError::into_inner);
        let unknown = unknown_writes.by_record.get(&record);
        let is_unknown = |number| unknown.is_some_and(|unknown| unknown.contains(&number));
        result.resurrected = unknown_writes.count <= UNKNOWN_WRITES_MAX
            && returned.into_iter().any(|number| number < newest && !is_unknown(number));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_values(ledger: &WriteLedger, numbers: &[u64]) -> ReadCheck {
        let values: Vec<_> =
            numbers.iter().map(|number| key_value_generator::generate(3, *number, 20)).collect();
        ledger.check_read(3, &values, ledger.acknowledged(3))
    }

    #[test]
    fn read_missing_acknowledged_write_is_flagged_stale() {
        let ledger = WriteLedger::new(4, 0);
        ledger.acknowledge(3, 5);
        ledger.acknowledge(3, 4);
        assert_eq!(ledger.acknowledged(3), 5);
        assert!(check_values(&ledger, &[4]).stale);
        assert!(check_values(&ledger, &[]).stale);
        assert!(!check_values(&ledger, &[2, 5]).stale);
        assert!(!check_values(&ledger, &[6]).stale);
        let other = [key_value_generator::generate(2, 9, 20)];
        assert_eq!(ledger.check_read(3, &other, 5).newest, 0, "a value of another record");
    }

    #[test]
    fn overwritten_value_in_read_is_flagged_resurrected() {
        let ledger = WriteLedger::new(4, 2);
        ledger.acknowledge(3, 6);
        assert!(check_values(&ledger, &[5, 6]).resurrected);
        ledger.record_unknown(3, 5);
        assert_eq!(check_values(&ledger, &[5, 6]), ReadCheck { newest: 6, ..ReadCheck::default() });
        assert!(check_values(&ledger, &[4, 5, 6]).resurrected);
        assert!(!check_values(&ledger, &[1, 6]).resurrected, "of an earlier run");
    }

    #[test]
    fn value_returned_twice_is_flagged_duplicated() {
        let ledger = WriteLedger::new(4, 0);
        assert!(check_values(&ledger, &[6, 6]).duplicated);
        assert!(!check_values(&ledger, &[5, 6]).duplicated);
    }
}
