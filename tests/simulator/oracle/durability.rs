//! P1: an acknowledged write is never lost. W2, W9: when a node acknowledges a write, at least W
//! distinct nodes hold it on their synced disks, PW of them as replicas. The others are replicas
//! too, or, with a sloppy quorum, fallbacks for one replica each. In a ring with fewer members than
//! W or PW, all members hold it.
//!
//! W2 and W9 are checked on the disks at every acknowledgement. P1 is checked at the end: every acknowledged
//! write must be live, or in the causal past of a live write. Writes that only a lost site acknowledged are
//! exempt.

use std::collections::BTreeSet;

use super::{CheckResult, Violation, exempt_if};
use crate::clients::history::{History, OpIndex, OpStatus};

pub(crate) const GUARANTEE: &str = "durability (P1, W2)";
/// The reason that oracles record when they tolerate the loss of a write together with its site.
pub(crate) const SITE_LOST: &str = "only a lost site had the write";

/// The acknowledgement of a write, at the moment when the coordinator sends it.
#[derive(Debug)]
pub struct Ack<'a> {
    /// The write that is acknowledged.
    pub op: OpIndex,
    /// The time of the acknowledgement.
    pub at: u64,
    /// The names of the nodes that, according to the coordinator, have the write on disk.
    pub durable_on: &'a [String],
    /// Names of the key's owners.
    pub owners: &'a [String],
    /// The nodes in `durable_on` whose synced disk does not hold the write.
    pub missing: Vec<String>,
    /// Number of fallbacks in `durable_on`.
    pub hinted: u8,
    /// Number of replicas that hold the write.
    pub primaries: u8,
    /// The number of members in the smallest ring since the write began. A ring with fewer than `w` members
    /// needs only that many copies.
    pub members: u8,
}

/// Checks that the nodes which a write's acknowledgement counts really have the write on disk, and form a
/// quorum.
pub fn check_ack(history: &History, ack: &Ack<'_>) -> CheckResult {
    let op = history.op(ack.op);
    let violation = |problem: &str| {
        let detail = format!(
            "{:?} of key {} acknowledged with durable_on {:?}: {problem}",
            ack.op, op.key, ack.durable_on
        );
        Err(Violation::new(GUARANTEE, ack.at, detail))
    };
    let distinct: BTreeSet<&String> = ack.durable_on.iter().collect();
    if distinct.len() != ack.durable_on.len() {
        return violation("a node is named twice");
    }
    if distinct.len() < usize::from(op.w.min(ack.members)) {
        return violation(&format!("fewer than w = {}", op.w));
    }
    if ack.primaries < op.pw.min(ack.members) {
        return violation(&format!("{} replicas, fewer than pw = {}", ack.primaries, op.pw));
    }
    let non_owners = distinct.iter().filter(|name| !ack.owners.contains(name));
    if usize::from(ack.hinted) < non_owners.count() || (ack.hinted > 0 && !op.sloppy) {
        let detail =
            format!("only {} may be fallbacks, not all are in the preference list", ack.hinted);
        return violation(&detail);
    }
    if !ack.missing.is_empty() {
        return violation(&format!("not on the synced disk of {:?}", ack.missing));
    }
    Ok(())
}

/// Checks at the end of a run that no acknowledged write is lost. Each must be in `live`, the writes whose
/// versions or tombstones still exist, or in the causal past of one of those.
pub fn check_final_state(history: &mut History, live: &[OpIndex], at: u64) -> CheckResult {
    history.visit_ancestors(live, |_, _| true);
    for (number, op) in (0_u32..).zip(&history.ops) {
        let index = OpIndex(number);
        if matches!(op.outcome, OpStatus::Acknowledged { .. })
            && !history.was_visited(index)
            && !exempt_if(op.may_be_lost(), GUARANTEE, SITE_LOST)
        {
            let detail = format!(
                "{index:?} of key {} was acknowledged and is gone; its dots are {:?}",
                op.key, op.dots
            );
            return Err(Violation::new(GUARANTEE, at, detail));
        }
    }
    Ok(())
}
