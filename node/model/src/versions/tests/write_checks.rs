//! Tests the preconditions and limits that each mode checks before a write.

use quorate_wire::Limit;

use crate::versions::{
    ClientPutOrDelete, ClientWriteOutcome, DotAllocator, HlcTimestamp, Precondition, Rejection,
    VersionSet, WriteConstraints,
    fixtures::{apply_write, dot_allocator, put, write},
    mode::{lww, or_set, siblings},
};

type ApplyFn = fn(
    Option<&VersionSet>,
    &mut DotAllocator,
    ClientPutOrDelete,
    &WriteConstraints,
) -> Result<ClientWriteOutcome, Rejection>;

struct TestWrite {
    apply: ApplyFn,
    write: ClientPutOrDelete,
    checks: WriteConstraints,
}

fn test_write(id: u128, value: Option<&str>, disk_low: bool, siblings_max: usize) -> TestWrite {
    TestWrite {
        apply: siblings::put,
        write: write(id, value),
        checks: WriteConstraints {
            precondition: Precondition::None,
            disk_low,
            siblings_max,
            siblings_bytes_max: 10,
        },
    }
}

fn check(local: Option<&VersionSet>, intent: &TestWrite) -> Result<(), Rejection> {
    (intent.apply)(local, &mut dot_allocator(2), intent.write.clone(), &intent.checks).map(drop)
}

#[test]
fn low_disk_rejects_puts_but_allows_deletes() {
    let rejected = check(None, &test_write(1, Some("milk"), true, 100)).unwrap_err();
    assert_eq!(rejected, Rejection::Limit(Limit::DiskFull));
    check(None, &test_write(2, None, true, 100)).unwrap();
    check(None, &test_write(3, Some("milk"), false, 100)).unwrap();
}

#[test]
fn low_disk_accepts_retry_of_applied_write() {
    let done = put(None, &mut dot_allocator(1), 1, &[], Some("milk"));
    check(Some(&done), &test_write(1, Some("milk"), true, 1)).unwrap();
}

#[test]
fn lww_ignores_sibling_limit() {
    let one = put(None, &mut dot_allocator(1), 1, &[], Some("milk"));
    let mut second = test_write(2, Some("eggs"), false, 1);
    second.apply = lww::put;
    second.write.timestamp = Some(HlcTimestamp::from_unix_ms(1));
    check(Some(&one), &second).unwrap();
}

#[test]
fn sibling_limit_allows_only_replacing_writes() {
    let mut dot_allocator = dot_allocator(1);
    let one = put(None, &mut dot_allocator, 1, &[], Some("milk"));
    let two = put(Some(&one), &mut dot_allocator, 2, &[], Some("eggs"));
    let mut third = test_write(3, Some("tea"), false, 2);
    let rejected = check(Some(&two), &third).unwrap_err();
    assert_eq!(rejected, Rejection::TooManySiblings(2));
    third.write.context = one.context();
    check(Some(&two), &third).unwrap();
}

#[test]
fn sibling_bytes_limit_rejects_growth() {
    let mut dot_allocator = dot_allocator(1);
    let one = put(None, &mut dot_allocator, 1, &[], Some("milk"));
    let two = put(Some(&one), &mut dot_allocator, 2, &[], Some("eggs"));
    let too_large = |held, bytes| Err(Rejection::SiblingsTooLarge { held, bytes, bytes_max: 10 });
    let mut third = test_write(3, Some("tea"), false, 100);
    assert_eq!(check(Some(&two), &third), too_large(8, 3));
    check(Some(&one), &third).unwrap();
    third.write.context = one.context();
    check(Some(&two), &third).unwrap();
    let mut large = test_write(4, Some("chocolate"), false, 100);
    large.write.context = one.context();
    assert_eq!(check(Some(&two), &large), too_large(4, 9));
    large.write.context = two.context();
    check(Some(&two), &large).unwrap();
}

#[test]
fn set_adds_count_as_one_sibling() {
    let mut dot_allocator = dot_allocator(1);
    let one = put(None, &mut dot_allocator, 1, &[], Some(""));
    let two = put(Some(&one), &mut dot_allocator, 2, &[], Some(""));
    check(Some(&two), &test_write(3, Some("tea"), false, 2)).unwrap();
    let mut third = test_write(3, Some(""), false, 1);
    assert_eq!(check(Some(&two), &third), Err(Rejection::TooManySiblings(2)));
    third.apply = or_set::add;
    check(Some(&two), &third).unwrap();
}

#[test]
fn sibling_limit_counts_only_live_values() {
    let mut dot_allocator = dot_allocator(1);
    let mut expiring = write(1, Some("milk"));
    expiring.expires_at_ms = Some(expiring.now_ms);
    let one = apply_write(None, &mut dot_allocator, expiring);
    let two = put(Some(&one), &mut dot_allocator, 2, &[], None);
    check(Some(&two), &test_write(3, Some("tea"), false, 1)).unwrap();
    let three = put(Some(&two), &mut dot_allocator, 3, &[], Some("tea"));
    let rejected = check(Some(&three), &test_write(4, Some("eggs"), false, 1));
    assert_eq!(rejected, Err(Rejection::TooManySiblings(1)));
    check(Some(&three), &test_write(5, None, false, 1)).unwrap();
}

#[test]
fn renewal_is_rejected_if_siblings_differ() {
    let milk = put(None, &mut dot_allocator(1), 1, &[], Some("milk"));
    let renewal =
        TestWrite { apply: siblings::ttl_renewal::renew, ..test_write(3, None, false, 100) };
    for (other, outcome) in [("milk", Ok(())), ("eggs", Err(Rejection::ValuesDiffer))] {
        let both = put(Some(&milk), &mut dot_allocator(3), 2, &[], Some(other));
        assert_eq!(check(Some(&both), &renewal), outcome);
    }
}

#[test]
fn if_match_fails_if_value_expired_since_read() {
    let mut dot_allocator = dot_allocator(1);
    let mut expiring = write(1, Some("milk"));
    let end_ms = expiring.now_ms + 10;
    expiring.expires_at_ms = Some(end_ms);
    let alone = apply_write(None, &mut dot_allocator, expiring);
    let with_sibling = put(Some(&alone), &mut dot_allocator, 2, &[], Some("eggs"));
    for state in [&alone, &with_sibling] {
        for (read_ms, now_ms, outcome) in [
            (end_ms - 2, end_ms - 1, Ok(())),
            (end_ms - 1, end_ms, Err(Rejection::PreconditionFailed)),
            (end_ms, end_ms + 1, Ok(())),
            (end_ms - 1, 0, Err(Rejection::Limit(Limit::ClocksCompared))),
        ] {
            let mut next = test_write(3, Some("tea"), false, 100);
            next.checks.precondition = Precondition::Match;
            next.write.context = state.context_at_time(read_ms);
            next.write.now_ms = now_ms;
            let mut state = state.clone();
            assert_eq!(check(Some(&state), &next), outcome);
            state.expire(now_ms);
            assert_eq!(check(Some(&state), &next), outcome);
        }
    }
}

#[test]
fn update_keeps_latest_renewal_even_on_stale_replica() {
    let apply = |apply: ApplyFn, local: &VersionSet, read: &VersionSet, id: u8, end_ms| {
        let mut next = test_write(id.into(), Some("tea"), false, 100);
        next.write.context = read.context_at_time(next.write.now_ms);
        next.write.expires_at_ms = Some(end_ms);
        let result = apply(Some(local), &mut dot_allocator(id), next.write, &next.checks);
        let Ok(ClientWriteOutcome::NewVersion { version_set, .. }) = result else {
            panic!("{result:?}");
        };
        version_set
    };
    let [early, late] = [10, 20].map(|ms| write(1, None).now_ms + ms);
    let milk = put(None, &mut dot_allocator(1), 1, &[], Some("milk"));
    let once = apply(siblings::ttl_renewal::renew, &milk, &milk, 2, early);
    let twice = apply(siblings::ttl_renewal::renew, &once, &once, 3, late);
    for (local, read, copied) in [(&twice, &once, early), (&once, &twice, late)] {
        let updated = apply(siblings::ttl_renewal::put_keeping_expiry, local, read, 4, copied);
        assert_eq!(updated.expires_at_ms(), Some(late));
    }
}
