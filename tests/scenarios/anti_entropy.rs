//! Replicas that differ and that nobody reads: only the comparison of Merkle trees can repair them.

use std::time::Duration;

use quorate_sim::{
    Options,
    oracle::merkle,
    story::{
        Story,
        admin::{NodeChange, commit},
    },
};

const KEY: u32 = 0;

/// Returns a simulated cluster with 1,000 keys, which only the test writes.
fn cluster_with_1000_keys(seed: u64) -> Story {
    let mut options = Options::fault_free(seed);
    options.workload.keys = 1_000;
    Story::with(options)
}

/// Returns whether all owners of each key hold the same record, and all Merkle trees agree.
fn replicas_agree(story: &Story, keys: impl IntoIterator<Item = u32>) -> bool {
    let same = |key: u32| {
        let position = usize::try_from(key).expect("a small number");
        let owners = story.world.layout.owners[position].clone();
        let records: Vec<_> = owners
            .iter()
            .map(|&node| {
                let record = story.world.record(node, key);
                record.filter(|record| !record.suspect)
            })
            .collect();
        records.windows(2).all(|pair| pair[0] == pair[1])
    };
    keys.into_iter().all(same) && merkle::disagreement(&story.world.processes).is_none()
}

fn wait_until_equal(story: &mut Story, keys: std::ops::Range<u32>) {
    for _ in 0..300 {
        if replicas_agree(story, keys.clone()) {
            return;
        }
        story.wait(100);
    }
    let why = merkle::disagreement(&story.world.processes);
    panic!("the replicas still differ: {why:?}");
}

fn transferred_keys(story: &Story) -> u64 {
    let nodes = story.world.processes.iter();
    let pairs = nodes.flat_map(|process| {
        let node = process.machine.as_ref();
        node.map(|node| node.view().pair_reports()).unwrap_or_default()
    });
    pairs.map(|pair| pair.moved_keys).sum()
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn one_side_of_a_partition_wrote_a_thousand_keys() {
    let mut story = cluster_with_1000_keys(21);
    let away = story.owner(KEY, 2);
    story.world.isolate(away);
    let mut missed = 0;
    for key in 0..1_000 {
        let a = story.owner(key, 0);
        let b = story.owner(key, 1);
        let node = if a == away { b } else { a };
        story.put(node, key, None);
        let owners = (0..3).map(|position| story.owner(key, position));
        missed += u64::from(owners.into_iter().any(|owner| owner == away));
    }
    assert!(missed > 100);
    story.world.network.restore_links();
    wait_until_equal(&mut story, 0..1_000);
    let moved = transferred_keys(&story);
    assert!(missed <= moved + 20, "{moved} moved of {missed} missed");
    story.end();
}

#[test]
fn an_old_partition_copied_back_is_brought_up_to_date() {
    let mut story = cluster_with_1000_keys(22);
    for key in 0..50 {
        let node = story.owner(key, 0);
        story.put(node, key, None);
    }
    wait_until_equal(&mut story, 0..50);
    let victim = story.owner(KEY, 1);
    let old: Vec<_> = (0..50).map(|key| story.world.stored_record(victim, key)).collect();
    for key in 0..50 {
        let node = story.owner(key, 0);
        let seen = story.get(node, key, 2).context();
        story.put(node, key, Some(seen));
    }
    wait_until_equal(&mut story, 0..50);
    // Only the records return to the old state; the node's identity is stored elsewhere.
    for (key, old) in (0..).zip(old) {
        if let Some(old) = old {
            story.world.revert_record(victim, key, old);
        }
    }
    assert!(!replicas_agree(&story, 0..50));
    wait_until_equal(&mut story, 0..50);
    story.end();
}

#[test]
fn silently_lost_records_come_back() {
    let mut story = cluster_with_1000_keys(23);
    for key in 0..50 {
        let node = story.owner(key, 0);
        story.put(node, key, None);
    }
    wait_until_equal(&mut story, 0..50);
    let before = transferred_keys(&story);
    let victim = story.owner(KEY, 1);
    let lost = (0..50).filter(|key| story.world.lose_record(victim, *key)).count() as u64;
    assert!(lost > 10);
    wait_until_equal(&mut story, 0..50);
    // Anti-entropy transfers each lost record at least once, and possibly from several replicas.
    let moved = transferred_keys(&story) - before;
    assert!(
        lost <= moved && moved <= 4 * lost,
        "{moved} moved for {lost} lost"
    );
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_rotten_record_is_repaired_without_being_read() {
    for seed in 0..6 {
        let mut story = cluster_with_1000_keys(30 + seed);
        let a = story.owner(KEY, 0);
        let victim = story.owner(KEY, 1);
        story.put(a, KEY, None);
        wait_until_equal(&mut story, 0..1);
        assert!(story.world.corrupt(victim, KEY));
        wait_until_equal(&mut story, 0..1);
        story.end();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn replicas_that_agree_send_each_other_no_key() {
    let mut story = cluster_with_1000_keys(24);
    for key in 0..300 {
        let node = story.owner(key, 0);
        story.put(node, key, None);
    }
    wait_until_equal(&mut story, 0..300);
    story.wait(5_000);
    let before = transferred_keys(&story);
    story.wait(20_000);
    assert_eq!(transferred_keys(&story), before);
    let bytes = |story: &Story| -> u64 {
        let nodes = story.world.processes.iter();
        let pairs =
            nodes.flat_map(|process| process.machine.iter().flat_map(|node| node.view().pair_reports()));
        pairs.map(|pair| pair.moved_bytes).sum()
    };
    let start = bytes(&story);
    story.wait(20_000);
    // Divide by 100 comparisons: each of the ten pairs of nodes has compared its Merkle trees about ten
    // times.
    let each = (bytes(&story) - start) / 100;
    assert!(each < 1_024, "{each} bytes for a pair that agrees");
    story.end();
}

/// No read or comparison reaches a former owner, so only its audit can notice that the record is gone.
#[test]
fn the_audit_corrects_the_tree_of_a_former_owner_that_lost_a_record() {
    let mut options = Options::fault_free(923);
    options.anti_entropy.audit_pause = Duration::from_secs(40);
    let mut story = Story::with(options);
    let [leaver, other] = [0, 1].map(|position| story.owner(KEY, position));
    story.put(other, KEY, None);
    story.wait(1_000);
    let digest = story.stage(other, &[(NodeChange::Leave, leaver)]);
    assert!(story.world.lose_record(leaver, KEY), "the record was there");
    story.ring_request(other, commit(&digest)).expect("it is agreed on");
    story.wait(3_000);
    let result = merkle::check_against_store(&story.world.processes[leaver], story.world.now);
    assert!(result.is_err(), "the tree still includes the record");
    story.end();
}
