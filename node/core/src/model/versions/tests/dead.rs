//! Tests that dropping tombstones and expired values loses no visible value.

use proptest::prelude::*;

use super::sample::{NOW_MS, coordinated, minter, put, write};
use crate::model::versions::{Context, Minter, VersionSet, mode::siblings::ExpiredLimits, receive};

const KEPT: ExpiredLimits = ExpiredLimits {
    count: 2,
    bytes: 10,
};

/// A step of a test history: a write at a replica, blind or with the context of the last read there, or
/// a merge between replicas.
#[derive(Clone, Copy, Debug)]
enum Step {
    Write { at: usize, kind: Kind, blind: bool },
    Read { at: usize },
    Send { from: usize, to: usize },
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Value,
    Expired,
    Delete,
}

fn history() -> impl Strategy<Value = Vec<Step>> {
    let kind = prop_oneof![Just(Kind::Value), Just(Kind::Expired), Just(Kind::Delete)];
    let write = (0..3_usize, kind, any::<bool>());
    let step = prop_oneof![
        4 => write.prop_map(|(at, kind, blind)| Step::Write { at, kind, blind }),
        1 => (0..3_usize).prop_map(|at| Step::Read { at }),
        4 => (0..3_usize, 0..3_usize).prop_map(|(from, to)| Step::Send { from, to }),
    ];
    prop::collection::vec(step, 1..60)
}

/// Three replicas that either drop tombstones and expired values, or keep them.
struct World {
    drops: bool,
    held: Vec<VersionSet>,
    minters: Vec<Minter>,
    read: Context,
    writes: u128,
}

impl World {
    fn new(drops: bool) -> Self {
        Self {
            drops,
            held: vec![VersionSet::new(); 3],
            minters: vec![minter(1), minter(2), minter(3)],
            read: Context::default(),
            writes: 0,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Write { at, kind, blind } => {
                self.writes += 1;
                let value = (!matches!(kind, Kind::Delete)).then_some("value");
                let mut write = write(self.writes, value);
                write.expires_at_ms = matches!(kind, Kind::Expired).then_some(NOW_MS - 1);
                if !blind {
                    write.context = self.read.clone();
                }
                let held = &self.held[at];
                let rest = held
                    .without_dead_versions(NOW_MS, KEPT)
                    .filter(|_| self.drops);
                let local = rest.as_ref().unwrap_or(held);
                self.held[at] = coordinated(Some(local), &mut self.minters[at], write);
            }
            Step::Read { at } => self.read = self.held[at].context(),
            Step::Send { from, to } => {
                let incoming = self.held[from].clone();
                let local = &self.held[to];
                let received = receive(Some(local), incoming, &mut self.minters[to]);
                self.held[to] = received.expect("no dot is reused").version_set;
            }
        }
    }

    /// Returns the operation ids of the values that a reader sees at replica `at`.
    fn shown(&self, at: usize) -> Vec<u128> {
        let live = self.held[at].live_values(NOW_MS);
        let mut ops: Vec<_> = live.map(|(_, sibling)| sibling.op.id).collect();
        ops.sort_unstable();
        ops
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn readers_see_the_same_whether_or_not_it_is_dropped(history in history()) {
        let mut dropping = World::new(true);
        let mut keeping = World::new(false);
        let all = (0..3).flat_map(|from| (0..3).map(move |to| Step::Send { from, to }));
        let all: Vec<Step> = all.collect();
        for step in history.iter().chain(&all).chain(&all) {
            dropping.step(*step);
            keeping.step(*step);
            for at in 0..3 {
                prop_assert_eq!(dropping.shown(at), keeping.shown(at));
            }
        }
        prop_assert!(dropping.held.iter().all(|held| *held == dropping.held[0]));
    }
}

#[test]
fn deletes_without_a_context_leave_one_version() {
    let mut minter = minter(1);
    let mut held = put(None, &mut minter, 0, &[], None);
    for id in 1..200 {
        let rest = held
            .without_dead_versions(NOW_MS, KEPT)
            .expect("a tombstone");
        held = put(Some(&rest), &mut minter, id, &[], None);
        assert_eq!(held.siblings().len(), 1);
        assert!(held.knows(super::sample::op(id - 1)).is_some());
    }
}

#[test]
fn of_expired_values_those_stay_that_expire_last() {
    let mut minter = minter(1);
    let mut held = VersionSet::new();
    for id in 1..=5 {
        let mut write = write(id, Some("milk"));
        write.expires_at_ms = Some(NOW_MS - 10 + u64::try_from(id).expect("small"));
        held = coordinated(Some(&held), &mut minter, write);
    }
    let ids = |held: &VersionSet| -> Vec<u128> {
        held.siblings().map(|(_, sibling)| sibling.op.id).collect()
    };
    let rest = held
        .without_dead_versions(NOW_MS, KEPT)
        .expect("three are dropped");
    assert_eq!(ids(&rest), [4, 5]);
    let few = ExpiredLimits { count: 5, bytes: 7 };
    let rest = held
        .without_dead_versions(NOW_MS, few)
        .expect("four are dropped");
    assert_eq!(ids(&rest), [5]);
    assert!(rest.without_dead_versions(NOW_MS, few).is_none());
}

#[test]
fn a_dropped_tombstone_is_remembered_unless_a_live_version_has_its_id() {
    let value = put(None, &mut minter(1), 1, &[], Some("milk"));
    for (id, remembered) in [(1, 0), (2, 1)] {
        let mut both = put(None, &mut minter(2), id, &[], None);
        both.merge(&value).unwrap();
        let rest = both.without_dead_versions(NOW_MS, KEPT).unwrap();
        assert_eq!(rest.recent().count(), remembered);
    }
}
