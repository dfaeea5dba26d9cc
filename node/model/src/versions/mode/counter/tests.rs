//! Runs histories of one counter on the owners A, B, C and the fallbacks F, G, without any quorum.
//!
//! A reference model tracks the operations that each replica has seen, and those that were deleted. The value
//! must be the sum of the undeleted operations, each counted once until its first copy expires.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection::vec, prelude::*, sample::select};
use quorate_ring::NodeUuid;

use super::{state::*, *};
use crate::{
    storage::{BucketId, RecordKey, format},
    versions::{DotAllocator, OpHash, VersionSet, digest, merge_remote_state},
};

const NODES: [&str; 5] = ["A", "B", "C", "F", "G"];
const OWNERS: usize = 3;

/// A replica's actual state, with the reference model to check it against.
#[derive(Clone, Debug, Default)]
struct ModelReplica {
    state: Option<VersionSet>,
    seen_ops: BTreeSet<u32>,
    deleted_ops: BTreeSet<u32>,
    /// The expiry time that each copy of an operation got when it was applied.
    expiries: BTreeSet<(TtlWindowEnd, u32)>,
    gc_epoch: u64,
}

impl ModelReplica {
    fn counter(&self) -> Counter {
        self.state.as_ref().and_then(VersionSet::counter).cloned().unwrap_or_default()
    }

    fn read(&self, now_ms: u64) -> Option<i128> {
        let state = self.state.as_ref()?.state_visible_at(now_ms);
        let (_, version) = state.live_values(now_ms).next()?;
        str::from_utf8(version.value.as_ref()?).unwrap().parse().ok()
    }

    fn store(&mut self, counter: Counter) {
        self.state = Some(VersionSet::from_counter(counter));
    }

    fn lose_record(&mut self) {
        *self = Self { gc_epoch: self.gc_epoch, ..Self::default() };
    }
}

struct CounterModel {
    nodes: [(DotAllocator, ModelReplica); 5],
    unacknowledged: BTreeSet<Dot>,
    /// A delayed message: the state that the step `send` captures, and `take` delivers.
    message: ModelReplica,
    context: ModelReplica,
    /// The compactions that the owners have agreed on.
    agreed_bases: Vec<CompactedBase>,
    /// Whether each operation was acknowledged. Operation k is sent at time k, unless k <= `last_retired_op`.
    sent_ops: BTreeMap<u32, bool>,
    last_retired_op: u32,
    recent_max: usize,
    /// The current time, used only for expiry.
    now_ms: u64,
    lifetime: TtlWindowLifetime,
    /// What each operation adds.
    amount: fn(u32) -> i64,
}

fn amount(op: u32) -> i64 {
    (-8_i64).pow(op)
}

/// Amounts of which two or three overflow 64 bits, in either direction.
fn huge_amount(op: u32) -> i64 {
    let amounts = [i64::MIN, i64::MAX, i64::MAX, -i64::MAX / 2, i64::MAX / 2, i64::MAX / 3, -7];
    amounts[op as usize % amounts.len()]
}

fn uuid(node: usize) -> NodeUuid {
    NodeUuid::new(node as u128 + 1)
}

impl CounterModel {
    fn run(history: &str, recent_max: usize) -> Self {
        Self::run_with_amounts(history, recent_max, amount)
    }

    fn run_with_amounts(history: &str, recent_max: usize, amount: fn(u32) -> i64) -> Self {
        let mut world = Self {
            nodes: std::array::from_fn(|node| {
                (DotAllocator::new(uuid(node), 1, u64::MAX), ModelReplica::default())
            }),
            unacknowledged: BTreeSet::new(),
            message: ModelReplica::default(),
            context: ModelReplica::default(),
            agreed_bases: Vec::new(),
            sent_ops: BTreeMap::new(),
            last_retired_op: 0,
            recent_max,
            now_ms: 1,
            lifetime: TtlWindowLifetime::Until(TtlWindowEnd::NEVER_EXPIRES),
            amount,
        };
        for step in history.split("; ").chain(["handoff F A", "handoff G A", "settle"]) {
            world.step(&step.split(' ').collect::<Vec<_>>());
            for (_, replica) in &world.nodes {
                let ended = replica.expiries.iter().filter(|(end, _)| end.0 <= world.now_ms);
                let expired: BTreeSet<u32> = ended.map(|(_, op)| *op).collect();
                let sum = replica
                    .seen_ops
                    .difference(&replica.deleted_ops)
                    .filter(|op| !expired.contains(op))
                    .copied()
                    .map(|op| i128::from((world.amount)(op)))
                    .sum::<i128>();
                assert_eq!(
                    replica.read(world.now_ms).unwrap_or(0),
                    sum,
                    "at {step:?} of {history:?}: {replica:?}"
                );
            }
        }
        let owners = world.nodes[..OWNERS].iter().map(|(_, replica)| replica.counter());
        assert!(owners.clone().all(|counter| counter == world.nodes[0].1.counter()), "{history:?}");
        world
    }

    fn step(&mut self, words: &[&str]) {
        let node = |at: usize| NODES.iter().position(|name| *name == words[at]).unwrap();
        match words[0] {
            "add" | "retry" => self.add(
                node(1),
                words[2].parse().unwrap(),
                words[0] == "retry",
                words.get(3).copied(),
            ),
            "read" => self.context = self.nodes[node(1)].1.clone(),
            "delete" => self.delete(node(1)),
            "send" => self.message = self.nodes[node(1)].1.clone(),
            "take" => self.deliver(node(1), &self.message.clone()),
            "repair" => self.repair(node(1), node(2)),
            "handoff" => {
                self.repair(node(1), node(2));
                self.nodes[node(1)].1.lose_record();
            }
            "settle" => [(1, 0), (2, 0), (0, 1), (0, 2)]
                .repeat(3)
                .into_iter()
                .for_each(|(from, to)| self.repair(from, to)),
            "restart" => self.restart(node(1)),
            "corrupt" => self.nodes[node(1)].1.lose_record(),
            "age" => self.last_retired_op = self.sent_ops.keys().last().copied().unwrap_or(0),
            "compact" => _ = self.compact(),
            "commit" => self.commit(node(1)),
            "collect" => {
                self.nodes[..OWNERS].iter_mut().for_each(|(_, replica)| replica.lose_record());
            }
            "tick" => self.now_ms += 1,
            "ttl" => {
                self.lifetime = words[1].parse().map_or(
                    TtlWindowLifetime::Until(TtlWindowEnd::NEVER_EXPIRES),
                    TtlWindowLifetime::Ttl,
                );
            }
            "expire" => {
                if let Some(state) = &mut self.nodes[node(1)].1.state {
                    state.expire(self.now_ms);
                }
            }
            other => panic!("unknown step {other}"),
        }
    }

    /// The `outcome` is `unknown` if the client gets no response, and `cut` if the power fails after the new
    /// state was sent, and before it is stored.
    fn add(&mut self, node: usize, op: u32, is_retry: bool, outcome: Option<&str>) {
        // Skip the one case that counters cannot deduplicate: a retry of an evicted, acknowledged increment.
        let is_beyond = self
            .sent_ops
            .get(&op)
            .is_some_and(|is_acknowledged| !is_retry || *is_acknowledged && self.recent_max == 1);
        let amount = (self.amount)(op);
        let increment = IncrementIdentity { op: OpHash::new(op.into()), amount };
        let (dot_allocator, replica) = &mut self.nodes[node];
        let mut counter = replica.counter();
        if op <= self.last_retired_op
            || is_beyond
            || counter.check_retry_is_safe(increment, op.into(), is_retry).is_err()
        {
            return;
        }
        counter.expire(self.now_ms);
        if counter.check_no_overflow(amount).is_err() {
            return;
        }
        *self.sent_ops.entry(op).or_default() |= !is_retry && outcome.is_none();
        let ttl_ms = match self.lifetime {
            TtlWindowLifetime::Ttl(ttl_ms) => ttl_ms,
            TtlWindowLifetime::Until(_) => u64::MAX,
        };
        let fresh = counter.new_ttl_window_end(self.now_ms, self.lifetime);
        let newest = counter.newest_actor_of_data_dir(dot_allocator.uuid());
        let reuses_actor = newest.is_none_or(|actor| {
            counter.subtotal_fits_ttl(actor, fresh, ttl_ms)
                && counter.subtotal_has_room(actor, amount)
        });
        let vector = replica.state.as_ref().map(VersionSet::version_vector);
        let (actor, _) = dot_allocator.actor_for_write(vector.filter(|_| reuses_actor)).unwrap();
        counter.assign_subtotal_to_ttl_window(actor, fresh, ttl_ms);
        let end = counter.subtotals[&actor].window_end;
        assert!(self.now_ms < end.0 && end <= fresh, "{counter:?}");
        let ack_state = |dot| {
            if self.unacknowledged.contains(&dot) {
                IncrementAckState::Unacknowledged
            } else {
                IncrementAckState::Acknowledged
            }
        };
        let dot = counter
            .apply_increment(
                actor,
                increment,
                op.into(),
                is_retry,
                IncrementRetention::with_recent_max(self.recent_max),
                ack_state,
            )
            .unwrap();
        let mut new = replica.clone();
        new.store(counter);
        new.seen_ops.insert(op);
        new.expiries.insert((end, op));
        self.unacknowledged.extend(outcome.map(|_| dot));
        if outcome == Some("cut") {
            self.message = new;
            self.restart(node);
        } else {
            *replica = new;
        }
    }

    fn restart(&mut self, node: usize) {
        let dot_allocator = &mut self.nodes[node].0;
        *dot_allocator =
            DotAllocator::new(uuid(node), dot_allocator.allocate_actor_epoch().unwrap(), u64::MAX);
    }

    fn delete(&mut self, node: usize) {
        let replica = &mut self.nodes[node].1;
        let mut counter = replica.counter();
        if replica.state.is_some()
            && counter.delete(&self.context.counter().causal_context()).is_ok()
        {
            replica.store(counter);
            replica.deleted_ops.extend(&self.context.seen_ops);
        }
    }

    fn repair(&mut self, from: usize, to: usize) {
        // Use the receiver's GC epoch, because a real sender would reread its state after a rejection.
        let gc_epoch = self.nodes[to].1.gc_epoch;
        self.deliver(to, &ModelReplica { gc_epoch, ..self.nodes[from].1.clone() });
    }

    fn deliver(&mut self, node: usize, message: &ModelReplica) {
        let (dot_allocator, replica) = &mut self.nodes[node];
        let Some(version_set) =
            message.state.clone().filter(|_| replica.gc_epoch <= message.gc_epoch)
        else {
            return;
        };
        let key = RecordKey::new(1, BucketId(1), "k".into());
        let bytes = format::encode(&key, &format::Record::from_version_set(version_set));
        let incoming = format::decode(&key, &bytes).unwrap().version_set;
        assert_eq!(Some(&incoming), message.state.as_ref());
        let merged = merge_remote_state(replica.state.as_ref(), incoming, dot_allocator)
            .unwrap()
            .version_set;
        if let Some(before) = &replica.state {
            assert_eq!(
                digest(before) == digest(&merged),
                *before == merged,
                "trees must see every change"
            );
        }
        replica.state = Some(merged);
        replica.seen_ops.extend(&message.seen_ops);
        replica.expiries.extend(&message.expiries);
        replica.deleted_ops.extend(&message.deleted_ops);
    }

    /// Runs a compaction round atomically, up to but excluding the commit. The `gc` tests cover its messages.
    fn compact(&mut self) -> Option<()> {
        let directories: Vec<_> = (0..OWNERS).map(uuid).collect();
        let first = self.nodes[0].1.counter();
        let mut base = first.propose_compaction(&directories, self.last_retired_op.into())?;
        base.round.number = self.nodes[0].0.allocate_actor_epoch().ok()?;
        for (dot_allocator, replica) in &mut self.nodes[..OWNERS] {
            let mut counter = replica.counter();
            let is_counting = counter
                .newest_actor_of_data_dir(dot_allocator.uuid())
                .is_some_and(|own| base.actors.contains(&own));
            counter
                .compaction_input_hash(&base)
                .filter(|part| Some(*part) == first.compaction_input_hash(&base) && !is_counting)?;
            counter.voted_round = base.round;
            replica.store(counter);
        }
        self.nodes[OWNERS..].iter().all(|(_, hint)| hint.state.is_none()).then_some(())?;
        self.nodes.iter_mut().for_each(|(_, replica)| replica.gc_epoch += 1);
        self.agreed_bases.push(base);
        Some(())
    }

    fn commit(&mut self, node: usize) {
        let replica = &mut self.nodes[node].1;
        let mut counter = replica.counter();
        if self.agreed_bases.last().is_some_and(|base| counter.commit_compaction(base.clone())) {
            replica.store(counter);
        }
    }

    fn value(&self) -> Option<i128> {
        self.nodes[0].1.read(self.now_ms)
    }
}

/// Defines one test per history. Each history yields a wrong value without the rule that it is named after.
macro_rules! histories {
    ($($name:ident: $history:literal,)*) => {$(
        #[test]
        fn $name() {
            CounterModel::run(&$history.replace("COMPACT", "settle; age; compact"), 1);
        }
    )*};
}

histories! {
    merge_keeps_newer_subtotal_over_higher_total: "add A 2; settle; add A 3",
    restart_starts_new_subtotal: "add A 1; add A 2 cut; take B; add A 3",
    missing_record_starts_new_subtotal: "add F 1; handoff F C; add F 2",
    receiving_own_lost_increments_starts_new_subtotal:
        "add A 1; settle; add A 2; repair A B; corrupt A; repair C A; add A 3",
    compacted_subtotal_is_not_reused: "add G 1; handoff G B; COMPACT; commit C; repair A G; add G 2",
    retry_is_tracked_as_duplicate: "retry A 1; add A 2; retry F 1",
    merge_deduplicates_retried_increment: "add A 1 unknown; retry F 1",
    unacknowledged_increment_is_tracked_as_duplicate: "add A 1 unknown; retry F 1; add A 2",
    delete_keeps_later_increments_of_same_subtotal: "add C 1; read C; delete C; add C 2",
    deleting_one_copy_deletes_retried_increment: "add A 1 unknown; retry B 1; read B; delete B",
    delete_is_rejected_if_replica_is_behind_context: "add B 1; add A 2; read B; delete A",
    delete_context_from_before_compaction_vote_is_rejected:
        "add F 1; handoff F A; read A; COMPACT; delete B; commit C",
    delete_after_compaction_vote_removes_base: "add F 1; handoff F A; COMPACT; commit C; read A; delete A",
    expired_increment_does_not_count_in_later_window: "ttl 1; add A 1; tick; add C 2",
    reused_subtotal_drops_expired_increments: "ttl 1; add A 1; settle; tick; add A 2",
    retried_increment_expires_with_earliest_copy: "ttl 2; add B 1 unknown; tick; retry A 1; settle; tick",
    shortened_ttl_applies_to_new_increments: "add A 1; settle; ttl 1; add A 2; add B 3; tick",
    compaction_preserves_expiry_windows:
        "ttl 2; add F 1; tick; add G 2; handoff F A; handoff G A; COMPACT; commit A; tick; tick",
    compaction_skips_recent_increments: "retry A 1; settle; compact; commit A; add F 1",
    compaction_commit_requires_stored_vote:
        "add F 1; handoff F A; COMPACT; commit A; read A; delete A; settle; collect; commit B",
    merge_drops_compacted_subtotals: "add F 1; handoff F C; COMPACT; commit A",
    compacted_duplicate_is_not_subtracted_twice: "add B 1 unknown; retry C 1; COMPACT; commit A",
}

#[test]
fn increment_id_is_evicted_only_if_old_and_acknowledged() {
    let actor = Actor { uuid: NodeUuid::new(1), epoch: 1 };
    let increment = |op| IncrementIdentity { op: OpHash::new(op), amount: 1 };
    let kept_ms = crate::versions::WRITER_RETENTION_MS;
    for (age_ms, ack_state, is_resent, retry) in [
        (kept_ms, IncrementAckState::Acknowledged, false, CounterRejection::AlreadyApplied),
        (kept_ms + 1, IncrementAckState::Acknowledged, false, CounterRejection::TooOld),
        (kept_ms + 1, IncrementAckState::Acknowledged, true, CounterRejection::AlreadyApplied),
        (kept_ms + 1, IncrementAckState::Unacknowledged, false, CounterRejection::AlreadyApplied),
        (kept_ms + 1, IncrementAckState::Pending, false, CounterRejection::AlreadyApplied),
    ] {
        let mut counter = Counter::default();
        for (new, at_ms) in [(increment(1), 1), (increment(2), 1 + age_ms)] {
            counter
                .apply_increment(
                    actor,
                    new,
                    at_ms,
                    is_resent,
                    IncrementRetention::with_recent_max(1),
                    |_| ack_state,
                )
                .unwrap();
        }
        assert_eq!(counter.check_retry_is_safe(increment(1), 1, true), Err(retry));
    }
}

#[test]
fn increment_from_fast_clock_evicts_no_id_without_cluster_time() {
    let actor = Actor { uuid: NodeUuid::new(1), epoch: 1 };
    let retention = IncrementRetention { now_ms: 0, ..IncrementRetention::with_recent_max(1) };
    let mut counter = Counter::default();
    for (op, at_ms) in [(1, 1), (2, 3_600_000)] {
        let increment = IncrementIdentity { op: OpHash::new(op), amount: 1 };
        let acknowledged = |_| IncrementAckState::Acknowledged;
        counter.apply_increment(actor, increment, at_ms, false, retention, acknowledged).unwrap();
    }
    assert_eq!(counter.remembered_amount_of_op(OpHash::new(1)), Some(1));
}

#[test]
fn counter_compaction_skips_subtotal_that_replica_is_still_incrementing() {
    let world = CounterModel::run(
        "add B 1; add F 2; handoff F A; settle; age; compact; add B 3; commit C",
        1,
    );
    assert_eq!(
        world
            .agreed_bases
            .iter()
            .map(|base| base.sums[&TtlWindowEnd::NEVER_EXPIRES])
            .collect::<Vec<_>>(),
        [amount(2)]
    );
}

#[test]
fn deleted_counter_restarts_from_zero() {
    assert_eq!(CounterModel::run("add A 1; read A; delete A", 9).value(), None);
    assert_eq!(
        CounterModel::run("add A 1; read A; delete A; delete A; add A 2", 9).value(),
        Some(amount(2).into())
    );
}

#[test]
fn ttl_starts_at_first_increment_and_resets_on_delete() {
    let value = |history| CounterModel::run(history, 9).value();
    assert_eq!(value("ttl 2; add A 1; settle; tick; add B 2; tick"), None);
    assert_eq!(value("add A 1; ttl 1; read A; delete A; add A 2; tick"), None);
    assert_eq!(
        value("ttl 2; add A 1; tick; read A; delete A; add A 2; tick"),
        Some(amount(2).into())
    );
}

#[test]
fn longer_or_removed_ttl_applies_to_new_increments() {
    for (ttl, between) in
        [("9", "settle"), ("none", "settle"), ("none", "settle; age; compact; commit A")]
    {
        let history = format!(
            "ttl 2; add A 1; settle; ttl {ttl}; add A 2; {between}; settle; add B 3; tick; tick"
        );
        assert_eq!(CounterModel::run(&history, 9).value(), Some((amount(2) + amount(3)).into()));
    }
}

#[test]
fn sum_beyond_64_bits_is_exact_and_deletable() {
    let value = |history: &str| CounterModel::run_with_amounts(history, 9, huge_amount).value();
    let max = i128::from(i64::MAX);
    assert_eq!(value("add A 1; add A 2"), Some(max), "the second increment is rejected");
    let concurrent = "add F 1; add G 2; handoff F A; handoff G A; settle; age; compact; commit A";
    assert_eq!(value(concurrent), Some(2 * max));
    assert_eq!(value(&format!("{concurrent}; read A; delete A")), None);
    assert_eq!(value("add A 7; read A; add A 8; add A 9; delete A"), Some(2 * max));
}

#[test]
fn slow_clock_does_not_revive_expired_increments() {
    let world = CounterModel::run("ttl 2; add A 1; settle; tick; tick; expire A", 9);
    let (_, replica) = &world.nodes[1];
    assert_eq!(replica.read(1), None);
    assert_eq!(replica.counter().new_ttl_window_end(1, TtlWindowLifetime::Ttl(2)), TtlWindowEnd(5));
}

fn steps() -> impl Strategy<Value = String> {
    let phrases = [
        "add X N",
        "add X N",
        "add X N",
        "add X N unknown",
        "add X N cut",
        "retry X M",
        "retry X M unknown",
        "repair X Y",
        "handoff F Y",
        "handoff G Y",
        "send X",
        "take X",
        "settle",
        "restart X",
        "tick",
        "tick",
        "expire X",
        "ttl 1",
        "ttl 3",
        "ttl none",
        "read X",
        "delete X",
        "read X; delete X",
        "handoff F A; handoff G A; settle; age; compact",
        "commit Y",
        "commit Y",
    ];
    let step = (select(phrases.to_vec()), 0..NODES.len(), 0..OWNERS, 0..3_u32);
    vec(step, 5..50).prop_map(|steps| {
        let mut op = 0;
        let steps = steps.into_iter().map(|(phrase, node, owner, back)| {
            op = 18.min(op + u32::from(phrase.contains('N')));
            let phrase = phrase.replace('X', NODES[node]).replace('Y', NODES[owner]);
            phrase.replace('N', &op.to_string()).replace('M', &op.saturating_sub(back).to_string())
        });
        steps.collect::<Vec<_>>().join("; ")
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    #[ignore = "second tier"]
    fn random_histories_match_model_and_compact_fully(
        history in steps(),
        recent_max in select(vec![1, 99]),
    ) {
        let healed = format!("{history}; handoff F A; handoff G A; settle; age; compact; commit A");
        let counter = CounterModel::run(&healed, recent_max).nodes[0].1.counter();
        prop_assert!(counter.subtotals.len() <= OWNERS && counter.duplicates.is_empty(), "{counter:?}");
    }

    #[test]
    #[ignore = "second tier"]
    fn random_histories_of_huge_amounts_have_exact_sums(history in steps()) {
        CounterModel::run_with_amounts(&history, 99, huge_amount);
    }
}
