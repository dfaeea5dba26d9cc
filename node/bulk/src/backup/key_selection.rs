//! Selects the keys of a partial restore, and tracks which of them the backup lacks.

use std::{collections::BTreeMap, slice};

use bytes::Bytes;
use quorate_wire::Name;

/// The keys to restore.
#[derive(Clone, Debug)]
pub enum KeySelection {
    /// All keys of the buckets.
    All,
    /// These keys, or all items of these collections.
    Keys(Vec<Bytes>),
    /// The keys that start with these bytes.
    Prefix(Bytes),
}

/// The keys or the prefix to restore, and whether each was found. An empty selection matches every key.
pub(super) struct RestoreKeyFilter {
    matched: BTreeMap<Bytes, bool>,
    prefix_bytes: Option<usize>,
}

impl KeySelection {
    /// False for [`Self::All`].
    pub const fn selects_only_some_keys(&self) -> bool {
        !matches!(self, Self::All)
    }

    pub(super) fn to_key_filter(&self) -> RestoreKeyFilter {
        let (selected, prefix_bytes) = match self {
            Self::All => (&[][..], None),
            Self::Keys(keys) => (&keys[..], None),
            Self::Prefix(prefix) => (slice::from_ref(prefix), Some(prefix.len())),
        };
        RestoreKeyFilter {
            matched: selected.iter().map(|key| (key.clone(), false)).collect(),
            prefix_bytes,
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
