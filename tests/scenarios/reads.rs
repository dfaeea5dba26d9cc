//! Reads and listings of large values, which are transferred at most once, and reads from slow replicas.

use quorate_sim::{
    Options, oracle::observe::digest_read_counts::DigestCounts, test_cluster::TestCluster,
};

const KEY: u32 = 0;
const LARGE_BYTES: usize = 64 << 10;

fn new_cluster(seed: u64) -> TestCluster {
    TestCluster::with_options(Options::fault_free(seed))
}

/// Runs `action`, and counts the read responses that replicas send meanwhile.
fn count_responses<T>(
    cluster: &mut TestCluster,
    action: impl FnOnce(&mut TestCluster) -> T,
) -> (T, DigestCounts) {
    let before = cluster.world.digest_counts;
    let result = action(cluster);
    let after = cluster.world.digest_counts;
    let responses = DigestCounts {
        full_records: after.full_records - before.full_records,
        digest: after.digest - before.digest,
        not_modified: after.not_modified - before.not_modified,
        bytes: after.bytes - before.bytes,
    };
    (result, responses)
}

/// Returns the total bytes that replicas send for one read of a 64 KiB value with quorum `r`.
fn read_response_bytes(digest_threshold: u32, at_owner: bool, r: u8) -> u64 {
    let mut options = Options::fault_free(61);
    options.limits.digest_threshold = digest_threshold;
    let mut cluster = TestCluster::with_options(options);
    let owners = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let other = (0..5).find(|node| !owners.contains(node));
    let a = owners[0];
    let other = other.expect("there are five nodes");
    let (op, _) = cluster.put_large(a, KEY, None, LARGE_BYTES);
    cluster.wait(1_500);
    let node = if at_owner { a } else { other };
    // Do not count the first read, which contacts extra replicas to measure their latency.
    cluster.get(node, KEY, r);
    let (response, responses) = count_responses(&mut cluster, |cluster| cluster.get(node, KEY, r));
    assert_eq!(response.ops(), [op]);
    cluster.finish();
    responses.bytes
}

#[test]
#[expect(clippy::print_stdout, reason = "the test prints its measurements")]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn read_transfers_large_value_at_most_once() {
    for (at_owner, location) in [(true, "an owner"), (false, "another node")] {
        for r in [1, 2, 3] {
            let before = read_response_bytes(u32::MAX, at_owner, r);
            let after = read_response_bytes(4_096, at_owner, r);
            println!(
                "64 KiB read at {location}, r={r}: {before} bytes in full, {after} with digests"
            );
            let copies = u64::from(!at_owner);
            assert!(after < copies * 66_000 + 1_000, "{after}");
        }
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn read_fetches_version_known_only_from_digest() {
    for seed in 62..66 {
        let mut cluster = new_cluster(seed);
        let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
        let (first, _) = cluster.put_large(a, KEY, None, LARGE_BYTES);
        cluster.wait(1_000);
        cluster.world.isolate(c);
        let (second, _) = cluster.put_large(b, KEY, None, LARGE_BYTES);
        cluster.world.network.restore_links();
        let (response, responses) = count_responses(&mut cluster, |cluster| cluster.get(c, KEY, 2));
        assert_eq!(response.ops(), [first, second]);
        assert!(responses.digest > 0 && responses.full_records > 0, "{responses:?}");
        cluster.finish();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hedged_read_bypasses_briefly_slow_replica() {
    for slow in [1, 2] {
        let mut cluster = new_cluster(60);
        let [a, b] = [0, slow].map(|position| cluster.owner(KEY, position));
        let (op, _) = cluster.put(a, KEY, None);
        for _ in 0..600 {
            cluster.get(a, KEY, 2);
        }
        // Delay one replica's responses. A read with r = 2 usually contacts only one other replica, so it
        // must promptly send a hedged read to the third.
        let until = cluster.world.now + 400_000_000;
        cluster.world.network.stall(b, a, until);
        let begun = cluster.world.now;
        assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
        let took = cluster.world.now - begun;
        assert!(took < 15_000_000, "{took} ns");
        cluster.finish();
    }
}

#[test]
fn read_does_not_fetch_superseded_version() {
    let mut cluster = new_cluster(66);
    let [a, b, c] = [0, 1, 2].map(|position| cluster.owner(KEY, position));
    let (_, response) = cluster.put_large(a, KEY, None, LARGE_BYTES);
    cluster.wait(1_500);
    cluster.world.isolate(c);
    let (second, _) = cluster.put_large(b, KEY, Some(response.context()), LARGE_BYTES);
    cluster.world.network.restore_links();
    cluster.world.isolate(a);
    let (response, responses) = count_responses(&mut cluster, |cluster| cluster.get(b, KEY, 2));
    assert_eq!(response.ops(), [second]);
    assert_eq!(responses.full_records, 0, "{responses:?}");
    cluster.world.network.restore_links();
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn corrupt_record_is_read_from_other_replicas() {
    for seed in 67..71 {
        let mut cluster = new_cluster(seed);
        let a = cluster.owner(KEY, 0);
        let (op, _) = cluster.put_large(a, KEY, None, LARGE_BYTES);
        cluster.wait(1_000);
        assert!(cluster.world.corrupt(a, KEY), "the record was there");
        assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
        assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
        cluster.finish();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn listing_paginated_by_byte_limit_returns_every_key() {
    let mut options = Options::fault_free(71);
    options.workload.keys = 24;
    options.limits.listing_bytes_max = 1 << 20;
    let mut cluster = TestCluster::with_options(options);
    for key in 0..24 {
        cluster.put_large(cluster.owner(key, 0), key, None, 1 << 20);
    }
    // `TestCluster::finish` lists the keys, and an oracle compares that listing with the disks.
    cluster.finish();
}
