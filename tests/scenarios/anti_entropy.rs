//! Divergent replicas that no client reads, so that only anti-entropy can repair them.

use std::time::Duration;

use quorate_sim::{
    Options,
    oracle::merkle,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
};

const KEY: u32 = 0;

/// Returns a simulated cluster with 1,000 keys, which only the test writes.
fn cluster_with_1000_keys(seed: u64) -> TestCluster {
    let mut options = Options::fault_free(seed);
    options.workload.keys = 1_000;
    TestCluster::with_options(options)
}

/// Returns whether all owners of each key hold the same record, and all Merkle trees agree.
fn replicas_agree(cluster: &TestCluster, keys: impl IntoIterator<Item = u32>) -> bool {
    let same = |key: u32| {
        let position = usize::try_from(key).expect("a small number");
        let owners = cluster.world.layout.owners[position].clone();
        let records: Vec<_> = owners
            .iter()
            .map(|&node| {
                let record = cluster.world.record(node, key);
                record.filter(|record| !record.suspect)
            })
            .collect();
        records.windows(2).all(|pair| pair[0] == pair[1])
    };
    keys.into_iter().all(same) && merkle::disagreement(&cluster.world.processes).is_none()
}

fn wait_until_equal(cluster: &mut TestCluster, keys: std::ops::Range<u32>) {
    for _ in 0..300 {
        if replicas_agree(cluster, keys.clone()) {
            return;
        }
        cluster.wait(100);
    }
    let why = merkle::disagreement(&cluster.world.processes);
    panic!("the replicas still differ: {why:?}");
}

fn transferred_keys(cluster: &TestCluster) -> u64 {
    let nodes = cluster.world.processes.iter();
    let pairs = nodes.flat_map(|process| {
        let node = process.machine.as_ref();
        node.map_or_default(|node| node.state_view().peer_sync_reports())
    });
    pairs.map(|pair| pair.moved_keys).sum()
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn anti_entropy_repairs_writes_missed_in_network_partition() {
    let mut cluster = cluster_with_1000_keys(21);
    let away = cluster.owner(KEY, 2);
    cluster.world.isolate(away);
    let mut missed = 0;
    for key in 0..1_000 {
        let a = cluster.owner(key, 0);
        let b = cluster.owner(key, 1);
        let node = if a == away { b } else { a };
        cluster.put(node, key, None);
        let owners = (0..3).map(|position| cluster.owner(key, position));
        missed += u64::from(owners.into_iter().any(|owner| owner == away));
    }
    assert!(missed > 100);
    cluster.world.network.restore_links();
    wait_until_equal(&mut cluster, 0..1_000);
    let moved = transferred_keys(&cluster);
    assert!(missed <= moved + 20, "{moved} moved of {missed} missed");
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn anti_entropy_repairs_rolled_back_records() {
    let mut cluster = cluster_with_1000_keys(22);
    for key in 0..50 {
        let node = cluster.owner(key, 0);
        cluster.put(node, key, None);
    }
    wait_until_equal(&mut cluster, 0..50);
    let victim = cluster.owner(KEY, 1);
    let old: Vec<_> = (0..50).map(|key| cluster.world.stored_record(victim, key)).collect();
    for key in 0..50 {
        let node = cluster.owner(key, 0);
        let seen = cluster.get(node, key, 2).context();
        cluster.put(node, key, Some(seen));
    }
    wait_until_equal(&mut cluster, 0..50);
    // Roll back only the records. The node's identity is stored separately, and is unaffected.
    for (key, old) in (0..).zip(old) {
        if let Some(old) = old {
            cluster.world.revert_record(victim, key, old);
        }
    }
    assert!(!replicas_agree(&cluster, 0..50));
    wait_until_equal(&mut cluster, 0..50);
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn anti_entropy_restores_silently_lost_records() {
    let mut cluster = cluster_with_1000_keys(23);
    for key in 0..50 {
        let node = cluster.owner(key, 0);
        cluster.put(node, key, None);
    }
    wait_until_equal(&mut cluster, 0..50);
    let before = transferred_keys(&cluster);
    let victim = cluster.owner(KEY, 1);
    let lost = (0..50).filter(|key| cluster.world.lose_record(victim, *key)).count() as u64;
    assert!(lost > 10);
    wait_until_equal(&mut cluster, 0..50);
    // Anti-entropy transfers each lost record at least once, and possibly from several replicas.
    let moved = transferred_keys(&cluster) - before;
    assert!(lost <= moved && moved <= 4 * lost, "{moved} moved for {lost} lost");
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn corrupt_record_is_repaired_without_client_read() {
    for seed in 0..6 {
        let mut cluster = cluster_with_1000_keys(30 + seed);
        let a = cluster.owner(KEY, 0);
        let victim = cluster.owner(KEY, 1);
        cluster.put(a, KEY, None);
        wait_until_equal(&mut cluster, 0..1);
        assert!(cluster.world.corrupt(victim, KEY));
        wait_until_equal(&mut cluster, 0..1);
        cluster.finish();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn converged_replicas_exchange_no_keys() {
    let mut cluster = cluster_with_1000_keys(24);
    for key in 0..300 {
        let node = cluster.owner(key, 0);
        cluster.put(node, key, None);
    }
    wait_until_equal(&mut cluster, 0..300);
    cluster.wait(5_000);
    let before = transferred_keys(&cluster);
    cluster.wait(20_000);
    assert_eq!(transferred_keys(&cluster), before);
    let bytes = |cluster: &TestCluster| -> u64 {
        let nodes = cluster.world.processes.iter();
        let pairs = nodes.flat_map(|process| {
            process.machine.iter().flat_map(|node| node.state_view().peer_sync_reports())
        });
        pairs.map(|pair| pair.moved_bytes).sum()
    };
    let start = bytes(&cluster);
    cluster.wait(20_000);
    // Divide by 100 comparisons: each of the ten pairs of nodes has compared its Merkle trees about ten
    // times.
    let each = (bytes(&cluster) - start) / 100;
    assert!(each < 1_024, "{each} bytes for a pair that agrees");
    cluster.finish();
}

/// Reads and anti-entropy skip a former owner, so only its scrub can detect that the record is missing.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn scrub_corrects_merkle_tree_of_former_owner() {
    let mut options = Options::fault_free(923);
    options.anti_entropy.audit_pause = Duration::from_secs(40);
    let mut cluster = TestCluster::with_options(options);
    let [leaver, other] = [0, 1].map(|position| cluster.owner(KEY, position));
    cluster.put(other, KEY, None);
    cluster.wait(1_000);
    let digest = cluster.stage(other, &[(NodeChange::Leave, leaver)]);
    assert!(cluster.world.lose_record(leaver, KEY), "the record was there");
    cluster.ring_request(other, commit(&digest)).expect("the commit succeeds");
    cluster.wait(3_000);
    let result = merkle::check_against_store(&cluster.world.processes[leaver], cluster.world.now);
    assert!(result.is_err(), "the tree still includes the record");
    cluster.finish();
}
