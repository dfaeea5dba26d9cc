//! The lifecycle state of this node's process. `peer_registration` decides it.

/// Whether this process may act for its node.
///
/// | state | reads and merges records | its copies count for W | its responses count for R | votes |
/// |---|---|---|---|---|
/// | `Unregistered` | yes | no | no | no |
/// | `Quarantining` | no | no | no | no |
/// | `Isolated` | yes | yes | in its own reads with R = 1 | no |
/// | `Rebuilding` | yes | once its old directory is suspended | no | no |
/// | `ServingSite` | yes | yes | yes | on strong keys that live only in its site |
/// | `Serving` | yes | yes | yes | on strong keys and tombstone GC |
///
/// See `Cx::submit_job_for_requester`, `Cx::counts_toward_quorums`, `Replica::counts_for_reads`,
/// `Cx::may_vote_in_paxos` and `gc::voter`. Draining and store failure are tracked separately, because they
/// can occur in any of these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessLifecycleState {
    /// Too few members have confirmed so far that the data directory was not copied or rolled back.
    Unregistered,
    /// The data directory is outdated: the node is moving its records into quarantine, and reads and
    /// merges none.
    Quarantining,
    /// Too few members are reachable. The node serves only reads with R = 1, from its own copies.
    Isolated,
    /// The local copies may lack writes that this node has acknowledged.
    Rebuilding,
    /// A majority of the node's site has accepted the process, but a majority of the cluster has not yet.
    ServingSite,
    /// The cluster has accepted the process, which acts for its node without restrictions.
    Serving,
}
