//! A FIFO queue whose items can also be removed by a key, such as their operation or their deadline.
//!
//! Thousands of requests may queue for one hot record, and time out one by one. If each searched the queue,
//! the work under the node's lock would be quadratic. Here each item costs a logarithmic number of steps.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

/// A queue of items `T`, with an index of their keys `K`. Several items may have the same key.
#[derive(Debug)]
pub struct IndexedQueue<K, T> {
    /// If set, the first item. The common single-item queue thus needs no trees, and an empty one is small.
    front: Option<(K, Box<T>)>,
    /// The other items, by their position.
    by_position: BTreeMap<i64, (K, T)>,
    /// The key and the position of each item in `by_position`.
    index: BTreeSet<(K, i64)>,
}

impl<K: Copy + Ord, T> Default for IndexedQueue<K, T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Copy + Ord, T> IndexedQueue<K, T> {
    /// Creates an empty queue without allocating.
    pub const fn new() -> Self {
        Self { front: None, by_position: BTreeMap::new(), index: BTreeSet::new() }
    }

    /// Returns the number of queued items.
    pub fn len(&self) -> usize {
        usize::from(self.front.is_some()) + self.by_position.len()
    }

    /// True if no item is queued.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the items from front to back.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        let front = self.front.iter().map(|(_, item)| &**item);
        front.chain(self.by_position.values().map(|(_, item)| item))
    }

    /// Returns the items from front to back, for changing them in place.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut T> {
        let front = self.front.iter_mut().map(|(_, item)| &mut **item);
        front.chain(self.by_position.values_mut().map(|(_, item)| item))
    }

    /// Returns the lowest key of any item, wherever it is in the queue. `None` if the queue is empty.
    pub fn min_key(&self) -> Option<K> {
        let front = self.front.iter().map(|(key, _)| *key);
        front.chain(self.index.first().map(|(key, _)| *key)).min()
    }

    /// Queues an item behind all others. Several items may have the same key.
    pub fn push_back(&mut self, key: K, item: T) {
        if self.is_empty() {
            self.front = Some((key, Box::new(item)));
        } else {
            let position = self.by_position.last_key_value().map_or(0, |(last, _)| last + 1);
            self.insert(position, key, item);
        }
    }

    /// Queues an item ahead of all others. Several items may have the same key.
    pub fn push_front(&mut self, key: K, item: T) {
        if let Some((key, item)) = self.front.replace((key, Box::new(item))) {
            let position = self.by_position.first_key_value().map_or(0, |(first, _)| first - 1);
            self.insert(position, key, *item);
        }
    }

    /// Takes the item at the front, whatever its key.
    pub fn pop_front(&mut self) -> Option<T> {
        if let Some((_, item)) = self.front.take() {
            return Some(*item);
        }
        let (position, (key, item)) = self.by_position.pop_first()?;
        self.index.remove(&(key, position));
        Some(item)
    }

    /// Empties the queue, and returns its items in order.
    pub fn drain(&mut self) -> impl Iterator<Item = T> + use<K, T> {
        let Self { front, by_position, .. } = std::mem::take(self);
        let front = front.into_iter().map(|(_, item)| *item);
        front.chain(by_position.into_values().map(|(_, item)| item))
    }

    /// Removes and returns the items with these keys. They need not come in the order of the queue.
    pub fn remove(&mut self, keys: RangeInclusive<K>) -> Vec<T> {
        let front = self.front.take_if(|(key, _)| keys.contains(key));
        let (first, last) = keys.into_inner();
        let found = self.index.extract_if((first, i64::MIN)..=(last, i64::MAX), |_| true);
        let rest = found.filter_map(|(_, position)| self.by_position.remove(&position));
        front.into_iter().map(|(_, item)| *item).chain(rest.map(|(_, item)| item)).collect()
    }

    fn insert(&mut self, position: i64, key: K, item: T) {
        self.index.insert((key, position));
        self.by_position.insert(position, (key, item));
    }
}

impl<K: Copy + Ord, T> FromIterator<(K, T)> for IndexedQueue<K, T> {
    fn from_iter<I: IntoIterator<Item = (K, T)>>(items: I) -> Self {
        let mut queue = Self::new();
        for (key, item) in items {
            queue.push_back(key, item);
        }
        queue
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, cmp::Ordering, collections::VecDeque};

    use proptest::prelude::*;

    use super::*;

    /// A key that counts its comparisons.
    #[derive(Clone, Copy, PartialEq, Eq)]
    struct CountedKey<'a>(u32, &'a Cell<u32>);

    impl Ord for CountedKey<'_> {
        fn cmp(&self, other: &Self) -> Ordering {
            self.1.set(self.1.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountedKey<'_> {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    #[test]
    fn push_and_remove_take_logarithmic_comparisons() {
        const ITEMS: u32 = 4_096;
        let steps = Cell::new(0);
        let key = |number| CountedKey(number, &steps);
        let mut queue = IndexedQueue::new();
        for number in 0..ITEMS {
            queue.push_back(key(number), number);
            assert!(queue.min_key() == Some(key(0)));
        }
        for number in (0..ITEMS).rev() {
            assert_eq!(queue.remove(key(number)..=key(number)), [number]);
        }
        assert!(steps.get() / ITEMS < 100, "{steps:?}");
    }

    proptest! {
        #[test]
        fn indexed_queue_matches_vec_deque(actions in prop::collection::vec((0..5_u8, 0..8_u8), 0..40)) {
            let mut queue = IndexedQueue::new();
            let mut plain = VecDeque::new();
            for (number, (action, key)) in actions.into_iter().enumerate() {
                match action {
                    0 => prop_assert_eq!(queue.pop_front(), plain.pop_front()),
                    1 => {
                        queue.remove(key..=key + 1);
                        plain.retain(|(other, _)| !(key..=key + 1).contains(other));
                    }
                    2 => {
                        queue.push_front(key, (key, number));
                        plain.push_front((key, number));
                    }
                    _ => {
                        queue.push_back(key, (key, number));
                        plain.push_back((key, number));
                    }
                }
                prop_assert!(queue.iter().eq(&plain));
                prop_assert_eq!(queue.min_key(), plain.iter().map(|(key, _)| *key).min());
            }
        }
    }
}
