//! A map from the nodes that take part in one request to their state.

use quorate_ring::MemberId;
use smallvec::SmallVec;

/// A map in the order of node ids. It does not allocate for the usual three replicas.
#[derive(Debug)]
pub struct NodeMap<V>(SmallVec<(MemberId, V), 3>);

impl<V> Default for NodeMap<V> {
    fn default() -> Self {
        Self(SmallVec::new())
    }
}

impl<V> NodeMap<V> {
    fn search(&self, node: MemberId) -> Result<usize, usize> {
        self.0.binary_search_by_key(&node, |entry| entry.0)
    }

    /// True if the node has a value.
    pub fn contains_key(&self, node: MemberId) -> bool {
        self.search(node).is_ok()
    }

    /// Returns the node's value, if it has one.
    pub fn get(&self, node: MemberId) -> Option<&V> {
        self.search(node).ok().map(|at| &self.0[at].1)
    }

    /// Returns the node's value for changing it, if it has one.
    pub fn get_mut(&mut self, node: MemberId) -> Option<&mut V> {
        self.search(node).ok().map(|at| &mut self.0[at].1)
    }

    /// Sets a node's value, and returns the one that it replaces.
    pub fn insert(&mut self, node: MemberId, value: V) -> Option<V> {
        match self.search(node) {
            Ok(at) => Some(std::mem::replace(&mut self.0[at].1, value)),
            Err(at) => {
                self.0.insert(at, (node, value));
                None
            }
        }
    }

    /// Takes the node's value out of the map, if it has one.
    pub fn remove(&mut self, node: MemberId) -> Option<V> {
        self.search(node).ok().map(|at| self.0.remove(at).1)
    }

    /// Removes the entries for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&MemberId, &V) -> bool) {
        self.0.retain(|(node, value)| keep(node, value));
    }

    /// Removes all entries, and keeps the allocated memory.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Empties the map, and returns its entries in the order of node ids.
    pub fn drain(&mut self) -> impl Iterator<Item = (MemberId, V)> {
        self.0.drain(..)
    }

    /// Returns the entries in the order of node ids.
    pub fn iter(&self) -> impl Iterator<Item = (&MemberId, &V)> + Clone {
        self.0.iter().map(|(node, value)| (node, value))
    }

    /// Returns the entries in the order of node ids, with mutable values.
    pub fn iter_mut(&mut self) -> impl Iterator<Item = (&MemberId, &mut V)> {
        self.0.iter_mut().map(|(node, value)| (&*node, value))
    }

    /// Returns the node ids in ascending order.
    pub fn keys(&self) -> impl Iterator<Item = &MemberId> {
        self.0.iter().map(|(node, _)| node)
    }

    /// Returns the values in the order of their node ids.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.0.iter().map(|(_, value)| value)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn node_map_behaves_like_ordered_map(
            steps in prop::collection::vec((1..8_u64, any::<Option<u8>>()), 0..30),
        ) {
            let (mut map, mut model) = (NodeMap::default(), BTreeMap::new());
            for (node, value) in steps {
                let node = MemberId::new(node);
                prop_assert_eq!(map.get(node), model.get(&node));
                match value {
                    Some(value) => prop_assert_eq!(map.insert(node, value), model.insert(node, value)),
                    None => prop_assert_eq!(map.remove(node), model.remove(&node)),
                }
                prop_assert!(map.iter().eq(&model));
            }
        }
    }
}
