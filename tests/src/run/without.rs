//! Names the faults that can be removed from a run, to see whether it still fails.
//!
//! The nemesis still draws a removed class of fault, and then does nothing. So the rest of the run
//! changes as little as possible.

use std::fmt;

use crate::options::Options;

/// The name of a fault, and the function that removes it from the options.
type Knob = (&'static str, fn(&mut Options));

/// All removable faults, in the order in which shrinking tries to remove them.
const KNOBS: &[Knob] = &[
    ("crash", |o| o.muted.push("crash")),
    ("power_cut", |o| o.muted.push("power_cut")),
    ("pause", |o| o.muted.push("pause")),
    ("partition", |o| o.muted.push("partition")),
    ("long_outage", |o| o.classes.long_outage = false),
    ("bridge", |o| o.muted.push("bridge")),
    ("swizzle", |o| o.muted.push("swizzle")),
    ("clog", |o| o.muted.push("clog")),
    ("clock", |o| o.muted.push("clock")),
    ("isolated_start", |o| o.muted.push("isolated_start")),
    ("slow_disk", |o| o.muted.push("slow_disk")),
    ("disk_full", |o| o.muted.push("disk_full")),
    ("disk_low", |o| o.classes.disk_low = false),
    ("fsync_error", |o| o.muted.push("fsync_error")),
    ("bit_rot", |o| o.muted.push("bit_rot")),
    ("silent_loss", |o| o.muted.push("silent_loss")),
    ("misdirected", |o| o.muted.push("misdirected")),
    ("overload", |o| o.muted.push("overload")),
    ("ambush", |o| o.muted.push("ambush")),
    ("brownout", |o| o.muted.push("brownout")),
    ("ring_steps", |o| o.classes.ring_steps = false),
    ("straggler", |o| o.muted.push("straggler")),
    ("slow_restore", |o| o.classes.slow_restore = false),
    ("disk_loss", |o| o.muted.push("disk_loss")),
    ("missed_replacement", |o| {
        o.classes.missed_replacement = false;
    }),
    ("crash_in_quarantine", |o| {
        o.classes.crash_in_quarantine = false;
    }),
    ("hanging_reads", |o| o.muted.push("hanging_reads")),
    ("late_reads", |o| o.disk.read_mean = 0),
    ("late_commits", |o| o.disk.told_mean = 0),
    ("loss", |o| o.net.loss = 0),
    ("duplicate", |o| o.net.duplicate = 0),
    ("tail", |o| o.net.tail = 0),
    ("client_loss", |o| o.net.client_loss = 0),
    ("spread", |o| o.net.spread = 1),
    ("busy", |o| o.net.busy = 0),
    ("bandwidth", |o| o.net.bandwidth = 0),
    ("disk_tail", |o| o.disk.tail = 0),
    ("small_limits", |o| {
        o.limits = quorate_core::model::limits::Limits::default();
    }),
    ("huge", |o| o.workload.huge = 0),
    ("batches", |o| o.workload.batch_max = 0),
    ("write_pages", |o| o.workload.paged_keys = 0),
    ("crowds", |o| o.workload.crowds = 0),
    ("forged", |o| o.workload.forged = 0),
    ("hasty", |o| o.workload.hasty = 0),
    ("cancellations", |o| o.workload.cancellations = 0),
    ("reuse", |o| o.workload.reuse = 0),
    ("deletes", |o| o.workload.deletes = 0),
    ("conditional", |o| o.workload.conditional = 0),
    ("retry", |o| o.workload.retry = 0),
    ("needless_retry", |o| o.workload.needless_retry = 0),
    ("own_quorum", |o| o.workload.own_quorum = 0),
    ("drains", |o| o.drain_interval = None),
    ("buckets", |o| o.bucket_interval = None),
    ("lost_joiner", |o| o.classes.lost_joiner = false),
    ("collections", |o| o.data.collections = 0),
    ("indexes", |o| o.data.indexed = false),
    ("counters", |o| o.data.counters = false),
    ("documents", |o| o.data.documents = false),
    ("lifetimes", |o| o.data.lifetimes = false),
    ("feeds", |o| o.data.feed_ms = 0),
    ("lost_node", |o| o.loss = None),
];

/// A set of faults that are removed from a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Without(u64);

impl Without {
    /// The empty set: no fault is removed.
    pub const NOTHING: Self = Self(0);

    /// Returns one set for each single fault.
    pub fn each() -> impl Iterator<Item = Self> {
        (0..KNOBS.len()).map(|position| Self(1 << position))
    }

    /// Returns the union of both sets.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns true if nothing is removed.
    #[must_use]
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Switches this set's faults off in the given options.
    pub fn apply(self, options: &mut Options) {
        for (position, (_, knob)) in KNOBS.iter().enumerate() {
            if self.0 & (1 << position) != 0 {
                knob(options);
            }
        }
    }

    /// Parses names separated by commas; none if a name is unknown.
    #[must_use]
    pub fn parse(names: &str) -> Option<Self> {
        let mut set = Self::NOTHING;
        for name in names.split(',').filter(|name| !name.is_empty()) {
            let position = KNOBS.iter().position(|(known, _)| *known == name)?;
            set = set.and(Self(1 << position));
        }
        Some(set)
    }
}

impl fmt::Display for Without {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut comma = "";
        for (position, (name, _)) in KNOBS.iter().enumerate() {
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
    fn names_are_read_as_they_are_written() {
        let all = Without::each().fold(Without::NOTHING, Without::and);
        assert_eq!(Without::parse(&all.to_string()), Some(all));
        assert_eq!(Without::parse("crash,nonsense"), None);
        assert_eq!(Without::parse(""), Some(Without::NOTHING));
    }
}
