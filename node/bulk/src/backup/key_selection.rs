//! Selects the keys of a partial restore, and tracks which of them the backup lacks.

use std::{collections::BTreeMap, ffi::OsString};

use bytes::Bytes;
use quorate_wire::Name;

/// The options that limit a restore to some keys.
#[derive(Debug, clap::Args)]
pub(super) struct KeySelectionArgs {
    /// Restore only this key, or all items of this collection; may be given several times.
    #[arg(long, num_args = 1.., requires = "bucket", conflicts_with = "prefix")]
    key: Vec<OsString>,
    /// Restore only the keys that start with this prefix.
    #[arg(long, requires = "bucket")]
    prefix: Option<OsString>,
}

/// The keys or the prefix to restore, and whether each was found. An empty selection matches every key.
pub(super) struct RestoreKeyFilter {
    matched: BTreeMap<Bytes, bool>,
    prefix_bytes: Option<usize>,
}

impl KeySelectionArgs {
    pub(super) const fn selects_only_some_keys(&self) -> bool {
        !self.key.is_empty() || self.prefix.is_some()
    }

    pub(super) fn to_key_filter(&self) -> RestoreKeyFilter {
        let selected = self.key.iter().chain(&self.prefix);
        RestoreKeyFilter {
            matched: selected
                .map(|key| (Bytes::copy_from_slice(key.as_encoded_bytes()), false))
                .collect(),
            prefix_bytes: self.prefix.as_ref().map(|prefix| prefix.len()),
        }
    }
}

impl RestoreKeyFilter {
    /// Returns true if this key of the backup is selected, and marks the matching argument as found.
    pub(super) fn matches(&mut self, Name { key, .. }: &Name) -> bool {
        let compared = key.get(..self.prefix_bytes.unwrap_or(key.len()));
        if let Some(found) = compared.and_then(|key| self.matched.get_mut(key)) {
            *found = true;
            return true;
        }
        self.matched.is_empty()
    }

    /// Returns the keys, or the prefix, that matched nothing.
    pub(super) fn unmatched_keys(self) -> Vec<Name> {
        let missing = self.matched.into_iter().filter(|(_, found)| !found);
        missing.map(|(key, _)| Name::new(key, Bytes::new())).collect()
    }
}
