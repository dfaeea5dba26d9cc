//! Decides whether a key that keeps siblings can be renewed.
//!
//! `VersionSet::renew_with` applies the renewal. Strong keys have their own in `versions::strong::apply`.

use super::job::{Intent, Precondition, Refusal};
use crate::model::versions::{Context, VersionSet};

/// Checks a renewal against `local`, the merged state of the key. Makes `intent` a write that has no value,
/// and replaces none.
pub(super) fn complete(local: Option<&VersionSet>, intent: &mut Intent) -> Result<(), Refusal> {
    let local = local.ok_or(Refusal::NoValue)?;
    let write = &mut intent.write;
    let Context { clock, .. } = std::mem::take(&mut write.context);
    if local.knows(write.op).is_some() {
        return Ok(());
    }
    let mut live = local.live_values(write.now_ms).map(|(_, sibling)| sibling);
    let first = live.next().ok_or(Refusal::NoValue)?;
    if intent.precondition == Precondition::Match
        && local.siblings().any(|(dot, _)| !clock.covers(dot))
    {
        return Err(Refusal::PreconditionFailed);
    }
    if live.any(|other| other.value != first.value || other.content_type != first.content_type) {
        return Err(Refusal::ValuesDiffer);
    }
    write.value = None;
    intent.precondition = Precondition::None;
    Ok(())
}
