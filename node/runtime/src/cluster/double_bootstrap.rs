//! Detects that a cluster has been bootstrapped twice.
//!
//! An initial member that has lost all its files behaves as on its first start, and bootstraps a second
//! cluster with the same id. To detect this, a configuration counts the retired data directories. While the
//! count is zero, no member has ever left or changed its directory, so a configuration that implies such a
//! change must belong to another cluster.
//!
//! The server takes a node out of the second cluster, while the node is stopped.

use quorate_ring::{ClusterConfig, ConfigVoter, MemberId, NodeUuid};

/// The kind of node that reports an earlier cluster, which determines how far the report is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlierClusterReporterKind {
    /// Another initial member, which has never participated in this cluster.
    InitialMember,
    /// A node outside the ring.
    Outsider,
}

/// Checks whether `caller` is a member of an earlier cluster, in which this node, `me`, has the data
/// directory `expected`.
#[must_use]
pub fn detect_double_bootstrap(
    config: &ClusterConfig,
    me: ConfigVoter,
    caller: MemberId,
    expected: NodeUuid,
) -> Option<EarlierClusterReporterKind> {
    // A sole member takes part in every change, so it cannot have missed that the caller has joined.
    let is_alone = config.voters.iter().all(|voter| voter.node == me.node);
    let is_another = config.voters.contains(&me) && ![me.uuid, NodeUuid::ANY].contains(&expected);
    if config.retired_data_dir_count(None) != 0 || !(is_alone || is_another) {
        return None;
    }
    if config.member(caller).is_none() {
        return Some(EarlierClusterReporterKind::Outsider);
    }
    (config.voter_data_dir_id(caller) == Some(NodeUuid::ANY))
        .then_some(EarlierClusterReporterKind::InitialMember)
}

/// True if `newer` cannot descend from `ours`, because it never registered this node's data directory.
pub fn is_config_from_other_bootstrap(
    ours: &ClusterConfig,
    newer: &ClusterConfig,
    me: MemberId,
) -> bool {
    let names_me = |config: &ClusterConfig| {
        config.voter_data_dir_id(me).is_some_and(|uuid| uuid != NodeUuid::ANY)
    };
    names_me(ours) && !names_me(newer) && newer.retired_data_dir_count(None) == 0
}

#[cfg(test)]
mod tests {
    use super::{
        EarlierClusterReporterKind::{InitialMember, Outsider},
        *,
    };
    use crate::fixtures::{member_id, shared_state};

    const LOST_DIRECTORY: NodeUuid = NodeUuid::new(99);

    fn voter(number: usize) -> ConfigVoter {
        ConfigVoter { node: member_id(number), uuid: NodeUuid::new(number as u128) }
    }

    /// Returns a new cluster's configuration, with the data directories of the `named` members registered.
    fn bootstrapped(initial_members: usize, named: &[usize]) -> ClusterConfig {
        let named: Vec<_> = named.iter().copied().map(voter).collect();
        shared_state(initial_members).cluster.config.with_data_dir_ids(&named, String::new())
    }

    #[test]
    fn second_bootstrap_is_detected_only_if_peer_contradicts_own_config() {
        let own = voter(1).uuid;
        let (one, two, all) =
            (bootstrapped(1, &[1]), bootstrapped(3, &[1, 2]), bootstrapped(3, &[1, 2, 3]));
        let rebuilt = two
            .with_suspended_members(&[member_id(1)], String::new())
            .with_data_dir_ids(&[voter(1)], String::new());
        for (case, config, caller, expected, witness) in [
            ("replaced", &one, 2, LOST_DIRECTORY, Some(Outsider)),
            ("rolled back", &one, 2, own, Some(Outsider)),
            ("two replaced", &two, 3, LOST_DIRECTORY, Some(InitialMember)),
            ("all replaced", &all, 4, LOST_DIRECTORY, Some(Outsider)),
            ("late initial member", &two, 3, NodeUuid::ANY, None),
            ("missed a join", &all, 4, own, None),
            ("wiped", &bootstrapped(3, &[]), 2, LOST_DIRECTORY, None),
            ("called by a second cluster", &all, 2, LOST_DIRECTORY, None),
            ("caller missed a rebuild", &rebuilt, 3, LOST_DIRECTORY, None),
        ] {
            let found = detect_double_bootstrap(config, voter(1), member_id(caller), expected);
            assert_eq!(found, witness, "{case}");
        }
    }
}
