//! Schedules SWIM probes, and handles their acks and timeouts.
//!
//! A missing ack may have a local cause. This process therefore lengthens its own timeouts if it was paused,
//! or if the helpers of an indirect probe do not respond either.

use std::time::Duration;

use quorate_ring::MemberId;
use rand::{RngExt as _, seq::SliceRandom as _};

use super::{Gossip, PendingProbe, RelayedPing};
use crate::{
    member::{MemberState, MemberUpdate},
    message::MessageKind,
    time::Instant,
};

/// The maximum number of indirect pings that this node runs concurrently on behalf of other members.
const RELAYED_PINGS_MAX: usize = 64;

impl Gossip {
    pub(super) fn start_probe(&mut self, now: Instant, target: MemberId) {
        self.sequence += 1;
        let sequence = self.sequence;
        if let Some(row) = self.members.get_mut(&target) {
            row.rtt.on_ping_sent(now, sequence);
        }
        self.probe = Some(PendingProbe {
            target,
            sequence,
            sent_at: now,
            is_indirect: false,
            missing_nacks: 0,
        });
        self.send(target, MessageKind::Ping(sequence));
    }

    pub(super) fn on_ack(&mut self, sequence: u64) {
        if self.probe.as_ref().is_some_and(|probe| probe.sequence == sequence) {
            self.complete_probe();
        }
        if let Some(relay) = self.relays.remove(&sequence) {
            self.send(relay.requester, MessageKind::Ack(relay.requester_sequence));
        }
    }

    /// Ends the probe in progress successfully.
    pub(super) fn complete_probe(&mut self) {
        if let Some(probe) = self.probe.take()
            && let Some(row) = self.members.get_mut(&probe.target)
        {
            row.missed_last_probe = false;
            self.health.improve_score();
        }
    }

    pub(super) fn on_nack(&mut self, sequence: u64) {
        if let Some(probe) = self.probe.as_mut().filter(|probe| probe.sequence == sequence) {
            probe.missing_nacks = probe.missing_nacks.saturating_sub(1);
        }
    }

    pub(super) fn on_indirect_ping_request(
        &mut self,
        now: Instant,
        from: MemberId,
        sequence: u64,
        target: MemberId,
    ) {
        if !self.members.contains_key(&target) || self.relays.len() >= RELAYED_PINGS_MAX {
            return;
        }
        self.sequence += 1;
        // If the target does not respond, the nack must reach the requester before the requester's probe
        // expires, which is one probe interval after it began.
        let config = &self.config;
        let time_left = config.probe_interval.saturating_sub(config.probe_timeout);
        let relay = RelayedPing {
            requester: from,
            requester_sequence: sequence,
            nack_at: Some(now + time_left / 2),
            expires_at: now + self.config.probe_interval,
        };
        self.relays.insert(self.sequence, relay);
        self.send(target, MessageKind::Ping(self.sequence));
    }

    pub(super) fn expire_relayed_pings(&mut self, now: Instant) {
        let mut nacks_due = Vec::new();
        self.relays.retain(|_, relay| {
            if relay.nack_at.is_some_and(|at| at <= now) {
                relay.nack_at = None;
                nacks_due.push((relay.requester, relay.requester_sequence));
            }
            now < relay.expires_at
        });
        for (node, sequence) in nacks_due {
            self.send(node, MessageKind::Nack(sequence));
        }
    }

    pub(super) fn indirect_probe_start_time(&self, probe: &PendingProbe) -> Instant {
        probe.sent_at + self.health.scale_timeout(self.config.probe_timeout)
    }

    pub(super) fn probe_indirectly(&mut self, now: Instant) {
        let due = |probe: &&PendingProbe| {
            !probe.is_indirect && self.indirect_probe_start_time(probe) <= now
        };
        let Some(probe) = self.probe.as_ref().filter(due) else {
            return;
        };
        let sequence = probe.sequence;
        let target = probe.target;
        let helpers = self.choose_indirect_probers(target);
        let near = helpers.iter().filter(|node| !self.remote_site_members.contains(node)).count();
        if let Some(probe) = &mut self.probe {
            probe.is_indirect = true;
            probe.missing_nacks = u32::try_from(near).unwrap_or(u32::MAX);
        }
        // Ping once more directly, since the first ping may have been lost.
        self.send(target, MessageKind::Ping(sequence));
        for helper in helpers {
            self.send(helper, MessageKind::PingRequest { number: sequence, target });
        }
    }

    /// Handles a probe that got no ack. After the first miss, returns the member so that it is probed again.
    /// After the second miss, marks the member as suspect.
    pub(super) fn on_probe_timeout(
        &mut self,
        now: Instant,
        probe: &PendingProbe,
    ) -> Option<MemberId> {
        let target = probe.target;
        // If no other member was asked to ping the target, the fault may be ours. Count that as one
        // sign that this process is unhealthy.
        let no_helpers = u32::from(!probe.is_indirect || self.members.len() < 2);
        let row = self.members.get_mut(&target)?;
        let is_unresponsive = self.config.probe_interval <= now.since(row.last_message_at);
        if row.update.state == MemberState::Down || !is_unresponsive {
            row.missed_last_probe = false;
            return None;
        }
        self.health.worsen_score(probe.missing_nacks.max(no_helpers));
        if row.update.state != MemberState::Up {
            return None;
        }
        row.missed_last_probe = !row.missed_last_probe;
        if row.missed_last_probe {
            return Some(target);
        }
        let update = MemberUpdate { state: MemberState::Suspect, ..row.update };
        self.apply_update(now, update);
        // Ping the suspect immediately: only the suspect itself can refute the suspicion.
        self.sequence += 1;
        self.send(target, MessageKind::Ping(self.sequence));
        None
    }

    /// Time in which a suspect can refute. It grows with the logarithm of the cluster's size, as
    /// does the number of rounds that updates need to reach everybody.
    pub(super) fn suspicion_timeout(&self) -> Duration {
        let members = u32::try_from(self.members.len() + 1).unwrap_or(u32::MAX);
        self.config.suspicion_timeout.mul_f64(f64::from(members).log10().max(1.0))
    }

    pub(super) fn mark_expired_suspects_down(&mut self, now: Instant) {
        let expired = self.suspected_members().filter(|row| row.suspicion_deadline <= now);
        let down: Vec<MemberUpdate> = expired.map(|row| row.update).collect();
        for update in down {
            let state = MemberState::Down;
            self.apply_update(now, MemberUpdate { state, ..update });
        }
    }

    /// Postpones all deadlines if this process was paused, because acks and refutations may have arrived
    /// during the pause and still be unread.
    pub(super) fn extend_deadlines_after_pause(&mut self, now: Instant) {
        let late = now.since(self.poll_timeout());
        if self.config.health_score_max == 0 || late < self.config.probe_timeout {
            return;
        }
        self.health.worsen_score(1);
        self.next_probe = self.next_probe + late;
        self.next_sync = self.next_sync + late;
        if let Some(probe) = &mut self.probe {
            probe.sent_at = probe.sent_at + late;
        }
        for relay in self.relays.values_mut() {
            relay.nack_at = relay.nack_at.map(|at| at + late);
            relay.expires_at = relay.expires_at + late;
        }
        for row in self.members.values_mut() {
            row.suspicion_deadline = row.suspicion_deadline + late;
        }
    }

    /// Chooses the next member to probe. Each pass covers all neighbours that are not down, in random
    /// order (SWIM, section 4.3). In some rounds a member that is down is probed instead.
    pub(super) fn next_probe_target(&mut self) -> Option<MemberId> {
        self.probe_round = self.probe_round.wrapping_add(1);
        if self.are_neighbours_stale || self.is_neighbour_rotation_due() {
            self.choose_neighbours();
        }
        let down = self.down.len();
        let probes_down = self.probe_round.is_multiple_of(self.config.probe_down_every);
        if down > 0 && (probes_down || down == self.members.len()) {
            let chosen = self.rng.random_range(0..down);
            return self.down.iter().nth(chosen).copied();
        }
        loop {
            if self.probe_order.is_empty() {
                let mut live = self.neighbours_in_state(|state| state != MemberState::Down);
                if live.is_empty() {
                    return None;
                }
                live.shuffle(&mut self.rng);
                self.probe_order = live.into();
            }
            let target = self.probe_order.pop_front()?;
            if self.member_state(target) != Some(MemberState::Down) {
                return Some(target);
            }
        }
    }

    fn choose_indirect_probers(&mut self, target: MemberId) -> Vec<MemberId> {
        let mut up = self.neighbours_in_state(|state| state == MemberState::Up);
        up.retain(|node| *node != target);
        // Prefer local helpers. A nack from another site would arrive late, and degrade our health score.
        if up.iter().any(|node| !self.remote_site_members.contains(node)) {
            up.retain(|node| !self.remote_site_members.contains(node));
        }
        up.shuffle(&mut self.rng);
        up.truncate(self.config.indirect_probes);
        up
    }
}
