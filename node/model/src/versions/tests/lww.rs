//! Tests last-write-wins version sets against a model.
//!
//! In the model, a replica knows a set of (timestamp, dot) pairs and holds the greatest. Clocks may be
//! arbitrarily wrong, replicas may lose keys, and contexts may be arbitrarily old.

use std::collections::BTreeSet;

use proptest::prelude::*;

use crate::versions::{
    Context, Dot, DotAllocator, HlcTimestamp, RetryStatus, VersionSet, apply_client_write,
    fixtures, merge_remote_state,
};

const REPLICAS: usize = 3;

#[derive(Clone, Copy, Debug)]
enum HistoryStep {
    Put { replica: usize, wall_ms: u64, delete: bool },
    Read { replica: usize },
    Send { from: usize, to: usize },
    LoseRecord { replica: usize },
}

fn history() -> impl Strategy<Value = Vec<HistoryStep>> {
    let replica = || 0..REPLICAS;
    let put = (replica(), 0..20_u64, prop::bool::weighted(0.2));
    let put =
        put.prop_map(|(replica, wall_ms, delete)| HistoryStep::Put { replica, wall_ms, delete });
    let step = prop_oneof![
        4 => put,
        2 => replica().prop_map(|replica| HistoryStep::Read { replica }),
        4 => (replica(), replica()).prop_map(|(from, to)| HistoryStep::Send { from, to }),
        1 => replica().prop_map(|replica| HistoryStep::LoseRecord { replica }),
    ];
    prop::collection::vec(step, 1..40)
}

type SeenWrites = BTreeSet<(HlcTimestamp, Dot)>;

struct LwwModel {
    states: Vec<Option<VersionSet>>,
    seen_writes: Vec<SeenWrites>,
    allocators: Vec<DotAllocator>,
    /// The only client's latest causal context, and the (timestamp, dot) pairs that it represents in
    /// the model.
    last_read: (Context, SeenWrites),
    writes: u128,
}

impl LwwModel {
    fn new() -> Self {
        let nodes = 1..=u8::try_from(REPLICAS).expect("a few");
        Self {
            states: vec![None; REPLICAS],
            seen_writes: vec![SeenWrites::new(); REPLICAS],
            allocators: nodes.map(fixtures::dot_allocator).collect(),
            last_read: (Context::default(), SeenWrites::new()),
            writes: 0,
        }
    }

    fn from_history(history: Vec<HistoryStep>) -> Self {
        let mut world = Self::new();
        for step in history {
            world.step(step);
        }
        world
    }

    fn step(&mut self, step: HistoryStep) {
        match step {
            HistoryStep::Put { replica, wall_ms, delete } => self.put(replica, wall_ms, delete),
            HistoryStep::Read { replica } => {
                if let Some(stored) = &self.states[replica] {
                    self.last_read = (stored.context(), self.seen_writes[replica].clone());
                }
            }
            HistoryStep::Send { from, to } => {
                let Some(incoming) = self.states[from].clone() else {
                    return;
                };
                let local = self.states[to].as_ref();
                let received = merge_remote_state(local, incoming, &mut self.allocators[to]);
                self.states[to] = Some(received.expect("no dot is reused").version_set);
                let seen_writes = self.seen_writes[from].clone();
                self.seen_writes[to].extend(seen_writes);
            }
            HistoryStep::LoseRecord { replica } => {
                self.states[replica] = None;
                self.seen_writes[replica].clear();
            }
        }
    }

    fn put(&mut self, replica: usize, wall_ms: u64, delete: bool) {
        self.writes += 1;
        let mut write = fixtures::write(self.writes, (!delete).then_some("value"));
        write.timestamp = Some(HlcTimestamp::from_unix_ms(wall_ms));
        write.context = self.last_read.0.clone();
        let local = self.states[replica].as_ref();
        let version_set = fixtures::apply_write(local, &mut self.allocators[replica], write);
        let (dot, _) = version_set.siblings().next().expect("just written");
        let timestamp = version_set.ordering_timestamp().expect("every version has one");
        let read = self.last_read.1.clone();
        let seen_writes = &mut self.seen_writes[replica];
        seen_writes.extend(read);
        assert!(
            seen_writes.iter().all(|(other, _)| *other < timestamp),
            "a new timestamp exceeds all seen ones"
        );
        seen_writes.insert((timestamp, dot));
        self.states[replica] = Some(version_set);
    }

    fn state_of(&self, replica: usize) -> VersionSet {
        self.states[replica].clone().unwrap_or_default()
    }
}

fn merge_of(a: &VersionSet, b: &VersionSet) -> VersionSet {
    let mut merged = a.clone();
    merged.merge(b);
    merged
}

/// Formats a version set's versions and version vector for comparison. Leaves out remembered operation
/// ids, since replicas may forget them at any time.
fn state(version_set: &VersionSet) -> String {
    let versions: Vec<_> = version_set.siblings().collect();
    format!("{versions:?} {:?}", version_set.version_vector())
}

#[test]
fn lww_late_retry_loses_to_newer_write() {
    let old = |repeated| {
        let mut write = fixtures::write(1, Some("old"));
        write.timestamp = Some(HlcTimestamp::from_unix_ms(10));
        write.retry = if repeated { RetryStatus::Resent } else { RetryStatus::No };
        write
    };
    let first = fixtures::apply_write(None, &mut fixtures::dot_allocator(1), old(false));
    let mut delete = fixtures::write(2, None);
    delete.timestamp = Some(HlcTimestamp::from_unix_ms(20));
    delete.context = first.context();
    let deleted = fixtures::apply_write(Some(&first), &mut fixtures::dot_allocator(1), delete);
    // A stalled replica now executes its copy of the old write. It has seen a later write, but not the
    // delete.
    let mut another = fixtures::write(3, Some("another"));
    another.timestamp = Some(HlcTimestamp::from_unix_ms(25));
    let stored = fixtures::apply_write(None, &mut fixtures::dot_allocator(2), another);
    let late = fixtures::apply_write(Some(&stored), &mut fixtures::dot_allocator(2), old(true));
    let merged = merge_of(&late, &deleted);
    let live: Vec<_> = merged.live_values(0).map(|(_, s)| s.value.clone()).collect();
    assert_eq!(live, [Some("another".into())]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn lww_replica_keeps_only_latest_write(history in history()) {
        let mut world = LwwModel::new();
        for step in history {
            world.step(step);
            for replica in 0..REPLICAS {
                let stored = world.state_of(replica);
                let versions = stored.siblings().map(|(dot, _)| (stored.ordering_timestamp(), dot));
                let last = world.seen_writes[replica].last().map(|(timestamp, dot)| (Some(*timestamp), *dot));
                prop_assert_eq!(versions.collect::<Vec<_>>(), Vec::from_iter(last));
            }
        }
    }

    #[test]
    fn lww_merge_is_order_independent(history in history()) {
        let world = LwwModel::from_history(history);
        let a = world.state_of(0);
        let b = world.state_of(1);
        let c = world.state_of(2);
        prop_assert_eq!(state(&merge_of(&a, &b)), state(&merge_of(&b, &a)));
        let left = merge_of(&merge_of(&a, &b), &c);
        let right = merge_of(&a, &merge_of(&b, &c));
        prop_assert_eq!(state(&left), state(&right));
        prop_assert_eq!(state(&merge_of(&a, &a)), state(&a));
        let ab = merge_of(&a, &b);
        prop_assert_eq!(state(&merge_of(&ab, &b)), state(&ab));
    }

    #[test]
    fn lww_digest_merge_matches_full_merge(history in history()) {
        let world = LwwModel::from_history(history);
        for (one, other) in [(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)] {
            super::digest::assert_matches_full_merge(&world.state_of(one), &world.state_of(other));
        }
    }

    #[test]
    fn lww_dominating_vector_implies_later_timestamp(history in history()) {
        let world = LwwModel::from_history(history);
        for (a, b) in [(0, 1), (1, 2), (2, 0)] {
            let a = world.state_of(a);
            let b = world.state_of(b);
            if a.version_vector().dominates(b.version_vector()) {
                prop_assert!(b.ordering_timestamp() <= a.ordering_timestamp());
            }
        }
    }
}

#[test]
fn lww_retried_write_merges_to_one_valid_version() {
    let mut one = fixtures::dot_allocator(1);
    let mut two = fixtures::dot_allocator(2);
    let timestamped = |id, ms| {
        let mut write = fixtures::write(id, Some("milk"));
        write.timestamp = Some(HlcTimestamp::from_unix_ms(ms));
        write
    };
    let first = fixtures::apply_write(None, &mut one, timestamped(1, 10));
    let replaced = fixtures::apply_write(Some(&first), &mut one, timestamped(2, 20));
    let again = fixtures::apply_write(None, &mut two, timestamped(1, 30));
    for merged in [merge_of(&replaced, &again), merge_of(&again, &replaced)] {
        assert_eq!(merged.siblings().len(), 1);
        assert_eq!(merged.ordering_timestamp(), Some(HlcTimestamp::from_unix_ms(30)));
        let parts: Vec<_> = merged.siblings().map(|(dot, s)| (dot, s.clone())).collect();
        let vector = merged.version_vector().clone();
        let recent = merged.recent_ops().clone();
        assert!(VersionSet::from_parts(merged.mode().clone(), parts, vector, recent).is_some());
    }
    let outcome = apply_client_write(Some(&replaced), &mut one, timestamped(1, 40));
    assert_eq!(outcome, crate::versions::ClientWriteOutcome::AlreadyApplied);
}
