//! Members of sets: an observed-remove set (OR-set) whose tags are the operation ids of the adds.
//!
//! An add is a blind put of the empty value. A remove that has seen one copy of a retried add removes all its
//! copies. An add must therefore not replace earlier adds: if it is a retry that was already removed, adds
//! that no remove has seen would be lost with it. They stay as siblings instead, and readers see one.

use std::cmp::Reverse;

use bytes::Bytes;

use super::siblings::{apply_validated_write, check_sibling_limits};
use crate::versions::{
    dot::{Dot, OpId},
    dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator},
    version_set::{Sibling, VersionSet},
    write_checks::{Rejection, WriteConstraints},
};

/// The number of newest adds kept for each set member. Dropping an older add has a visible effect only if
/// removes cover all of these newer ones.
const ADDS_PER_MEMBER_MAX: usize = 8;

/// Applies an add to `local`, the merged state of its item.
pub fn add(
    local: Option<&VersionSet>,
    allocator: &mut DotAllocator,
    write: ClientPutOrDelete,
    checks: &WriteConstraints,
) -> Result<ClientWriteOutcome, Rejection> {
    // The number of adds is bounded separately, so they do not count towards the sibling limit.
    checks.check_with_growth_limit(local, &write, |local| {
        check_sibling_limits(local, &write, checks, 0)
    })?;
    let pruned = local.and_then(|local| local.without_old_adds(&write));
    Ok(apply_validated_write(pruned.as_ref().or(local), allocator, write, checks))
}

impl Sibling {
    /// True for the empty value without a type, which says that an item is a member of its set.
    pub(crate) fn is_set_membership_marker(&self) -> bool {
        self.value.as_ref().is_some_and(Bytes::is_empty) && self.content_type.is_none()
    }

    /// Orders adds by their first attempts, so that all coordinators agree on the oldest.
    fn sort_key_by_time_added(&self) -> (u64, OpId) {
        (self.op.first_sent_ms(self.written_at_ms), self.op)
    }
}

impl VersionSet {
    /// Returns the values visible at `now_ms`. Of a set member's adds, only the last to expire is included.
    pub fn visible_values(&self, now_ms: u64) -> impl Iterator<Item = (Dot, &Sibling)> + Clone {
        let live = self.live_values(now_ms);
        let members = live.clone().filter(|(_, sibling)| sibling.is_set_membership_marker());
        let last = members.max_by_key(|(_, sibling)| {
            (sibling.expiry_or_max_ms(), sibling.sort_key_by_time_added())
        });
        let last = last.map(|(dot, _)| dot);
        live.filter(move |(dot, sibling)| !sibling.is_set_membership_marker() || Some(*dot) == last)
    }

    /// Returns the versions to list in the response to the write `op`: its `new` version, tombstones and live
    /// values. Only one add of a set member is listed, preferably that of `op`.
    pub fn versions_for_write_response(
        &self,
        op: OpId,
        new: Option<Dot>,
        now_ms: u64,
    ) -> impl Iterator<Item = (Dot, &Sibling)> {
        let own = self.siblings().filter(|(_, sibling)| sibling.op == op);
        let member = own
            .chain(self.visible_values(now_ms))
            .find(|(_, sibling)| sibling.is_set_membership_marker());
        let member = member.map(|(dot, _)| dot);
        self.siblings().filter(move |(dot, sibling)| {
            if sibling.is_set_membership_marker() {
                return Some(*dot) == member;
            }
            Some(*dot) == new || sibling.value.is_none() || sibling.is_live_value(now_ms)
        })
    }

    /// Returns a copy without the adds that `add` replaces: the oldest beyond the limit, and earlier ones
    /// that would outlive it. Returns `None` if there are none.
    #[must_use]
    pub(crate) fn without_old_adds(&self, add: &ClientPutOrDelete) -> Option<Self> {
        let mut adds: Vec<_> = self
            .siblings
            .iter()
            .filter(|(_, existing)| existing.is_set_membership_marker())
            .collect();
        adds.sort_by_key(|(_, existing)| Reverse(existing.sort_key_by_time_added()));
        let mut replaced = adds.split_off(adds.len().min(ADDS_PER_MEMBER_MAX - 1));
        // The latest add sets the member's TTL.
        replaced.extend(adds.into_iter().filter(|(_, existing)| {
            let is_earlier = existing.sort_key_by_time_added()
                < (add.op.first_sent_ms(add.written_at_ms), add.op);
            is_earlier
                && add.expires_at_ms.is_some_and(|end_ms| end_ms < existing.expiry_or_max_ms())
        }));
        self.without_versions(&replaced)
    }
}
