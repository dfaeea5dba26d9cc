//! A set that is built once, to replace repeated searches of a list.

use smallvec::SmallVec;

/// An immutable set. It nearly always has one or two elements, and then allocates nothing, unlike a
/// `BTreeSet`. Building it takes O(n log n) comparisons, and a lookup O(log n).
#[derive(Debug)]
pub(crate) struct SortedSet<T>(SmallVec<T, 4>);

impl<T: Ord> SortedSet<T> {
    pub(crate) fn contains(&self, element: &T) -> bool {
        self.0.binary_search(element).is_ok()
    }

    /// Returns the elements in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter()
    }
}

impl<T: Ord> FromIterator<T> for SortedSet<T> {
    fn from_iter<I: IntoIterator<Item = T>>(elements: I) -> Self {
        let mut elements: SmallVec<_, _> = elements.into_iter().collect();
        if elements.len() > 1 {
            elements.sort_unstable();
            elements.dedup();
        }
        Self(elements)
    }
}
