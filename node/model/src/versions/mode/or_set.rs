//! Members of sets: an observed-remove set (OR-set) whose tags are the operation ids of the adds.
//!
//! An add is a blind put of the empty value. A remove that has seen one copy of a retried add removes all its
//! copies. An add must therefore not replace earlier adds freely: if another copy of it is removed, adds that
//! no remove has seen would be lost with it. They stay as siblings instead, and readers see one.
//!
//! An add replaces only those that it outlives, and that precede all its copies: earlier adds of its own
//! writer, and adds that have reached every replica. So a member exists until its last add expires.

use std::cmp::Reverse;

use bytes::Bytes;

use super::siblings::{apply_validated_write, check_sibling_limits};
use crate::versions::{
    dot::{Dot, OpId},
    dot_allocation::{ClientPutOrDelete, ClientWriteOutcome, DotAllocator},
    version_set::{Sibling, VersionSet},
    write_checks::{Rejection, WriteConstraints},
};

/// The most adds kept for a set member. Dropping a further one has a visible effect only if all of these
/// were also applied by a coordinator that lacked it, and are removed there.
const ADDS_PER_MEMBER_MAX: usize = 64;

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

    /// Returns a copy without the adds that `add` replaces, and without the first to expire beyond the limit.
    /// Returns `None` if there are none.
    #[must_use]
    pub(crate) fn without_old_adds(&self, add: &ClientPutOrDelete) -> Option<Self> {
        let op = add.op.hash();
        let is_replaced = |existing: &Sibling| {
            let precedes = existing.written_at_ms < add.op_id_clock_ms()
                || op.is_later_op_of_same_writer(existing.op.hash());
            precedes && existing.expiry_or_max_ms() <= add.expires_at_ms.unwrap_or(u64::MAX)
        };
        let adds = self.siblings.iter().filter(|(_, existing)| existing.is_set_membership_marker());
        let (mut replaced, mut kept): (Vec<_>, Vec<_>) =
            adds.partition(|(_, existing)| is_replaced(existing));
        if kept.len() >= ADDS_PER_MEMBER_MAX {
            kept.sort_by_key(|(_, existing)| {
                Reverse((existing.expiry_or_max_ms(), existing.sort_key_by_time_added()))
            });
            replaced.extend(&kept[ADDS_PER_MEMBER_MAX - 1..]);
        }
        self.without_versions(&replaced)
    }
}
