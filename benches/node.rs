//! Measures the core without IO: merges, Merkle updates, the codec, and requests through three nodes.

#![allow(missing_docs, reason = "criterion generates the entry point")]

mod in_memory_cluster;

use std::hint::black_box;

use bytes::BytesMut;
use criterion::{Criterion, criterion_group, criterion_main};
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        BucketId, RecordKey,
        format::{self, Record},
        merkle_trie::{MerkleDepth, MerkleTrie},
    },
    versions::{
        ClientPutOrDelete, ClientWriteOutcome, DotAllocator, OpId, RetryStatus, VersionSet,
        apply_client_write,
    },
};
use quorate_ring::{NodeUuid, RingEpoch};
use quorate_runtime::message::{Message, RpcId, batch, wire};

use in_memory_cluster::{Cluster, ROUND_REQUESTS, VALUE};

/// Benchmarks the work that `prepare` returns. Nothing is prepared unless the benchmark is selected.
fn measure<T, F: FnMut() -> T>(c: &mut Criterion, name: &str, prepare: impl Fn() -> F) {
    let mut work = None;
    c.bench_function(name, |b| {
        b.iter(work.get_or_insert_with(&prepare));
    });
}

/// Returns the version set that results when node `number` overwrites all values in `state`.
fn overwritten(state: &VersionSet, number: u128) -> VersionSet {
    let write = ClientPutOrDelete {
        op: OpId { principal: 1, id: number },
        context: state.context(),
        value: Some(VALUE.into()),
        request_hash: 1,
        content_type: None,
        written_at_ms: 1,
        sent_ms: None,
        expires_at_ms: None,
        timestamp: None,
        retry: RetryStatus::No,
        now_ms: 1,
        watermark_ms: u64::MAX,
    };
    let mut dot_allocator = DotAllocator::new(NodeUuid::new(number), 1, 100);
    let ClientWriteOutcome::NewVersion { version_set, .. } =
        apply_client_write(Some(state), &mut dot_allocator, write)
    else {
        panic!("a new write creates a version");
    };
    version_set
}

fn bench_merges(c: &mut Criterion) {
    let base = overwritten(&VersionSet::new(), 1);
    let ours = overwritten(&base, 2);
    for (name, theirs) in [
        ("merge/equal", ours.clone()),
        ("merge/newer", overwritten(&ours, 3)),
        ("merge/concurrent", overwritten(&base, 3)),
    ] {
        measure(c, name, || {
            || {
                let mut merged = black_box(&ours).clone();
                merged.merge(black_box(&theirs));
                merged
            }
        });
    }
}

fn bench_merkle(c: &mut Criterion) {
    measure(c, "merkle/update", || {
        let mut trie = MerkleTrie::default();
        for leaf in 0..MerkleDepth::MIN.leaf_count() {
            trie.set_leaf_hash(leaf, 1);
        }
        let mut token = 0_u64;
        move || {
            token = token.wrapping_add(0x9e37_79b9_7f4a_7c15);
            black_box(&mut trie).add_to_leaf_hash(MerkleDepth::MIN.leaf_of_token(token), token);
        }
    });
}

fn bench_codec(c: &mut Criterion) {
    let key = RecordKey { token: 1, bucket: BucketId(1), key: "user:1000".into() };
    let record = Record::from_version_set(overwritten(&VersionSet::new(), 1));
    let stored = format::encode(&key, &record);
    measure(c, "codec/encode-record", || || format::encode(&key, black_box(&record)));
    measure(c, "codec/decode-record", || {
        || format::decode(&key, black_box(&stored)).expect("it is intact")
    });

    let message = Message::Replicate {
        id: RpcId(1),
        epoch: RingEpoch::FIRST,
        key,
        record: stored,
        gc_epoch: GcEpoch::default(),
        overwrite: None,
    };
    for (name, count) in [("message", 1), ("batch-of-64", 64)] {
        let messages = vec![message.clone(); count];
        let encode = || {
            let mut bytes = BytesMut::new();
            batch::append_frame(black_box(&messages), &mut bytes).expect("it fits a frame");
            bytes.freeze()
        };
        measure(c, &format!("codec/encode-{name}"), || encode);
        measure(c, &format!("codec/decode-{name}"), || {
            let frame = wire::parse_single_frame(&encode()).expect("it is one frame");
            move || batch::decode_frame(black_box(&frame)).expect("it is intact")
        });
    }
}

fn bench_requests(c: &mut Criterion) {
    for (name, round) in
        [("puts", Cluster::put_round as fn(&mut Cluster)), ("gets", Cluster::get_round)]
    {
        measure(c, &format!("cluster/{ROUND_REQUESTS}-{name}"), || {
            let mut cluster = Cluster::populated();
            move || round(&mut cluster)
        });
    }
}

criterion_group!(benches, bench_merges, bench_merkle, bench_codec, bench_requests);
criterion_main!(benches);
