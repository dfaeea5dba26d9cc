//! Tests requests that end early: by cancellation, or at their deadline.

use super::*;

#[test]
fn write_cancelled_after_apply_is_still_replicated() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.w = Some(3));
    fixture.cancel(put);
    assert!(fixture.reply_for(put).is_none(), "it may be on a disk already");
    for (to, id) in fixture.take_replicate_messages() {
        fixture.ack_durable(to, id);
    }
    assert_eq!(fixture.expect_written(put).durable_on.len(), 3);
}

#[test]
fn write_cancelled_before_apply_stores_nothing() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let put = fixture.put(&key, |write| write.retry = true);
    fixture.cancel(put);
    assert_eq!(fixture.error_code(put), "unavailable");
    fixture.advance_ms(6_000);
    assert!(fixture.take_replicate_messages().is_empty());
    assert!(fixture.stored_record(&key).is_none());
}

#[test]
fn read_without_responses_fails_at_deadline() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let get = fixture.get(&key, 3);
    fixture.advance_ms(4_900);
    assert!(fixture.reply_for(get).is_none());
    fixture.advance_ms(200);
    assert_eq!(fixture.error_code(get), "unavailable");
}
