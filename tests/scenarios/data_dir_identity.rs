//! The identity that a node assumes when its data directory is lost or rolled back.

use quorate_model::storage::{
    Table,
    data_dir_identity::{Identity, META_IDENTITY_KEY},
};
use quorate_ring::NodeUuid;
use quorate_sim::{test_cluster::TestCluster, world::World};
use quorate_store::memory::DiskImage;
use quorate_wire::ErrorCode;

const KEY: u32 = 0;

fn uuid(world: &World, node: usize) -> NodeUuid {
    let stored = world.processes[node].disk.synced(Table::Meta, META_IDENTITY_KEY);
    let identity = Identity::from_bytes(&stored.expect("every directory has one"));
    identity.expect("it is intact").uuid
}

fn is_uuid_in_ring(world: &World, node: usize) -> bool {
    let id = world.processes[node].id;
    world.rings.newest().voter_data_dir_id(id) == Some(uuid(world, node))
}

/// A member with an empty data directory counts towards write quorums immediately, but towards read quorums
/// only after it has refetched its data from the other owners.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn wiped_node_is_excluded_from_read_quorums_until_rebuilt() {
    let mut cluster = TestCluster::new(39);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let before = uuid(&cluster.world, b);
    assert!(is_uuid_in_ring(&cluster.world, b));
    cluster.world.replace_directory(b, None, DiskImage::default());
    cluster.world.isolate(c);
    cluster.world.start(b);
    cluster.wait(5_000);
    assert_ne!(uuid(&cluster.world, b), before);
    assert!(!is_uuid_in_ring(&cluster.world, b), "the rebuild waits for the isolated owner");
    assert_eq!(
        cluster.get(a, KEY, 2).code(),
        Some(ErrorCode::Unavailable),
        "one replica is isolated, and one is rebuilding"
    );
    let seen = cluster.get(a, KEY, 1).context();
    let (second, response) = cluster.put(a, KEY, Some(seen));
    assert_eq!(response.ops(), [second], "it counts for writes");
    cluster.world.network.restore_links();
    cluster.wait(10_000);
    assert!(is_uuid_in_ring(&cluster.world, b));
    cluster.world.isolate(c);
    assert_eq!(cluster.get(a, KEY, 2).ops(), [second], "and not {op:?}");
    cluster.finish();
}

/// A data directory that is restored to an earlier state gets a new UUID, so that its node never reuses a
/// dot. The node keeps the restored records, and merges them as usual.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn rolled_back_data_dir_reuses_no_dot() {
    let mut cluster = TestCluster::new(48);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(5_000);
    let backup = cluster.world.processes[a].disk.snapshot();
    let (second, _) = cluster.put(a, KEY, None);
    // Wait until the backup is recognisably old: a node that writes raises its data directory's incarnation
    // number every few seconds.
    cluster.wait(5_000);
    let before = uuid(&cluster.world, a);
    assert!(cluster.world.is_rollback_detectable(a, &backup));
    cluster.world.replace_directory(a, None, backup);
    cluster.world.start(a);
    let (third, _) = cluster.put(a, KEY, None);
    assert_eq!(cluster.get(b, KEY, 2).ops(), [first, second, third]);
    cluster.wait(10_000);
    assert_ne!(uuid(&cluster.world, a), before);
    assert!(is_uuid_in_ring(&cluster.world, a), "it has been rebuilt");
    assert_eq!(cluster.get(a, KEY, 1).ops(), [first, second, third]);
    cluster.finish();
}

/// Node `c` is isolated while node `b` replaces its lost data directory and restarts. Then `c` learns of the
/// new directory only from `b` itself. It must accept the directory, and count acknowledgements from `b`.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn member_that_missed_data_dir_replacement_of_peer_accepts_new_data_dir() {
    let mut cluster = TestCluster::new(390);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.put(a, KEY, None);
    cluster.wait(5_000);
    cluster.world.isolate(c);
    cluster.world.replace_directory(b, None, DiskImage::default());
    cluster.world.start(b);
    cluster.wait(3_000);
    let new = uuid(&cluster.world, b);
    cluster.world.crash(b, None);
    cluster.world.start(b);
    cluster.wait(3_000);
    for (from, to) in [(b, c), (c, b)] {
        cluster.world.network.set_cut(from, to, false);
    }
    cluster.wait(5_000);
    assert_eq!(uuid(&cluster.world, b), new);
    cluster.world.network.restore_links();
    cluster.wait(10_000);
    assert!(uuid(&cluster.world, b) == new && is_uuid_in_ring(&cluster.world, b));
    cluster.finish();
}

/// When a node's peers report a later incarnation of its data directory, the node must treat the directory as
/// rolled back and give it a new UUID.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn rollback_of_isolated_node_is_detected_after_heal() {
    let mut cluster = TestCluster::new(77);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    cluster.put(a, KEY, None);
    cluster.wait(5_000);
    let backup = cluster.world.processes[a].disk.snapshot();
    let (second, _) = cluster.put(b, KEY, None);
    cluster.wait(5_000);
    let before = uuid(&cluster.world, a);
    cluster.world.replace_directory(a, None, backup);
    cluster.world.isolate(a);
    cluster.world.start(a);
    cluster.wait(5_000);
    assert_eq!(uuid(&cluster.world, a), before, "it is still isolated");
    cluster.world.network.restore_links();
    let read = cluster.get(b, KEY, 2).ops();
    assert!(read.contains(&second), "an unregistered directory does not count towards the quorum");
    cluster.wait(20_000);
    assert_ne!(uuid(&cluster.world, a), before);
    assert!(is_uuid_in_ring(&cluster.world, a));
    cluster.finish();
}

/// A wiped node does not vote on the configuration, so the majority's earlier decisions are preserved.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn wiping_each_node_in_turn_loses_no_data() {
    let mut cluster = TestCluster::new(78);
    let a = cluster.owner(KEY, 0);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    for node in 0..5 {
        cluster.world.replace_directory(node, None, DiskImage::default());
        cluster.world.start(node);
        cluster.wait(10_000);
        assert!(is_uuid_in_ring(&cluster.world, node), "n{}", node + 1);
    }
    assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
    cluster.finish();
}
