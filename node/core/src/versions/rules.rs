//! Decides when a node must start a new epoch for a key: a new actor in the key's version vector.
//!
//! A dot must never be minted twice. So a node may continue to count under an actor only while it
//! can prove that its state contains everything it ever minted under that actor. Each rule names
//! one way to lose that proof. Each is a small function of its own, so that its necessity can be
//! tested: without any one of them, a search over all short histories finds a lost acknowledged
//! write.
//!
//! The functions take what is known of the node *itself*: the highest (epoch, counter) among its
//! own actors in a clock, or (0, 0) if there is none.

use quorate_ring::NodeUuid;

use super::clock::Clock;

/// Why a node had to start a new epoch (a new actor in the version vector) for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rule {
    /// The current epoch was started by an earlier process. A power cut may have undone a write
    /// that other replicas already have.
    Restart = 0,
    /// The key is absent or unreadable here. The node may have held it before.
    Absent = 1,
    /// The key is present, but writes of this node may be missing: the client's context contains
    /// more of them, or the local state contains none.
    Amnesia = 2,
    /// Another replica knows more writes of this node than the node itself.
    Received = 3,
}

/// Rule 0: true if an earlier process started this node's newest actor epoch for the key.
#[must_use]
pub fn restart(local: (u64, u64), boot_epoch: u64) -> bool {
    local.0 > 0 && local.0 < boot_epoch
}

/// Rule 1: true if this node has no readable state of the key, and so needs a new actor epoch.
#[must_use]
pub fn absent(local: Option<&Clock>) -> bool {
    local.is_none()
}

/// Rule 2: true if the local clock has no actor of this node, or if the writer's context has a later dot
/// of this node. Both arguments are (epoch, counter).
#[must_use]
pub fn amnesia(local: (u64, u64), context: (u64, u64)) -> bool {
    local.0 == 0 || local < context
}

/// Rule 3: the incoming state has a later dot of this node. `local` is none if the key is absent.
#[must_use]
pub fn received(local: Option<(u64, u64)>, incoming: (u64, u64)) -> bool {
    local.unwrap_or((0, 0)) < incoming
}

/// Returns the `Rule`, if any, that makes node `uuid` start a new actor epoch to coordinate a write.
#[must_use]
pub fn coordinating(
    uuid: NodeUuid,
    boot_epoch: u64,
    local: Option<&Clock>,
    context: &Clock,
) -> Option<Rule> {
    let Some(clock) = local else {
        return absent(local).then_some(Rule::Absent);
    };
    let ours = clock.highest(uuid);
    if restart(ours, boot_epoch) {
        Some(Rule::Restart)
    } else if amnesia(ours, context.highest(uuid)) {
        Some(Rule::Amnesia)
    } else {
        None
    }
}

/// Returns `Rule::Received` if node `uuid` must start a new actor epoch to merge `incoming` into `local`.
#[must_use]
pub fn receiving(uuid: NodeUuid, local: Option<&Clock>, incoming: &Clock) -> Option<Rule> {
    let ours = local.map(|clock| clock.highest(uuid));
    received(ours, incoming.highest(uuid)).then_some(Rule::Received)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_of_this_process_needs_no_new_one() {
        assert!(!restart((7, 3), 7));
        assert!(restart((6, 3), 7));
        assert!(!restart((0, 0), 7), "no epoch at all is rule 2's business");
    }

    #[test]
    fn a_context_that_knows_more_of_us_is_amnesia() {
        assert!(!amnesia((7, 3), (7, 3)));
        assert!(amnesia((7, 3), (7, 4)));
        assert!(amnesia((7, 3), (8, 1)));
        assert!(!amnesia((7, 3), (6, 9)));
        assert!(amnesia((0, 0), (0, 0)));
    }

    #[test]
    fn a_replica_that_knows_more_of_us_ends_our_epoch() {
        assert!(received(None, (7, 1)));
        assert!(!received(None, (0, 0)));
        assert!(!received(Some((7, 1)), (7, 1)));
        assert!(received(Some((7, 1)), (7, 2)));
    }
}
