//! A write sends what is new: deltas, and whole records for replicas that lack their base.

use bytes::Bytes;
use quorate_core::storage::{Table, format};
use quorate_sim::{
    Options,
    clients::history::ReadContext,
    oracle::observe::{deltas::DeltaCounts, digests::DigestCounts},
    story::Story,
};
use quorate_wire::{Condition, GetRequest, Request, Response, UpdateKind, WriteRequest};

const KEY: u32 = 0;
const SMALL_BYTES: usize = 100;
const LARGE_BYTES: usize = 100_000;
const STRONG_BUCKET: &str = "counters";

fn owners(story: &Story) -> [usize; 3] {
    [0, 1, 2].map(|position| story.owner(KEY, position))
}

/// Runs `action`, and counts the writes to replicas until these have answered.
fn count_writes<T>(story: &mut Story, action: impl FnOnce(&mut Story) -> T) -> (T, DeltaCounts) {
    story.wait(50);
    story.world.delta_counts = DeltaCounts::default();
    let result = action(story);
    story.wait(50);
    (result, story.world.delta_counts)
}

/// Returns the numbers of deltas, of missing bases, and of whole records.
const fn counts_by_kind(writes: DeltaCounts) -> [u64; 3] {
    [writes.delta, writes.base_missing, writes.full_records]
}

/// Replaces the key's value `times` times. Returns the last context.
fn overwrite(story: &mut Story, node: usize, mut seen: Option<ReadContext>, times: usize) -> Option<ReadContext> {
    for _ in 0..times {
        seen = Some(story.put_large(node, KEY, seen, SMALL_BYTES).1.context());
    }
    seen
}

fn replicas_agree(story: &Story) -> bool {
    let [a, b, c] = owners(story).map(|node| story.world.stored_record(node, KEY));
    a == b && b == c
}

#[test]
#[expect(clippy::print_stdout, reason = "who measures wants to see it")]
fn a_small_sibling_does_not_send_the_large_one() {
    let mut story = Story::begin(1);
    let [a, ..] = owners(&story);
    let (large, _) = story.put_large(a, KEY, None, LARGE_BYTES);
    let ((small, _), writes) = count_writes(&mut story, |story| story.put_large(a, KEY, None, SMALL_BYTES));
    println!(
        "{writes:?}, stored: {:?}",
        story.world.stored_record(a, KEY).map(|bytes| bytes.len())
    );
    assert_eq!(counts_by_kind(writes), [2, 0, 0]);
    assert!(writes.bytes < 2 * (SMALL_BYTES + 200), "{writes:?}");
    assert!(replicas_agree(&story));
    assert_eq!(story.get(a, KEY, 3).ops(), [large, small]);
    story.end();
}

#[test]
#[expect(clippy::print_stdout, reason = "who measures wants to see it")]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn what_a_put_sends_does_not_grow_with_the_past_of_its_key() {
    let mut story = Story::begin(2);
    let [a, ..] = owners(&story);
    let mut seen = None;
    for (before, expected) in [(1, [0, 0, 2]), (62, [2, 0, 0]), (1_000, [2, 0, 0])] {
        seen = overwrite(&mut story, a, seen, before);
        // A compaction of the key may fall into the time of one put, and sends the whole record.
        let two = [(); 2].map(|()| {
            let writes;
            (seen, writes) = count_writes(&mut story, |story| overwrite(story, a, seen.take(), 1));
            writes
        });
        let writes = two.into_iter().min_by_key(|writes| writes.bytes).unwrap();
        println!(
            "{two:?}, stored: {:?}",
            story.world.stored_record(a, KEY).map(|bytes| bytes.len())
        );
        assert_eq!(counts_by_kind(writes), expected);
        assert!(writes.bytes < 2 * (SMALL_BYTES + 200), "{writes:?}");
        assert!(replicas_agree(&story));
    }
    story.world.digest_counts = DigestCounts::default();
    story.get(a, KEY, 3);
    let responses = story.world.digest_counts;
    assert_eq!(
        (responses.not_modified, responses.full_records),
        (2, 0),
        "reads send no ids either"
    );
    story.end();
}

/// Returns a busy key whose third owner is cut off and has missed the last writes, and the last context.
fn with_stale_replica(seed: u64) -> (Story, Option<ReadContext>) {
    let mut options = Options::fault_free(seed);
    // A retry sends whole records, which the tests would count.
    options.workload.retry_after_ack = 0;
    let mut story = Story::with(options);
    let [a, _, c] = owners(&story);
    let context = overwrite(&mut story, a, None, 30);
    story.wait(50);
    story.world.isolate(c);
    let context = overwrite(&mut story, a, context, 3);
    (story, context)
}

#[test]
fn a_replica_that_lacks_the_base_gets_the_record_also_after_the_write_has_ended() {
    let (mut story, seen) = with_stale_replica(3);
    let [a, _, c] = owners(&story);
    let (seen, writes) = count_writes(&mut story, |story| {
        story.world.network.restore_links();
        story.world.network.stall(a, c, story.world.now + 30_000_000);
        overwrite(story, a, seen, 1)
    });
    assert_eq!(counts_by_kind(writes), [2, 1, 1]);
    assert!(replicas_agree(&story), "it has the ids that it missed");
    let (_, writes) = count_writes(&mut story, |story| overwrite(story, a, seen, 1));
    assert_eq!(counts_by_kind(writes), [2, 0, 0]);
    story.end();
}

#[test]
fn a_write_that_needs_a_replica_without_the_base_sends_it_the_record() {
    let (mut story, seen) = with_stale_replica(4);
    let [a, b, c] = owners(&story);
    let (_, writes) = count_writes(&mut story, |story| {
        story.world.network.restore_links();
        story.world.isolate(b);
        overwrite(story, a, seen, 1)
    });
    assert_eq!(counts_by_kind(writes), [2, 1, 1]);
    assert_eq!(story.world.stored_record(a, KEY), story.world.stored_record(c, KEY));
    story.end();
}

#[test]
fn a_delta_tells_which_operations_it_replaces_even_if_no_replica_saw_them() {
    let mut story = Story::begin(5);
    let [a, b, c] = owners(&story);
    story.world.isolate(c);
    story.put_large(a, KEY, None, LARGE_BYTES);
    // Only the third owner applies this write. Somebody reads it there, and replaces it at the first.
    let replaced = story.prepare_write(KEY, false, None, Condition::None);
    story.start_write(c, replaced);
    story.wait(50);
    let seen = story.get(c, KEY, 1).context();
    let (_, writes) = count_writes(&mut story, |story| story.put(a, KEY, Some(seen)));
    assert_eq!(writes.delta, 2);
    assert_eq!(story.world.stored_record(a, KEY), story.world.stored_record(b, KEY));
    story.world.crash(a, None);
    story.send(b, replaced);
    assert_eq!(
        story.world.history.op(replaced).dots.len(),
        1,
        "minted once"
    );
    story.end();
}

/// A strong counter, and the owner that proposes its increments.
struct StrongCounter {
    story: Story,
    owners: Vec<usize>,
    last_op_id: u128,
}

impl StrongCounter {
    fn increment(&mut self, node: usize, op: u128) -> Option<i64> {
        let put = Request::Put(WriteRequest {
            bucket: STRONG_BUCKET.to_owned(),
            key: "visits".into(),
            value: Some(Bytes::from_static(b"1")),
            update: UpdateKind::Increment,
            op_id: Bytes::copy_from_slice(&op.to_be_bytes()),
            timeout_ms: 2_000,
            ..WriteRequest::default()
        });
        match self.story.request(node, put, 2_000) {
            Some(Response::Written(reply)) => reply.number,
            response => panic!("{response:?}"),
        }
    }

    /// Adds one `times` times, and counts what that sends.
    fn measure_increments(&mut self, times: usize) -> DeltaCounts {
        self.story.world.delta_counts = DeltaCounts::default();
        for _ in 0..times {
            self.last_op_id += 1;
            self.increment(self.owners[0], self.last_op_id);
        }
        self.story.wait(50);
        self.story.world.delta_counts
    }

    /// Returns the records of the first and of the third owner.
    fn records(&self) -> [Bytes; 2] {
        [self.owners[0], self.owners[2]].map(|node| {
            let records = self.story.world.processes[node].disk.objects();
            let (_, bytes) = records
                .and_then(|mut all| all.pop())
                .expect("it has the key");
            assert!(!format::is_delta(&bytes));
            bytes
        })
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "who measures wants to see it")]
fn a_strong_write_sends_only_its_own_operations() {
    let mut story = Story::begin(6);
    story.fill_bucket(0, STRONG_BUCKET, 3, 0);
    let mut counter = StrongCounter {
        story,
        owners: Vec::new(),
        last_op_id: 1,
    };
    counter.increment(0, 1);
    counter.story.wait(50);
    let disks = counter
        .story
        .world
        .processes
        .iter()
        .map(|node| node.disk.objects());
    let holders = disks
        .enumerate()
        .filter(|(_, all)| all.as_ref().is_some_and(|all| !all.is_empty()));
    counter.owners = holders.map(|(node, _)| node).collect();
    counter.measure_increments(100);

    let writes = counter.measure_increments(1);
    let [first, third] = counter.records();
    println!("{writes:?}, stored: {}", first.len());
    assert_eq!(counts_by_kind(writes), [2, 0, 0]);
    assert!(writes.bytes < 2 * 200, "{writes:?}");
    assert_eq!(first, third);

    let c = counter.owners[2];
    counter.story.world.isolate(c);
    counter.measure_increments(3);
    counter.story.world.network.restore_links();
    assert_eq!(counts_by_kind(counter.measure_increments(1)), [2, 1, 1]);
    let [first, third] = counter.records();
    assert_eq!(first, third, "it has the operations that it missed");
    assert_eq!(
        counter.increment(c, 103),
        Some(103),
        "a retry gets its first answer"
    );

    counter.story.world.digest_counts = DigestCounts::default();
    let get = Request::Get(GetRequest {
        bucket: STRONG_BUCKET.to_owned(),
        key: "visits".into(),
        timeout_ms: 2_000,
        ..GetRequest::default()
    });
    counter.story.wait(50);
    let got = counter.story.request(c, get, 2_000);
    assert!(matches!(got, Some(Response::Got(got)) if got.version == Some(106)));
    let responses = counter.story.world.digest_counts;
    assert!(responses.not_modified > 0 && responses.full_records == 0, "{responses:?}");
    counter.story.end();
}

#[test]
fn a_damaged_piece_is_repaired_and_a_replaced_one_is_deleted() {
    let mut story = Story::begin(7);
    let [a, b, _] = owners(&story);
    story.put_large(a, KEY, None, LARGE_BYTES);
    let (_, both) = story.put_large(a, KEY, None, SMALL_BYTES);
    story.wait(50);
    let key = story.world.layout.store_keys[0].clone();
    assert!(story.world.processes[b].disk.rot_piece(&key));
    assert!(!replicas_agree(&story));
    let corrupt = story.world.layout.record_keys[0].clone();
    story.world.record_corruption(b, corrupt);
    story.world.crash(b, None);
    story.world.start(b);
    story.wait(5_000);
    assert_eq!(story.get(a, KEY, 3).ops().len(), 2);
    story.wait(5_000);
    assert!(replicas_agree(&story));
    story.put_large(a, KEY, Some(both.context()), SMALL_BYTES);
    story.wait(50);
    for node in owners(&story) {
        assert!(
            story.world.processes[node]
                .disk
                .keys(Table::Pieces)
                .is_empty()
        );
    }
    story.end();
}

#[test]
fn a_key_that_is_being_written_gets_its_lost_pieces_back() {
    let mut story = Story::begin(8);
    let [a, ..] = owners(&story);
    story.put_large(a, KEY, None, LARGE_BYTES);
    story.wait(50);
    let key = story.world.layout.store_keys[0].clone();
    story.world.processes[a].disk.set_slow(true);
    let op = story.prepare_write(KEY, false, None, Condition::None);
    let serial = story.start_write(a, op);
    while !story.world.processes[a].disk.is_writing(&key) {
        story.world.step();
    }
    assert!(story.world.processes[a].disk.rot_piece(&key));
    story.world.lose_block(a, KEY);
    story.world.processes[a].disk.set_slow(false);
    // No other replica can repair the record.
    story.world.isolate(a);
    story.await_result(serial);
    story.wait(1_000);
    assert!(story.world.record(a, KEY).is_some());
    story.world.network.restore_links();
    story.end();
}
