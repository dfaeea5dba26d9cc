//! Decides whether a node would be faster with more shards: the lock on a state machine is saturated, while
//! cores are idle.

use std::{collections::VecDeque, time::Duration};

use quorate_ring::ShardCount;
use quorate_wire::{ConditionKind, NodeCondition};

/// The time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// How many consecutive intervals must show saturation, so that a burst gives no advice.
const SATURATED_INTERVALS_MIN: usize = 6;
/// How many samples are kept. The advice outlasts the load, so that an operator gets to see it.
const SAMPLES_MAX: usize = 90;
/// The share of time from which the lock counts as saturated. Handing it over takes much of the rest.
const SATURATED_SHARE: f64 = 0.8;
/// A further shard needs this many idle cores, and this share of all cores, to be worth its cost.
const IDLE_CORES_MIN: f64 = 2.0;
const IDLE_SHARE_MIN: f64 = 0.25;

/// A ring epoch, and total times since some start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct UsageSample {
    pub(super) epoch: u64,
    pub(super) elapsed: Duration,
    /// How long the state machine has held its lock.
    pub(super) locked: Duration,
    /// The CPU time of this process, whose quota may be less than the machine.
    pub(super) process_cpu: Duration,
    /// The idle time of all cores of the machine, which other processes may keep busy.
    pub(super) machine_idle: Duration,
}

/// The recent samples of one shard, oldest first.
#[derive(Debug, Default)]
pub(super) struct UsageHistory(VecDeque<UsageSample>);

impl UsageHistory {
    pub(super) fn is_sample_due(&self, elapsed: Duration) -> bool {
        self.0.back().is_none_or(|last| last.elapsed + SAMPLE_INTERVAL <= elapsed)
    }

    pub(super) fn record(&mut self, sample: UsageSample) {
        // A new ring may have more shards or nodes, so the earlier load says nothing about it.
        self.0.retain(|earlier| earlier.epoch == sample.epoch);
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sample);
    }

    /// True if the lock has recently been the limit for a process that may use `cores`.
    pub(super) fn was_limited_by_lock(&self, cores: u32) -> bool {
        let mut streak = 0;
        self.0.iter().zip(self.0.iter().skip(1)).any(|(from, to)| {
            let share = |time: fn(&UsageSample) -> Duration| {
                let elapsed = to.elapsed.saturating_sub(from.elapsed);
                time(to).saturating_sub(time(from)).div_duration_f64(elapsed)
            };
            let cores = f64::from(cores);
            let idle = share(|it| it.machine_idle).min(cores - share(|it| it.process_cpu));
            let is_limited = share(|it| it.locked) >= SATURATED_SHARE
                && idle >= IDLE_CORES_MIN.max(cores * IDLE_SHARE_MIN);
            streak = if is_limited { streak + 1 } else { 0 };
            streak >= SATURATED_INTERVALS_MIN
        })
    }
}

/// Returns the advice to double the ring's `shards`; `None` if there can be no more.
pub(super) fn more_shards_advice(node: &str, shards: ShardCount) -> Option<NodeCondition> {
    let more = ShardCount::new(shards.get() * 2)?;
    let message = format!(
        "{node} has recently been limited by the lock on its state machine while cores were idle. Unless \
         quorate top shows a hot key, more shards would help: set shards = {more} on all nodes, restart \
         them one by one, and run quorate ring stage shards {more}"
    );
    Some(NodeCondition::warning(ConditionKind::LockSaturated, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A period of load: its seconds, the share of time under the lock, and the cores that this process uses
    /// and that the machine has left.
    type Load = (u32, f64, f64, f64);
    const SATURATED: Load = (60, 0.9, 5.0, 27.0);
    const fn quiet(seconds: u32) -> Load {
        (seconds, 0.1, 1.0, 31.0)
    }

    fn is_advised(cores: u32, loads: &[Load]) -> bool {
        history_of(loads).was_limited_by_lock(cores)
    }

    fn history_of(loads: &[Load]) -> UsageHistory {
        let (mut history, mut now) = (UsageHistory::default(), UsageSample::default());
        history.record(now);
        for &(seconds, locked, used, idle) in loads {
            for _ in 0..seconds {
                now.elapsed += Duration::from_secs(1);
                now.locked += Duration::from_secs_f64(locked);
                now.process_cpu += Duration::from_secs_f64(used);
                now.machine_idle += Duration::from_secs_f64(idle);
                if history.is_sample_due(now.elapsed) {
                    history.record(now);
                }
            }
        }
        history
    }

    #[test]
    fn ring_change_ends_the_advice() {
        let mut history = history_of(&[SATURATED]);
        history.record(UsageSample { epoch: 1, ..UsageSample::default() });
        assert!(!history.was_limited_by_lock(32));
    }

    #[test]
    fn advice_needs_a_minute_of_saturation_and_outlasts_it() {
        let burst = (50, 0.9, 5.0, 27.0);
        assert!(is_advised(32, &[SATURATED]));
        assert!(!is_advised(32, &[burst, quiet(10), burst, quiet(10), burst]));
        assert!(!is_advised(32, &[(600, 0.7, 4.0, 28.0)]));
        assert!(is_advised(32, &[SATURATED, quiet(600)]));
        assert!(!is_advised(32, &[SATURATED, quiet(900)]));
    }

    #[test]
    fn advice_needs_cores_that_the_node_could_use() {
        assert!(is_advised(8, &[(60, 0.9, 5.0, 3.0)]));
        // A small machine, a quota on a large one, and other busy processes.
        assert!(!is_advised(4, &[(60, 0.9, 3.0, 1.0)]));
        assert!(!is_advised(6, &[SATURATED]));
        assert!(!is_advised(32, &[(60, 0.9, 5.0, 4.0)]));
    }

    #[test]
    fn advice_doubles_the_shards_up_to_the_limit() {
        let advice = more_shards_advice("n1", ShardCount::ONE).unwrap();
        assert!(advice.message.ends_with("quorate ring stage shards 2"), "{advice:?}");
        assert_eq!(more_shards_advice("n1", ShardCount::MAX), None);
    }
}
