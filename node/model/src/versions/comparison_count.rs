//! A deterministic measure of work, by which tests and fuzzers find superlinear algorithms.
//!
//! A node merges and writes records under its lock, so that work must be nearly linear in their size. Every
//! search in a record compares dots, actors, operation ids or request tags. In a build with debug assertions,
//! these types count their comparisons, so new code is measured without being annotated. Other builds derive
//! the comparisons, and count nothing.

use std::cell::Cell;

thread_local! {
    pub(super) static COMPARISONS: Cell<u64> = const { Cell::new(0) };
}

/// Runs `work`, and returns its result and the number of identifiers that it has compared on this thread.
/// The number is zero in a build without debug assertions.
pub fn count_comparisons<T>(work: impl FnOnce() -> T) -> (T, u64) {
    let before = COMPARISONS.get();
    let result = work();
    (result, COMPARISONS.get() - before)
}

/// Implements what `derive(PartialEq, PartialOrd, Ord)` would, but counts each call. List all the fields of
/// the type in their order, and derive the traits with `cfg_attr(not(debug_assertions), ..)`.
macro_rules! counted_comparisons {
    ($name:ident: $($field:tt),+) => {
        #[cfg(debug_assertions)]
        const _: () = {
            use std::cmp::Ordering;

            use $crate::versions::comparison_count::COMPARISONS;

            impl Ord for $name {
                fn cmp(&self, other: &Self) -> Ordering {
                    COMPARISONS.with(|count| count.set(count.get() + 1));
                    $(match self.$field.cmp(&other.$field) {
                        Ordering::Equal => {}
                        unequal => return unequal,
                    })+
                    Ordering::Equal
                }
            }

            impl PartialOrd for $name {
                fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                    Some(self.cmp(other))
                }
            }

            impl PartialEq for $name {
                fn eq(&self, other: &Self) -> bool {
                    COMPARISONS.with(|count| count.set(count.get() + 1));
                    $(self.$field == other.$field)&&+
                }
            }
        };
    };
}

pub(super) use counted_comparisons;
