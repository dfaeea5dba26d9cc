//! Hints for replicas that are down: a hint counts for the write quorum only when it is on disk, and
//! its holder deletes it only after delivery. Fallbacks never mint a dot twice.

use quorate_sim::{Options, clients::history::ReadContext, oracle::Excuses, story::Story};
use quorate_store::memory::DiskImage;
use quorate_wire::Condition;

const KEY: u32 = 0;

fn sloppy_options(seed: u64) -> Options {
    let mut options = Options::fault_free(seed);
    options.sloppy = true;
    options
}

fn owners(story: &Story) -> [usize; 3] {
    [0, 1, 2].map(|position| story.owner(KEY, position))
}

/// Returns the nodes that do not own the key.
fn non_owners(story: &Story) -> Vec<usize> {
    let owners = owners(story);
    (0..5).filter(|node| !owners.contains(node)).collect()
}

/// Kills nodes, and waits until all others know that they are down.
fn kill(story: &mut Story, nodes: &[usize]) {
    for &node in nodes {
        story.world.crash(node, None);
    }
    story.wait(20_000);
}

fn start(story: &mut Story, nodes: &[usize]) {
    for &node in nodes {
        story.world.start(node);
    }
    story.wait(20_000);
}

fn hint_count(story: &Story, node: usize) -> usize {
    story.world.hints_of(node, KEY).count()
}

fn total_hints(story: &Story) -> usize {
    (0..5).map(|node| hint_count(story, node)).sum()
}

#[test]
fn replicas_with_full_disks_get_hints_if_the_quorum_needs_them() {
    let mut story = Story::with(sloppy_options(103));
    let [a, b, c] = owners(&story);
    story.world.processes[b].disk.set_full(true);
    let (first, response) = story.put(a, KEY, None);
    assert_eq!(response.ops(), [first]);
    assert_eq!(total_hints(&story), 0, "two replicas are enough");
    story.world.processes[c].disk.set_full(true);
    let (second, response) = story.put(a, KEY, Some(response.context()));
    assert_eq!(response.ops(), [second]);
    story.wait(10_000);
    assert!(total_hints(&story) > 0);
    for node in [b, c] {
        story.world.processes[node].disk.set_full(false);
    }
    story.wait(60_000);
    assert_eq!(total_hints(&story), 0);
    story.end();
}

#[test]
fn a_write_is_readable_while_one_replica_is_dead_and_another_is_full() {
    let mut story = Story::with(sloppy_options(103));
    let [a, full, dead] = owners(&story);
    let (_, response) = story.put(a, KEY, None);
    story.wait(1_000);
    story.world.processes[full].disk.set_full(true);
    kill(&mut story, &[dead]);
    let (second, _) = story.put(a, KEY, Some(response.context()));
    for node in (0..5).filter(|node| *node != dead) {
        assert_eq!(story.get(node, KEY, 2).ops(), [second]);
    }
    story.world.processes[full].disk.set_full(false);
    start(&mut story, &[dead]);
    story.end();
}

/// A fallback node forgets a key when it has delivered and deleted its hint. If it coordinates another write
/// to that key, it must use a new dot epoch (actor id), so that no dot repeats.
#[test]
fn fallback_mints_after_handoff() {
    let mut story = Story::with(sloppy_options(104));
    let [a, b, c] = owners(&story);
    let f = non_owners(&story)[0];
    kill(&mut story, &[a, b, c]);
    let (first, response) = story.put(f, KEY, None);
    assert_eq!(response.ops(), [first]);
    assert!(total_hints(&story) > 0);
    start(&mut story, &[a, b]);
    assert_eq!(total_hints(&story), 0, "all of it is delivered");
    kill(&mut story, &[a, b]);
    let (second, response) = story.put(f, KEY, None);
    assert_eq!(
        response.ops(),
        [second],
        "it knows nothing of the first any more"
    );
    start(&mut story, &[a, b, c]);
    assert_eq!(story.get(c, KEY, 3).ops(), [first, second]);
    story.end();
}

/// While a fallback waits for the last acknowledgement, it delivers its own hint, and a replica that has
/// answered loses its disk. The write succeeds, and the two copies that are left preserve it.
#[test]
fn a_write_outlasts_the_hint_of_its_coordinator_and_the_disk_of_a_replica() {
    let mut options = sloppy_options(105);
    options.nodes = 4;
    options.dir_faults.wipe = true;
    let mut story = Story::with(options);
    let [a, b, c] = owners(&story);
    let f = non_owners(&story)[0];
    let set_cut = |story: &mut Story, is_cut| {
        for node in [a, b, c] {
            story.world.network.set_cut(f, node, is_cut);
        }
    };
    set_cut(&mut story, true);
    let write = story.prepare_write(KEY, false, None, Condition::None);
    story.world.history.ops[write.index()].w = 3;
    let serial = story.start_write(f, write);
    story.wait(900); // the forwards to all owners are lost
    story.world.pause(c);
    set_cut(&mut story, false);
    story.wait(100);
    set_cut(&mut story, true); // no other node may take over
    story.world.network.set_cut(f, a, false);
    story.wait(300);
    assert_eq!(
        hint_count(&story, f),
        0,
        "the coordinator has delivered its hint"
    );
    assert!(story.world.stored_record(b, KEY).is_some());
    story.world.replace_directory(b, None, DiskImage::default());
    story.world.resume(c);
    assert_eq!(story.await_result(serial).ops(), [write]);
    let excuses = Excuses::take().to_string();
    assert!(
        excuses.contains("the coordinator cannot know yet"),
        "{excuses}"
    );
    set_cut(&mut story, false);
    start(&mut story, &[b]);
    assert_eq!(story.get(b, KEY, 3).ops(), [write]);
    story.end();
}

/// A fallback coordinates a write and delivers its hint, a hundred times, and no
/// write is lost.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_fallback_that_flips_a_hundred_times_loses_nothing() {
    let mut story = Story::with(sloppy_options(105));
    let nodes = owners(&story);
    let f = non_owners(&story)[0];
    let mut seen: Option<ReadContext> = None;
    let mut blind = Vec::new();
    for round in 0..100 {
        kill(&mut story, &nodes);
        let context = seen.take().filter(|_| round % 3 != 0);
        let replaced = context.is_some();
        let (op, response) = story.put(f, KEY, context);
        assert!(response.ops().contains(&op), "round {round}");
        start(&mut story, &nodes);
        assert_eq!(total_hints(&story), 0, "round {round}");
        let read = story.get(nodes[round % 3], KEY, 3);
        if replaced {
            blind.clear();
        }
        blind.push(op);
        assert_eq!(read.ops(), blind, "round {round}");
        seen = Some(read.context());
    }
    story.end();
}

/// A fallback without space for a hint refuses it, and drops no hint that it has
/// acknowledged.
#[test]
fn a_full_holder_refuses_and_keeps_what_it_has() {
    let mut options = sloppy_options(114);
    options.limits.hint_bytes_max = 1;
    let mut story = Story::with(options);
    let [a, b, c] = owners(&story);
    kill(&mut story, &[b, c]);
    let (first, response) = story.put(a, KEY, None);
    assert_eq!(response.ops(), [first], "each has room for one");
    story.wait(200);
    assert_eq!(total_hints(&story), 2);
    let before = story.world.limit_hits;
    let op = story.prepare_write(KEY, false, None, Condition::None);
    story.world.history.ops[op.index()].w = 3;
    let response = story.send(a, op);
    assert!(response.code().is_some(), "{response:?}");
    assert!(before < story.world.limit_hits, "a limit was met");
    assert_eq!(total_hints(&story), 2);
    start(&mut story, &[b, c]);
    assert!(story.get(c, KEY, 3).ops().contains(&first));
    story.end();
}

/// An owner that dies before it has synced a delivered hint loses it, and must get
/// it again.
#[test]
fn a_hint_stays_until_its_owner_has_it_on_disk() {
    let mut story = Story::with(sloppy_options(116));
    let [a, b, c] = owners(&story);
    kill(&mut story, &[b, c]);
    let (op, response) = story.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    story.wait(200);
    assert_eq!(total_hints(&story), 2);
    for node in [b, c] {
        story.world.processes[node].disk.set_slow(true);
        story.world.start(node);
    }
    for _ in 0..20 {
        story.wait(100);
        story.world.crash(b, None);
        story.world.start(b);
    }
    for node in [b, c] {
        story.world.processes[node].disk.set_slow(false);
    }
    story.wait(30_000);
    assert_eq!(total_hints(&story), 0);
    story.end();
}

/// A node that kept hints and restarts delivers them, although no client sends a request.
#[test]
fn hints_are_delivered_after_a_restart_without_traffic() {
    let mut story = Story::with(sloppy_options(117));
    let [a, b, c] = owners(&story);
    let holders = non_owners(&story);
    kill(&mut story, &[b, c]);
    let (op, response) = story.put(a, KEY, None);
    assert_eq!(response.ops(), [op]);
    story.wait(200);
    for &node in &holders {
        assert_eq!(hint_count(&story, node), 1);
        story.world.crash(node, None);
    }
    // Anti-entropy cannot repair the others: the only replica that has the write is down.
    kill(&mut story, &[a]);
    start(&mut story, &[b, c]);
    assert!(story.world.record(b, KEY).is_none());
    start(&mut story, &holders);
    assert_eq!(total_hints(&story), 0);
    assert!(story.world.record(b, KEY).is_some() && story.world.record(c, KEY).is_some());
    story.end();
}

/// A write that forbids fallbacks fails if too few replicas are up. So does a write with fewer replicas
/// than its `pw`.
#[test]
fn nobody_stands_in_where_that_is_forbidden() {
    let mut story = Story::with(sloppy_options(118));
    let [a, b, c] = owners(&story);
    kill(&mut story, &[b, c]);
    let strict = story.prepare_write(KEY, false, None, Condition::None);
    story.world.history.ops[strict.index()].sloppy = false;
    assert!(story.send(a, strict).code().is_some());
    let primary = story.prepare_write(KEY, false, None, Condition::None);
    story.world.history.ops[primary.index()].pw = 2;
    assert!(story.send(a, primary).code().is_some());
    assert_eq!(total_hints(&story), 0);
    start(&mut story, &[b, c]);
    story.end();
}

/// A fallback that was paused while it delivered hints deletes no newer hint when
/// it resumes.
#[test]
fn a_holder_that_stood_still_deletes_nothing_new() {
    let mut story = Story::with(sloppy_options(144));
    let [a, b, c] = owners(&story);
    let holders = non_owners(&story);
    kill(&mut story, &[b, c]);
    let (first, _) = story.put(a, KEY, None);
    for &node in &[b, c] {
        story.world.start(node);
    }
    story.wait(150);
    story.world.pause(holders[0]);
    story.wait(500);
    story.world.crash(b, None);
    story.world.crash(c, None);
    story.wait(3_000);
    story.world.resume(holders[0]);
    story.wait(20_000);
    let (second, response) = story.put(a, KEY, None);
    assert!(response.ops().contains(&second));
    start(&mut story, &[b, c]);
    assert_eq!(story.get(b, KEY, 3).ops(), [first, second]);
    story.end();
}

/// One owner and a fallback hold a write, and the owner's copy is damaged
/// before the hint is delivered. The other owners do not know the write, so only the hint can repair
/// it. A node that asks the others about a damaged record asks for hints as well.
#[test]
fn a_damaged_copy_is_recovered_by_what_is_kept_for_the_other_owners() {
    let mut options = sloppy_options(255);
    options.limits.cache_bytes_max = 0; // Read from the disk each time.
    let mut story = Story::with(options);
    let [a, b, c] = owners(&story);
    let others = non_owners(&story);
    story.world.isolate(b);
    story.world.isolate(c);
    story.wait(10_000);
    let (op, response) = story.put(a, KEY, None);
    assert_eq!(response.ops(), [op], "two fallbacks");
    story.world.network.restore_links();
    for owner in [b, c] {
        for other in &others {
            story.world.network.set_cut(*other, owner, true);
            story.world.network.set_cut(owner, *other, true);
        }
    }
    assert!(story.world.flip_bit(a, KEY), "the record was there");
    story.wait(10_000);
    let record = story.world.record(a, KEY).expect("it was repaired");
    assert!(!record.suspect && record.version_set.siblings().len() == 1);
    assert_eq!(story.get(b, KEY, 3).ops(), [op]);
    story.world.network.restore_links();
    story.end();
}
