//! The state of this process. `lifecycle::registration` decides it.

/// Whether this process may act for its node.
///
/// | state | reads and merges records | its copies count for W | its answers count for R | votes |
/// |---|---|---|---|---|
/// | `Unregistered` | yes | no | no | no |
/// | `Quarantining` | no | no | no | no |
/// | `Isolated` | yes | yes | in its own reads with R = 1 | no |
/// | `Rebuilding` | yes | once its old directory is suspended | no | no |
/// | `Serving` | yes | yes | yes | on strong keys and tombstone GC |
/// | see | `Cx::submit_for` | `Cx::may_acknowledge` | `Replica::counts` | `Cx::may_vote`, `gc::voter` |
///
/// Draining and a failed store are no states, because they can come on top of each of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    /// Too few members have registered this process.
    Unregistered,
    /// The directory is outdated: its records are being moved into quarantine, and no record is
    /// read or merged.
    Quarantining,
    /// Too few members answer. The node answers reads of one copy.
    Isolated,
    /// The local copies may lack writes that this node has acknowledged.
    Rebuilding,
    Serving,
}
