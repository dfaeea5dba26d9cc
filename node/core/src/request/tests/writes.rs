//! Writes: what counts after a ring change, failed reads before a write, full disks, and events.

use super::*;
use crate::runtime::{api::Surroundings, event::Event};

/// A write for three copies, of which another replica has confirmed one. Returns that replica too.
fn two_of_three() -> (Bench, NodeId) {
    let mut bench = Bench::new(3);
    bench.put("cart", |write| write.w = Some(3));
    let (from, id) = bench.copies()[0];
    bench.durable(from, id);
    (bench, from)
}

fn is_sent_to(bench: &mut Bench, replica: NodeId) -> bool {
    bench.copies().iter().any(|(to, _)| *to == replica)
}

#[test]
fn a_copy_counts_under_a_new_configuration_unless_its_directory_is_lost() {
    let (mut bench, holder) = two_of_three();
    bench.adopt(&bench.config().naming(&[], String::new()));
    assert!(!is_sent_to(&mut bench, holder));
    let (mut bench, holder) = two_of_three();
    bench.adopt(&bench.config().suspending(&[holder], String::new()));
    assert!(is_sent_to(&mut bench, holder));
}

#[test]
fn a_write_is_sent_again_only_if_its_own_slot_is_collected() {
    let (mut bench, _) = two_of_three();
    fence(&mut bench, "cart", 1);
    assert_eq!(bench.copies(), []);
    fence(&mut bench, "cart", 0);
    assert_eq!(bench.copies().len(), 1);
}

/// A write for three copies in a ring of four. Both other replicas are silent, and the only fallback
/// keeps a hint. Returns the fallback and its replica too.
fn hinted() -> (Bench, NodeId, NodeId) {
    let mut bench = Bench::new(4);
    bench.put(&bench.key(true), |write| {
        write.w = Some(3);
        write.timeout_ms = 20_000;
    });
    bench.pass(1_500);
    let (fallback, (id, owner)) = hints(&mut bench)[0];
    bench.durable(fallback, id);
    (bench, fallback, owner)
}

#[test]
fn a_fallback_whose_hint_counts_is_not_used_for_another_replica() {
    let (mut bench, ..) = hinted();
    bench.pass(5_000);
    assert_eq!(hints(&mut bench), []);
}

#[test]
fn a_fallback_that_becomes_a_replica_needs_a_copy_of_its_own() {
    let (mut bench, fallback, owner) = hinted();
    let stays = |number: &usize| [node(1), fallback, owner].contains(&node(*number));
    let members: Vec<usize> = (1..=4).filter(stays).collect();
    bench.adopt(&settled(&bench.config(), &members));
    assert!(is_sent_to(&mut bench, fallback));
}

#[test]
fn a_fallback_that_coordinates_counts_its_hint_under_a_new_configuration() {
    let mut bench = Bench::new(7);
    let cluster = &bench.node.shared.cluster;
    let key = bench.key_with(|address, owners| {
        cluster.fallbacks(address)[0] == node(1) && !owners.contains(&node(2))
    });
    stop_other_owners(&mut bench, &key);
    bench.hold_disk();
    bench.adopt(&bench.config().naming(&[], String::new()));
    let put = bench.put(&key, |write| write.w = Some(1));
    bench.release_disk();
    assert_eq!(bench.written(put).durable_on, ["n1"]);
}

/// A strict write that reads first, while both other replicas have a damaged record.
fn after_failed_read(change: fn(&mut WriteRequest)) -> (Bench, u64) {
    let mut bench = Bench::new(3);
    let put = bench.put("cart", |write| {
        (write.w, write.sloppy) = (Some(1), Some(false));
        change(write);
    });
    for (from, id) in fetches(&mut bench) {
        bench.answer(from, fetched(id, ReplicaState::Unreadable));
    }
    (bench, put)
}

#[test]
fn without_a_quorum_to_read_a_retry_goes_on_and_a_conditional_write_does_not() {
    let (bench, retry) = after_failed_read(|write| write.retry = true);
    bench.written(retry);
    let (bench, conditional) = after_failed_read(|write| write.condition = Condition::IfAbsent);
    assert_eq!(bench.code(conditional), "unavailable");
    assert!(bench.stored("cart").is_none());
}

#[test]
fn a_strict_write_names_the_full_disk_if_no_other_replica_is_up() {
    let mut bench = Bench::new(5);
    let key = bench.key(true);
    stop_other_owners(&mut bench, &key);
    bench.node.handle_surroundings(Surroundings {
        disk_low: true,
        ..Surroundings::default()
    });
    let put = bench.put(&key, |write| {
        (write.w, write.sloppy) = (Some(1), Some(false));
    });
    assert_eq!(bench.code(put), "overloaded");
}

#[test]
fn many_siblings_are_reported_at_each_multiple_of_the_warning_level() {
    let mut bench = Bench::new(1);
    bench.delete("cart", None);
    for _ in 0..60 {
        bench.put("cart", |write| write.w = Some(1));
    }
    let counts = bench.events.iter().filter_map(|event| match event {
        Event::ManySiblings { count, .. } => Some(*count),
        _ => None,
    });
    assert_eq!(counts.collect::<Vec<_>>(), [25, 50]);
}

#[test]
fn a_new_version_is_reported_with_its_own_stamp() {
    let mut bench = with_bucket("lww");
    for _ in 0..2 {
        bench.put("cart", |write| {
            (write.bucket, write.w) = ("lww".to_owned(), Some(1));
        });
    }
    let stamps = bench.events.iter().filter_map(|event| match event {
        Event::Minted { stamp, .. } => *stamp,
        _ => None,
    });
    let stamps: Vec<_> = stamps.collect();
    assert!(
        stamps[0] < stamps[1],
        "both were written in one millisecond"
    );
}
