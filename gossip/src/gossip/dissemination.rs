//! Spreads membership updates, by piggybacking and by periodic syncs of the membership table.
//!
//! Updates are piggybacked on messages that are sent anyway. The least often sent go first, and
//! each is dropped after a number of messages that grows with the logarithm of the cluster's size.
//!
//! Syncs recover lost updates. In each sync interval, a node sends one bounded range of its table to a random
//! neighbour, so the cost per node does not grow with the cluster. Successive ranges cover all members.

use std::collections::BTreeMap;

use quorate_ring::MemberId;
use rand::RngExt as _;

use super::{Event, Gossip, MemberEntry, Output, PROBE_INTERVALS_PER_SYNC_RETRY};
use crate::{
    member::{MemberState, MemberUpdate},
    message::{Message, MessageKind, PIGGYBACKED_UPDATES_MAX, SYNC_UPDATES_MAX},
    time::Instant,
};

const NODE_ID_MAX: MemberId = MemberId::new(u64::MAX);

impl Gossip {
    /// Applies an update that a third member has relayed. A report that a recently active member is down only
    /// marks that member as suspect, so that it has time to refute. This matters when a network partition
    /// heals, because each side then reports the other side as down.
    pub(super) fn apply_third_party_update(&mut self, now: Instant, mut update: MemberUpdate) {
        let suspicion = self.suspicion_timeout();
        let is_recently_alive = |row: &MemberEntry| {
            row.update.state != MemberState::Down
                && row.update.incarnation == update.incarnation
                && now.since(row.last_message_at) < suspicion
        };
        if update.state == MemberState::Down
            && self.members.get(&update.node).is_some_and(is_recently_alive)
        {
            update.state = MemberState::Suspect;
        }
        self.apply_update(now, update);
    }

    /// Applies a membership update if it supersedes the stored one, and queues it for gossip.
    pub(super) fn apply_update(&mut self, now: Instant, update: MemberUpdate) {
        if update.node == self.me.node {
            return self.refute_suspicion_of_self(update);
        }
        let suspicion = self.suspicion_timeout();
        let Some(row) = self.members.get_mut(&update.node) else {
            return;
        };
        if !update.supersedes(&row.update) {
            return;
        }
        let before = row.update;
        row.update = update;
        if update.state == MemberState::Suspect {
            row.suspicion_deadline = now + suspicion;
        }
        for (state, nodes) in
            [(MemberState::Suspect, &mut self.suspects), (MemberState::Down, &mut self.down)]
        {
            if update.state == state {
                nodes.insert(update.node);
            } else {
                nodes.remove(&update.node);
            }
        }
        self.are_neighbours_stale |=
            (before.state == MemberState::Down) != (update.state == MemberState::Down);
        self.broadcasts.set_send_count(update.node, 0);
        if (before.state, before.uuid, before.boot) != (update.state, update.uuid, update.boot) {
            row.state_since = now;
            self.outputs.push_back(Output::Event(Event::Changed(update)));
        }
    }

    /// Raises this node's incarnation number, to refute an update that suspects this process or
    /// describes an earlier process of this node.
    fn refute_suspicion_of_self(&mut self, update: MemberUpdate) {
        let other = (update.uuid, update.boot) != (self.me.uuid, self.me.boot);
        let above = self.me.incarnation < update.incarnation;
        if update.state == MemberState::Up && !above && (!other || update.incarnation == 0) {
            return;
        }
        if !other && self.me.incarnation <= update.incarnation {
            // A peer suspected this live process, so the process must have responded too slowly. Degrade the
            // local health score, which lengthens the timeouts.
            self.health.worsen_score(1);
        }
        self.me.incarnation = self.me.incarnation.max(update.incarnation).saturating_add(1);
        self.broadcasts.set_send_count(self.me.node, 0);
    }

    pub(super) fn send(&mut self, to: MemberId, kind: MessageKind) {
        let mut updates = Vec::with_capacity(PIGGYBACKED_UPDATES_MAX);
        // Include the receiver's own row first if it says suspect or down, or describes a previous process.
        // Only the receiver can refute that row.
        if let Some(row) = self.members.get(&to)
            && (row.update.state != MemberState::Up
                || row.process != (row.update.uuid, row.update.boot))
        {
            updates.push(row.update);
        }
        let transmit_limit = 3 * self.members.len().bit_width() + 3;
        // Fetch two extra updates, because the loop skips those about this node and the receiver.
        for (sent, node) in self.broadcasts.least_sent_updates(PIGGYBACKED_UPDATES_MAX + 2) {
            if updates.len() >= PIGGYBACKED_UPDATES_MAX {
                break;
            }
            if let Some(row) = self.members.get(&node)
                && node != to
            {
                updates.push(row.update);
            }
            if transmit_limit <= sent + 1 {
                self.broadcasts.remove(node);
            } else {
                self.broadcasts.set_send_count(node, sent + 1);
            }
        }
        self.send_with_updates(to, kind, updates);
    }

    fn send_with_updates(&mut self, to: MemberId, kind: MessageKind, updates: Vec<MemberUpdate>) {
        let me = self.me;
        let message = Message { kind, me, updates };
        self.outputs.push_back(Output::Send { to, message });
    }

    /// Sends the next range of the membership table to a random neighbour that is not down.
    pub(super) fn start_membership_sync(&mut self, now: Instant) {
        let pause = if self.is_sync_acked {
            self.config.sync_interval
        } else {
            self.config.probe_interval * PROBE_INTERVALS_PER_SYNC_RETRY
        };
        self.next_sync = now + self.health.scale_timeout(pause);
        let live = self.neighbours_in_state(|state| state != MemberState::Down);
        if live.is_empty() {
            return;
        }
        let to = live[self.sync_rng.random_range(0..live.len())];
        let first = self.sync_cursor;
        let (last, next) = self.sync_page_bounds(first);
        self.sync_cursor = next;
        self.is_sync_acked = false;
        let range = self.members.range(first..=last);
        let updates = range.map(|(_, row)| row.update).filter(is_observed).collect();
        self.send_with_updates(to, MessageKind::Push { first, last }, updates);
    }

    /// Returns the last member of the sync range that starts at `first`, and the start of the next range.
    fn sync_page_bounds(&self, first: MemberId) -> (MemberId, MemberId) {
        let mut rest = self.members.range(first..).skip(SYNC_UPDATES_MAX - 1);
        let last = rest.next().map(|(node, _)| *node);
        match (last, rest.next()) {
            (Some(last), Some((next, _))) => (last, *next),
            _ => (NODE_ID_MAX, MemberId::new(0)),
        }
    }

    /// Responds to a range of a peer's membership table with the local rows that are newer.
    pub(super) fn on_membership_sync_push(
        &mut self,
        from: MemberId,
        first: MemberId,
        last: MemberId,
        updates: &[MemberUpdate],
    ) {
        let theirs: BTreeMap<MemberId, &MemberUpdate> =
            updates.iter().map(|u| (u.node, u)).collect();
        let mut newer_updates = Vec::new();
        if first <= last {
            let rows = self.members.range(first..=last).map(|(_, row)| row.update);
            let newer = rows.filter(|row| match theirs.get(&row.node) {
                Some(theirs) => row.supersedes(theirs),
                None => is_observed(row) && row.node != from,
            });
            newer_updates.extend(newer.take(SYNC_UPDATES_MAX));
        }
        self.send_with_updates(from, MessageKind::Pull, newer_updates);
    }

    /// Records that a peer has responded to the last membership table sync.
    pub(super) fn on_membership_sync_reply(&mut self, now: Instant) {
        if !self.is_sync_acked {
            self.is_sync_acked = true;
            self.next_sync = now + self.health.scale_timeout(self.config.sync_interval);
        }
    }
}

/// False for the row with which a member starts. A member that was never heard from can still be found down.
fn is_observed(row: &MemberUpdate) -> bool {
    row.incarnation != 0 || row.state != MemberState::Up
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_ring::NodeUuid;

    use super::*;
    use crate::config::Config;

    fn update(node: u64, state: MemberState) -> MemberUpdate {
        MemberUpdate {
            node: MemberId::new(node),
            uuid: NodeUuid::new(node.into()),
            boot: 1,
            incarnation: 1,
            state,
        }
    }

    /// Delivers a message in which member 2 reports `state` for member 3.
    fn report(gossip: &mut Gossip, now: Instant, state: MemberState) {
        let message = Message {
            kind: MessageKind::Ack(0),
            me: update(2, MemberState::Up),
            updates: vec![update(3, state)],
        };
        gossip.handle_message(now, MemberId::new(2), message);
    }

    #[test]
    fn gossip_does_not_mark_member_down_that_was_recently_heard_from() {
        let start = Instant::START;
        let process = (NodeUuid::new(1), 1);
        let peers = [2, 3].map(MemberId::new);
        let me = MemberId::new(1);
        let mut gossip = Gossip::new(Config::for_lan(), me, process, peers, 1, start);
        report(&mut gossip, start, MemberState::Up);
        gossip.mark_alive(start, peers[1]);
        report(&mut gossip, start, MemberState::Down);
        assert_eq!(gossip.member_state(peers[1]), Some(MemberState::Suspect));
        let later = start + Duration::from_mins(1);
        report(&mut gossip, later, MemberState::Down);
        assert_eq!(gossip.member_state(peers[1]), Some(MemberState::Down));
    }
}
