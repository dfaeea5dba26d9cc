//! P1: a listing of a bucket contains every key that has a value, and no key that has none.

use std::collections::BTreeSet;

use quorate_wire::Name;

use super::{
    CheckResult, Violation, exempt_if,
    read_consistency::{LOST_DURING_READ, PendingRead, ReadOracle},
};
use crate::clients::history::{History, OpIndex, index_of};

const GUARANTEE: &str = "listing (P1)";

/// Compares the keys of a whole listing with the keys that it must contain, and those that it may contain.
pub fn compare(
    listed: &[Name],
    must: &BTreeSet<Name>,
    may: &BTreeSet<Name>,
    at: u64,
) -> CheckResult {
    let unique: BTreeSet<Name> = listed.iter().cloned().collect();
    let missing: Vec<&Name> = must.difference(&unique).collect();
    let extra: Vec<&Name> = unique.difference(may).collect();
    if missing.is_empty() && extra.is_empty() && unique.len() == listed.len() {
        return Ok(());
    }
    let twice = listed.len() - unique.len();
    let detail = format!("a listing lacks {missing:?}, has {extra:?} too many and {twice} twice");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Checks that a key listing was right to omit the key of `read`. The omission is wrong if a quorum read
/// would have to return a value, unless a delete or an expiring value may have replaced that value.
pub fn check_omitted_key(
    history: &History,
    read_oracle: &ReadOracle,
    read: &PendingRead,
    at: u64,
) -> CheckResult {
    let may_be_gone = |value: OpIndex| {
        let least = history.op(value).timestamps.iter().min();
        history.dots[index_of(read.key)].values().any(|&index| {
            let other = history.op(index);
            let outranks = least.is_some() && least <= other.timestamps.iter().max();
            other.may_vanish() && (value <= index || outranks)
        })
    };
    let mut known = read.frontier.iter().chain(read.lww_frontier.iter().map(|(_, known)| known));
    let required =
        known.find(|known| !may_be_gone(known.op) && read_oracle.must_see(read.key, read.r, known));
    match required
        .filter(|_| !exempt_if(read_oracle.raced_with_loss(read), GUARANTEE, LOST_DURING_READ))
    {
        Some(known) => {
            let key = read.key;
            let started = read.started;
            let detail =
                format!("a listing started at {started} lacks key {key}, despite {known:?}");
            Err(Violation::new(GUARANTEE, at, detail))
        }
        None => Ok(()),
    }
}

/// Reports a key beyond the end of its page, which the next page or token range would repeat.
pub fn key_beyond_page_end(read: &PendingRead, at: u64) -> CheckResult {
    let detail = format!("a page has key {}, which lies beyond its end", read.key);
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Reports that a listing of keys does not end.
pub fn never_finished(at: u64) -> CheckResult {
    let detail = "a full listing does not finish after all faults".to_owned();
    Err(Violation::new(GUARANTEE, at, detail))
}
