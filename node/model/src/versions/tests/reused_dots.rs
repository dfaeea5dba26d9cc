//! Merges of states whose histories have forked, because a node was rolled back and has reused its dots.

use std::collections::BTreeSet;

use proptest::{collection::vec, prelude::*, sample::select};

use crate::{
    json::FIELDS_MAX,
    storage::{
        RecordKey,
        format::{self, Record},
    },
    versions::{
        Actor, ClientWriteOutcome, Context, HlcTimestamp, Precondition, VersionSet,
        WriteConstraints,
        counter::{IncrementAckState, IncrementIdentity, IncrementRetention, TtlWindowEnd},
        fixtures::{self, NOW_MS},
        mode::document::{
            self,
            edit::{EditKind, EditOptions},
        },
    },
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Siblings,
    Lww,
    Document,
    Counter,
}

const KINDS: [Kind; 4] = [Kind::Siblings, Kind::Lww, Kind::Document, Kind::Counter];

/// Applies write number `id` on `node`, whose allocator starts afresh. A read shows the write as `id`.
fn write(kind: Kind, state: &VersionSet, node: u8, id: u8, context: Context) -> VersionSet {
    let mut allocator = fixtures::dot_allocator(node);
    let local = Some(state).filter(|state| !state.version_vector().is_empty());
    let mut write = fixtures::write(id.into(), Some(&id.to_string()));
    write.context = context;
    match kind {
        Kind::Siblings => fixtures::apply_write(local, &mut allocator, write),
        Kind::Lww => {
            write.timestamp = Some(HlcTimestamp::from_unix_ms(NOW_MS + u64::from(id)));
            fixtures::apply_write(local, &mut allocator, write)
        }
        Kind::Document => {
            write.value = Some(format!(r#"{{"{id}":0,"shared":{id}}}"#).into());
            let checks = WriteConstraints {
                precondition: Precondition::None,
                disk_low: false,
                siblings_max: 30,
                siblings_bytes_max: 1 << 20,
            };
            let edit = EditOptions {
                kind: EditKind::Patch,
                sets_expiry: false,
                removes_without_context: false,
                bytes_max: 1 << 16,
                fields_max: FIELDS_MAX,
            };
            match document::write::apply(local, &mut allocator, write, &checks, edit) {
                Ok(ClientWriteOutcome::NewVersion { version_set, .. }) => version_set,
                other => panic!("{other:?}"),
            }
        }
        Kind::Counter => {
            let actor = Actor { uuid: fixtures::uuid(node), epoch: 1 };
            let increment = IncrementIdentity { op: write.op.hash(), amount: 1 << id };
            let mut counter = state.counter().cloned().unwrap_or_default();
            let acknowledged = |_| IncrementAckState::Acknowledged;
            let retention = IncrementRetention::with_recent_max(64);
            counter
                .apply_increment(actor, increment, NOW_MS, false, retention, acknowledged)
                .unwrap();
            counter.subtotals.get_mut(&actor).unwrap().window_end = TtlWindowEnd::NEVER_EXPIRES;
            VersionSet::from_counter(counter)
        }
    }
}

/// Returns the numbers of the writes that a read shows.
fn visible(kind: Kind, state: &VersionSet) -> BTreeSet<u8> {
    let values = state.live_values(NOW_MS).map(|(_, version)| version.value.as_deref().unwrap());
    let texts: Vec<&str> = values.map(|value| str::from_utf8(value).unwrap()).collect();
    let shows = |id: &u8| match kind {
        Kind::Siblings | Kind::Lww => texts.contains(&id.to_string().as_str()),
        Kind::Document => texts[0].contains(&format!(r#""{id}":"#)),
        Kind::Counter => texts[0].parse::<u64>().unwrap() >> id & 1 == 1,
    };
    (0..62).filter(shows).collect()
}

fn merge_of(a: &VersionSet, b: &VersionSet) -> VersionSet {
    let mut merged = a.clone();
    assert_eq!(merged.merge(b), merged != *a, "merge says whether it changed anything");
    let (key, record) = (RecordKey::token_lower_bound(1), Record::from_version_set(merged.clone()));
    assert_eq!(format::decode(&key, &format::encode(&key, &record)), Ok(record));
    merged
}

/// Returns three states in which one node has continued a common history with blind writes.
fn forks(kind: Kind, common: u8, lengths: [u8; 3]) -> [VersionSet; 3] {
    let mut ids = 1..;
    let mut extend = |state: VersionSet, count: u8| {
        let ids = ids.by_ref().take(count.into());
        ids.fold(state, |state, id| write(kind, &state, 1, id, Context::default()))
    };
    let base = extend(VersionSet::new(), common);
    lengths.map(|length| extend(base.clone(), length))
}

#[test]
fn delete_in_shorter_counter_history_still_removes_what_it_saw() {
    let kind = Kind::Counter;
    let [shared, shorter, longer] = forks(kind, 2, [0, 2, 3]);
    let half = write(kind, &shared, 1, 3, Context::default());
    for (seen, left) in
        [(&shared, &[3, 4, 5, 6, 7][..]), (&half, &[4, 5, 6, 7]), (&shorter, &[5, 6, 7])]
    {
        let mut deleted = shorter.clone();
        let context = seen.counter().unwrap().causal_context();
        deleted.change_counter(|counter| counter.delete(&context).unwrap());
        let merged = merge_of(&deleted, &longer);
        assert_eq!(Vec::from_iter(visible(kind, &merged)), left);
        for (a, b) in [(&longer, &deleted), (&merged, &deleted), (&longer, &merged)] {
            assert_eq!(merge_of(a, b), merged);
        }
    }
}

proptest! {
    #[test]
    fn merge_of_forks_is_commutative_idempotent_and_loses_no_write(
        kind in select(&KINDS[..]),
        common in 0_u8..3,
        lengths in [1_u8..4, 1_u8..4, 1_u8..4],
    ) {
        let [a, b, c] = forks(kind, common, lengths);
        let ab = merge_of(&a, &b);
        prop_assert_eq!(&ab, &merge_of(&b, &a));
        for part in [&a, &b, &ab] {
            prop_assert_eq!(&merge_of(&ab, part), &ab);
        }
        let last = common + lengths.iter().sum::<u8>();
        let expected: BTreeSet<u8> = (if kind == Kind::Lww { last } else { 1 }..=last).collect();
        for all in [merge_of(&ab, &c), merge_of(&a, &merge_of(&b, &c))] {
            prop_assert_eq!(&visible(kind, &all), &expected);
        }
    }

    #[test]
    fn merge_of_writes_with_same_dots_is_associative(
        kind in select(&KINDS[..]),
        common in 0_u8..3,
        length in 1_u8..4,
    ) {
        let [a, b, c] = forks(kind, common, [length; 3]);
        prop_assert_eq!(merge_of(&merge_of(&a, &b), &c), merge_of(&a, &merge_of(&b, &c)));
    }

    /// Each step merges one replica into another, or else writes at a replica as one of two nodes.
    #[test]
    fn replicas_converge_however_dots_are_reused(
        kind in select(&KINDS[..]),
        steps in vec((0_usize..3, 0_usize..3, 1_u8..3, any::<bool>()), 1..20),
    ) {
        let mut states: [VersionSet; 3] = <_>::default();
        for (id, (at, from, node, has_read)) in (1..).zip(steps) {
            states[at] = if at == from || id % 2 == 0 {
                let context = if has_read { states[at].context() } else { Context::default() };
                write(kind, &states[at], node, id, context)
            } else {
                let merged = merge_of(&states[at], &states[from]);
                prop_assert_eq!(&merged, &merge_of(&states[from], &states[at]));
                merged
            };
        }
        for at in (0..3).cycle().take(9) {
            states[at] = merge_of(&states[at], &states[(at + 2) % 3]);
        }
        prop_assert_eq!(&states[0], &states[1]);
        prop_assert_eq!(&states[0], &states[2]);
    }
}

#[test]
fn write_replaces_both_values_of_reused_dot_on_every_replica() {
    let [a, b, _] = forks(Kind::Siblings, 0, [1; 3]);
    let both = merge_of(&a, &b);
    for coordinator in [&a, &b, &both] {
        let written = write(Kind::Siblings, coordinator, 2, 9, both.context());
        for replica in [&a, &b, &both] {
            assert_eq!(visible(Kind::Siblings, &merge_of(replica, &written)), [9].into());
        }
    }
}

#[test]
fn write_that_has_read_one_value_of_reused_dot_keeps_the_other() {
    let [a, b, _] = forks(Kind::Siblings, 0, [1; 3]);
    let written = write(Kind::Siblings, &merge_of(&a, &b), 2, 9, a.context());
    assert_eq!(visible(Kind::Siblings, &merge_of(&a, &written)), [2, 9].into());
}

#[test]
fn delta_is_not_filled_with_another_value_of_its_dot() {
    let [a, b, _] = forks(Kind::Siblings, 0, [1; 3]);
    let mut delta = write(Kind::Siblings, &a, 2, 9, Context::default()).delta_since(&a, &[]);
    assert!(delta.partial.clone().fill_delta_from_local(&delta.base, Some(&a)));
    assert!(!delta.partial.fill_delta_from_local(&delta.base, Some(&b)));
}

#[test]
fn record_with_another_value_of_its_dot_is_not_redundant() {
    for kind in KINDS {
        let [a, b, _] = forks(kind, 0, [1; 3]);
        assert!(!a.has_all_versions_of(&b) && !b.has_all_versions_of(&a), "{kind:?}");
    }
}
