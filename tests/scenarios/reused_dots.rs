//! Rollbacks that no member notices in time, and different writes that have the same dot.
#![cfg(test)]

use bytes::Bytes;
use quorate_model::{
    storage::{RecordKey, Table, format},
    versions::{VersionSet, fixtures},
};
use quorate_sim::{Options, test_cluster::TestCluster};
use quorate_wire::{
    BucketChange, BucketOptions, GetReply, GetRequest, Request, Response, WriteRequest,
};

const KEY: u32 = 0;
const BUCKET: &str = "unchecked";
const TIMEOUT_MS: u32 = 2_000;

#[test]
fn zone_does_not_vouch_for_itself_but_can_write() {
    let mut options = Options { nodes: 6, ..Options::fault_free(41) };
    options.sites.zones = 3;
    let mut cluster = TestCluster::with_options(options);
    cluster.wait(3_000);
    let a = cluster.owner(KEY, 0);
    let zone = |offset: usize| [(a + offset) % 6, (a + offset + 3) % 6];
    let write_and_get_uuid = |cluster: &mut TestCluster| {
        let (op, result) = cluster.put(a, KEY, None);
        assert_eq!(result.code(), None);
        cluster.world.history.op(op).dots[0].actor.uuid
    };
    let stored = write_and_get_uuid(&mut cluster);
    for node in [zone(0), zone(1)].concat() {
        cluster.world.crash(node, None);
    }
    for node in zone(0) {
        cluster.world.start(node);
    }
    cluster.wait(8_000);
    assert_ne!(
        write_and_get_uuid(&mut cluster),
        stored,
        "only the stopped zone may know a later state"
    );
    for node in zone(1) {
        cluster.world.start(node);
    }
    cluster.wait(8_000);
    assert_eq!(write_and_get_uuid(&mut cluster), stored);
    cluster.finish();
}

/// Three replicas of the key "k", each with another value under one dot. No oracle checks the bucket.
struct Collision {
    cluster: TestCluster,
    key: RecordKey,
    last_op_id: u128,
}

impl Collision {
    fn new() -> Self {
        let mut cluster =
            TestCluster::with_options(Options { nodes: 3, ..Options::fault_free(42) });
        let create = BucketChange::Create(BucketOptions::default()).for_bucket(BUCKET);
        cluster.request(0, create.with_timeout(TIMEOUT_MS), TIMEOUT_MS).unwrap();
        cluster.wait(1_000);
        let mut collision = Self { cluster, key: RecordKey::token_lower_bound(0), last_op_id: 100 };
        collision.write(Some("seed"), None);
        let (key, _) = collision.cluster.world.processes[0].disk.readable(Table::Objects).remove(0);
        collision.key = RecordKey::parse_store_key(&key).unwrap();
        let world = &mut collision.cluster.world;
        world.planted_collisions.insert(collision.key.clone());
        for (node, value) in ["a", "b", "c"].into_iter().enumerate() {
            // Large values make reads use digests, and writes use deltas.
            let value = value.repeat(20_000);
            let state = fixtures::put(
                None,
                &mut fixtures::dot_allocator(1),
                node as u128,
                &[],
                Some(&value),
            );
            let record = format::encode(&collision.key, &format::Record::from_version_set(state));
            world.crash(node, None);
            world.processes[node].disk.overwrite(&key, record);
            world.record_corruption(node, collision.key.clone());
        }
        for node in 0..3 {
            world.start(node);
        }
        collision.cluster.wait(500);
        collision
    }

    fn write(&mut self, value: Option<&'static str>, context: Option<Bytes>) {
        self.last_op_id += 1;
        let kind = if value.is_some() { Request::Put } else { Request::Delete };
        let request = kind(WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "k".into(),
            value: value.map(Into::into),
            context,
            w: Some(3),
            op_id: Bytes::copy_from_slice(&self.last_op_id.to_be_bytes()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        });
        let response = self.cluster.request(0, request, TIMEOUT_MS);
        assert!(matches!(response, Some(Response::Written(_))), "{response:?}");
    }

    fn read(&mut self) -> GetReply {
        let request = GetRequest {
            bucket: BUCKET.to_owned(),
            key: "k".into(),
            r: Some(3),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        };
        match self.cluster.request(1, Request::Get(request), TIMEOUT_MS) {
            Some(Response::Got(got)) => got,
            other => panic!("{other:?}"),
        }
    }

    /// Checks that all replicas store the same versions, with this many values.
    fn expect_stored(&self, values: usize) {
        let stored = |node: usize| -> VersionSet {
            let disk = &self.cluster.world.processes[node].disk;
            let bytes = disk.synced(Table::Objects, &self.key.store_key()).unwrap();
            format::decode(&self.key, &bytes).unwrap().version_set
        };
        for node in 0..3 {
            assert_eq!(stored(node).live_values(0).count(), values, "n{}", node + 1);
            assert!(stored(node).siblings().eq(stored(0).siblings()));
        }
    }
}

#[test]
fn read_returns_all_values_of_reused_dot_and_write_or_delete_replaces_them() {
    for value in [Some("healed"), None] {
        let mut collision = Collision::new();
        let got = collision.read();
        assert_eq!(got.siblings.len(), 3);
        collision.write(value, got.context);
        collision.expect_stored(usize::from(value.is_some()));
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn replicas_with_reused_dot_converge_without_reads() {
    for writes in [false, true] {
        let mut collision = Collision::new();
        if writes {
            collision.write(Some("blind"), None);
        }
        collision.cluster.wait(40_000);
        collision.expect_stored(3 + usize::from(writes));
    }
}
