//! Tests that dropping tombstones and expired values loses no visible value.

use proptest::prelude::*;

use crate::versions::{
    Context, DotAllocator, VersionSet,
    fixtures::{NOW_MS, apply_write, dot_allocator, put, write},
    merge_remote_state,
    mode::siblings::dead_versions::ExpiredValueLimits,
};

const EXPIRED_LIMITS: ExpiredValueLimits = ExpiredValueLimits { count: 2, bytes: 10 };

/// A step of a test history: a write at a replica, blind or with the context of the last read there, or
/// a merge between replicas.
#[derive(Clone, Copy, Debug)]
enum HistoryStep {
    Write { at: usize, kind: WriteKind, blind: bool },
    Read { at: usize },
    Send { from: usize, to: usize },
}

#[derive(Clone, Copy, Debug)]
enum WriteKind {
    Value,
    Expired,
    Delete,
}

fn history() -> impl Strategy<Value = Vec<HistoryStep>> {
    let kind =
        prop_oneof![Just(WriteKind::Value), Just(WriteKind::Expired), Just(WriteKind::Delete)];
    let write = (0..3_usize, kind, any::<bool>());
    let step = prop_oneof![
        4 => write.prop_map(|(at, kind, blind)| HistoryStep::Write { at, kind, blind }),
        1 => (0..3_usize).prop_map(|at| HistoryStep::Read { at }),
        4 => (0..3_usize, 0..3_usize).prop_map(|(from, to)| HistoryStep::Send { from, to }),
    ];
    prop::collection::vec(step, 1..60)
}

/// Three replicas that either drop tombstones and expired values, or keep them.
struct PruningModel {
    prunes: bool,
    states: Vec<VersionSet>,
    allocators: Vec<DotAllocator>,
    last_context: Context,
    writes: u128,
}

impl PruningModel {
    fn new(prunes: bool) -> Self {
        Self {
            prunes,
            states: vec![VersionSet::new(); 3],
            allocators: vec![dot_allocator(1), dot_allocator(2), dot_allocator(3)],
            last_context: Context::default(),
            writes: 0,
        }
    }

    fn step(&mut self, step: HistoryStep) {
        match step {
            HistoryStep::Write { at, kind, blind } => {
                self.writes += 1;
                let value = (!matches!(kind, WriteKind::Delete)).then_some("value");
                let mut write = write(self.writes, value);
                write.expires_at_ms = matches!(kind, WriteKind::Expired).then_some(NOW_MS - 1);
                if !blind {
                    write.context = self.last_context.clone();
                }
                let state = &self.states[at];
                let pruned =
                    state.without_dead_versions(NOW_MS, EXPIRED_LIMITS).filter(|_| self.prunes);
                let local = pruned.as_ref().unwrap_or(state);
                self.states[at] = apply_write(Some(local), &mut self.allocators[at], write);
            }
            HistoryStep::Read { at } => self.last_context = self.states[at].context(),
            HistoryStep::Send { from, to } => {
                let incoming = self.states[from].clone();
                let local = &self.states[to];
                let received = merge_remote_state(Some(local), incoming, &mut self.allocators[to]);
                self.states[to] = received.expect("no dot is reused").version_set;
            }
        }
    }

    /// Returns the operation ids of the values that a reader sees at replica `at`.
    fn visible_ops(&self, at: usize) -> Vec<u128> {
        let live = self.states[at].live_values(NOW_MS);
        let mut ops: Vec<_> = live.map(|(_, sibling)| sibling.op.id).collect();
        ops.sort_unstable();
        ops
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn pruning_does_not_change_visible_values(history in history()) {
        let mut dropping = PruningModel::new(true);
        let mut keeping = PruningModel::new(false);
        let all = (0..3).flat_map(|from| (0..3).map(move |to| HistoryStep::Send { from, to }));
        let all: Vec<HistoryStep> = all.collect();
        for step in history.iter().chain(&all).chain(&all) {
            dropping.step(*step);
            keeping.step(*step);
            for at in 0..3 {
                prop_assert_eq!(dropping.visible_ops(at), keeping.visible_ops(at));
            }
        }
        prop_assert!(dropping.states.iter().all(|state| *state == dropping.states[0]));
    }
}

#[test]
fn repeated_blind_deletes_leave_one_tombstone() {
    let mut dot_allocator = dot_allocator(1);
    let mut state = put(None, &mut dot_allocator, 0, &[], None);
    for id in 1..200 {
        let pruned = state.without_dead_versions(NOW_MS, EXPIRED_LIMITS).expect("a tombstone");
        state = put(Some(&pruned), &mut dot_allocator, id, &[], None);
        assert_eq!(state.siblings().len(), 1);
        assert!(state.find_applied_op(crate::versions::fixtures::op(id - 1)).is_some());
    }
}

#[test]
fn pruning_keeps_most_recently_expired_values() {
    let mut dot_allocator = dot_allocator(1);
    let mut state = VersionSet::new();
    for id in 1..=5 {
        let mut write = write(id, Some("milk"));
        write.expires_at_ms = Some(NOW_MS - 10 + u64::try_from(id).expect("small"));
        state = apply_write(Some(&state), &mut dot_allocator, write);
    }
    let ids = |state: &VersionSet| -> Vec<u128> {
        state.siblings().map(|(_, sibling)| sibling.op.id).collect()
    };
    let pruned = state.without_dead_versions(NOW_MS, EXPIRED_LIMITS).expect("three are dropped");
    assert_eq!(ids(&pruned), [4, 5]);
    let few = ExpiredValueLimits { count: 5, bytes: 7 };
    let pruned = state.without_dead_versions(NOW_MS, few).expect("four are dropped");
    assert_eq!(ids(&pruned), [5]);
    assert!(pruned.without_dead_versions(NOW_MS, few).is_none());
}

#[test]
fn op_id_of_pruned_tombstone_is_remembered_unless_live_value_has_it() {
    let value = put(None, &mut dot_allocator(1), 1, &[], Some("milk"));
    for (id, remembered) in [(1, 0), (2, 1)] {
        let mut both = put(None, &mut dot_allocator(2), id, &[], None);
        both.merge(&value);
        let pruned = both.without_dead_versions(NOW_MS, EXPIRED_LIMITS).unwrap();
        assert_eq!(pruned.superseded_ops().count(), remembered);
    }
}
