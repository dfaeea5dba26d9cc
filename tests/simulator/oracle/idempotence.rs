//! P6, W5: a retry with the same operation id takes effect once.
//!
//! No response lists one operation twice. A retry may get a second dot, because it proceeds when no quorum
//! responds; only its effect matters. After convergence, no live write may be in the context of another live
//! write.

use std::collections::BTreeMap;

use quorate_wire::{ErrorCode, WriteReply};

use super::{CheckResult, SiblingList, Violation, exempt_if};
use crate::clients::history::{History, IdReuse, OpIndex, index_of};

pub(crate) const GUARANTEE: &str = "idempotence (P6, W5)";

/// How many later operation ids a key may receive before its replicas need no longer recognise a retry. A
/// record remembers twice as many ids.
pub const OP_ID_WINDOW: usize = 32;

/// The reason that oracles record when they tolerate a replaced value that has come back through a late
/// retry.
pub(super) const OP_ID_FORGOTTEN: &str = "a write was retried late, or with wrong clocks";

/// Checks that a write is rejected for a reused operation id only if the id was reused.
pub fn check_rejection(history: &History, index: OpIndex, code: ErrorCode, at: u64) -> CheckResult {
    if code != ErrorCode::OpIdReused || history.op(index).reuse != IdReuse::No {
        return Ok(());
    }
    let detail = format!("{index:?} is rejected as a reused id, and nobody reused it");
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Checks that a different write with a live value's operation id is not mistaken for a retry.
pub(super) fn check_reuse_of_live_id(
    history: &History,
    index: OpIndex,
    reply: &WriteReply,
    at: u64,
) -> CheckResult {
    let mut values = reply.siblings.iter().filter(|version| !version.tombstone);
    if history.op(index).reuse == IdReuse::Tried
        && values.any(|version| history.find(&version.op_id) == Some(index))
    {
        let detail =
            format!("another write is acknowledged as a retry of {index:?}, which is still live");
        return Err(Violation::new(GUARANTEE, at, detail));
    }
    Ok(())
}

/// Checks the acknowledgement of a different write under a reused operation id, which nodes should reject. It
/// is exempt if replicas may have forgotten the id, or retain only the id and so mistake the write for a
/// retry. A retry also proceeds if no replica with the id responds; `is_disturbed` says whether a fault may
/// have caused that.
pub fn check_reused_id(
    history: &History,
    index: OpIndex,
    is_disturbed: bool,
    at: u64,
) -> CheckResult {
    let op = history.op(index);
    let since = history.op_id_counts[index_of(op.key)] - op.ids_before;
    let was_seen = op.replaced.is_some()
        || history.was_seen(index)
        || op.may_vanish()
        || !op.timestamps.is_empty();
    if exempt_if(was_seen, GUARANTEE, "an id is reused after its write may have been replaced")
        || exempt_if(since > OP_ID_WINDOW, GUARANTEE, "an id is reused after many others")
        || exempt_if(
            is_disturbed || op.w == 1,
            GUARANTEE,
            "an id is reused while a quorum may miss it",
        )
        || exempt_if(
            !op.acked_first_try,
            GUARANTEE,
            "the id of a sloppy, forwarded or repeated write is reused",
        )
    {
        return Ok(());
    }
    let detail =
        format!("another write under the id of {index:?} of key {} was acknowledged", op.key);
    Err(Violation::new(GUARANTEE, at, detail))
}

/// Checks that a response lists no two siblings of one operation, unless the id was used for two writes.
pub fn check_siblings(history: &History, listing: &SiblingList) -> CheckResult {
    let ops = listing.ops.iter().copied();
    let mut ops: Vec<_> = ops.filter(|&op| history.op(op).reuse != IdReuse::Applied).collect();
    ops.sort_unstable();
    if let Some([twice, _]) = ops.windows(2).find(|pair| pair[0] == pair[1]) {
        let detail = format!("key {} lists {twice:?} twice", listing.key);
        return Err(Violation::new(GUARANTEE, listing.at, detail));
    }
    Ok(())
}

/// Checks at the end of a run that no retry has brought back a write that another live write had replaced.
/// `live` has the surviving writes of each key.
pub fn check_final_state(
    history: &mut History,
    live: &BTreeMap<u32, Vec<OpIndex>>,
    at: u64,
) -> CheckResult {
    for (&key, ops) in live {
        let listing = SiblingList { key, at, ops: ops.clone() };
        check_siblings(history, &listing)?;
        for &index in ops {
            let Some(seen) = history.op(index).seen.clone() else {
                continue;
            };
            if let Some(back) =
                ops.iter().filter(|&&op| op != index && history.replaces(&seen, op)).find(|&&op| {
                    !exempt_if(history.may_be_forgotten(op, at), GUARANTEE, OP_ID_FORGOTTEN)
                })
            {
                let detail = format!("key {key} still holds {back:?}, which {index:?} replaced");
                return Err(Violation::new(GUARANTEE, at, detail));
            }
        }
    }
    Ok(())
}
