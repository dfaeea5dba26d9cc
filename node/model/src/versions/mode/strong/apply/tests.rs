//! Tests how operations change one strong key's state, without a cluster.

use super::*;
use crate::versions::{
    WRITER_RETENTION_MS,
    strong::{OPS_PER_EVICTION, RECENT_OPS_MIN, Round},
};

const NOW_MS: u64 = 1_000;

fn ballot(n: u64) -> Ballot {
    Ballot { round: Round::lowest_with_sequence(1 << 32), n }
}

fn command(id: u128, update: Update) -> StrongCommand {
    StrongCommand {
        op: OpId { principal: 1, id },
        request_hash: 1,
        update,
        condition: Condition::None,
        expires_at_ms: None,
        value_bytes_max: 100,
        may_run_elsewhere: false,
        dedup_proof: NotARetryEvidence::StateUnchanged,
        sent_ms: 0,
        keeps_expiry: false,
        content_type: None,
    }
}

fn set(text: &'static str) -> Update {
    Update::Set(Some(Bytes::from_static(text.as_bytes())))
}

/// A key, and the number of proposals so far.
#[derive(Default)]
struct StrongKey(VersionSet, u64);

impl StrongKey {
    fn run(&mut self, command: &StrongCommand, now_ms: u64) -> OpResult {
        self.1 += 1;
        let commands = std::slice::from_ref(command);
        let (next, results) =
            apply(&self.0, ballot(self.1), VersionNumberFloor::default(), commands, now_ms);
        self.0 = next.unwrap_or_else(|| self.0.clone());
        results[0]
    }

    /// Applies `update` to the key under an unused operation id.
    fn new_op(&mut self, update: Update) -> OpResult {
        let id = 1_000 + u128::from(self.1);
        self.run(&command(id, update), NOW_MS)
    }

    /// Increments the key when an operation of `NOW_MS` has become too old for the writer table.
    fn increment_much_later(&mut self) {
        let add = command(1_000 + u128::from(self.1), Update::Increment(1));
        self.run(&add, NOW_MS + WRITER_RETENTION_MS + 1);
    }

    fn value(&self, now_ms: u64) -> Option<&[u8]> {
        self.0.live_strong_value(now_ms).map(|value| &value[..])
    }
}

fn applied(version: u64) -> OpResult {
    let number = None;
    OpResult::Done(OpOutcome::Applied { version, number })
}

fn incremented(version: u64, number: i64) -> OpResult {
    let number = Some(number);
    OpResult::Done(OpOutcome::Applied { version, number })
}

const fn rejected(why: OpRejection) -> OpResult {
    OpResult::Done(OpOutcome::Rejected(why))
}

#[test]
fn increment_rejects_overflow_and_non_canonical_numbers() {
    let mut key = StrongKey::default();
    assert_eq!(key.new_op(Update::Increment(-3)), incremented(1, -3));
    assert_eq!(key.new_op(Update::Increment(i64::MAX)), incremented(2, i64::MAX - 3));
    assert_eq!(key.new_op(Update::Increment(4)), rejected(OpRejection::Overflow));
    for text in ["", "a", "+1", "01", "-0", "1.0", " 1", "9223372036854775808"] {
        key.new_op(set(text));
        assert_eq!(key.new_op(Update::Increment(1)), rejected(OpRejection::NotInteger));
    }
}

#[test]
fn append_is_rejected_beyond_value_size_limit() {
    let mut key = StrongKey::default();
    let half = || Update::Append(Bytes::from_static(&[b'x'; 50]));
    assert_eq!(key.new_op(half()), applied(1));
    assert_eq!(key.new_op(half()), applied(2));
    let one = Update::Append(Bytes::from_static(b"x"));
    assert_eq!(key.new_op(one), rejected(OpRejection::TooLarge));
    assert_eq!(key.value(NOW_MS), Some(&[b'x'; 100][..]));
}

#[test]
fn conditional_write_checks_version_or_absence() {
    let mut key = StrongKey::default();
    let mut id = 0;
    let mut put = |key: &mut StrongKey, condition| {
        id += 1;
        let write = StrongCommand { condition, ..command(id, set("v")) };
        key.run(&write, NOW_MS)
    };
    assert_eq!(put(&mut key, Condition::Version(1)), rejected(OpRejection::ConditionFailed));
    assert_eq!(put(&mut key, Condition::Absent), applied(1));
    assert_eq!(put(&mut key, Condition::Absent), rejected(OpRejection::ConditionFailed));
    assert_eq!(put(&mut key, Condition::Version(1)), applied(2));
    assert_eq!(put(&mut key, Condition::Version(1)), rejected(OpRejection::ConditionFailed));
    assert_eq!(key.new_op(Update::Set(None)), applied(3));
    assert_eq!(put(&mut key, Condition::Version(3)), applied(4));
}

#[test]
fn retry_returns_original_outcome() {
    let mut key = StrongKey::default();
    let add = command(7, Update::Increment(1));
    assert_eq!(key.run(&add, NOW_MS), incremented(1, 1));
    assert_eq!(key.new_op(Update::Increment(5)), incremented(2, 6));
    let retry = StrongCommand { dedup_proof: NotARetryEvidence::SendTimeOnly, ..add.clone() };
    assert_eq!(key.run(&retry, NOW_MS), incremented(1, 1));
    let other = StrongCommand { request_hash: 2, ..add };
    assert_eq!(key.run(&other, NOW_MS), OpResult::OpIdReused);
    assert_eq!(key.value(NOW_MS), Some(&b"6"[..]));
}

#[test]
fn failed_condition_is_remembered_only_if_write_may_also_run_on_other_node() {
    for may_run_elsewhere in [false, true] {
        let mut key = StrongKey::default();
        key.new_op(set("v"));
        let create = StrongCommand {
            condition: Condition::Absent,
            may_run_elsewhere,
            ..command(7, set("w"))
        };
        assert_eq!(key.run(&create, NOW_MS), rejected(OpRejection::ConditionFailed));
        key.new_op(Update::Set(None));
        let second = key.run(&create, NOW_MS);
        assert_eq!(second == rejected(OpRejection::ConditionFailed), may_run_elsewhere);
    }
}

#[test]
fn retry_of_evicted_op_returns_unknown_outcome() {
    let mut key = StrongKey::default();
    let add = command(7, Update::Increment(1));
    key.run(&add, NOW_MS);
    let mut known = recent_op_ballot_hashes(&key.0);
    for _ in 1..RECENT_OPS_MIN + OPS_PER_EVICTION {
        // Note which operations the key remembers just before the next operation is applied.
        known = recent_op_ballot_hashes(&key.0);
        key.increment_much_later();
    }
    let retry = |dedup_proof| StrongCommand { dedup_proof, ..add.clone() };
    assert_eq!(key.run(&retry(NotARetryEvidence::SendTimeOnly), NOW_MS), OpResult::Unknown);
    let sent = |sent_ms| StrongCommand { sent_ms, ..retry(NotARetryEvidence::SendTimeOnly) };
    assert_eq!(key.run(&sent(NOW_MS), NOW_MS), OpResult::Unknown);
    let arrived = NotARetryEvidence::OpsAtArrival(known);
    assert_eq!(key.run(&retry(arrived), NOW_MS), incremented(81, 81));
}

#[test]
fn retry_sent_after_newest_forgotten_op_id_is_applied() {
    let forgot = || {
        let mut key = StrongKey::default();
        key.new_op(Update::Increment(1));
        for _ in 1..RECENT_OPS_MIN + OPS_PER_EVICTION {
            key.increment_much_later();
        }
        key
    };
    let retry = |sent_ms| StrongCommand {
        dedup_proof: NotARetryEvidence::SendTimeOnly,
        sent_ms,
        ..command(7, Update::Increment(1))
    };
    assert_eq!(forgot().run(&retry(NOW_MS + 1), NOW_MS), incremented(81, 81));
    assert_eq!(forgot().run(&retry(0), NOW_MS), OpResult::Unknown);
    let later = NOW_MS + OP_ID_RETENTION_MS + 1;
    assert_eq!(forgot().run(&retry(0), later), incremented(81, 81));
}

#[test]
fn read_deletes_expired_value() {
    let mut key = StrongKey::default();
    let short =
        StrongCommand { expires_at_ms: Some(NOW_MS + 5), ..command(1, Update::Increment(1)) };
    assert_eq!(key.run(&short, NOW_MS), incremented(1, 1));
    let keeps = StrongCommand { keeps_expiry: true, ..command(2, Update::Increment(1)) };
    assert_eq!(key.run(&keeps, NOW_MS + 4), incremented(2, 2));
    assert_eq!(key.value(NOW_MS + 5), None);
    let read = command(3, Update::Read);
    assert_eq!(key.run(&read, NOW_MS + 5), OpResult::Read);
    assert_eq!(key.value(NOW_MS), None, "a slow clock must not revive the value");
    assert_eq!(key.run(&command(4, Update::Increment(1)), NOW_MS), incremented(4, 1));
}

#[test]
fn commands_of_one_proposal_apply_in_order() {
    let commands = [
        command(1, Update::Increment(1)),
        command(2, Update::Increment(1)),
        command(1, Update::Increment(1)),
    ];
    let (next, results) =
        apply(&VersionSet::new(), ballot(1), VersionNumberFloor::default(), &commands, NOW_MS);
    assert_eq!(results, [incremented(1, 1), incremented(2, 2), incremented(1, 1)]);
    assert_eq!(next.unwrap().ballot(), Some(ballot(1)));
}

#[test]
fn renewal_extends_expiry() {
    let mut key = StrongKey::default();
    for (id, update, ms) in [(1, set("open"), 5), (2, Update::Renew, 50)] {
        let expires_at_ms = Some(NOW_MS + ms);
        key.run(&StrongCommand { expires_at_ms, ..command(id, update) }, NOW_MS);
    }
    assert_eq!(key.value(NOW_MS + 10), Some(&b"open"[..]));
    assert_eq!(key.value(NOW_MS + 51), None);
}

fn patch(text: &str) -> Update {
    Update::Patch(Arc::new(json::parse(&text.to_owned().into()).unwrap()))
}

#[test]
fn patches_of_one_proposal_see_earlier_writes() {
    let too_large = format!(r#"{{"b":null,"x":"{}"}}"#, "x".repeat(100));
    let (commands, expected): (Vec<_>, Vec<_>) = [
        (1, patch(r#"{"a":1}"#), applied(1)),
        (2, set("[]"), applied(2)),
        (3, patch("{}"), rejected(OpRejection::NotJsonObject)),
        (4, set(r#"{"b": 1.10}"#), applied(3)),
        (5, patch(r#"{"c":1,"d":1}"#), applied(4)),
        (6, patch(&too_large), rejected(OpRejection::TooLarge)),
        (7, patch(r#"{"c":null}"#), applied(5)),
        (5, patch(r#"{"c":1,"d":1}"#), applied(4)),
    ]
    .into_iter()
    .map(|(id, update, result)| (command(id, update), result))
    .unzip();
    let (next, results) =
        apply(&VersionSet::new(), ballot(1), VersionNumberFloor::default(), &commands, NOW_MS);
    assert_eq!(results, expected);
    assert_eq!(next.unwrap().live_strong_value(NOW_MS).unwrap(), r#"{"b":1.10,"d":1}"#);
}

#[test]
fn patch_is_rejected_beyond_field_limit() {
    let mut key = StrongKey::default();
    let full: serde_json::Value = (0..json::FIELDS_MAX).map(|n| (n.to_string(), n)).collect();
    for (id, text, result) in [
        (1, full.to_string().as_str(), applied(1)),
        (2, r#"{"a":1}"#, rejected(OpRejection::TooManyFields)),
        (3, r#"{"a":1,"0":null}"#, applied(2)),
    ] {
        let mut command = command(id, patch(text));
        command.value_bytes_max = 1 << 20;
        assert_eq!(key.run(&command, NOW_MS), result);
    }
}
