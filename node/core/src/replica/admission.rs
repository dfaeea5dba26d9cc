//! Decides whether a coordinator may create a version for a write, given the merged state of the key.
//!
//! Checks preconditions, the limits on siblings, and free disk space. An operation that was already
//! applied always passes, because its answer is the version it wrote. This module does not merge,
//! and knows nothing of replicas or quorums.

use bytes::Bytes;

use quorate_wire::Limit;

use super::job::{Effect, Intent, Precondition, Refusal};
use crate::model::versions::VersionSet;

pub(super) fn check(local: Option<&VersionSet>, intent: &Intent) -> Result<(), Refusal> {
    if local.is_some_and(|local| local.knows(intent.write.op).is_some()) {
        return Ok(());
    }
    // A delete is accepted on a full disk, because it frees space later.
    if intent.disk_low && intent.write.value.is_some() {
        return Err(Refusal::Limit(Limit::DiskFull));
    }
    let Some(local) = local else {
        return match intent.precondition {
            Precondition::Match => Err(Refusal::PreconditionFailed),
            Precondition::None | Precondition::Absent => Ok(()),
        };
    };
    // A write with a last-write-wins timestamp replaces the only version, so it creates no sibling.
    if intent.write.stamp.is_none()
        && local.counter().is_none()
        && let Some(value) = &intent.write.value
    {
        check_siblings(local, intent, value.len())?;
    }
    let clock = &intent.write.context.clock;
    let live = local.live_values(intent.write.now_ms).next().is_some();
    let holds = match intent.precondition {
        Precondition::None => true,
        Precondition::Match => local.siblings().all(|(dot, _)| clock.covers(dot)),
        Precondition::Absent => !live,
    };
    if holds {
        Ok(())
    } else if intent.write.may_be_forgotten(local) {
        // Its own first attempt may be why the condition fails.
        Err(Refusal::TooOld)
    } else {
        Err(Refusal::PreconditionFailed)
    }
}

/// Refuses a value that would create too many siblings, or too large ones. Only live versions
/// count. A write that replaces at least as much as it adds always passes.
fn check_siblings(local: &VersionSet, intent: &Intent, bytes: usize) -> Result<(), Refusal> {
    let clock = &intent.write.context.clock;
    let mut count = 0;
    let mut held = 0;
    let mut replaced = 0;
    let mut replaced_bytes = 0;
    // Adds limit their own number, and a member is one value to others. Only blind puts of the empty value
    // could pile up.
    let mut members_counted = match (intent.effect, bytes) {
        (Effect::Member, _) => 0..0,
        (_, 0) => 0..usize::MAX,
        _ => 0..1,
    };
    for (dot, sibling) in local.live_values(intent.write.now_ms) {
        if sibling.is_member() && !clock.covers(dot) && members_counted.next().is_none() {
            continue;
        }
        let size = sibling.value.as_ref().map_or(0, Bytes::len);
        count += 1;
        held += size;
        if clock.covers(dot) {
            replaced += 1;
            replaced_bytes += size;
        }
    }
    if count >= intent.siblings_max && replaced == 0 {
        return Err(Refusal::TooManySiblings(count));
    }
    let left = held - replaced_bytes;
    if replaced < count && left + bytes > intent.siblings_bytes_max && bytes > replaced_bytes {
        return Err(Refusal::SiblingsTooLarge {
            held: left,
            bytes,
            bytes_max: intent.siblings_bytes_max,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::gc_epoch::GcEpoch;
    use crate::model::versions::{
        Stamp,
        tests::sample::{coordinated, minter, put, write},
    };

    fn intent(id: u128, value: Option<&str>, disk_low: bool, siblings_max: usize) -> Intent {
        Intent {
            effect: Effect::Version,
            write: write(id, value),
            base: None,
            gc_epoch: GcEpoch::ZERO,
            siblings_max,
            siblings_bytes_max: 10,

            disk_low,
            precondition: Precondition::None,
        }
    }

    #[test]
    fn with_little_space_new_data_is_refused_and_a_delete_is_not() {
        let refused = check(None, &intent(1, Some("milk"), true, 100)).unwrap_err();
        assert_eq!(refused, Refusal::Limit(Limit::DiskFull));
        check(None, &intent(2, None, true, 100)).unwrap();
        check(None, &intent(3, Some("milk"), false, 100)).unwrap();
    }

    #[test]
    fn a_write_done_already_is_answered_however_little_space_there_is() {
        let done = put(None, &mut minter(1), 1, &[], Some("milk"));
        check(Some(&done), &intent(1, Some("milk"), true, 1)).unwrap();
    }

    #[test]
    fn where_the_last_write_wins_one_version_is_not_too_many() {
        let one = put(None, &mut minter(1), 1, &[], Some("milk"));
        let mut second = intent(2, Some("eggs"), false, 1);
        second.write.stamp = Some(Stamp::at_ms(1));
        check(Some(&one), &second).unwrap();
    }

    #[test]
    fn beyond_the_limit_of_siblings_only_a_write_that_has_seen_one_is_let_in() {
        let mut minter = minter(1);
        let one = put(None, &mut minter, 1, &[], Some("milk"));
        let two = put(Some(&one), &mut minter, 2, &[], Some("eggs"));
        let mut third = intent(3, Some("tea"), false, 2);
        let refused = check(Some(&two), &third).unwrap_err();
        assert_eq!(refused, Refusal::TooManySiblings(2));
        third.write.context = one.context();
        check(Some(&two), &third).unwrap();
    }

    #[test]
    fn beyond_the_limit_of_bytes_only_a_write_that_replaces_as_many_is_let_in() {
        let mut minter = minter(1);
        let one = put(None, &mut minter, 1, &[], Some("milk"));
        let two = put(Some(&one), &mut minter, 2, &[], Some("eggs"));
        let too_large = |held, bytes| {
            Err(Refusal::SiblingsTooLarge {
                held,
                bytes,
                bytes_max: 10,
            })
        };
        let mut third = intent(3, Some("tea"), false, 100);
        assert_eq!(check(Some(&two), &third), too_large(8, 3));
        check(Some(&one), &third).unwrap();
        third.write.context = one.context();
        check(Some(&two), &third).unwrap();
        let mut large = intent(4, Some("chocolate"), false, 100);
        large.write.context = one.context();
        assert_eq!(check(Some(&two), &large), too_large(4, 9));
        large.write.context = two.context();
        check(Some(&two), &large).unwrap();
    }

    #[test]
    fn the_adds_of_a_member_are_one_sibling_and_never_refuse_another() {
        let mut minter = minter(1);
        let one = put(None, &mut minter, 1, &[], Some(""));
        let two = put(Some(&one), &mut minter, 2, &[], Some(""));
        check(Some(&two), &intent(3, Some("tea"), false, 2)).unwrap();
        let mut third = intent(3, Some(""), false, 1);
        assert_eq!(check(Some(&two), &third), Err(Refusal::TooManySiblings(2)));
        third.effect = Effect::Member;
        check(Some(&two), &third).unwrap();
    }

    #[test]
    fn only_live_versions_count_as_siblings() {
        let mut minter = minter(1);
        let mut expiring = write(1, Some("milk"));
        expiring.expires_at_ms = Some(expiring.now_ms);
        let one = coordinated(None, &mut minter, expiring);
        let two = put(Some(&one), &mut minter, 2, &[], None);
        check(Some(&two), &intent(3, Some("tea"), false, 1)).unwrap();
        let three = put(Some(&two), &mut minter, 3, &[], Some("tea"));
        let refused = check(Some(&three), &intent(4, Some("eggs"), false, 1));
        assert_eq!(refused, Err(Refusal::TooManySiblings(1)));
        check(Some(&three), &intent(5, None, false, 1)).unwrap();
    }
}
