//! Data directories that are lost, restored or copied: which identity their node gets.

use quorate_core::storage::{
    Table,
    identity::{Identity, META_IDENTITY_KEY},
};
use quorate_ring::NodeUuid;
use quorate_sim::{story::Story, world::World};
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
fn a_wiped_node_counts_for_no_read_until_rebuilt() {
    let mut story = Story::begin(39);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    let (op, _) = story.put(a, KEY, None);
    story.wait(1_000);
    let before = uuid(&story.world, b);
    assert!(is_uuid_in_ring(&story.world, b));
    story.world.replace_directory(b, None, DiskImage::default());
    story.world.isolate(c);
    story.world.start(b);
    story.wait(5_000);
    assert_ne!(uuid(&story.world, b), before);
    assert!(
        !is_uuid_in_ring(&story.world, b),
        "one owner has not told it what it holds"
    );
    assert_eq!(
        story.get(a, KEY, 2).code(),
        Some(ErrorCode::Unavailable),
        "one replica is away, one does not count"
    );
    let seen = story.get(a, KEY, 1).context();
    let (second, response) = story.put(a, KEY, Some(seen));
    assert_eq!(response.ops(), [second], "it counts for writes");
    story.world.network.restore_links();
    story.wait(10_000);
    assert!(is_uuid_in_ring(&story.world, b));
    story.world.isolate(c);
    assert_eq!(story.get(a, KEY, 2).ops(), [second], "and not {op:?}");
    story.end();
}

/// A data directory that is restored to an earlier state gets a new UUID, so
/// that its node mints no dot twice. The node keeps the restored records, and merges them as usual.
#[test]
fn a_restored_backup_reissues_no_dot() {
    let mut story = Story::begin(48);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let (first, _) = story.put(a, KEY, None);
    story.wait(5_000);
    let backup = story.world.processes[a].disk.snapshot();
    let (second, _) = story.put(a, KEY, None);
    // Wait until the backup is recognisably old: a node that writes raises its data directory's incarnation
    // number every few seconds.
    story.wait(5_000);
    let before = uuid(&story.world, a);
    assert!(story.world.is_rollback_detectable(a, &backup));
    story.world.replace_directory(a, None, backup);
    story.world.start(a);
    let (third, _) = story.put(a, KEY, None);
    assert_eq!(story.get(b, KEY, 2).ops(), [first, second, third]);
    story.wait(10_000);
    assert_ne!(uuid(&story.world, a), before);
    assert!(is_uuid_in_ring(&story.world, a), "it has been rebuilt");
    assert_eq!(story.get(a, KEY, 1).ops(), [first, second, third]);
    story.end();
}

/// A node that starts on a copy of another member's data directory must take a new
/// UUID for it.
#[test]
fn a_cloned_directory_is_fenced() {
    let mut story = Story::begin(7);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let (first, _) = story.put(a, KEY, None);
    story.wait(1_000);
    let copy = story.world.processes[a].disk.snapshot();
    story.world.replace_directory(b, None, copy);
    story.world.start(b);
    assert_ne!(uuid(&story.world, a), uuid(&story.world, b));
    let (second, _) = story.put(a, KEY, None);
    let (third, _) = story.put(b, KEY, None);
    story.wait(10_000);
    assert!(is_uuid_in_ring(&story.world, a) && is_uuid_in_ring(&story.world, b));
    assert_eq!(story.get(b, KEY, 3).ops(), [first, second, third]);
    story.end();
}

/// A member was away while another node replaced its lost data directory. The
/// member hears of the new directory only from that node, after that node has restarted. The member
/// must accept the new directory, and count that node's acknowledgements.
#[test]
fn a_new_directory_that_was_opened_again_is_believed_by_who_was_away() {
    let mut story = Story::begin(390);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    story.put(a, KEY, None);
    story.wait(5_000);
    story.world.isolate(c);
    story.world.replace_directory(b, None, DiskImage::default());
    story.world.start(b);
    story.wait(3_000);
    let new = uuid(&story.world, b);
    story.world.crash(b, None);
    story.world.start(b);
    story.wait(3_000);
    for (from, to) in [(b, c), (c, b)] {
        story.world.network.set_cut(from, to, false);
    }
    story.wait(5_000);
    assert_eq!(uuid(&story.world, b), new);
    story.world.network.restore_links();
    story.wait(10_000);
    assert!(uuid(&story.world, b) == new && is_uuid_in_ring(&story.world, b));
    story.end();
}

/// A node learns from the others that they know a later state (incarnation) of its data directory. It must
/// then give the directory a new UUID.
#[test]
fn a_node_put_back_while_nobody_hears_it_is_told_later() {
    let mut story = Story::begin(77);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    story.put(a, KEY, None);
    story.wait(5_000);
    let backup = story.world.processes[a].disk.snapshot();
    let (second, _) = story.put(b, KEY, None);
    story.wait(5_000);
    let before = uuid(&story.world, a);
    story.world.replace_directory(a, None, backup);
    story.world.isolate(a);
    story.world.start(a);
    story.wait(5_000);
    assert_eq!(uuid(&story.world, a), before, "nobody could tell it");
    story.world.network.restore_links();
    let read = story.get(b, KEY, 2).ops();
    assert!(
        read.contains(&second),
        "a copy of nobody known counts for nothing"
    );
    story.wait(20_000);
    assert_ne!(uuid(&story.world, a), before);
    assert!(is_uuid_in_ring(&story.world, a));
    story.end();
}

/// A node that has lost its data directory does not vote, and the majority's earlier decisions remain.
#[test]
fn every_node_is_wiped_once_and_nothing_is_lost() {
    let mut story = Story::begin(78);
    let a = story.owner(KEY, 0);
    let (op, _) = story.put(a, KEY, None);
    story.wait(1_000);
    for node in 0..5 {
        story.world.replace_directory(node, None, DiskImage::default());
        story.world.start(node);
        story.wait(10_000);
        assert!(is_uuid_in_ring(&story.world, node), "n{}", node + 1);
    }
    assert_eq!(story.get(a, KEY, 2).ops(), [op]);
    story.end();
}
