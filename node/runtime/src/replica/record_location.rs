//! Says where the store keeps a copy of a record: among this node's own records, or as a hint.
//!
//! A hint has its own location for each replica that it is meant for. So the guarantees for records
//! also hold for hints: jobs run in order, and dots are allocated only on merged state. The epoch rules
//! apply to each location separately, and no two locations share an epoch.

use bytes::Bytes;
use quorate_model::{key::RecordKey, storage::Table};
use quorate_ring::MemberId;

/// One copy of a record on this node. A plain [`RecordKey`] converts to the node's own copy.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    /// The key of the record, which is the same for the node's own copy and for hints.
    pub key: RecordKey,
    /// The replica that a hint is meant for. None for this node's own record.
    pub hint_for: Option<MemberId>,
}

impl Location {
    /// Returns the location of this node's own record.
    pub const fn own_record(key: RecordKey) -> Self {
        Self { key, hint_for: None }
    }

    /// Returns the location of the hint that this node keeps for `owner`.
    pub const fn hint_for_owner(key: RecordKey, owner: MemberId) -> Self {
        Self { key, hint_for: Some(owner) }
    }

    pub(crate) fn store_key(&self) -> Bytes {
        match self.hint_for {
            None => self.key.store_key(),
            Some(owner) => self.key.hint_store_key(owner),
        }
    }

    pub(crate) const fn table(&self) -> Table {
        match self.hint_for {
            None => Table::Objects,
            Some(_) => Table::Hints,
        }
    }

    /// True if this copy is kept for another replica.
    pub const fn is_hint(&self) -> bool {
        self.hint_for.is_some()
    }
}

impl From<&RecordKey> for Location {
    fn from(key: &RecordKey) -> Self {
        Self::own_record(key.clone())
    }
}
