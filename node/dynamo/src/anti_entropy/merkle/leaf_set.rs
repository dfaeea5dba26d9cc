//! A compact set of Merkle leaf numbers: about 400 KiB for a million adjacent ones.

use std::collections::BTreeMap;

use quorate_model::storage::merkle_trie::LeafRange;

#[derive(Debug, Default)]
pub(crate) struct LeafSet {
    /// A bitmap for each group of 64 leaves, by group number.
    groups: BTreeMap<u32, u64>,
    len: usize,
}

impl LeafSet {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn contains(&self, leaf: u32) -> bool {
        let group = self.groups.get(&(leaf / 64));
        group.is_some_and(|bits| bits & leaf_bit_mask(leaf) != 0)
    }

    pub(crate) fn insert(&mut self, leaf: u32) {
        let bits = self.groups.entry(leaf / 64).or_default();
        self.len += usize::from(*bits & leaf_bit_mask(leaf) == 0);
        *bits |= leaf_bit_mask(leaf);
    }

    pub(crate) fn remove(&mut self, leaf: u32) {
        if let Some(bits) = self.groups.get_mut(&(leaf / 64)) {
            self.len -= usize::from(*bits & leaf_bit_mask(leaf) != 0);
            *bits &= !leaf_bit_mask(leaf);
            if *bits == 0 {
                self.groups.remove(&(leaf / 64));
            }
        }
    }

    pub(crate) fn remove_span(&mut self, span: LeafRange) {
        while let Some(leaf) = self.first_at_or_after(span.first).filter(|leaf| *leaf < span.end) {
            self.remove(leaf);
        }
    }

    /// Returns the first leaf in the set at or after `from`.
    pub(crate) fn first_at_or_after(&self, from: u32) -> Option<u32> {
        let mut groups = self.groups.range(from / 64..);
        groups.find_map(|(group, bits)| {
            let below = if *group == from / 64 { leaf_bit_mask(from) - 1 } else { 0 };
            let bits = bits & !below;
            (bits != 0).then(|| group * 64 + bits.trailing_zeros())
        })
    }
}

const fn leaf_bit_mask(leaf: u32) -> u64 {
    1 << (leaf % 64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn leaf_set_matches_btree_set(changes in prop::collection::vec((0_u32..200, any::<bool>()), 0..200)) {
            let mut set = LeafSet::default();
            let mut model = BTreeSet::new();
            for (leaf, is_in) in changes {
                if is_in {
                    set.insert(leaf);
                    model.insert(leaf);
                } else {
                    set.remove(leaf);
                    model.remove(&leaf);
                }
                prop_assert_eq!(set.contains(leaf), is_in);
            }
            prop_assert_eq!((set.len(), set.is_empty()), (model.len(), model.is_empty()));
            for from in 0..201 {
                prop_assert_eq!(set.first_at_or_after(from), model.range(from..).next().copied());
            }
        }
    }
}
