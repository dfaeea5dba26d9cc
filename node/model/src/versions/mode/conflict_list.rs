//! Collects the conflicts of a record for a response of bounded size.

use bytes::Bytes;
use quorate_wire::Conflicts;

/// The conflicting fields of a document, truncated to a limit on the total size of their JSON pointers.
#[derive(Debug, Default)]
pub struct ConflictList {
    pub by_pointer: Conflicts,
    /// The number of conflicting fields that are not listed.
    pub omitted_fields: u32,
    /// The bytes of all pointers and values, listed or not.
    pub total_bytes: usize,
    pointer_bytes_left: usize,
}

impl ConflictList {
    pub(super) fn with_limit(pointer_bytes_max: usize) -> Self {
        Self { pointer_bytes_left: pointer_bytes_max, ..Self::default() }
    }

    pub(super) fn add(&mut self, pointer: &str, values: Vec<Bytes>) {
        self.total_bytes += pointer.len() + values.iter().map(Bytes::len).sum::<usize>();
        if let Some(left) = self.pointer_bytes_left.checked_sub(pointer.len()) {
            self.pointer_bytes_left = left;
            self.by_pointer.insert(pointer.to_owned(), values);
        } else {
            self.omitted_fields += 1;
        }
    }
}
