//! Cluster time: a node trusts it only after hearing a majority of the clocks, and one wrong clock cannot
//! move it. Until then, the node serves no expiring value. A TTL starts when its write is first sent.

use std::collections::BTreeSet;

use quorate_core::{message::Message, node::Node};
use quorate_ring::{NodeId, Ring};
use quorate_wire::{GetReply, WriteReply};

use super::{Broken, CheckResult, stamps};
use crate::{
    clients::history::{Op, Reuse},
    process::Input,
    world::{World, clock::unix_ms},
};

const PROMISE: &str = "cluster time";
/// How closely the clocks of a majority must agree, in milliseconds.
const AGREEMENT_MS: u64 = 1_000;
/// How far cluster time may be behind, in milliseconds: a peer's reading may also be a second old.
pub(super) const BEHIND_MAX_MS: u64 = AGREEMENT_MS + 1_100;

/// What one process knows about the time.
#[derive(Debug, Default)]
pub(super) struct ClockReadings {
    heard: BTreeSet<NodeId>,
    is_confirmed: bool,
}

impl World {
    /// Returns what the correct clocks show at a simulated time.
    pub(super) const fn correct_ms(&self, at: u64) -> u64 {
        unix_ms(at).saturating_add_signed(self.options.wall_shift_ms)
    }

    /// Returns whether every majority of the clocks has always included a correct one.
    fn has_correct_time(&self) -> bool {
        self.wrong_clocks.is_empty()
            || self.wrong_clocks.len() == 1 && self.rings.fewest_since(0) > 1
    }

    /// Checks a node's cluster time before the node handles an input.
    pub(super) fn check_cluster_time(
        &mut self,
        node: usize,
        machine: &Node,
        input: &Input,
    ) -> CheckResult {
        let moment = self.processes[node].clock.moment(self.now);
        let correct_ms = self.correct_ms(self.now);
        if moment.wall_ms != correct_ms {
            self.wrong_clocks.insert(node);
        }
        let Some(time_ms) = machine.view().time_ms(moment) else {
            if let Input::Message(from, message) = input
                && matches!(**message, Message::HeartbeatAnswer { .. })
            {
                self.observers[node].clocks.heard.insert(*from);
            }
            return Ok(());
        };
        let was_confirmed = std::mem::replace(&mut self.observers[node].clocks.is_confirmed, true);
        let config = machine.view().config();
        let mut rings = config.old.iter().chain([&config.ring]);
        // Monotonic clocks gain less than a millisecond per second.
        let plausible =
            correct_ms - BEHIND_MAX_MS..=correct_ms + AGREEMENT_MS + self.now / 1_000_000_000;
        let what = if !was_confirmed && !rings.any(|ring| self.has_heard_majority(node, ring)) {
            "without a majority of the clocks"
        } else if !plausible.contains(&time_ms) && self.has_correct_time() {
            "although most clocks are correct"
        } else {
            return Ok(());
        };
        let detail = format!(
            "{} trusts the time {time_ms} at {correct_ms}, {what}",
            self.processes[node].name
        );
        Err(Broken::new(PROMISE, self.now, detail))
    }

    /// A majority of the node's site is enough, and the clocks of nodes outside the ring count too.
    fn has_heard_majority(&self, node: usize, ring: &Ring) -> bool {
        let heard = &self.observers[node].clocks.heard;
        let me = &self.known[node];
        let unheard = ring
            .members_in(&me.site)
            .filter(|member| member.id != me.id && !heard.contains(&member.id));
        unheard.count() <= heard.len()
    }

    /// Checks that a read returns an expiring value only while its node knows that the value is live.
    pub(super) fn check_served_expiries(
        &self,
        node: usize,
        machine: &Node,
        reply: &GetReply,
    ) -> CheckResult {
        let Some(expiry_ms) = reply
            .siblings
            .iter()
            .filter_map(|version| version.expires_at_ms)
            .min()
        else {
            return Ok(());
        };
        let process = &self.processes[node];
        let time_ms = machine.view().time_ms(process.clock.moment(self.now));
        // The only member of a ring forgets its time when the ring grows.
        if time_ms.map_or(self.observers[node].clocks.is_confirmed, |ms| {
            ms <= expiry_ms
        }) {
            return Ok(());
        }
        let detail = format!(
            "{} has the time {time_ms:?}, and returns a value that expires at {expiry_ms}",
            process.name
        );
        Err(Broken::new(PROMISE, self.now, detail))
    }

    /// Checks the expiry time of the version that a write with a TTL has just created.
    pub(super) fn check_assigned_expiry(&self, op: &Op, reply: &WriteReply) -> CheckResult {
        let is_checked = op.ttl_ms > 0
            && op.reuse == Reuse::No
            && self.workload.time_offset_ms == self.options.wall_shift_ms;
        let Some(version) = super::phantom::created_value(reply).filter(|_| is_checked) else {
            return Ok(());
        };
        let date_ms = op.id.and_then(|id| stamps::date_ms(id.id));
        let latest_ms = date_ms
            .map_or_else(|| self.correct_ms(self.now) + AGREEMENT_MS, |ms| ms + 1)
            + stamps::PROMPT_MS;
        let expected =
            self.correct_ms(op.started) - BEHIND_MAX_MS + op.ttl_ms..=latest_ms + op.ttl_ms;
        if version
            .expires_at_ms
            .is_some_and(|ms| expected.contains(&ms) || !self.has_correct_time())
        {
            return Ok(());
        }
        let detail = format!(
            "{version:?} of key {} must expire within {expected:?}",
            op.key
        );
        Err(Broken::new(PROMISE, self.now, detail))
    }
}
