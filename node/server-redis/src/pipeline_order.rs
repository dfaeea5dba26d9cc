//! Decides whether a pipelined command may start before the earlier ones of its connection have finished.
//!
//! A key's queue keeps its commands in order. Commands on different keys must wait to keep theirs.

use bytes::Bytes;

/// The key and kind of access of a group of pipelined commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PipelinedKeyAccess {
    /// The database and key, if all the commands run in that key's queue.
    pub(super) key: Option<(u32, Bytes)>,
    pub(super) writes: bool,
}

impl PipelinedKeyAccess {
    /// Returns the footprint of both, or `None` if `next` must wait: one of the two writes, and they are not
    /// in the same queue.
    pub(super) fn merge_unless_conflicting(&self, next: &Self) -> Option<Self> {
        let key = self.key.clone().filter(|_| self.key == next.key);
        let writes = self.writes || next.writes;
        (key.is_some() || !writes).then_some(Self { key, writes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pipeline_overlaps_only_reads_or_same_key_commands() {
        let on =
            |key: &'static str, writes| PipelinedKeyAccess { key: Some((0, key.into())), writes };
        assert_eq!(on("a", true).merge_unless_conflicting(&on("a", false)), Some(on("a", true)));
        assert_eq!(on("a", true).merge_unless_conflicting(&on("b", false)), None);
        assert_eq!(on("a", false).merge_unless_conflicting(&on("b", true)), None);
        let reads = on("a", false).merge_unless_conflicting(&on("b", false)).unwrap();
        assert!(reads.merge_unless_conflicting(&on("c", false)).is_some());
        assert_eq!(reads.merge_unless_conflicting(&on("b", true)), None);
    }
}
