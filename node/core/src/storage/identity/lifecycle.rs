//! The lifecycle state of this node's process. `lifecycle::registration` decides it.

/// Whether this process may act for its node.
///
/// | state | reads and merges records | its copies count for W | its answers count for R | votes |
/// |---|---|---|---|---|
/// | `Unregistered` | yes | no | no | no |
/// | `Quarantining` | no | no | no | no |
/// | `Isolated` | yes | yes | in its own reads with R = 1 | no |
/// | `Rebuilding` | yes | once its old directory is suspended | no | no |
/// | `ServingSite` | yes | yes | yes | on strong keys that live only in its site |
/// | `Serving` | yes | yes | yes | on strong keys and tombstone GC |
/// | see | `Cx::submit_for` | `Cx::may_acknowledge` | `Replica::counts_for_reads` | `Cx::may_vote`, `gc::voter` |
///
/// Draining and a failed store are no states, because they can come on top of each of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lifecycle {
    /// Too few members have yet confirmed that this process's data directory is no copy or rollback.
    Unregistered,
    /// The data directory is outdated: the node is moving its records into quarantine, and reads and
    /// merges none.
    Quarantining,
    /// Too few members are reachable. The node serves only reads with R = 1, from its own copies.
    Isolated,
    /// The local copies may lack writes that this node has acknowledged.
    Rebuilding,
    /// A majority of the node's site has accepted the process, but not yet one of all members.
    ServingSite,
    Serving,
}
