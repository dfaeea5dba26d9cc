//! Data directories that are lost, restored or copied: which identity their node gets.

use quorate_core::storage::{
    Table,
    identity::{Identity, META_IDENTITY_KEY},
};
use quorate_ring::NodeUuid;
use quorate_sim::{test_cluster::TestCluster, world::World};
use quorate_store::memory::DiskImage;
use quorate_wire::ErrorCode;

const KEY: u32 = 0;

fn uuid(world: &World, node: usize) -> NodeUuid {
    let stored = world.processes[node]
        .disk
        .synced(Table::Meta, META_IDENTITY_KEY);
    let identity = Identity::from_bytes(&stored.expect("every directory has one"));
    identity.expect("it is sound").uuid
}

fn is_uuid_in_ring(world: &World, node: usize) -> bool {
    let id = world.processes[node].id;
    world.rings.newest().directory(id) == Some(uuid(world, node))
}

/// A member with an empty data directory takes part in writes at once, but in
/// reads only when it holds again what the other owners hold.
#[test]
fn wiped_node_is_excluded_from_read_quorums_until_rebuilt() {
    let mut cluster = TestCluster::new(39);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let before = uuid(&cluster.world, b);
    assert!(is_uuid_in_ring(&cluster.world, b));
    cluster
        .world
        .replace_directory(b, None, DiskImage::default());
    cluster.world.isolate(c);
    cluster.world.start(b);
    cluster.wait(5_000);
    assert_ne!(uuid(&cluster.world, b), before);
    assert!(
        !is_uuid_in_ring(&cluster.world, b),
        "one owner has not told it what it holds"
    );
    assert_eq!(
        cluster.get(a, KEY, 2).code(),
        Some(ErrorCode::Unavailable),
        "one replica is away, one does not count"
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

/// A data directory that is restored to an earlier state gets a new UUID, so
/// that its node mints no dot twice. The node keeps the restored records, and merges them as usual.
#[test]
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

/// A node that starts on a copy of another member's data directory must take a new
/// UUID for it.
#[test]
fn cloned_data_dir_gets_new_uuid() {
    let mut cluster = TestCluster::new(7);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let (first, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    let copy = cluster.world.processes[a].disk.snapshot();
    cluster.world.replace_directory(b, None, copy);
    cluster.world.start(b);
    assert_ne!(uuid(&cluster.world, a), uuid(&cluster.world, b));
    let (second, _) = cluster.put(a, KEY, None);
    let (third, _) = cluster.put(b, KEY, None);
    cluster.wait(10_000);
    assert!(is_uuid_in_ring(&cluster.world, a) && is_uuid_in_ring(&cluster.world, b));
    assert_eq!(cluster.get(b, KEY, 3).ops(), [first, second, third]);
    cluster.finish();
}

/// A member was away while another node replaced its lost data directory. The
/// member hears of the new directory only from that node, after that node has restarted. The member
/// must accept the new directory, and count that node's acknowledgements.
#[test]
fn reopened_new_data_dir_is_accepted_by_returning_member() {
    let mut cluster = TestCluster::new(390);
    let a = cluster.owner(KEY, 0);
    let b = cluster.owner(KEY, 1);
    let c = cluster.owner(KEY, 2);
    cluster.put(a, KEY, None);
    cluster.wait(5_000);
    cluster.world.isolate(c);
    cluster
        .world
        .replace_directory(b, None, DiskImage::default());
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

/// A node learns from the others that they know a later state (incarnation) of its data directory. It must
/// then give the directory a new UUID.
#[test]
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
    assert_eq!(uuid(&cluster.world, a), before, "nobody could tell it");
    cluster.world.network.restore_links();
    let read = cluster.get(b, KEY, 2).ops();
    assert!(
        read.contains(&second),
        "a copy of nobody known counts for nothing"
    );
    cluster.wait(20_000);
    assert_ne!(uuid(&cluster.world, a), before);
    assert!(is_uuid_in_ring(&cluster.world, a));
    cluster.finish();
}

/// A node that has lost its data directory does not vote, and the majority's earlier decisions remain.
#[test]
fn wiping_each_node_in_turn_loses_no_data() {
    let mut cluster = TestCluster::new(78);
    let a = cluster.owner(KEY, 0);
    let (op, _) = cluster.put(a, KEY, None);
    cluster.wait(1_000);
    for node in 0..5 {
        cluster
            .world
            .replace_directory(node, None, DiskImage::default());
        cluster.world.start(node);
        cluster.wait(10_000);
        assert!(is_uuid_in_ring(&cluster.world, node), "n{}", node + 1);
    }
    assert_eq!(cluster.get(a, KEY, 2).ops(), [op]);
    cluster.finish();
}
