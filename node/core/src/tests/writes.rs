//! Writes: what counts after a ring change, failed reads before a write, full disks, and events.

use quorate_runtime::{
    effect::{node_io::HostStatus, observability_event::Event},
    message::WriteAck,
};
use quorate_wire::Limit;

use super::*;

/// Starts a write with W = 3, which one other replica acknowledges. Returns the node and that replica.
fn put_with_two_of_three_acks() -> (Fixture, MemberId) {
    let mut fixture = Fixture::new(3);
    fixture.put("cart", |write| write.w = Some(3));
    let (from, id) = fixture.take_replicate_messages()[0];
    fixture.ack_durable(from, id);
    (fixture, from)
}

fn is_sent_to(fixture: &mut Fixture, replica: MemberId) -> bool {
    fixture.take_replicate_messages().iter().any(|(to, _)| *to == replica)
}

#[test]
fn ack_still_counts_after_config_change_unless_replica_is_being_rebuilt() {
    let (mut fixture, holder) = put_with_two_of_three_acks();
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[], String::new()));
    assert!(!is_sent_to(&mut fixture, holder));
    let (mut fixture, holder) = put_with_two_of_three_acks();
    fixture.adopt_config(&fixture.config().with_suspended_members(&[holder], String::new()));
    assert!(is_sent_to(&mut fixture, holder));
}

#[test]
fn write_is_resent_only_after_gc_in_its_key_range() {
    let (mut fixture, _) = put_with_two_of_three_acks();
    raise_gc_epoch(&mut fixture, "cart", 1);
    assert_eq!(fixture.take_replicate_messages(), []);
    raise_gc_epoch(&mut fixture, "cart", 0);
    assert_eq!(fixture.take_replicate_messages().len(), 1);
}

/// Starts a write with W = 3 in a ring of four. Both other replicas are unresponsive, and the only
/// fallback stores a hint. Returns the node, the fallback, and the owner that the hint is for.
fn put_with_hint() -> (Fixture, MemberId, MemberId) {
    let mut fixture = Fixture::new(4);
    fixture.put(&fixture.find_owned_or_unowned_key(true), |write| {
        write.w = Some(3);
        write.timeout_ms = 20_000;
    });
    fixture.advance_ms(1_500);
    let (fallback, (id, owner)) = take_hints(&mut fixture)[0];
    fixture.ack_durable(fallback, id);
    (fixture, fallback, owner)
}

#[test]
fn rejecting_replica_gets_fallback_unless_overloaded() {
    for (limit, fallbacks) in [(Limit::Unregistered, 1), (Limit::KeyQueue, 0)] {
        let mut fixture = Fixture::new(4);
        fixture.put(&fixture.find_owned_or_unowned_key(true), |write| {
            write.w = Some(3);
        });
        for _ in 0..100 {
            for (from, id) in fixture.take_replicate_messages() {
                let verdict = WriteAck::Overloaded(limit);
                fixture.receive_from(from, Message::Replicated { id, verdict });
            }
            fixture.advance_ms(10);
        }
        assert_eq!(take_hints(&mut fixture).len().min(1), fallbacks, "{limit}");
    }
}

#[test]
fn error_says_why_fallback_rejected_hint() {
    let mut fixture = Fixture::new(4);
    let write = fixture.put(&fixture.find_owned_or_unowned_key(true), |_| {});
    fixture.advance_ms(1_500);
    let (fallback, (id, _)) = take_hints(&mut fixture)[0];
    let verdict = WriteAck::Overloaded(Limit::HintBytes);
    fixture.receive_from(fallback, Message::Replicated { id, verdict });
    fixture.advance_ms(5_000);
    let Some(Response::Error(error)) = fixture.reply_for(write) else {
        panic!("only the coordinator has stored the write");
    };
    let name = fixture.node.shared.cluster.member_name(fallback);
    let reason = format!("{name}: hint_bytes");
    assert!(error.message.contains(&reason), "{}", error.message);
}

#[test]
fn fallback_that_counts_towards_w_gets_no_second_hint() {
    let (mut fixture, ..) = put_with_hint();
    fixture.advance_ms(5_000);
    assert_eq!(take_hints(&mut fixture), []);
}

#[test]
fn fallback_promoted_to_replica_is_sent_record() {
    let (mut fixture, fallback, owner) = put_with_hint();
    let stays = |number: &usize| [member_id(1), fallback, owner].contains(&member_id(*number));
    let members: Vec<usize> = (1..=4).filter(stays).collect();
    fixture.adopt_config(&stable_config(&fixture.config(), &members));
    assert!(is_sent_to(&mut fixture, fallback));
}

/// Returns a key whose first fallback is the node, and stops its owners.
fn key_for_coordinating_fallback(fixture: &mut Fixture) -> String {
    let cluster = &fixture.node.shared.cluster;
    let key = fixture.find_key(|record_key, owners| {
        cluster.fallbacks_in_owner_site(record_key, member_id(1))[0] == member_id(1)
            && !owners.contains(&member_id(2))
    });
    stop_other_owners(fixture, &key);
    key
}

#[test]
fn coordinating_fallback_counts_own_hint_after_config_change() {
    let mut fixture = Fixture::new(7);
    let key = key_for_coordinating_fallback(&mut fixture);
    fixture.hold_disk_completions();
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[], String::new()));
    let put = fixture.put(&key, |write| write.w = Some(1));
    fixture.release_disk_completions();
    assert_eq!(fixture.expect_written(put).durable_on, ["n1"]);
}

#[test]
fn coordinating_fallback_resends_its_second_hint_after_config_change() {
    let mut fixture = Fixture::new(7);
    let key = key_for_coordinating_fallback(&mut fixture);
    let owners = fixture.node.shared.cluster.owners(&fixture.record_key(&key));
    let put = fixture.put(&key, |write| write.w = Some(2));
    let (_, id) = fixture.take_replicate_messages()[0];
    fixture.ack_durable(owners[0], id);
    fixture.hold_disk_completions();
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[], String::new()));
    fixture.events.clear();
    fixture.advance_ms(3_000);
    let me = member_id(1);
    let is_own_hint =
        |event: &Event| matches!(event, Event::FallbackUsed { fallback, .. } if *fallback == me);
    assert!(fixture.events.iter().any(is_own_hint), "the other fallbacks are silent");
    assert!(fixture.reply_for(put).is_none(), "the second hint is not durable yet");
    fixture.release_disk_completions();
    assert_eq!(fixture.expect_written(put).hinted, 1);
}

#[test]
fn coordinating_fallback_with_full_disk_is_replaced_again_after_config_change() {
    let mut fixture = Fixture::new(7);
    let key = key_for_coordinating_fallback(&mut fixture);
    fixture.is_disk_full = true;
    fixture.put(&key, |write| write.w = Some(3));
    assert_eq!(take_hints(&mut fixture).len(), 3);
    fixture.is_disk_full = false;
    fixture.adopt_config(&fixture.config().with_data_dir_ids(&[], String::new()));
    assert_eq!(take_hints(&mut fixture).len(), 3);
}

/// Starts a strict-quorum write that must read the key first, while both other replicas report a
/// corrupt record.
fn after_failed_read(change: fn(&mut WriteRequest)) -> (Fixture, u64) {
    let mut fixture = Fixture::new(3);
    let key = fixture.keys_coordinated_here().next().unwrap();
    let put = fixture.put(&key, |write| {
        write.w = Some(1);
        write.sloppy = Some(false);
        change(write);
    });
    for (from, id) in take_fetches(&mut fixture) {
        fixture.receive_from(from, fetch_reply(id, ReplicaKeyState::Unreadable));
    }
    (fixture, put)
}

#[test]
fn failed_read_before_write_fails_conditional_put_but_not_retried_put() {
    let (fixture, retry) = after_failed_read(|write| write.retry = true);
    fixture.expect_written(retry);
    let (fixture, conditional) = after_failed_read(|write| write.condition = Condition::IfAbsent);
    assert_eq!(fixture.error_code(conditional), "unavailable");
    assert!(fixture.table_contents(Table::Objects).is_empty());
}

#[test]
fn strict_write_on_full_disk_is_overloaded_if_peers_are_down() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(true);
    stop_other_owners(&mut fixture, &key);
    fixture.node.update_host_status(HostStatus { disk_low: true, ..HostStatus::default() });
    let put = fixture.put(&key, |write| {
        write.w = Some(1);
        write.sloppy = Some(false);
    });
    assert_eq!(fixture.error_code(put), "overloaded");
}

#[test]
fn sibling_warning_fires_at_multiples_of_threshold() {
    let mut fixture = Fixture::new(1);
    fixture.delete("cart", None);
    for _ in 0..60 {
        fixture.put("cart", |write| write.w = Some(1));
    }
    let counts = fixture.events.iter().filter_map(|event| match event {
        Event::ManySiblings { count, .. } => Some(*count),
        _ => None,
    });
    assert_eq!(counts.collect::<Vec<_>>(), [25, 50]);
}

#[test]
fn new_version_events_have_distinct_timestamps() {
    let mut fixture = with_bucket("lww");
    for _ in 0..2 {
        fixture.put("cart", |write| {
            write.bucket = "lww".to_owned();
            write.w = Some(1);
        });
    }
    let timestamps = fixture.events.iter().filter_map(|event| match event {
        Event::DotAllocated { timestamp, .. } => *timestamp,
        _ => None,
    });
    let timestamps: Vec<_> = timestamps.collect();
    assert!(timestamps[0] < timestamps[1], "both were written in one millisecond");
}

/// Another coordinator may have applied the write meanwhile, and a later write may have replaced it.
#[test]
fn lww_write_keeps_timestamp_after_slow_pre_read() {
    let mut fixture = with_bucket("lww");
    let slow = fixture.put("cart", |write| {
        write.bucket = "lww".to_owned();
        write.sloppy = Some(false);
    });
    fixture.advance_ms(1_100);
    let later = Bytes::from_static(b"later");
    fixture.put("cart", |write| {
        write.bucket = "lww".to_owned();
        write.w = Some(1);
        write.value = Some(later.clone());
    });
    for _ in 0..5 {
        for (from, id) in take_fetches(&mut fixture) {
            fixture.receive_from(from, fetch_reply(id, ReplicaKeyState::Absent));
        }
        for (from, id) in fixture.take_replicate_messages() {
            fixture.ack_durable(from, id);
        }
    }
    assert_eq!(fixture.expect_written(slow).siblings[0].value, Some(later));
}

/// Starts 50 puts of one key on a single node, whose disk completes nothing. Returns the node and the puts.
fn hot_key(key_queue_max: usize) -> (Fixture, Vec<u64>) {
    let mut fixture = Fixture::new(1);
    let limits = &mut fixture.node.shared.cluster.limits;
    limits.key_writes_max = 4;
    limits.key_queue_max = key_queue_max;
    fixture.hold_disk_completions();
    let puts = (0..50).map(|_| fixture.put("cart", |_| ())).collect();
    (fixture, puts)
}

#[test]
fn hot_key_puts_share_disk_write_and_do_not_block_reads() {
    let (mut fixture, puts) = hot_key(100);
    let get = fixture.get("cart", 1);
    assert_eq!(fixture.expect_get_reply(get).siblings.len(), 0);
    fixture.cancel(puts[49]);
    assert_eq!(fixture.error_code(puts[49]), "unavailable");
    for _ in 0..4 {
        fixture.release_one_completion();
    }
    assert!(fixture.reply_for(puts[4]).is_none());
    fixture.release_one_completion();
    for put in &puts[..49] {
        fixture.expect_written(*put);
    }
    let get = fixture.get("cart", 1);
    assert_eq!(fixture.expect_get_reply(get).siblings.len(), 49);
}

#[test]
fn tiny_writes_to_large_record_take_turns() {
    let mut fixture = Fixture::new(1);
    let large = fixture.put("cart", |write| write.value = Some(vec![0; 1 << 20].into()));
    fixture.expect_written(large);
    fixture.hold_disk_completions();
    let puts: Vec<_> = (0..70).map(|_| fixture.put("cart", |_| ())).collect();
    let mut written = Vec::new();
    while written.last() != Some(&puts.len()) {
        fixture.release_one_completion();
        written.push(puts.iter().filter(|put| fixture.reply_for(**put).is_some()).count());
    }
    // The first 32 have a disk write each. The others are combined, but not all at once.
    assert!((34..40).contains(&written.len()), "{written:?}");
    for put in puts {
        fixture.expect_written(put);
    }
}

#[test]
fn full_queue_of_large_record_shares_one_write() {
    let mut fixture = Fixture::new(1);
    fixture.node.shared.cluster.limits.key_queue_max = 10;
    let large = fixture.put("cart", |write| write.value = Some(vec![0; 1 << 20].into()));
    fixture.expect_written(large);
    fixture.hold_disk_completions();
    for _ in 0..70 {
        fixture.put("cart", |_| ());
    }
    let writes = fixture.drop_held_completions();
    assert!((33..40).contains(&writes), "{writes}");
}

#[test]
fn hot_key_with_full_queue_rejects_no_put() {
    let (mut fixture, puts) = hot_key(10);
    fixture.release_disk_completions();
    for put in puts {
        fixture.expect_written(put);
    }
}
