//! Data directories that are older than a garbage collection: their node quarantines their records.

use quorate_sim::story::Story;
use quorate_store::memory::{DiskImage, ValueCorruption};

use super::gc::{copy_count, story};

const KEY: u32 = 0;

fn quarantined_count(story: &Story, node: usize) -> u64 {
    let machine = story.world.processes[node].machine.as_ref();
    machine.map_or(0, |node| node.view().quarantine_totals().0)
}

/// Puts a value, copies the data directory of the owner at `position`, deletes the value, and waits
/// until its tombstone is collected. Returns the copy.
fn snapshot_then_gc(story: &mut Story, position: usize) -> DiskImage {
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    story.put(a, KEY, None);
    story.wait(5_000);
    let node = story.owner(KEY, position);
    let copy = story.world.processes[node].disk.snapshot();
    let seen = story.get(b, KEY, 3).context();
    story.delete(b, KEY, seen);
    story.wait(20_000);
    assert_eq!(copy_count(story), 0);
    copy
}

/// A node starts on a data directory from before a garbage collection.
#[test]
fn a_restored_directory_with_collected_keys_brings_nothing_back() {
    let mut story = story(480);
    let a = story.owner(KEY, 0);
    let backup = snapshot_then_gc(&mut story, 0);
    assert!(story.world.is_rollback_detectable(a, &backup));
    story.world.replace_directory(a, None, backup);
    story.world.start(a);
    story.wait(20_000);
    assert_eq!(copy_count(&story), 0);
    assert_eq!(
        quarantined_count(&story, a),
        1,
        "it is kept for a person to look at"
    );
    assert_eq!(story.get(a, KEY, 3).ops(), []);
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn quarantine_repeats_a_failed_scan_instead_of_skipping_its_records() {
    let mut story = story(480);
    let a = story.owner(KEY, 0);
    let backup = snapshot_then_gc(&mut story, 0);
    story.world.replace_directory(a, None, backup);
    let key = &story.world.layout.store_keys[0];
    assert!(story.world.processes[a].disk.corrupt_as(key, ValueCorruption::Unreadable));
    story.world.start(a);
    story.wait(20_000);
    assert_eq!((copy_count(&story), quarantined_count(&story, a)), (0, 1));
    story.end();
}

/// A node starts on a data directory from before a garbage collection, and gets a read at once,
/// before it learns that the directory is old.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_restored_directory_shows_nothing_of_what_was_collected() {
    for pause in [0, 1, 3, 10, 30, 100, 300] {
        let mut story = story(481);
        let a = story.owner(KEY, 0);
        let b = story.owner(KEY, 1);
        let backup = snapshot_then_gc(&mut story, 0);
        story.world.replace_directory(a, None, backup);
        story.world.start(a);
        story.wait(pause);
        assert_eq!(story.get(a, KEY, 2).ops(), []);
        assert_eq!(story.get(b, KEY, 2).ops(), []);
        story.wait(20_000);
        assert_eq!(copy_count(&story), 0);
        story.end();
    }
}

/// A node starts on a copy of another owner's data directory from before a garbage
/// collection.
#[test]
fn a_cloned_directory_with_collected_keys_brings_nothing_back() {
    let mut story = story(482);
    let b = story.owner(KEY, 1);
    let copy = snapshot_then_gc(&mut story, 2);
    story.world.replace_directory(b, None, copy);
    story.world.start(b);
    story.wait(20_000);
    assert_eq!((copy_count(&story), quarantined_count(&story, b)), (0, 1));
    story.end();
}

/// A node that dies while it quarantines its records continues where it stopped.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_crash_while_a_directory_is_quarantined_brings_nothing_back() {
    for pause in [1, 2, 5, 10, 20, 50, 100, 200, 500] {
        let mut story = story(483);
        let a = story.owner(KEY, 0);
        let backup = snapshot_then_gc(&mut story, 0);
        story.world.replace_directory(a, None, backup);
        story.world.start(a);
        story.wait(pause);
        story.world.crash(a, None);
        story.world.start(a);
        story.wait(20_000);
        assert_eq!((copy_count(&story), quarantined_count(&story, a)), (0, 1), "{pause} ms");
        story.end();
    }
}

/// A write is not lost if one of its acknowledgements came from a restored data directory that the
/// cluster later refuses as too old.
#[test]
fn no_acknowledgement_counts_on_a_directory_that_is_refused_later() {
    let mut story = story(484);
    let a = story.owner(KEY, 0);
    let b = story.owner(KEY, 1);
    let c = story.owner(KEY, 2);
    let backup = snapshot_then_gc(&mut story, 0);
    story.world.replace_directory(a, None, backup);
    story.world.start(a);
    let (op, _) = story.put(b, KEY, None);
    story.wait(20_000);
    assert_eq!(story.get(c, KEY, 2).ops(), [op]);
    assert_eq!(story.get(a, KEY, 1).ops(), [op]);
    story.end();
}
