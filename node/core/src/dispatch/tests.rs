//! Tests which requests a node admits, and which operation it starts for them.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use std::time::Duration;

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch, storage::gc_epochs::slot_of_token, versions::OP_ID_RETENTION_MS,
};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    effect::node_io::HostStatus,
    fixtures::{member_id, record_key},
    message::{
        ForwardRequest, Message, Principal, Role, RpcId,
        fetch_record::Fetch,
        gc::GcMessage,
        maintenance::{Drain, MaintenanceMessage},
        ring_change::RingMessage,
        watermark::WatermarkMessage,
    },
};
use quorate_wire::{
    BucketChange, GetRequest, Limit, MaintenanceRequest, Request, Response, RingRequest,
    WriteRequest, bulk_load::BulkLoadChange,
};

use crate::node::fixture::Fixture;

/// Counts the `Fetch` messages that the node has sent to find out whether a write was applied.
fn fetch_count(fixture: &mut Fixture) -> usize {
    let fetches = fixture.take_sent_messages(|message| match message {
        Message::Fetch { request: Fetch { digest_threshold, .. }, .. }
            if *digest_threshold != Some(0) =>
        {
            Some(())
        }
        _ => None,
    });
    fetches.len()
}

fn forward_count(fixture: &mut Fixture) -> usize {
    let forwards =
        fixture.take_sent_messages(|message| matches!(message, Message::Forward(_)).then_some(()));
    forwards.len()
}

/// Delivers a put as if another node had forwarded it. `gc_epoch` is that node's GC epoch.
fn forward_to_replica(fixture: &mut Fixture, key: &str, gc_epoch: GcEpoch) {
    let write = WriteRequest {
        bucket: "default".to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Some(Bytes::from_static(b"value")),
        op_id: Bytes::copy_from_slice(&[7; 16]),
        ..WriteRequest::default()
    };
    let principal = Principal::for_internal_request("test", Role::Write);
    let bucket = fixture.node.shared.cluster.catalogue.find(&write.bucket).unwrap().id;
    fixture.receive(
        2,
        Message::Forward(Box::new(ForwardRequest {
            bucket,
            id: RpcId(9),
            principal,
            time_left: Duration::from_secs(5),
            write,
            is_fallback: false,
            gc_epoch,
            trace: None,
        })),
    );
}

/// Counts the node's `StaleEpoch` rejections, sent to peers that missed a ring change or a tombstone GC.
fn stale_epoch_count(fixture: &mut Fixture) -> usize {
    let stale = fixture.take_sent_messages(|message| match message {
        Message::Ring { message: RingMessage::StaleEpoch(_), .. } => Some(()),
        _ => None,
    });
    stale.len()
}

#[test]
fn request_without_required_role_is_denied() {
    let mut fixture = Fixture::new(3);
    let write = Request::Put(WriteRequest::default());
    let commit = RingRequest::Commit { digest: String::new(), force: None }.with_timeout(0);
    let drop = BucketChange::Drop.for_bucket("b").with_timeout(0);
    // Quarantined records may hold deleted data, so the right to read is not enough to list them.
    let salvage =
        MaintenanceRequest::Quarantine { node: "n1".to_owned(), after: None }.with_timeout(0);
    for (role, request) in [
        (Role::Read, write),
        (
            Role::Write,
            Request::Put(WriteRequest {
                bucket: "default@1".to_owned(),
                ..WriteRequest::default()
            }),
        ),
        (Role::Write, commit),
        (Role::Write, drop),
        (Role::Write, salvage),
    ] {
        let request = fixture.request_as(role, request);
        assert_eq!(fixture.error_code(request), "denied");
    }
    let get = GetRequest::default();
    let get = fixture.request_as(Role::Read, Request::Get(get));
    assert_eq!(fixture.error_code(get), "invalid_argument", "access is allowed");
}

#[test]
fn write_delayed_in_transit_reads_replicas_before_applying() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let now = fixture.now.wall_ms;
    fixture.put(&key, |write| write.issued_ms = now - 100);
    assert_eq!(fetch_count(&mut fixture), 0);
    assert_eq!(fixture.take_replicate_messages().len(), 2);
    fixture.put(&key, |write| write.issued_ms = now - 1_000);
    assert_eq!(fetch_count(&mut fixture), 1, "the second read is local");
    assert!(fixture.take_replicate_messages().is_empty(), "no version is created yet");
}

#[test]
fn retry_does_not_extend_ttl() {
    let mut fixture = Fixture::new(1);
    let sent_ms = fixture.now.wall_ms - 5_000;
    let put = fixture.put("session", |write| {
        write.w = Some(1);
        write.retry = true;
        write.issued_ms = sent_ms;
        write.ttl_ms = Some(60_000);
    });
    fixture.expect_written(put);
    let record = fixture.stored_record("session").expect("it is stored");
    let expires = record.version_set.expires_at_ms().expect("it expires");
    assert!(expires <= sent_ms + 60_001);
}

#[test]
fn node_without_cluster_time_rejects_only_ttl_writes() {
    let mut fixture = Fixture::new(3);
    for peer in [2, 3] {
        fixture.stop_peer(member_id(peer));
    }
    fixture.restart();
    fixture.advance_ms(2_000);
    let with_ttl = fixture.put("a", |write| {
        write.w = Some(1);
        write.ttl_ms = Some(60_000);
    });
    assert_eq!(fixture.error_code(with_ttl), "overloaded");
    assert!(fixture.stored_record("a").is_none());
    let without_ttl = fixture.put("b", |write| write.w = Some(1));
    assert_eq!(fixture.expect_written(without_ttl).durable_on, ["n1"]);
}

#[test]
fn retry_dated_by_slow_clock_stays_retryable_if_cluster_time_arrives_meanwhile() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let mut context = None;
    // The third write makes the key forget the id of the first.
    for pause_ms in [0, 0, OP_ID_RETENTION_MS + 1_000] {
        fixture.advance_ms(pause_ms);
        fixture.receive(2, Message::Watermark(WatermarkMessage::Lowest(fixture.now.wall_ms)));
        let put = fixture.put(&key, |write| {
            write.w = Some(1);
            write.context = context.take();
        });
        context = Some(fixture.expect_written(put).context.clone());
    }
    for peer in [2, 3] {
        fixture.stop_peer(member_id(peer));
    }
    fixture.restart();
    fixture.advance_ms(2_000);

    fixture.hold_disk_completions();
    fixture.holds_reads = true;
    fixture.now.wall_ms -= 2 * OP_ID_RETENTION_MS;
    let retry = fixture.put(&key, |write| {
        write.w = Some(1);
        write.retry = true;
    });
    fixture.now.wall_ms += 2 * OP_ID_RETENTION_MS;
    // Only heartbeats from after the step of the clock give samples.
    fixture.node.handle_timeout(fixture.now);
    fixture.advance_ms(1);
    fixture.restart_peers();
    assert!(fixture.node.shared.cx().cluster_time_ms().is_some());
    assert_eq!(fixture.reply_for(retry), None);
    fixture.release_disk_completions();
    assert_eq!(fixture.error_code(retry), "overloaded");
}

#[test]
fn low_disk_forwards_puts_but_coordinates_deletes() {
    let mut fixture = Fixture::new(3);
    let key = fixture.keys_coordinated_here().next().unwrap();
    fixture.node.update_host_status(HostStatus { disk_low: true, ..HostStatus::default() });
    fixture.put(&key, |_| {});
    assert_eq!((forward_count(&mut fixture), fixture.take_replicate_messages().len()), (1, 0));
    fixture.delete(&key, None);
    assert_eq!((forward_count(&mut fixture), fixture.take_replicate_messages().len()), (0, 2));
}

#[test]
fn overload_error_names_exceeded_limit() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    fixture.hold_disk_completions();
    fixture.node.shared.cluster.limits.requests_max = 1;
    fixture.put(&key, |_| {});
    let second = fixture.put(&key, |_| {});
    let Some(Response::Error(error)) = fixture.reply_for(second) else {
        panic!("it is one too many");
    };
    assert_eq!(error.limit, Some(Limit::RequestsInFlight));
    assert!(error.message.contains("nothing was applied"));
}

#[test]
fn drained_node_serves_peers_but_rejects_clients() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let id = RpcId(1);
    let body = MaintenanceMessage::Drain(Drain { on: true });
    fixture.receive(2, Message::Maintenance { id, body });
    let get = fixture.get(&key, 1);
    assert_eq!(fixture.error_code(get), "overloaded");
    forward_to_replica(&mut fixture, &key, GcEpoch::ZERO);
    assert_eq!(fixture.take_replicate_messages().len(), 2, "it coordinates for another node");
    let status = fixture.request(Request::Ring);
    assert!(matches!(fixture.reply_for(status), Some(Response::Ring(_))));
}

#[test]
fn duplicated_forward_is_executed_once() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    forward_to_replica(&mut fixture, &key, GcEpoch::ZERO);
    forward_to_replica(&mut fixture, &key, GcEpoch::ZERO);
    assert_eq!(fixture.take_replicate_messages().len(), 2);
}

#[test]
fn non_replica_rejects_forwarded_write() {
    let mut fixture = Fixture::new(5);
    let key = fixture.find_owned_or_unowned_key(false);
    forward_to_replica(&mut fixture, &key, GcEpoch::ZERO);
    assert_eq!(stale_epoch_count(&mut fixture), 1, "the two nodes have different rings");
    assert_eq!((forward_count(&mut fixture), fixture.take_replicate_messages().len()), (0, 0));
}

#[test]
fn forwarded_write_with_stale_gc_epoch_is_rejected() {
    let mut fixture = Fixture::new(3);
    let key = fixture.find_owned_or_unowned_key(true);
    let slot = slot_of_token(record_key(&fixture.node.shared.cluster, &key).token);
    fixture.node.shared.replica.gc_epochs.commit_epoch_raise(slot, GcEpoch::new(5));
    forward_to_replica(&mut fixture, &key, GcEpoch::new(4));
    assert_eq!((stale_epoch_count(&mut fixture), fixture.take_replicate_messages().len()), (1, 0));
    let sent_epochs = fixture.take_sent_messages(|message| match message {
        Message::Gc { body: GcMessage::StaleGcEpoch { gc_epoch, .. }, .. } => Some(*gc_epoch),
        _ => None,
    });
    assert_eq!(sent_epochs.len(), 1, "its sender learns the GC epoch");
    assert_eq!(sent_epochs[0].1, GcEpoch::new(5));
}

/// Returns an operation id: a version 7 UUID with the timestamp `time_ms`.
fn uuid_v7_at(time_ms: u64) -> Bytes {
    let id = u128::from(time_ms) << 80 | 7 << 76 | 0b10 << 62;
    Bytes::copy_from_slice(&id.to_be_bytes())
}

#[test]
fn write_with_old_op_id_date_reads_replicas_first() {
    for (age_ms, copies) in [(0, 2), (200, 2), (300, 0), (60_000, 0)] {
        let mut fixture = Fixture::new(3);
        let id = quorate_wire::OpIdAllocator::default()
            .allocate_op_id(fixture.now.wall_ms - age_ms, || 1);
        fixture.put("k", |write| {
            write.op_id = Bytes::copy_from_slice(&id.to_be_bytes());
        });
        assert_eq!(fixture.take_replicate_messages().len(), copies, "{age_ms} ms");
    }
}

#[test]
fn slow_client_clock_does_not_shorten_ttl() {
    let mut fixture = Fixture::new(1);
    let op_id = uuid_v7_at(fixture.now.wall_ms - 120_000);
    let put = fixture.put("k", |write| {
        write.op_id = op_id;
        write.retry = true;
        write.ttl_ms = Some(60_000);
        write.w = Some(1);
    });
    let expires = fixture.expect_written(put).siblings[0].expires_at_ms;
    assert_eq!(expires, Some(fixture.now.wall_ms + 60_000));
}

#[test]
fn reads_of_bucket_contents_deleted_after_bulk_load_are_rejected() {
    let mut fixture = Fixture::new(3);
    let key = fixture.record_key("k");
    let get = fixture.get("k", 2);
    let config = fixture.config();
    let epoch = config.epoch;
    let mut catalogue = Catalogue::with_default_bucket(3);
    let mut change =
        |change| catalogue.apply_bulk_load_change(member_id(1), "default", &change, epoch).unwrap();
    let begun = change(BulkLoadChange::Begin { source: String::new(), lease_ms: 1 });
    let swapped = change(BulkLoadChange::Swap(begun.open_load().unwrap().ticket));
    change(BulkLoadChange::Free(swapped.kept()[0].contents.clone()));
    fixture.adopt_config(&config.with_buckets(catalogue.to_bytes().into(), String::new()));
    assert_eq!(fixture.error_code(get), "unavailable");

    let request = Fetch { key, digest_threshold: None, cached_hash: None };
    fixture.receive(2, Message::Fetch { id: RpcId(1), epoch, request });
    assert_eq!(stale_epoch_count(&mut fixture), 1);
}
