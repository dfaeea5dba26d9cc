//! Requests that wait for a response on one connection.
//!
//! A request id consists of the number of a slot and its generation. So a late response to a
//! cancelled request never reaches the next request in the same slot. The caller of `insert` limits
//! the number of requests.

#[derive(Debug)]
struct Slot<T> {
    generation: u32,
    value: Option<T>,
}

/// A map from request ids to values, which assigns the ids itself.
#[derive(Debug)]
pub(crate) struct PendingRequests<T> {
    slots: Vec<Slot<T>>,
    free_slots: Vec<u32>,
}

impl<T> PendingRequests<T> {
    pub(crate) const fn new() -> Self {
        Self { slots: Vec::new(), free_slots: Vec::new() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.len() == self.free_slots.len()
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    /// Stores `value` and returns its request id. Ids are never zero, which the Hello message uses.
    pub(crate) fn insert(&mut self, value: T) -> u64 {
        let index = self.free_slots.pop().unwrap_or_else(|| {
            self.slots.push(Slot { generation: 0, value: None });
            u32::try_from(self.slots.len() - 1).expect("four billion requests do not fit in memory")
        });
        let slot = &mut self.slots[index as usize];
        slot.generation = slot.generation.wrapping_add(1).max(1);
        slot.value = Some(value);
        u64::from(slot.generation) << 32 | u64::from(index)
    }

    /// Removes and returns a value; `None` if the id is no longer in use.
    pub(crate) fn take(&mut self, id: u64) -> Option<T> {
        #[expect(clippy::cast_possible_truncation, reason = "the two halves of an id")]
        let index = id as u32;
        let generation = (id >> 32) as u32;
        let slot = self.slots.get_mut(index as usize)?;
        if slot.generation != generation {
            return None;
        }
        let value = slot.value.take()?;
        self.free_slots.push(index);
        Some(value)
    }

    /// Removes and returns all values.
    pub(crate) fn drain(&mut self) -> Vec<T> {
        let mut values = Vec::new();
        for (index, slot) in (0..).zip(&mut self.slots) {
            if let Some(value) = slot.value.take() {
                self.free_slots.push(index);
                values.push(value);
            }
        }
        values
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_request_can_be_taken_only_once() {
        let mut pending = PendingRequests::new();
        let a = pending.insert("a");
        let b = pending.insert("b");
        assert_eq!(pending.take(b), Some("b"));
        assert_eq!(pending.take(b), None);
        assert!(!pending.is_empty());
        assert_eq!(pending.take(a), Some("a"));
        assert!(pending.is_empty());
    }

    #[test]
    fn stale_request_id_does_not_match_reused_slot() {
        let mut pending = PendingRequests::new();
        let old = pending.insert("old");
        pending.take(old);
        let new = pending.insert("new");
        assert_ne!(old, new);
        assert_eq!(pending.take(old), None);
        assert_eq!(pending.take(new), Some("new"));
    }

    #[test]
    fn unknown_request_ids_return_none() {
        let mut pending = PendingRequests::<()>::new();
        for id in [0, 1, u64::MAX, 1 << 32] {
            assert_eq!(pending.take(id), None);
        }
    }

    #[test]
    fn drain_frees_all_slots() {
        let mut pending = PendingRequests::new();
        let ids: Vec<u64> = (0..10).map(|n| pending.insert(n)).collect();
        pending.take(ids[3]);
        assert_eq!(pending.drain().len(), 9);
        assert!(pending.is_empty());
        assert!(ids.iter().all(|id| pending.take(*id).is_none()));
    }
}
