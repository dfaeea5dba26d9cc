//! Counts the entries of a Redis snapshot that an import has skipped.

use std::collections::BTreeMap;

use quorate_redis::rdb::SkipReason;

/// The number of names that are shown for each reason.
const EXAMPLES_MAX: usize = 5;
/// Example names are truncated to this length.
const EXAMPLE_BYTES_MAX: usize = 100;

/// Why a part of a snapshot was left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EntrySkipReason {
    /// A key, or a part of one.
    Key(SkipReason),
    /// A library of functions.
    Functions,
    /// Auxiliary data of a module.
    ModuleData,
}

/// For each reason, the number of skipped entries and a few example names.
#[derive(Debug, Default)]
pub struct SkippedEntries(pub BTreeMap<EntrySkipReason, SkipCountAndExamples>);

/// The entries that were skipped for one reason.
#[derive(Debug, Default)]
pub struct SkipCountAndExamples {
    /// Their number.
    pub count: u64,
    /// The beginnings of a few names.
    pub examples: Vec<Vec<u8>>,
}

impl SkippedEntries {
    pub(super) fn add(&mut self, omission: EntrySkipReason, name: &[u8]) {
        let row = self.0.entry(omission).or_default();
        row.count += 1;
        if row.examples.len() < EXAMPLES_MAX {
            row.examples.push(match name.get(..EXAMPLE_BYTES_MAX) {
                Some(begin) if begin.len() < name.len() => [begin, b"..."].concat(),
                Some(_) | None => name.to_vec(),
            });
        }
    }

    /// Counts keys that expired after they were read, but before they were written.
    pub(super) fn add_expired(&mut self, count: u64) {
        if count > 0 {
            let expired = EntrySkipReason::Key(SkipReason::Expired);
            self.0.entry(expired).or_default().count += count;
        }
    }

    /// Whether any unexpired key of the selected database was skipped, in whole or in part.
    pub(super) fn skipped_any_live_key(&self) -> bool {
        self.0.keys().any(|omission| match omission {
            EntrySkipReason::Key(reason) => {
                !matches!(reason, SkipReason::Expired | SkipReason::OtherDatabase(_))
            }
            EntrySkipReason::Functions | EntrySkipReason::ModuleData => false,
        })
    }
}
