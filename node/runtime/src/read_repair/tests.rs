//! Tests read repair: how stale replicas are brought up to date.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use std::sync::Arc;

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        RecordKey,
        format::{self, Record},
        gc_epochs::slot_of_token,
    },
    versions::{
        VersionSet,
        fixtures::{dot_allocator, put},
    },
};
use quorate_wire::Limit;

use super::MergedRecordForRepair;
use crate::{
    context::SharedState,
    effect::internal_message::{LocalWorkResult, RepairOutcome},
    fixtures::{member_id, record_key, sent_messages, shared_state, stable_config},
    message::{Message, RpcId, WriteAck},
    replica::OpHandle,
};

/// Returns a key's state with one version, which the replica with the number `by` has coordinated.
fn version(by: u8) -> VersionSet {
    put(None, &mut dot_allocator(by), u128::from(by), &[], Some("value"))
}

/// Starts a read repair that sends `version_set` to node `n2`, for the waiting read `waiter`.
fn repair(shared: &mut SharedState, version_set: &VersionSet, waiter: u64) -> RecordKey {
    let record_key = record_key(&shared.cluster, "cart");
    let record = Record::from_version_set(version_set.clone());
    let bytes = format::encode(&record_key, &record);
    let record = MergedRecordForRepair {
        record_key: &record_key,
        merged: version_set,
        bytes: &bytes,
        gc_epoch: GcEpoch::ZERO,
    };
    let waiter = Some(OpHandle(waiter));
    let rpc_timeout = shared.cx().rpc_timeout(member_id(2));
    let cluster = &shared.cluster;
    let out = &mut shared.out;
    shared.repairs.start_replica_repair(cluster, out, member_id(2), record, waiter, rpc_timeout);
    record_key
}

/// Takes the read repairs that were sent: each message's id, and how many versions it carries.
fn sent_repairs(shared: &mut SharedState) -> Vec<(RpcId, usize)> {
    let sent = sent_messages(&mut shared.out).into_iter();
    let repairs = sent.filter_map(|(to, message)| match message {
        Message::Replicate { id, key, record, .. } => {
            assert_eq!(to, member_id(2));
            let record = format::decode(&key, &record).expect("it is intact");
            Some((id, record.version_set.siblings().len()))
        }
        _ => None,
    });
    repairs.collect()
}

/// Returns the reads that were notified, each with whether its repair has succeeded.
fn notified_readers(shared: &mut SharedState) -> Vec<(u64, bool)> {
    let notices = std::iter::from_fn(|| shared.out.poll_local_work_result());
    let notified = notices.map(|(op, notice)| match notice {
        LocalWorkResult::Repaired(RepairOutcome { rejection, .. }) => (op.0, rejection.is_none()),
        other => panic!("no repair: {other:?}"),
    });
    notified.collect()
}

/// Delivers `n2`'s verdict on a repair. False if `id` belongs to no repair in progress.
fn respond(shared: &mut SharedState, id: RpcId, verdict: &WriteAck) -> bool {
    let SharedState { repairs, out, .. } = shared;
    repairs.on_repair_ack(out, member_id(2), id, verdict)
}

fn advance_timeouts(shared: &mut SharedState, timeouts: u32) {
    let rpc_timeout = shared.cx().rpc_timeout(member_id(2));
    shared.cluster.now.mono = shared.cluster.now.mono + rpc_timeout * timeouts;
}

#[test]
fn identical_read_repairs_share_one_message() {
    let mut shared = shared_state(3);
    for reader in 1..=3 {
        repair(&mut shared, &version(8), reader);
    }
    let sent = sent_repairs(&mut shared);
    assert_eq!(sent.len(), 1);
    assert!(respond(&mut shared, sent[0].0, &WriteAck::Durable));
    assert_eq!(notified_readers(&mut shared), [(1, true), (2, true), (3, true)]);
}

#[test]
fn replaced_read_repair_still_counts_for_its_reader() {
    let mut shared = shared_state(3);
    repair(&mut shared, &version(8), 1);
    repair(&mut shared, &version(9), 2);
    let sent = sent_repairs(&mut shared);
    assert!(respond(&mut shared, sent[0].0, &WriteAck::Durable));
    assert_eq!(notified_readers(&mut shared), [(1, true)], "the second version may be missing");
    assert!(respond(&mut shared, sent[1].0, &WriteAck::Durable));
    assert_eq!(notified_readers(&mut shared), [(2, true)]);
}

#[test]
fn read_repair_counts_although_its_duplicate_was_rejected() {
    let mut shared = shared_state(3);
    repair(&mut shared, &version(8), 1);
    let id = sent_repairs(&mut shared)[0].0;
    respond(&mut shared, id, &WriteAck::Overloaded(Limit::DiskFull));
    respond(&mut shared, id, &WriteAck::Durable);
    assert_eq!(notified_readers(&mut shared), [(1, false), (1, true)]);
}

#[test]
fn restarted_read_is_not_notified_of_earlier_repair() {
    let mut shared = shared_state(3);
    repair(&mut shared, &version(8), 1);
    repair(&mut shared, &version(8), 2);
    let sent = sent_repairs(&mut shared);
    shared.repairs.remove_waiter(OpHandle(1));
    assert!(respond(&mut shared, sent[0].0, &WriteAck::Durable));
    assert_eq!(notified_readers(&mut shared), [(2, true)]);
}

#[test]
fn lost_read_repair_is_resent_for_next_reader() {
    let mut shared = shared_state(3);
    repair(&mut shared, &version(8), 1);
    let first = sent_repairs(&mut shared);
    advance_timeouts(&mut shared, 1);
    repair(&mut shared, &version(8), 2);
    assert_eq!(sent_repairs(&mut shared), first, "it is the same message");
}

#[test]
fn read_repair_without_response_expires() {
    let mut shared = shared_state(3);
    repair(&mut shared, &version(8), 1);
    for (timeouts, expected) in [(7, &[][..]), (1, &[(1, false)])] {
        advance_timeouts(&mut shared, timeouts);
        let now = shared.cluster.now.mono;
        let SharedState { repairs, out, .. } = &mut shared;
        repairs.fail_timed_out_repairs(out, now);
        assert_eq!(notified_readers(&mut shared), expected);
    }
}

#[test]
fn rejected_read_repair_reports_failure() {
    let mut shared = shared_state(3);
    repair(&mut shared, &version(8), 1);
    let sent = sent_repairs(&mut shared);
    let rejected = WriteAck::Overloaded(Limit::DiskFull);
    assert!(respond(&mut shared, sent[0].0, &rejected));
    assert_eq!(notified_readers(&mut shared), [(1, false)]);
}

#[test]
fn read_repair_is_not_resent_to_former_owner() {
    let mut shared = shared_state(3);
    repair(&mut shared, &version(8), 1);
    let sent = sent_repairs(&mut shared);
    let without = stable_config(&shared.cluster.config, &[1, 3]);
    shared.cluster.adopt_config(&Arc::new(without));
    advance_timeouts(&mut shared, 1);
    let rpc_timeout = shared.cx().rpc_timeout(member_id(2));
    let known = shared.repairs.resend(
        &shared.cluster,
        &mut shared.out,
        member_id(2),
        sent[0].0,
        rpc_timeout,
    );
    assert!(known);
    assert_eq!(sent_repairs(&mut shared), [], "nothing would move it to an owner");
    assert_eq!(notified_readers(&mut shared), [(1, false)]);
}

#[test]
fn read_repair_stops_after_tombstone_gc() {
    let mut shared = shared_state(3);
    let record_key = repair(&mut shared, &version(8), 1);
    let old = sent_repairs(&mut shared);
    shared.repairs.cancel_in_gc_slot(slot_of_token(record_key.token));
    shared.repairs.remove_waiter(OpHandle(1));
    repair(&mut shared, &version(8), 2);
    let new = sent_repairs(&mut shared);
    assert_ne!(new[0].0, old[0].0, "its reader has read it again");
    assert!(!respond(&mut shared, old[0].0, &WriteAck::Durable));
}

#[test]
fn read_repair_fails_beyond_concurrency_limit() {
    let mut shared = shared_state(3);
    shared.cluster.limits.repairs_max = 0;
    repair(&mut shared, &version(8), 1);
    assert_eq!(sent_repairs(&mut shared), []);
    assert_eq!(notified_readers(&mut shared), [(1, false)]);
}

#[test]
fn unmergeable_read_repairs_notify_every_reader() {
    let mut shared = shared_state(3);
    let one = put(None, &mut dot_allocator(8), 8, &[], Some("one"));
    let mut dot_allocator = dot_allocator(8);
    let other = put(None, &mut dot_allocator, 8, &[], Some("other"));
    let other = put(Some(&other), &mut dot_allocator, 9, &[], Some("more"));
    for (reader, version_set) in [(1, &one), (2, &other)] {
        repair(&mut shared, version_set, reader);
    }
    for (from, message) in sent_messages(&mut shared.out) {
        if let Message::Replicate { id, .. } = message {
            let SharedState { repairs, out, .. } = &mut shared;
            repairs.on_repair_ack(out, from, id, &WriteAck::Durable);
        }
    }
    assert_eq!(std::iter::from_fn(|| shared.out.poll_local_work_result()).count(), 2);
}
