//! P6: preconditions respect all earlier writes, and are exact on a healthy cluster.
//!
//! A conditional write reads a quorum first, so it sees every version that was acknowledged, or returned by a
//! quorum read, before it began. `if-absent` must fail if such a version is live, and `if-match` must fail if
//! its client had not seen that version. `if-exists` must fail for a key that was never written. Only
//! during a failure may concurrent writes both succeed, and become siblings.
//!
//! A rejection must be definite (see `failed_writes_not_applied`) and justified. `if-absent` never fails for
//! a key that was never written, and `if-match` never fails if its client had seen every write.
//!
//! These checks skip retries, which may encounter their own first attempt. However, no attempt may pass its
//! condition while its own coordinator holds a conflicting value, whatever the quorum.

use quorate_wire::{Condition, ErrorCode, WriteReply};

use super::{
    CheckResult, SiblingList, Violation, exempt_if, expiry,
    phantom_values::created_value,
    read_consistency::{LOST_DURING_READ, ReadOracle},
};
use crate::clients::history::{History, OpIndex, index_of};

const GUARANTEE: &str = "conditional writes (P6)";

/// True if a write with this condition must replace every live value.
const fn is_exclusive(condition: Condition) -> bool {
    matches!(condition, Condition::IfMatch | Condition::IfAbsent)
}

/// Checks that on a healthy cluster, two conditional puts have not both passed the same check.
pub(super) fn check_one_winner(history: &History, listing: &SiblingList) -> CheckResult {
    let is_winner = |index: &&OpIndex| {
        let op = history.op(**index);
        is_exclusive(op.condition) && !op.may_vanish()
    };
    let winners: Vec<_> = listing.ops.iter().filter(is_winner).collect();
    if winners.len() > 1 {
        let detail = format!("{winners:?} of key {} have all passed their conditions", listing.key);
        return Err(Violation::new(GUARANTEE, listing.at, detail));
    }
    Ok(())
}

/// Checks that a successful conditional put has no live sibling on its coordinator, except expiring ones, and
/// that `if-exists` has found an earlier put.
pub(super) fn check_ack(
    history: &History,
    index: OpIndex,
    reply: &WriteReply,
    at: u64,
) -> CheckResult {
    let op = history.op(index);
    let mut applied = history.dots[index_of(op.key)].values();
    if op.condition == Condition::IfExists
        && applied.all(|it| *it == index || history.op(*it).delete)
    {
        let detail =
            format!("{index:?} has passed if-exists on key {}, which never had a value", op.key);
        return Err(Violation::new(GUARANTEE, at, detail));
    }
    let mut lasting = reply.siblings.iter().filter(|other| other.expires_at_ms.is_none());
    if is_exclusive(op.condition)
        && created_value(reply).is_some()
        && let Some(other) = lasting.find(|other| other.value.is_some())
    {
        let detail =
            format!("{:?} has passed on key {} beside {}", op.condition, op.key, other.dot);
        return Err(Violation::new(GUARANTEE, at, detail));
    }
    Ok(())
}

/// Checks that no conditional write among a response's siblings should have been rejected. A sibling that was
/// acknowledged or read by a quorum before that write began was visible to its precondition check.
pub fn check_siblings(
    history: &History,
    read_oracle: &ReadOracle,
    listing: &SiblingList,
) -> CheckResult {
    for &index in &listing.ops {
        check_precondition(history, read_oracle, index, listing)?;
    }
    Ok(())
}

fn check_precondition(
    history: &History,
    read_oracle: &ReadOracle,
    index: OpIndex,
    listing: &SiblingList,
) -> CheckResult {
    let op = history.op(index);
    // Check only conditional writes that were sent once with a strict quorum. A sloppy quorum may miss
    // earlier writes, and a retry may meet its own first attempt.
    if !is_exclusive(op.condition) || op.sloppy || op.attempts != 1 || op.dots.len() != 1 {
        return Ok(());
    }
    let n = read_oracle.n();
    let read_quorum = (n - op.w + 1).max(n / 2 + 1);
    for known in &op.frontier {
        let other = history.op(known.op);
        let once =
            other.dots.len() < 2 && !other.delete && !expiry::may_be_expired(other, listing.at);
        let lives = known.op != index && listing.ops.contains(&known.op);
        if once
            && lives
            && read_oracle.must_see(op.key, read_quorum, known)
            && !exempt_if(read_oracle.lost_since(op.key, op.started), GUARANTEE, LOST_DURING_READ)
        {
            let detail = format!(
                "{index:?} of key {} had the condition {:?} and was applied beside {:?}, \
                 established at {}",
                op.key, op.condition, known.op, known.at
            );
            return Err(Violation::new(GUARANTEE, listing.at, detail));
        }
    }
    Ok(())
}

/// Checks that a write was rejected for its precondition only if that precondition could really have been
/// false.
pub fn check_rejection(
    history: &mut History,
    read_oracle: &ReadOracle,
    index: OpIndex,
    code: ErrorCode,
    at: u64,
) -> CheckResult {
    let op = history.op(index);
    if code != ErrorCode::Conflict || op.attempts != 1 {
        return Ok(());
    }
    let key = op.key;
    let condition = op.condition;
    let wrong = match condition {
        // A delete must not report success if its client knows of no value that it could remove.
        Condition::None | Condition::IfExists if history.deletes_no_known_value(index) => false,
        Condition::None | Condition::IfFieldsMatch => true,
        Condition::IfExists => {
            let n = read_oracle.n();
            let read_quorum = (n - op.w + 1).max(n / 2 + 1);
            let mut applied = history.dots[index_of(key)].values();
            !op.sloppy
                && op.frontier.iter().any(|known| read_oracle.must_see(key, read_quorum, known))
                && applied.all(|other| !history.op(*other).may_vanish())
                && !exempt_if(read_oracle.lost_since(key, op.started), GUARANTEE, LOST_DURING_READ)
        }
        Condition::IfAbsent => history.dots[index_of(key)].is_empty(),
        Condition::IfMatch | Condition::IfUnchanged if op.sloppy => false,
        Condition::IfMatch | Condition::IfUnchanged => {
            let n = read_oracle.n();
            let read_quorum = (n - op.w + 1).max(n / 2 + 1);
            let seen = op.seen.as_ref().map(|seen| &seen.ops[..]);
            let had_seen = |op: OpIndex| seen.is_some_and(|seen| seen.contains(&op));
            let lives = op
                .frontier
                .iter()
                .any(|known| had_seen(known.op) && read_oracle.must_see(key, read_quorum, known));
            let raced_with_loss = read_oracle.lost_since(key, op.started);
            lives
                && saw_all_writes(history, index)
                && !exempt_if(raced_with_loss, GUARANTEE, LOST_DURING_READ)
        }
    };
    if wrong {
        let detail = format!("{index:?} of key {key} is rejected without a reason: {condition:?}");
        return Err(Violation::new(GUARANTEE, at, detail));
    }
    Ok(())
}

/// Returns whether this write's client had seen all other writes to the key, so that `if-match` must succeed.
/// Returns false if any write to the key is a delete, has a TTL, or got several dots.
fn saw_all_writes(history: &mut History, index: OpIndex) -> bool {
    history.visit_ancestors(&[index], |_, _| true);
    let mut applied = history.dots[index_of(history.op(index).key)].values();
    applied.all(|&other| {
        let op = history.op(other);
        history.was_visited(other) && !op.may_vanish() && op.dots.len() == 1
    })
}
