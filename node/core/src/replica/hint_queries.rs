//! Fills the index of hints, and answers which hints this node holds or is about to write.

use std::ops::RangeInclusive;

use bytes::Bytes;
use quorate_ring::NodeId;

use super::{
    Replica,
    address::Address,
    hints::{HintIndex, Owed},
    job::Waits,
};
use crate::{
    message::BucketId,
    storage::{Found, format},
};

impl Replica {
    pub(crate) const fn hints(&self) -> &HintIndex {
        &self.hints
    }

    /// Adds a page of stored hints to the index. The last page completes the index.
    pub(crate) fn index_hints(&mut self, items: Found<'_>, more: bool) {
        let Ok(items) = items else {
            return;
        };
        for (store_key, record) in items {
            let Some((owner, token, bucket, key)) = format::parse_hint_key(store_key) else {
                continue;
            };
            let address = Address {
                token,
                bucket: BucketId(bucket),
                key: store_key.slice_ref(key),
                hint_for: Some(NodeId::new(owner)),
            };
            let decoded = format::decode(bucket, key, record).ok();
            self.hints.found(&address, record.len(), decoded.as_ref());
        }
        if !more || items.is_empty() {
            self.hints.completed();
        }
    }

    /// True if this node holds or is about to write a hint whose token lies in the range. Also true
    /// until the index of hints is complete.
    pub(crate) fn holds_hint_in(&self, tokens: &RangeInclusive<u64>) -> bool {
        let at = |token| Address {
            token,
            bucket: BucketId(0),
            key: Bytes::new(),
            hint_for: None,
        };
        let within = |address: &Address| address.token <= *tokens.end();
        let first = at(*tokens.start());
        let indexed = |owed: &Owed| {
            let next = owed.keys.range(&first..).next();
            next.is_some_and(|(address, _)| within(address))
        };
        let mut busy = self.entries.range(&first..).map(|(address, _)| address);
        !self.hints.complete
            || self.hints.owners.values().any(indexed)
            || busy
                .by_ref()
                .take_while(|address| within(address))
                .any(Address::is_hint)
    }

    /// True if this node holds or is about to write a hint for this key. Also true until the index
    /// of hints is complete.
    pub(crate) fn holds_hint_of(&self, address: &Address) -> bool {
        let mut busy = self.entries.range(address.object()..);
        let same = |other: &Address| {
            (other.token, other.bucket, &other.key) == (address.token, address.bucket, &address.key)
        };
        !self.hints.complete
            || !self.hints.of_key(address).is_empty()
            || busy
                .by_ref()
                .map(|(other, _)| other)
                .take_while(|other| same(other))
                .any(Address::is_hint)
    }

    /// Requires a synced write for `MergeSynced`. If the state is already present, it is written
    /// again, since it may never have been synced.
    pub(super) fn insist(&self, waits: Waits, present: bool, sync: &mut bool) -> Waits {
        if self.durable_writes || !present {
            return waits;
        }
        match waits {
            Waits::No | Waits::ForVote(..) => waits,
            Waits::ForWhatIsThere | Waits::ForNextWrite => {
                *sync = true;
                Waits::ForNextWrite
            }
        }
    }
}
