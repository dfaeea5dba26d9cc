//! Names the faults that can be removed from a run, to see whether it still fails.
//!
//! The nemesis still draws a removed class of fault, and then does nothing. So the rest of the run
//! changes as little as possible.

use std::fmt;

use crate::options::Options;

/// The name of a fault, and the function that removes it from the options.
type FaultSwitch = (&'static str, fn(&mut Options));

/// All removable faults, in the order in which shrinking tries to remove them.
const FAULT_SWITCHES: &[FaultSwitch] = &[
    ("crash", |o| o.disabled_faults.push("crash")),
    ("power_cut", |o| o.disabled_faults.push("power_cut")),
    ("pause", |o| o.disabled_faults.push("pause")),
    ("suspend", |o| o.disabled_faults.push("suspend")),
    ("partition", |o| o.disabled_faults.push("partition")),
    ("long_outage", |o| o.classes.long_outage = false),
    ("bridge", |o| o.disabled_faults.push("bridge")),
    ("swizzle", |o| o.disabled_faults.push("swizzle")),
    ("clog", |o| o.disabled_faults.push("clog")),
    ("clock", |o| o.disabled_faults.push("clock")),
    ("isolated_start", |o| {
        o.disabled_faults.push("isolated_start");
    }),
    ("slow_disk", |o| o.disabled_faults.push("slow_disk")),
    ("disk_full", |o| o.disabled_faults.push("disk_full")),
    ("full_replicas", |o| o.classes.full_replicas = false),
    ("disk_low", |o| o.classes.disk_low = false),
    ("fsync_error", |o| o.disabled_faults.push("fsync_error")),
    ("bit_rot", |o| o.disabled_faults.push("bit_rot")),
    ("silent_loss", |o| o.disabled_faults.push("silent_loss")),
    ("misdirected", |o| o.disabled_faults.push("misdirected")),
    ("overload", |o| o.disabled_faults.push("overload")),
    ("ambush", |o| o.disabled_faults.push("ambush")),
    ("brownout", |o| o.disabled_faults.push("brownout")),
    ("ring_steps", |o| o.classes.ring_phase_faults = false),
    ("straggler", |o| o.disabled_faults.push("straggler")),
    ("slow_restore", |o| o.classes.slow_restore = false),
    ("disk_loss", |o| o.disabled_faults.push("disk_loss")),
    ("missed_replacement", |o| {
        o.classes.missed_replacement = false;
    }),
    ("crash_in_quarantine", |o| {
        o.classes.crash_in_quarantine = false;
    }),
    ("hanging_reads", |o| o.disabled_faults.push("hanging_reads")),
    ("late_reads", |o| o.disk.read_mean = 0),
    ("late_commits", |o| o.disk.completion_delay_mean = 0),
    ("loss", |o| o.net.loss = 0),
    ("duplicate", |o| o.net.duplicate = 0),
    ("tail", |o| o.net.tail_chance = 0),
    ("client_loss", |o| o.net.client_loss = 0),
    ("spread", |o| o.net.latency_spread = 1),
    ("busy", |o| o.net.time_per_message = 0),
    ("bandwidth", |o| o.net.bandwidth = 0),
    ("disk_tail", |o| o.disk.tail_chance = 0),
    ("small_limits", |o| {
        o.limits = quorate_model::limits::Limits::default();
    }),
    ("huge", |o| o.workload.huge_values = 0),
    ("batches", |o| o.workload.batch_max = 0),
    ("write_pages", |o| o.workload.batch_keys = 0),
    ("crowds", |o| o.workload.sibling_floods = 0),
    ("forged", |o| o.workload.forged_contexts = 0),
    ("hasty", |o| o.workload.short_timeouts = 0),
    ("cancellations", |o| o.workload.hedged_writes = 0),
    ("reuse", |o| o.workload.reused_ids = 0),
    ("deletes", |o| o.workload.deletes = 0),
    ("conditional", |o| o.workload.conditional = 0),
    ("retry", |o| o.workload.retry = 0),
    ("needless_retry", |o| o.workload.retry_after_ack = 0),
    ("own_quorum", |o| o.workload.custom_quorum = 0),
    ("drains", |o| o.drain_interval = None),
    ("buckets", |o| o.bucket_interval = None),
    ("lost_joiner", |o| o.classes.wiped_joiner = false),
    ("collections", |o| o.data.collections = 0),
    ("indexes", |o| o.data.indexed = false),
    ("counters", |o| o.data.counters = false),
    ("documents", |o| o.data.documents = false),
    ("lifetimes", |o| o.data.expiring_keys = false),
    ("feeds", |o| o.data.feed_ms = 0),
    ("lost_node", |o| o.node_loss = None),
];

/// A set of faults that are removed from a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DisabledFaults(u64);

impl DisabledFaults {
    /// The empty set: no fault is removed.
    pub const NONE: Self = Self(0);

    /// Returns one set for each single fault.
    pub fn singletons() -> impl Iterator<Item = Self> {
        (0..FAULT_SWITCHES.len()).map(|position| Self(1 << position))
    }

    /// Returns the union of both sets.
    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns true if nothing is removed.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Switches this set's faults off in the given options.
    pub fn apply(self, options: &mut Options) {
        for (position, (_, knob)) in FAULT_SWITCHES.iter().enumerate() {
            if self.0 & (1 << position) != 0 {
                knob(options);
            }
        }
    }

    /// Parses names separated by commas; `None` if a name is unknown.
    #[must_use]
    pub fn parse(names: &str) -> Option<Self> {
        let mut set = Self::NONE;
        for name in names.split(',').filter(|name| !name.is_empty()) {
            let position = FAULT_SWITCHES.iter().position(|(known, _)| *known == name)?;
            set = set.union(Self(1 << position));
        }
        Some(set)
    }
}

impl fmt::Display for DisabledFaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut comma = "";
        for (position, (name, _)) in FAULT_SWITCHES.iter().enumerate() {
            if self.0 & (1 << position) != 0 {
                write!(f, "{comma}{name}")?;
                comma = ",";
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disabled_fault_names_round_trip() {
        let all = DisabledFaults::singletons().fold(DisabledFaults::NONE, DisabledFaults::union);
        assert_eq!(DisabledFaults::parse(&all.to_string()), Some(all));
        assert_eq!(DisabledFaults::parse("crash,nonsense"), None);
        assert_eq!(DisabledFaults::parse(""), Some(DisabledFaults::NONE));
    }
}
