//! The state of this process. `lifecycle::registration` decides it.

/// Whether this process may act for its node.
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
