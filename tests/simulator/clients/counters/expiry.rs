//! Changes the TTL of the counter bucket, and tracks the expiry time assigned to each increment.

use quorate_core::node::Node;
use quorate_model::{format_gate::COUNTER_WINDOW_TTL, versions::counter::TtlWindowEnd};
use quorate_runtime::{cluster::buckets::Catalogue, effect::observability_event::Event};
use quorate_wire::{BucketChange, BucketOptions};

use super::{CounterAction, SECOND};
use crate::{
    options::data_types::COUNTER_TTLS_MS,
    oracle::counter::AppliedIncrement,
    world::{World, clock::unix_ms, key_owners::COUNTER_BUCKET},
};

impl World {
    /// Occasionally changes the TTL of the counter bucket.
    pub(super) fn change_counter_ttl(&mut self) {
        if self.options.data.counter_ttl_changes && self.counters.rng.chance(6_000) {
            let options = BucketOptions {
                ttl_ms: Some(*self.counters.rng.pick(&COUNTER_TTLS_MS)),
                ..BucketOptions::default()
            };
            self.send_admin(
                BucketChange::Set(options).for_bucket(COUNTER_BUCKET).with_timeout(2_000),
            );
        }
    }

    /// Converts a simulated time to the reading of a correct wall clock, in Unix milliseconds.
    pub(crate) const fn true_ms(&self, at: u64) -> u64 {
        unix_ms(at).saturating_add_signed(self.options.wall_shift_ms)
    }

    /// If the event reports an applied increment, checks the expiry time that the node assigned to it.
    pub(crate) fn check_increment_expiry(&mut self, node: usize, machine: &Node, event: &Event) {
        if matches!(event, Event::RingChanged { .. }) {
            self.counters.adopted_at.insert(node, self.now);
        }
        let Event::DotAllocated { op, window_end: Some(end), .. } = event else {
            return;
        };
        let Some(operation) = self.counters.operation(op.id) else {
            return;
        };
        let CounterAction::Increment(counter, k) = operation.action else {
            return;
        };
        let began = operation.began;
        // If the node's configuration changed during the operation, it may have used any earlier TTL.
        let has_learnt = self.counters.adopted_at.get(&node) >= Some(&began);
        let earlier = self.rings.since(0).filter(|_| has_learnt);
        let ttls_ms = earlier.chain([machine.state_view().config()]).filter_map(|config| {
            let catalogue = Catalogue::from_bytes(&config.buckets).ok()?;
            Some(catalogue.find(COUNTER_BUCKET).ok()?.info.ttl_ms)
        });
        let has_its_records = self.tampered_dirs.is_empty()
            && !self.strong.corrupt_nodes.contains(&node)
            && self.options.ring_interval.is_none()
            && self.options.node_loss.is_none();
        let knows_window_ttl = self.counters.tombstone_age >= 60 * SECOND
            && self.rings.since(0).all(|old| COUNTER_WINDOW_TTL.is_enabled_at_version(old.version));
        let window =
            self.counters.counters[counter].iter().filter(|other| other.expiries.contains(end));
        let window_began = window.map(|other| other.began).min().filter(|_| knows_window_ttl);
        let applied = AppliedIncrement {
            expiry: *end,
            during_ms: self.true_ms(began)..=self.true_ms(self.now),
            ttls_ms: ttls_ms.collect(),
            node: &self.processes[node].name,
            knows_deletes_before: if has_its_records { began } else { 0 },
            window_began_ms: window_began.map(|began| self.true_ms(began)),
        };
        let increments = &mut self.counters.counters[counter];
        let result = applied.check(increments, self.now);
        increments[k].expiries.insert(*end);
        self.record_check(result);
    }

    /// Waits until every increment with a TTL has expired.
    pub(super) fn await_counter_expiry(&mut self) {
        let increments = self.counters.counters.iter().flatten();
        let ends = increments.flat_map(|increment| &increment.expiries);
        if let Some(last_ms) = ends.copied().filter_map(TtlWindowEnd::at_ms).max() {
            let left_ms = last_ms.saturating_sub(self.true_ms(self.now));
            self.run_until(self.now + left_ms * (SECOND / 1_000) + 3 * SECOND);
        }
    }
}
