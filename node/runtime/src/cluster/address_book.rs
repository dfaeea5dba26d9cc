//! Tracks the current addresses of members, and the nodes that an operator has removed.
//!
//! Unlike the ring, addresses change without consensus. Each member announces its own address, with a version
//! above any it has seen for itself, and the other nodes spread the address with the highest version. A wrong
//! address is safe, because the node that responds there must present the member's certificate.
//!
//! The `members` module sends the messages.

use std::{collections::BTreeSet, time::Duration};

use litemap::LiteMap;
use quorate_gossip::Instant;
use quorate_ring::{MEMBERS_MAX, Member, MemberId};

/// The time of the last contact with a node, which may precede the start of this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastSeen {
    recorded_at: Instant,
    age: Duration,
}

impl LastSeen {
    pub(crate) const fn now(now: Instant) -> Self {
        Self::with_age(now, Duration::ZERO)
    }

    pub(crate) const fn with_age(now: Instant, age: Duration) -> Self {
        Self { recorded_at: now, age }
    }

    /// Returns the time since the last contact.
    pub(crate) fn elapsed(self, now: Instant) -> Duration {
        now.since(self.recorded_at).saturating_add(self.age)
    }

    /// Returns the more recent of two times.
    pub(crate) fn latest(self, other: Self, now: Instant) -> Self {
        if other.elapsed(now) < self.elapsed(now) { other } else { self }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct AnnouncedAddress {
    version: u64,
    address: String,
}

/// A node that an operator has removed from the cluster. Gossip about the node is ignored, unless it
/// describes the node with a version above `version`, which means that the node has joined again.
#[derive(Clone, Debug)]
pub(crate) struct NodeRemovalRecord {
    pub(crate) member: Member,
    pub(crate) version: u64,
    pub(crate) since: LastSeen,
}

/// The address book of the cluster.
#[derive(Debug, Default)]
pub struct AddressBook {
    announced: LiteMap<MemberId, AnnouncedAddress>,
    forgotten: LiteMap<MemberId, NodeRemovalRecord>,
    /// This node's own entry, as announced to others.
    own_member: Option<Member>,
    /// Peers that may not know this node's current address.
    peers_to_notify: BTreeSet<MemberId>,
}

impl AddressBook {
    /// Returns the address that a member has announced in place of its address in the ring, if any.
    pub(crate) fn announced_address(&self, node: MemberId) -> Option<&str> {
        self.announced.get(&node).map(|announced| announced.address.as_str())
    }

    /// Returns the highest known version of a node's address; zero if the node has never moved.
    pub(crate) fn address_version(&self, node: MemberId) -> u64 {
        let moved = self.announced.get(&node).map(|announced| announced.version);
        let forgotten = self.forgotten.get(&node).map(|forgotten| forgotten.version);
        moved.max(forgotten).unwrap_or(0)
    }

    /// Records a member's address, and returns true if the entry changed. Between equal versions the greater
    /// address wins, so that all nodes choose the same one.
    pub(crate) fn update_address_if_newer(
        &mut self,
        node: MemberId,
        address: &str,
        version: u64,
    ) -> bool {
        let announced = AnnouncedAddress { version, address: address.to_owned() };
        let rank = |announced: &AnnouncedAddress| (announced.version, announced.address.clone());
        match self.announced.get(&node) {
            Some(known) if rank(&announced) <= rank(known) => false,
            None if self.announced.len() >= MEMBERS_MAX => false,
            Some(_) | None => {
                self.announced.insert(node, announced);
                true
            }
        }
    }

    pub(crate) fn remove_address(&mut self, node: MemberId) {
        self.announced.remove(&node);
    }

    /// Members that announced a new address: id, address and version.
    pub(crate) fn members_with_new_address(&self) -> impl Iterator<Item = (MemberId, &str, u64)> {
        let is_announced = |(_, announced): &(&MemberId, &AnnouncedAddress)| announced.version != 0;
        let entries = self.announced.iter().filter(is_announced);
        entries.map(|(node, announced)| (*node, announced.address.as_str(), announced.version))
    }

    /// Records that an operator has removed a node. True if the address book has changed.
    pub(crate) fn record_node_removal(&mut self, forgotten: NodeRemovalRecord) -> bool {
        let id = forgotten.member.id;
        let known = self.forgotten.get(&id).map(|known| known.version);
        if known.is_some_and(|version| forgotten.version <= version)
            || self.forgotten.len() >= MEMBERS_MAX && known.is_none()
        {
            return false;
        }
        self.forgotten.insert(id, forgotten);
        true
    }

    /// True if an operator has removed the node, and `version` (of the node's description) is from before the
    /// removal. A later version means that the node has joined again, and cancels the removal.
    pub(crate) fn is_removed_at_version(&mut self, node: MemberId, version: u64) -> bool {
        let forgotten = self.forgotten.get(&node).map(|forgotten| forgotten.version);
        let has_rejoined = forgotten.is_some_and(|forgotten| forgotten < version);
        if has_rejoined {
            self.forgotten.remove(&node);
        }
        forgotten.is_some() && !has_rejoined
    }

    /// Cancels the removal of a node that is a member of the ring again.
    pub(crate) fn mark_rejoined(&mut self, node: MemberId) {
        self.forgotten.remove(&node);
    }

    /// Returns the nodes that an operator has removed from the cluster.
    pub(crate) fn removed_nodes(&self) -> impl Iterator<Item = &NodeRemovalRecord> {
        self.forgotten.values()
    }

    /// Drops the entries of nodes that an operator removed at least `after` ago. By then no node
    /// gossips about them.
    pub(crate) fn expire_removal_records(&mut self, now: Instant, after: Duration) {
        self.forgotten.retain(|_, forgotten| forgotten.since.elapsed(now) < after);
    }

    /// Sets the name and address that this node announces for itself.
    pub(crate) fn set_own_address(&mut self, own: Member) {
        self.own_member = Some(own);
    }

    pub(crate) const fn own_announced_member(&self) -> Option<&Member> {
        self.own_member.as_ref()
    }

    /// Marks peers that may not know this node's current address.
    pub(crate) fn mark_peers_unaware_of_address(
        &mut self,
        peers: impl IntoIterator<Item = MemberId>,
    ) {
        self.peers_to_notify.extend(peers);
    }

    /// Records that a peer has reached this node, and so knows its address.
    pub fn mark_peer_aware_of_address(&mut self, by: MemberId) {
        self.peers_to_notify.remove(&by);
    }

    /// The peers that may not know this node's current address.
    pub fn peers_unaware_of_address(&self) -> impl Iterator<Item = MemberId> + '_ {
        self.peers_to_notify.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NODE: MemberId = MemberId::new(4);

    fn forgotten_node(version: u64) -> NodeRemovalRecord {
        let member = Member::new("n4", "h:1", "z", 1).unwrap();
        let since = LastSeen::now(Instant::START);
        NodeRemovalRecord { member: Member { id: NODE, ..member }, version, since }
    }

    #[test]
    fn last_seen_time_can_precede_process_start() {
        let hour = Duration::from_hours(1);
        let early = Instant::from_nanos(5);
        let old = LastSeen::with_age(early, hour);
        let new = LastSeen::now(early);
        assert_eq!(old.elapsed(early + hour), hour * 2);
        assert_eq!(old.latest(new, early), new);
        assert_eq!(new.latest(old, early), new);
    }

    #[test]
    fn removed_node_is_ignored_until_it_rejoins_or_removal_record_expires() {
        let mut addresses = AddressBook::default();
        assert!(addresses.record_node_removal(forgotten_node(3)));
        assert!(!addresses.record_node_removal(forgotten_node(3)));
        assert!(
            addresses.is_removed_at_version(NODE, 3),
            "gossip from a node that missed the removal"
        );
        assert_eq!(addresses.address_version(NODE), 3);
        assert!(!addresses.is_removed_at_version(NODE, 4), "it has joined again");
        assert!(!addresses.is_removed_at_version(NODE, 3));
        let day = Duration::from_hours(24);
        addresses.record_node_removal(forgotten_node(5));
        addresses.expire_removal_records(Instant::START + day, day);
        assert_eq!(addresses.removed_nodes().count(), 0);
    }

    #[test]
    fn address_is_announced_until_peer_makes_contact() {
        let mut addresses = AddressBook::default();
        addresses.mark_peers_unaware_of_address([NODE, MemberId::new(5)]);
        addresses.mark_peer_aware_of_address(NODE);
        assert_eq!(addresses.peers_unaware_of_address().collect::<Vec<_>>(), [MemberId::new(5)]);
    }

    proptest! {
        /// All nodes choose the same addresses, in whatever order the updates arrive.
        #[test]
        fn address_updates_converge_in_any_order(
            mut announcements in prop::collection::vec((0_u64..4, 0_u64..4, 1_u64..5), 1..20),
            turn in any::<prop::sample::Index>(),
        ) {
            let merged = |announcements: &[(u64, u64, u64)]| {
                let mut addresses = AddressBook::default();
                for (node, port, version) in announcements {
                    addresses.update_address_if_newer(MemberId::new(*node), &format!("h:{port}"), *version);
                }
                let moved = addresses.members_with_new_address();
                let all = moved.map(|(node, address, version)| (node, address.to_owned(), version));
                all.collect::<Vec<_>>()
            };
            let first = merged(&announcements);
            let at = turn.index(announcements.len());
            announcements.rotate_left(at);
            announcements.reverse();
            prop_assert_eq!(merged(&announcements), first);
        }
    }
}
