//! Decides when a node must start a new epoch for a key: a new actor in the key's version vector.
//!
//! A dot must never be allocated twice. A node may therefore keep using an actor only while it can prove that
//! its state contains every dot that it has allocated under that actor. Each rule detects one way to lose
//! that proof. The rules are separate functions so that tests can show each to be necessary: without any one
//! of them, a search over all short histories finds a lost acknowledged write.
//!
//! The rules take the node's own newest entry in a version vector: the highest (epoch, counter) among its
//! actors, or (0, 0) if there is none.

use quorate_ring::NodeUuid;

use super::version_vector::VersionVector;

/// Why a node had to start a new epoch (a new actor in the version vector) for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum NewActorReason {
    /// An earlier process created this node's current actor for the key. A power cut may have undone a
    /// write under that actor which other replicas already have.
    Restart = 0,
    /// The key is absent or unreadable here. The node may have held it before.
    Absent = 1,
    /// The key is present, but its local state may lack writes that this node has coordinated: the
    /// client's context shows later ones, or the local version vector shows none.
    LostWrites = 2,
    /// Another replica's state has writes that this node coordinated, but that its own state lacks.
    ReceivedOwnDot = 3,
}

/// True if an earlier process created this node's newest actor for the key. `local` is that actor's (epoch,
/// counter), and `boot_epoch` is this process's first epoch.
#[must_use]
pub fn actor_predates_restart(local: (u64, u64), boot_epoch: u64) -> bool {
    local.0 > 0 && local.0 < boot_epoch
}

/// True if this node has no readable state of the key, and so needs a new actor.
#[must_use]
pub fn has_no_local_state(local: Option<&VersionVector>) -> bool {
    local.is_none()
}

/// True if this node may have lost its own writes to the key: the local version vector has no dot of this
/// node, or the writer's context has a later one. Each argument is this node's highest (epoch, counter)
/// there.
#[must_use]
pub fn may_have_lost_own_writes(local: (u64, u64), context: (u64, u64)) -> bool {
    local.0 == 0 || local < context
}

/// True if the incoming state has a later dot of this node than the local state. Each argument is this
/// node's highest (epoch, counter) there; `local` is none if the key is absent.
#[must_use]
pub fn incoming_has_newer_own_dot(local: Option<(u64, u64)>, incoming: (u64, u64)) -> bool {
    local.unwrap_or((0, 0)) < incoming
}

/// Returns why node `uuid` must take a new actor to coordinate a write. None if it may keep its current
/// one.
#[must_use]
pub fn new_actor_reason_for_write(
    uuid: NodeUuid,
    boot_epoch: u64,
    local: Option<&VersionVector>,
    context: &VersionVector,
) -> Option<NewActorReason> {
    let Some(vector) = local else {
        return has_no_local_state(local).then_some(NewActorReason::Absent);
    };
    let ours = vector.newest_entry_of_node(uuid);
    if actor_predates_restart(ours, boot_epoch) {
        Some(NewActorReason::Restart)
    } else if may_have_lost_own_writes(ours, context.newest_entry_of_node(uuid)) {
        Some(NewActorReason::LostWrites)
    } else {
        None
    }
}

/// Returns the rule, if any, that makes node `uuid` take a new actor to merge `incoming` into `local`.
#[must_use]
pub fn new_actor_reason_for_merge(
    uuid: NodeUuid,
    local: Option<&VersionVector>,
    incoming: &VersionVector,
) -> Option<NewActorReason> {
    let ours = local.map(|vector| vector.newest_entry_of_node(uuid));
    incoming_has_newer_own_dot(ours, incoming.newest_entry_of_node(uuid))
        .then_some(NewActorReason::ReceivedOwnDot)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_version_vector_entries_of_earlier_processes_count_as_predating_restart() {
        assert!(!actor_predates_restart((7, 3), 7));
        assert!(actor_predates_restart((6, 3), 7));
        assert!(!actor_predates_restart((0, 0), 7), "`lost_own_writes` handles a missing epoch");
    }

    #[test]
    fn node_detects_lost_own_writes_from_newer_version_in_client_context() {
        assert!(!may_have_lost_own_writes((7, 3), (7, 3)));
        assert!(may_have_lost_own_writes((7, 3), (7, 4)));
        assert!(may_have_lost_own_writes((7, 3), (8, 1)));
        assert!(!may_have_lost_own_writes((7, 3), (6, 9)));
        assert!(may_have_lost_own_writes((0, 0), (0, 0)));
    }

    #[test]
    fn node_detects_lost_own_writes_from_newer_version_on_other_replica() {
        assert!(incoming_has_newer_own_dot(None, (7, 1)));
        assert!(!incoming_has_newer_own_dot(None, (0, 0)));
        assert!(!incoming_has_newer_own_dot(Some((7, 1)), (7, 1)));
        assert!(incoming_has_newer_own_dot(Some((7, 1)), (7, 2)));
    }
}
