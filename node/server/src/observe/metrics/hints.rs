//! Metrics of hints: how many this node keeps, and how many were delivered or lost.

use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge},
    registry::{Registry, Unit},
};
use quorate_ring::MemberId;
use quorate_runtime::message::hint::HintTotals;

use super::register::{register_family, register_unlabelled};

type OwnerLabel = [(&'static str, String); 1];

/// The metrics of hinted handoff.
#[derive(Debug)]
pub(crate) struct HintMetrics {
    pending: Family<OwnerLabel, Gauge>,
    bytes: Family<OwnerLabel, Gauge>,
    oldest_age: Family<OwnerLabel, Gauge>,
    bytes_max: Gauge,
    stored: Counter,
    replayed: [Counter; 2],
}

impl HintMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        let outcomes =
            register_family::<Counter>(registry, "hints_replayed", "Hints delivered or lost");
        let outcome = |outcome| outcomes.get_or_create(&[("outcome", outcome)]).clone();
        let mut gauges = |name, help| {
            let gauges = Family::<OwnerLabel, Gauge>::default();
            registry.register(name, help, gauges.clone());
            gauges
        };
        let pending = gauges("hints_pending", "Stored hints, by target node");
        let bytes = gauges("hints_pending_bytes", "Size of stored hints, by target node");
        let oldest_age = Family::<OwnerLabel, Gauge>::default();
        registry.register_with_unit(
            "hint_oldest_age",
            "Age of the oldest hint, as far as known",
            Unit::Seconds,
            oldest_age.clone(),
        );
        Self {
            pending,
            bytes,
            oldest_age,
            bytes_max: register_unlabelled(
                registry,
                "hint_bytes_limit",
                "Maximum size of all hints",
            ),
            stored: register_unlabelled(
                registry,
                "hints_stored",
                "Times a fallback node was asked to store a hint",
            ),
            replayed: [outcome("lost"), outcome("delivered")],
        }
    }

    pub(crate) fn count_stored(&self) {
        self.stored.inc();
    }

    pub(crate) fn count_replayed(&self, is_delivered: bool) {
        self.replayed[usize::from(is_delivered)].inc();
    }

    /// Updates the hint gauges. The gauge of a replica that is missing from `totals` is cleared: no
    /// hints are held for it.
    pub(crate) fn update_gauges(
        &self,
        totals: &[(MemberId, HintTotals)],
        bytes_max: usize,
        name: &dyn Fn(MemberId) -> String,
    ) {
        let value = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        for family in [&self.pending, &self.bytes, &self.oldest_age] {
            family.clear();
        }
        for (owner, totals) in totals {
            let target = [("target", name(*owner))];
            self.pending.get_or_create(&target).set(value(totals.count));
            self.bytes.get_or_create(&target).set(value(totals.bytes));
            let seconds = value(totals.oldest_ms / 1_000);
            self.oldest_age.get_or_create(&target).set(seconds);
        }
        self.bytes_max.set(i64::try_from(bytes_max).unwrap_or(i64::MAX));
    }
}
