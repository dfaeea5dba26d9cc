//! Turns a renewal into a write: the key's value once more, with a new expiry.
//!
//! A version never changes, so a renewal creates a new one. It replaces only versions that have the same
//! value, so it loses none. But it is a write like any other: it survives a put or delete that has not
//! seen it. Strong keys have their own, exact renewal in `versions::strong::apply`.

use super::job::{Intent, Precondition, Refusal};
use crate::versions::Container;

/// Gives the write of `intent` the value and the context of `local`, the merged state of the key.
pub(super) fn complete(local: Option<&Container>, intent: &mut Intent) -> Result<(), Refusal> {
    let local = local.ok_or(Refusal::NoValue)?;
    let write = &mut intent.write;
    if local.knows(write.op).is_some() {
        return Ok(());
    }
    let mut live = local.live_values(write.now_ms).map(|(_, sibling)| sibling);
    let first = live.next().ok_or(Refusal::NoValue)?;
    let clock = &write.context.clock;
    if intent.precondition == Precondition::Match
        && local.siblings().any(|(dot, _)| !clock.covers(dot))
    {
        return Err(Refusal::PreconditionFailed);
    }
    // Racing renewals leave equal siblings. The next one makes them one again.
    if live.any(|other| other.value != first.value || other.content_type != first.content_type) {
        return Err(Refusal::ValuesDiffer);
    }
    write.value.clone_from(&first.value);
    write.content_type.clone_from(&first.content_type);
    write.context = local.context_at(write.now_ms);
    intent.precondition = Precondition::None;
    Ok(())
}
