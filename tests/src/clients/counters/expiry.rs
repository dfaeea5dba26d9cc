//! Changes the ttl of the counters, and follows the ends that their increments get.

use quorate_core::{
    cluster::buckets::Catalogue, effect::event::Event, model::versions::counter::End, node::Node,
};
use quorate_wire::{BucketChange, BucketOptions};

use super::{Action, SECOND};
use crate::{
    options::data::COUNTER_TTLS_MS,
    oracle::counter::Applied,
    world::{World, clock::unix_ms, layout::COUNTER_BUCKET},
};

impl World {
    /// Sometimes lets the operator give the counters another ttl.
    pub(super) fn change_counter_ttl(&mut self) {
        if self.options.data.counter_ttl_changes && self.counters.rng.chance(6_000) {
            let options = BucketOptions {
                ttl_ms: Some(*self.counters.rng.pick(&COUNTER_TTLS_MS)),
                ..BucketOptions::default()
            };
            self.ask_ring(BucketChange::Set(options).of(COUNTER_BUCKET).within(2_000));
        }
    }

    /// Returns what a correct clock shows at a simulated time, in unix milliseconds.
    pub(crate) const fn true_ms(&self, at: u64) -> u64 {
        unix_ms(at).saturating_add_signed(self.options.wall_shift_ms)
    }

    /// Checks the end that a node has given an increment, if the event is about one.
    pub(crate) fn check_end(&mut self, node: usize, machine: &Node, event: &Event) {
        if matches!(event, Event::RingChanged { .. }) {
            self.counters.adopted_at.insert(node, self.now);
        }
        let Event::Minted {
            op, end: Some(end), ..
        } = event
        else {
            return;
        };
        let Some(operation) = self.counters.operation(op.id) else {
            return;
        };
        let Action::Increment(counter, k) = operation.action else {
            return;
        };
        let began = operation.began;
        // A node that has learnt a configuration since may have used the ttl of any earlier one.
        let has_learnt = self.counters.adopted_at.get(&node) >= Some(&began);
        let earlier = self.rings.since(0).filter(|_| has_learnt);
        let ttls_ms = earlier
            .chain([machine.view().config()])
            .filter_map(|config| {
                let catalogue = Catalogue::from_bytes(&config.buckets).ok()?;
                Some(catalogue.find(COUNTER_BUCKET).ok()?.info.ttl_ms)
            });
        let has_its_records = self.touched.is_empty()
            && !self.strong.harmed.contains(&node)
            && self.options.ring_interval.is_none()
            && self.options.loss.is_none();
        let applied = Applied {
            end: *end,
            during_ms: self.true_ms(began)..=self.true_ms(self.now),
            ttls_ms: ttls_ms.collect(),
            node: &self.processes[node].name,
            knows_deletes_before: if has_its_records { began } else { 0 },
        };
        let increments = &mut self.counters.counters[counter];
        let ruling = applied.check(increments, self.now);
        increments[k].ends.insert(*end);
        self.rule(ruling);
    }

    /// Waits until every increment with a ttl has expired.
    pub(super) fn outlive_counters(&mut self) {
        let increments = self.counters.counters.iter().flatten();
        let ends = increments.flat_map(|increment| &increment.ends);
        if let Some(last_ms) = ends.copied().filter_map(End::at_ms).max() {
            let left_ms = last_ms.saturating_sub(self.true_ms(self.now));
            self.run_until(self.now + left_ms * (SECOND / 1_000) + 3 * SECOND);
        }
    }
}
