//! Cluster time: a node trusts it only after reading a majority of the clocks, and serves no expiring value
//! before that. One wrong clock cannot shift it. A TTL starts when its write is first sent.

use std::collections::BTreeSet;

use quorate_core::node::Node;
use quorate_ring::{NodeId, Ring};
use quorate_runtime::message::Message;
use quorate_wire::{GetReply, WriteReply};

use super::{CheckResult, Violation, timestamps};
use crate::{
    clients::history::{IdReuse, Op},
    simulated_node::Input,
    world::{World, clock::unix_ms},
};

const GUARANTEE: &str = "cluster time";
/// How closely the clocks of a majority must agree, in milliseconds.
const SKEW_MAX_MS: u64 = 1_000;
/// How far cluster time may be behind, in milliseconds: a peer's reading may also be a second old.
pub(super) const BEHIND_MAX_MS: u64 = SKEW_MAX_MS + 1_100;

/// The other nodes whose clocks a process has read, and whether it has established cluster time.
#[derive(Debug, Default)]
pub(super) struct ClockReadings {
    responders: BTreeSet<NodeId>,
    is_confirmed: bool,
}

impl World {
    /// Converts a simulated time to the reading of a correct wall clock, in Unix milliseconds.
    pub(super) const fn correct_ms(&self, at: u64) -> u64 {
        unix_ms(at).saturating_add_signed(self.options.wall_shift_ms)
    }

    /// Returns whether every majority of the clocks has always included a correct one.
    fn has_correct_time(&self) -> bool {
        self.wrong_clocks.is_empty()
            || self.wrong_clocks.len() == 1 && self.rings.min_size_since(0) > 1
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
            self.wrong_clocks.insert(self.options.node_of(node));
        }
        let Some(time_ms) = machine.state_view().cluster_time_ms(moment) else {
            if let Input::Message(from, message) = input
                && matches!(**message, Message::HeartbeatResponse { .. })
                && !from.shares_node_with(self.processes[node].id)
            {
                self.observers[node].clocks.responders.insert(from.node());
            }
            return Ok(());
        };
        let was_confirmed = std::mem::replace(&mut self.observers[node].clocks.is_confirmed, true);
        let config = machine.state_view().config();
        let mut rings = config.old_ring.iter().chain([&config.ring]);
        // Monotonic clocks gain less than a millisecond per second.
        let drift_max_ms = self.now / 1_000_000_000;
        self.timestamps.record_drift(time_ms.saturating_sub(correct_ms).min(drift_max_ms));
        let plausible = correct_ms - BEHIND_MAX_MS..=correct_ms + SKEW_MAX_MS + drift_max_ms;
        let problem = if !was_confirmed && !rings.any(|ring| self.has_majority_readings(node, ring))
        {
            "without a majority of the clocks"
        } else if !plausible.contains(&time_ms) && self.has_correct_time() {
            "although most clocks are correct"
        } else {
            return Ok(());
        };
        let detail = format!(
            "{} trusts the time {time_ms} at {correct_ms}, {problem}",
            self.processes[node].name
        );
        Err(Violation::new(GUARANTEE, self.now, detail))
    }

    /// Returns whether a node has read enough clocks for a majority of its site. Non-members count too.
    fn has_majority_readings(&self, node: usize, ring: &Ring) -> bool {
        let responders = &self.observers[node].clocks.responders;
        let me = &self.members[node];
        let nodes = ring.nodes().filter(|node| node.site == me.site).map(|node| node.id.node());
        let missing = nodes.filter(|node| *node != me.id.node() && !responders.contains(node));
        missing.count() <= responders.len()
    }

    /// Checks that a read returns an expiring value only while its node knows that the value is live.
    pub(super) fn check_served_expiries(
        &self,
        node: usize,
        machine: &Node,
        reply: &GetReply,
    ) -> CheckResult {
        let Some(expiry_ms) =
            reply.siblings.iter().filter_map(|version| version.expires_at_ms).min()
        else {
            return Ok(());
        };
        let process = &self.processes[node];
        let time_ms = machine.state_view().cluster_time_ms(process.clock.moment(self.now));
        // A sole member resets its cluster time when the ring grows.
        if time_ms.map_or(self.observers[node].clocks.is_confirmed, |ms| ms <= expiry_ms) {
            return Ok(());
        }
        let detail = format!(
            "{} has the time {time_ms:?}, and returns a value that expires at {expiry_ms}",
            process.name
        );
        Err(Violation::new(GUARANTEE, self.now, detail))
    }

    /// Checks the expiry time of the version that a write with a TTL has just created.
    pub(super) fn check_assigned_expiry(&self, op: &Op, reply: &WriteReply) -> CheckResult {
        let is_checked = op.ttl_ms > 0
            && op.reuse == IdReuse::No
            && self.workload.time_offset_ms == self.options.wall_shift_ms;
        let Some(version) = super::phantom_values::created_value(reply).filter(|_| is_checked)
        else {
            return Ok(());
        };
        let date_ms = op.id.and_then(|id| timestamps::date_ms(id.id));
        let latest_ms = date_ms
            .map_or_else(|| self.correct_ms(self.now) + SKEW_MAX_MS, |ms| ms + 1)
            + timestamps::DELAY_THRESHOLD_MS;
        let expected =
            self.correct_ms(op.started) - BEHIND_MAX_MS + op.ttl_ms..=latest_ms + op.ttl_ms;
        if version
            .expires_at_ms
            .is_some_and(|ms| expected.contains(&ms) || !self.has_correct_time())
        {
            return Ok(());
        }
        let detail = format!("{version:?} of key {} must expire within {expected:?}", op.key);
        Err(Violation::new(GUARANTEE, self.now, detail))
    }
}
