//! The stored state that results from set, counter, renewal and index updates.

use quorate_model::{
    storage::{RecordKey, Table, format},
    versions::{VersionSet, key_listing_digest},
};
use quorate_sim::{test_cluster::TestCluster, world::clock::unix_ms};
use quorate_wire::{
    BucketChange, BucketOptions, ErrorCode, GetReply, GetRequest, IndexInfo, Mode, Request,
    Response, UpdateKind, WriteRequest,
};

/// Returns a cluster in which all nodes own the keys of the bucket `merged`.
fn with_bucket(mode: Mode, sorted: bool) -> TestCluster {
    let mut cluster = TestCluster::new(1);
    let options = BucketOptions {
        mode: Some(mode),
        sorted: Some(sorted),
        n: Some(5),
        ..BucketOptions::default()
    };
    cluster.request(
        0,
        BucketChange::Create(options).for_bucket("merged").with_timeout(5_000),
        5_000,
    );
    cluster
}

fn write_request(update: UpdateKind, op: u8, resent: bool) -> WriteRequest {
    let value = match update {
        UpdateKind::Increment => "1",
        UpdateKind::Set => r#"{"term":"same"}"#,
        UpdateKind::Add
        | UpdateKind::Append
        | UpdateKind::Read
        | UpdateKind::Expire
        | UpdateKind::Renew => "",
        UpdateKind::Patch => "{}",
    };
    WriteRequest {
        bucket: "merged".to_owned(),
        key: "key".into(),
        sort: Some("".into()),
        value: Some(value.into()),
        update,
        op_id: vec![op; 16].into(),
        retry: resent,
        resent,
        issued_ms: unix_ms(10_000_000_000),
        timeout_ms: 5_000,
        ..WriteRequest::default()
    }
}

#[test]
fn blind_delete_is_rejected_in_siblings_and_counter_modes() {
    for mode in [Mode::Siblings, Mode::Counter] {
        let delete =
            WriteRequest { value: None, blind: true, ..write_request(UpdateKind::Set, 1, false) };
        let response = with_bucket(mode, false).request(0, Request::Delete(delete), 5_000);
        assert!(
            matches!(&response, Some(Response::Error(error)) if error.message.contains("blind")),
            "{response:?}"
        );
    }
}

/// Applies an update through the first node, and returns that node's only record.
fn apply(cluster: &mut TestCluster, update: UpdateKind, op: u8, resent: bool) -> VersionSet {
    let put = Request::Put(write_request(update, op, resent));
    let response = cluster.request(0, put, 5_000);
    assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
    cluster.wait(100);
    let objects = cluster.world.processes[0].disk.objects().unwrap_or_default();
    let mut records = objects
        .iter()
        .filter_map(|(key, bytes)| format::decode(&RecordKey::parse_store_key(key)?, bytes).ok());
    let Some(record) = records.next() else { panic!("the record is stored") };
    record.version_set
}

#[test]
fn repeated_set_add_reads_as_one_value() {
    let mut cluster = with_bucket(Mode::Siblings, true);
    for op in 1..12 {
        let stored = apply(&mut cluster, UpdateKind::Add, op, false);
        assert!(stored.siblings().len() <= usize::from(op));
        assert_eq!(read(&mut cluster, 2).siblings.len(), 1);
    }
    cluster.wait(40_000);
    assert_eq!(apply(&mut cluster, UpdateKind::Add, 12, false).siblings().len(), 1);
}

/// Reads the key from `r` replicas, through the first node.
fn read(cluster: &mut TestCluster, r: u8) -> GetReply {
    let get = GetRequest {
        bucket: "merged".to_owned(),
        key: "key".into(),
        sort: Some("".into()),
        r: Some(r),
        timeout_ms: 5_000,
        ..GetRequest::default()
    };
    let Some(Response::Got(got)) = cluster.request(0, Request::Get(get), 5_000) else {
        panic!("the key is read")
    };
    got
}

/// Deletes the versions in `seen`, through the first node.
fn remove(cluster: &mut TestCluster, seen: GetReply) {
    let delete = WriteRequest {
        value: None,
        context: seen.context,
        ..write_request(UpdateKind::Set, 99, false)
    };
    let response = cluster.request(0, Request::Delete(delete), 5_000);
    assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
}

/// An add's first attempt reaches only an isolated node. The others apply its retry, and then a remove.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn delayed_add_attempt_does_not_revive_removed_set_member() {
    for earlier in [1, 10] {
        let mut cluster = with_bucket(Mode::Siblings, true);
        for op in 1..=earlier {
            apply(&mut cluster, UpdateKind::Add, op, false);
        }
        cluster.world.isolate(4);
        let first = WriteRequest { w: Some(1), ..write_request(UpdateKind::Add, 20, false) };
        let first = cluster.request(4, Request::Put(first), 5_000);
        assert!(matches!(first, Some(Response::Written(_))), "{first:?}");
        apply(&mut cluster, UpdateKind::Add, 20, true);
        let seen = read(&mut cluster, 3);
        remove(&mut cluster, seen);
        cluster.world.network.restore_links();
        cluster.wait(20_000);
        assert_eq!(read(&mut cluster, 5).siblings, []);
    }
}

#[test]
fn ttl_renewal_changes_digest_but_loses_to_concurrent_delete() {
    let mut cluster = with_bucket(Mode::Siblings, false);
    apply(&mut cluster, UpdateKind::Set, 1, false);
    let seen = read(&mut cluster, 5);
    let renewal =
        WriteRequest { ttl_ms: Some(600_000), ..write_request(UpdateKind::Renew, 2, false) };
    cluster.request(1, Request::Put(renewal), 5_000);
    let renewed = read(&mut cluster, 5).siblings;
    assert_eq!(renewed[0].dot, seen.siblings[0].dot);
    assert_ne!(key_listing_digest(&renewed), key_listing_digest(&seen.siblings));
    remove(&mut cluster, seen);
    assert_eq!(read(&mut cluster, 5).siblings, []);
}

/// One side of a partition applies an add and removes it. The other applies a new add, and the first's retry.
#[test]
fn set_add_survives_concurrent_remove() {
    let mut cluster = with_bucket(Mode::Siblings, true);
    cluster.world.isolate(4);
    cluster.wait(10_000);
    let alone = |op| WriteRequest { w: Some(1), ..write_request(UpdateKind::Add, op, false) };
    let Some(Response::Written(first)) = cluster.request(4, Request::Put(alone(1)), 5_000) else {
        panic!("the add succeeds")
    };
    let removal = WriteRequest {
        value: None,
        update: UpdateKind::Set,
        context: Some(first.context),
        ..alone(2)
    };
    assert!(matches!(
        cluster.request(4, Request::Delete(removal), 5_000),
        Some(Response::Written(_))
    ));
    apply(&mut cluster, UpdateKind::Add, 3, false);
    let retried = apply(&mut cluster, UpdateKind::Add, 1, true);
    assert_eq!(
        apply(&mut cluster, UpdateKind::Add, 1, true),
        retried,
        "a known retry changes nothing"
    );
    cluster.world.network.restore_links();
    cluster.wait(20_000);
    assert_eq!(read(&mut cluster, 5).siblings.len(), 1);
}

/// Both sides of a partition apply ten adds. One side removes them, and the other has an older one too.
#[test]
fn set_add_survives_remove_of_many_later_adds() {
    let mut cluster = with_bucket(Mode::Siblings, true);
    cluster.world.isolate(4);
    cluster.wait(10_000);
    for op in 1..12 {
        let alone = WriteRequest { w: Some(1), ..write_request(UpdateKind::Add, op, false) };
        let response = cluster.request(4, Request::Put(alone), 5_000);
        assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
        if op > 1 {
            apply(&mut cluster, UpdateKind::Add, op, true);
        }
    }
    let seen = read(&mut cluster, 3);
    remove(&mut cluster, seen);
    cluster.world.network.restore_links();
    cluster.wait(20_000);
    assert_eq!(read(&mut cluster, 5).siblings.len(), 1);
}

#[test]
fn strong_patch_honours_conditions_keeps_expiry_and_applies_once() {
    let mut cluster = with_bucket(Mode::Strong, false);
    let patch = |op, resent, text: &'static str| WriteRequest {
        value: Some(text.into()),
        ..write_request(UpdateKind::Patch, op, resent)
    };
    let mut send = |node, request| match cluster.request(node, Request::Put(request), 5_000) {
        Some(Response::Written(written)) => Ok(written.version),
        Some(Response::Error(error)) => Err(error.code),
        other => panic!("{other:?}"),
    };
    let create = |op, resent| WriteRequest {
        if_version: Some(0),
        ttl_ms: Some(600_000),
        ..patch(op, resent, r#"{"a":1,"b":1.10}"#)
    };
    let first = send(0, create(1, false)).unwrap();
    assert_eq!(send(1, create(2, false)), Err(ErrorCode::Conflict));
    let remove = |op| WriteRequest { if_version: first, ..patch(op, false, r#"{"a":null}"#) };
    send(2, remove(3)).unwrap();
    assert_eq!(send(3, remove(4)), Err(ErrorCode::Conflict));
    assert_eq!(send(4, create(1, true)), Ok(first));
    assert_eq!(send(0, patch(5, false, "[]")), Err(ErrorCode::InvalidArgument));
    let get = GetRequest {
        bucket: "merged".to_owned(),
        key: "key".into(),
        timeout_ms: 5_000,
        ..GetRequest::default()
    };
    let Some(Response::Got(got)) = cluster.request(1, Request::Get(get), 5_000) else {
        panic!("the key is read")
    };
    let stored = &got.siblings[0];
    assert_eq!(stored.value, Some(r#"{"b":1.10}"#.into()));
    assert!(stored.expires_at_ms.is_some() && stored.content_type.is_some());
}

/// A node reads from other replicas before renewing, because it may have missed a write.
#[test]
fn ttl_renewal_revives_no_expired_or_deleted_value() {
    for mode in [Mode::Siblings, Mode::Strong] {
        let mut cluster = with_bucket(mode, false);
        let put = |cluster: &mut TestCluster, node, update, op, ttl_ms| {
            let request = WriteRequest { ttl_ms: Some(ttl_ms), ..write_request(update, op, false) };
            match cluster.request(node, Request::Put(request), 5_000) {
                Some(Response::Written(written)) => Ok(written),
                Some(Response::Error(error)) => Err(error.code),
                other => panic!("{other:?}"),
            }
        };
        put(&mut cluster, 0, UpdateKind::Set, 1, 2_000).unwrap();
        put(&mut cluster, 1, UpdateKind::Renew, 2, 8_000).unwrap();
        cluster.wait(5_000);
        put(&mut cluster, 2, UpdateKind::Renew, 3, 1_000).unwrap();
        cluster.wait(2_000);
        let expired = put(&mut cluster, 0, UpdateKind::Renew, 4, 1_000);
        assert_eq!(expired.unwrap_err(), ErrorCode::NotFound);

        let written = put(&mut cluster, 0, UpdateKind::Set, 5, 600_000).unwrap();
        cluster.wait(100);
        cluster.world.isolate(4);
        let delete = WriteRequest {
            value: None,
            context: Some(written.context),
            ..write_request(UpdateKind::Set, 6, false)
        };
        let deleted = cluster.request(0, Request::Delete(delete), 5_000);
        assert!(matches!(deleted, Some(Response::Written(_))), "{deleted:?}");
        let alone = WriteRequest {
            w: (mode == Mode::Siblings).then_some(1),
            timeout_ms: 500,
            ttl_ms: Some(0),
            ..write_request(UpdateKind::Renew, 8, false)
        };
        let alone = cluster.request(4, Request::Put(alone), 5_000);
        assert!(matches!(alone, Some(Response::Error(_))), "{alone:?}");
        cluster.world.network.restore_links();
        cluster.wait(3_000);
        let late = put(&mut cluster, 4, UpdateKind::Renew, 7, 1_000);
        assert_eq!(late.unwrap_err(), ErrorCode::NotFound);
    }
}

#[test]
fn retried_increment_changes_counter_hash_and_is_not_compacted_early() {
    let count =
        |resent| apply(&mut with_bucket(Mode::Counter, false), UpdateKind::Increment, 1, resent);
    let [first, again] = [false, true].map(count);
    let [first, again] = [&first, &again].map(|record| record.counter().unwrap());
    assert_eq!((first.value(), again.value()), (Some(1), Some(1)));
    assert_ne!(first.hash(), again.hash());
    assert!(
        again.propose_compaction(&[], 1).is_none()
            && again.propose_compaction(&[], u64::MAX).is_some()
    );
}

/// The disk rejects the first of two writes with the same index term, and accepts the second.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn index_entry_is_written_after_earlier_write_of_same_term_fails() {
    for step in 1..20 {
        let mut cluster = with_bucket(Mode::Siblings, false);
        let index = IndexInfo {
            name: "terms".to_owned(),
            pointer: "/term".to_owned(),
            ..IndexInfo::default()
        };
        cluster.request(
            0,
            BucketChange::CreateIndex(index).for_bucket("merged").with_timeout(5_000),
            5_000,
        );
        cluster.wait(5_000);
        cluster.world.processes[1].disk.set_slow(true);
        cluster.world.processes[1].disk.set_full(true);
        for op in [1, 2] {
            cluster.request(0, Request::Put(write_request(UpdateKind::Set, op, false)), 5_000);
        }
        cluster.wait(step * step);
        cluster.world.processes[1].disk.set_full(false);
        while cluster.world.processes[1].disk.keys(Table::Objects).is_empty() {
            cluster.world.step();
        }
        assert_eq!(cluster.world.processes[1].disk.keys(Table::Index).len(), 1, "step {step}");
    }
}
