//! Counter expiry and deletion, and the number of counter subtotals in partial network partitions.

use std::time::Duration;

use quorate_model::{
    storage::{RecordKey, Table, format},
    versions::counter::Counter,
};
use quorate_sim::{
    Options,
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::clock::unix_ms,
};
use quorate_wire::{
    BucketChange, BucketOptions, Condition, ErrorCode, GetReply, GetRequest, Limit, Mode, Request,
    Response, UpdateKind, WriteReply, WriteRequest,
};

const BUCKET: &str = "hits";

/// Five nodes and one counter, which begins at 1.
struct CounterFixture {
    cluster: TestCluster,
    owners: Vec<usize>,
    fallbacks: Vec<usize>,
}

impl CounterFixture {
    fn new(ttl_ms: u64) -> Self {
        Self::with(Options::fault_free(1), ttl_ms)
    }

    fn with(mut options: Options, ttl_ms: u64) -> Self {
        options.limits.counter_subtotals_max = 2;
        let mut hits = Self {
            cluster: TestCluster::with_options(options),
            owners: Vec::new(),
            fallbacks: Vec::new(),
        };
        hits.change_bucket(BucketChange::Create(BucketOptions {
            mode: Some(Mode::Counter),
            sloppy: Some(true),
            ttl_ms: Some(ttl_ms),
            ..BucketOptions::default()
        }));
        hits.add(0, 1);
        (hits.owners, hits.fallbacks) =
            (0..5).partition(|node| hits.stored_counter(*node).is_some());
        hits
    }

    fn change_bucket(&mut self, change: BucketChange) {
        self.cluster.request(0, change.for_bucket(BUCKET).with_timeout(5_000), 5_000);
        self.cluster.wait(1_000);
    }

    fn set_ttl(&mut self, ttl_ms: u64) {
        self.change_bucket(BucketChange::Set(BucketOptions {
            ttl_ms: Some(ttl_ms),
            ..BucketOptions::default()
        }));
    }

    fn request(&self) -> WriteRequest {
        WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "key".into(),
            op_id: u128::from(self.cluster.world.now).to_be_bytes().to_vec().into(),
            timeout_ms: 5_000,
            ..WriteRequest::default()
        }
    }

    fn increment(&self, amount: i64) -> WriteRequest {
        WriteRequest {
            value: Some(amount.to_string().into()),
            update: UpdateKind::Increment,
            ..self.request()
        }
    }

    /// Sends a write that must succeed, and waits for its hints to be delivered.
    fn write(&mut self, node: usize, request: Request) -> WriteReply {
        let response = self.cluster.request(node, request, 5_000);
        let Some(Response::Written(reply)) = response else { panic!("{response:?}") };
        self.cluster.wait(500);
        reply
    }

    fn add(&mut self, node: usize, amount: i64) -> WriteReply {
        self.write(node, Request::Put(self.increment(amount)))
    }

    /// Sends an increment of 1 that may fail.
    fn try_increment(&mut self, node: usize) -> Response {
        let request = Request::Put(WriteRequest { timeout_ms: 1_000, ..self.increment(1) });
        let response = self.cluster.request(node, request, 1_000).expect("the node responds");
        self.cluster.wait(500);
        response
    }

    fn set_all_disks_full(&mut self, full: bool) {
        for process in &mut self.cluster.world.processes {
            process.disk.set_full(full);
        }
    }

    fn delete(&mut self) {
        let context = self.get().context;
        self.write(0, Request::Delete(WriteRequest { context, ..self.request() }));
    }

    fn get(&mut self) -> GetReply {
        let get = GetRequest {
            bucket: BUCKET.to_owned(),
            key: "key".into(),
            r: Some(3),
            timeout_ms: 5_000,
            ..GetRequest::default()
        };
        let response = self.cluster.request(0, Request::Get(get), 5_000);
        let Some(Response::Got(got)) = response else { panic!("{response:?}") };
        got
    }

    fn value(&mut self) -> Option<i128> {
        let value = self.get().siblings.pop()?.value?;
        String::from_utf8_lossy(&value).parse().ok()
    }

    fn stored_counter(&self, node: usize) -> Option<Counter> {
        let objects = self.cluster.world.processes[node].disk.objects().unwrap_or_default();
        objects.iter().find_map(|(key, bytes)| {
            let record = format::decode(&RecordKey::parse_store_key(key)?, bytes).ok()?;
            record.version_set.counter().cloned()
        })
    }

    fn subtotal_count(&self) -> usize {
        self.stored_counter(self.owners[0]).map_or(0, |counter| counter.subtotals.len())
    }

    /// Cuts the links between two groups of nodes, and waits until the nodes detect it.
    fn cut_links(&mut self, some: &[usize], others: &[usize]) {
        for one in some {
            for other in others {
                self.cluster.world.network.set_cut(*one, *other, true);
                self.cluster.world.network.set_cut(*other, *one, true);
            }
        }
        self.cluster.wait(5_000);
    }

    fn heal(&mut self) {
        self.cluster.world.network.restore_links();
        self.cluster.wait(10_000);
    }

    /// Increments on the fallbacks while all owners are unreachable, then heals and waits for handoff.
    fn increment_on_fallbacks(&mut self) {
        self.cut_links(&self.fallbacks.clone(), &self.owners.clone());
        assert_eq!(self.add(self.fallbacks[0], 1).primaries, 0);
        self.heal();
        let mut processes = self.cluster.world.processes.iter();
        assert!(processes.all(|process| process.disk.hints().is_empty()));
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn stale_replica_does_not_resurrect_expired_count() {
    let mut hits = CounterFixture::new(20_000);
    let away = hits.owners[2];
    hits.cut_links(&[away], &hits.owners.clone()[..2]);
    hits.add(hits.owners[0], 100);
    hits.cluster.wait(15_000);
    assert_eq!(hits.add(away, 10).number, Some(10));
    hits.heal();
    assert_eq!(hits.value(), Some(10));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn deleted_counter_restarts_with_current_ttl() {
    for old_ttl_ms in [0, 3_600_000] {
        let mut hits = CounterFixture::new(old_ttl_ms);
        hits.set_ttl(3_000);
        hits.delete();
        hits.add(0, 10);
        assert_eq!(hits.value(), Some(10));
        hits.cluster.wait(2_600);
        assert_eq!(hits.value(), None);
    }
}

#[test]
fn shorter_ttl_expires_only_new_increments() {
    let mut hits = CounterFixture::new(0);
    let owner = hits.owners[0];
    hits.add(owner, 1);
    hits.set_ttl(3_000);
    let increment = Request::Put(hits.increment(10));
    assert_eq!(hits.write(owner, increment.clone()).number, Some(12));
    hits.cluster.wait(2_600);
    assert_eq!(hits.value(), Some(2));
    assert_eq!(hits.write(owner, increment).number, Some(2));
}

#[test]
fn longer_or_removed_ttl_applies_to_new_increments() {
    for ttl_ms in [0, 60_000] {
        let mut hits = CounterFixture::new(5_000);
        hits.set_ttl(ttl_ms);
        hits.add(hits.owners[0], 10);
        hits.add(hits.owners[0], 100);
        assert_eq!(hits.add(hits.owners[1], 1_000).number, Some(1_111));
        hits.cluster.wait(3_000);
        assert_eq!(hits.value(), Some(1_110));
    }
}

#[test]
fn increments_join_own_expiry_in_bucket_without_ttl() {
    let mut hits = CounterFixture::new(0);
    hits.delete();
    let first =
        WriteRequest { ttl_ms: Some(3_000), condition: Condition::IfAbsent, ..hits.increment(1) };
    hits.write(0, Request::Put(first));
    for owner in hits.owners.clone() {
        hits.add(owner, 1);
    }
    hits.cluster.wait(1_500);
    assert_eq!(hits.value(), None);
}

#[test]
fn overflow_is_rejected_and_concurrent_overflow_is_exact() {
    let mut hits = CounterFixture::new(0);
    let owners = hits.owners.clone();
    let rejected = hits.cluster.request(0, Request::Put(hits.increment(i64::MAX)), 5_000);
    let Some(Response::Error(error)) = rejected else { panic!("{rejected:?}") };
    assert_eq!(error.code, ErrorCode::InvalidArgument);
    assert_eq!(hits.value(), Some(1));

    let others = Vec::from_iter((0..5).filter(|node| *node != owners[0]));
    hits.cut_links(&owners[..1], &others);
    let alone = Request::Put(WriteRequest { w: Some(1), ..hits.increment(i64::MAX - 1) });
    assert_eq!(hits.write(owners[0], alone.clone()).number, Some(i64::MAX));
    hits.add(owners[1], i64::MAX - 1);
    hits.heal();
    assert_eq!(hits.value(), Some(2 * i128::from(i64::MAX) - 1));
    assert_eq!(hits.write(owners[0], alone).number, None, "a retry reports no wrong sum");
    hits.delete();
    assert_eq!(hits.value(), None);
}

#[test]
fn if_exists_does_not_create_a_counter() {
    let mut hits = CounterFixture::new(0);
    let send = |hits: &mut CounterFixture, is_delete: bool| {
        let context = hits.get().context.filter(|_| is_delete);
        let write = if is_delete { hits.request() } else { hits.increment(5) };
        let write = WriteRequest { condition: Condition::IfExists, context, ..write };
        let request = if is_delete { Request::Delete(write) } else { Request::Put(write) };
        match hits.cluster.request(0, request, 5_000) {
            Some(Response::Written(_)) => Ok(hits.value()),
            Some(Response::Error(error)) => Err(error.code),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(send(&mut hits, false), Ok(Some(6)));
    assert_eq!(send(&mut hits, true), Ok(None));
    for is_delete in [false, true] {
        assert_eq!(send(&mut hits, is_delete), Err(ErrorCode::Conflict));
    }
}

#[test]
fn only_creating_increment_may_set_counter_expiry() {
    let mut hits = CounterFixture::new(60_000);
    hits.delete();
    let node = hits.fallbacks[0];
    let expires_at_ms = Some(unix_ms(hits.cluster.world.now) + 9_000);
    let mut named = WriteRequest { expires_at_ms, ..hits.increment(7) };
    let rejected = hits.cluster.request(node, Request::Put(named.clone()), 5_000);
    assert!(matches!(rejected, Some(Response::Error(_))), "{rejected:?}");
    named.condition = Condition::IfAbsent;
    hits.write(node, Request::Put(named));
    assert_eq!(hits.add(hits.owners[1], 1).number, Some(8));
    assert_eq!(hits.get().siblings[0].expires_at_ms, expires_at_ms);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn fallback_forwards_increment_to_reachable_owner() {
    let mut hits = CounterFixture::new(0);
    // Cut off from the owners, the first fallback increments locally, but the second forwards to the first.
    let mut hint_counts = Vec::new();
    for node in hits.fallbacks.clone() {
        hits.cut_links(&[node], &hits.owners.clone());
        let hinted = (0..10).map(|_| hits.add(node, 1).hinted);
        hint_counts.push(hinted.sum::<u8>());
        hits.heal();
    }
    hint_counts.sort_unstable();
    assert_eq!(hint_counts, [0, 20]);
    assert_eq!(hits.value(), Some(21));
    assert!(hits.subtotal_count() <= 4);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn fallback_reuses_its_counter_subtotal_while_links_flap() {
    let mut hits = CounterFixture::new(0);
    for _ in 0..4 {
        hits.increment_on_fallbacks();
    }
    assert_eq!(hits.value(), Some(5));
    assert_eq!(hits.subtotal_count(), 2);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn hints_stored_on_fallback_add_no_counter_subtotals() {
    let mut hits = CounterFixture::new(0);
    hits.increment_on_fallbacks();
    let owners = hits.owners.clone();
    hits.cut_links(&owners[..1], &owners[1..]);
    for _ in 0..10 {
        assert!(hits.add(owners[0], 1).hinted > 0);
        hits.add(owners[1], 1);
        // Wait for handoff, so that the next hints reach fallbacks that no longer store the counter.
        hits.cluster.wait(3_000);
    }
    // Two owners and one fallback have coordinated increments. Check before healing, because counter
    // compaction would then hide any empty subtotals.
    assert_eq!(hits.subtotal_count(), 3);
    hits.heal();
    assert_eq!(hits.value(), Some(22));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn node_at_subtotal_limit_forwards_increment() {
    let mut hits = CounterFixture::new(0);
    let owner = hits.owners[0];
    for _ in 0..5 {
        hits.cluster.world.crash(owner, Some(1));
        hits.cluster.wait(5_000);
        for node in 0..5 {
            hits.add(node, 1);
        }
    }
    assert_eq!(hits.value(), Some(26));
    assert_eq!(hits.subtotal_count(), 4);
}

#[test]
fn increments_through_full_disk_do_not_each_add_a_subtotal() {
    let mut hits = CounterFixture::new(0);
    let (full, other) = (hits.owners[0], hits.owners[1]);
    hits.cluster.world.processes[full].disk.set_full(true);
    for _ in 0..8 {
        hits.add(full, 1);
    }
    let counter = hits.stored_counter(other).unwrap();
    assert_eq!(counter.value(), Some(9));
    assert!(counter.subtotals.len() <= hits.owners.len(), "{counter:?}");
}

#[test]
fn increments_are_rejected_while_all_disks_are_full_and_resume_without_other_writes() {
    let mut hits = CounterFixture::new(0);
    let owner = hits.owners[0];
    hits.set_all_disks_full(true);
    // The first increment shows the replicas that their disks are full.
    assert!(matches!(hits.try_increment(owner), Response::Error(_)));
    let Response::Error(error) = hits.try_increment(owner) else { panic!("no disk has space") };
    assert_eq!(error.limit, Some(Limit::DiskFull), "{error:?}");
    hits.set_all_disks_full(false);
    // Unless another write has done so, this increment shows them that there is space again.
    let is_applied = matches!(hits.try_increment(owner), Response::Written(_));
    hits.add(owner, 1);
    assert_eq!(hits.value(), Some(2 + i128::from(is_applied)));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn former_owner_subtotal_is_compacted_without_write_or_scrub() {
    let mut options = Options::fault_free(1);
    options.anti_entropy.audit_pause = Duration::from_hours(1);
    options.limits.tombstone_age = Duration::from_secs(5);
    options.limits.gc_interval = Duration::from_secs(1);
    for position in 0..3 {
        let mut hits = CounterFixture::with(options.clone(), 0);
        for owner in hits.owners.clone() {
            hits.add(owner, 1);
        }
        let has_no_rows = |hits: &CounterFixture| {
            hits.cluster
                .world
                .processes
                .iter()
                .all(|process| process.disk.keys(Table::DueWork).is_empty())
        };
        assert!(has_no_rows(&hits), "the subtotals of owners need no work");
        let leaving = hits.owners.remove(position);
        let digest = hits.cluster.stage(0, &[(NodeChange::Leave, leaving)]);
        assert!(hits.cluster.ring_request(0, commit(&digest)).is_ok());
        hits.cluster.wait_until_settled();
        hits.cluster.wait(20_000);
        let mut counters = (0..5).filter_map(|node| hits.stored_counter(node));
        assert!(counters.all(|counter| counter.subtotals.len() < 3));
        assert!(has_no_rows(&hits));
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn fast_clock_delays_counter_compaction_if_used_before_peers_correct_it() {
    let mut options = Options::fault_free(1);
    options.limits.tombstone_age = Duration::from_secs(5);
    options.limits.gc_interval = Duration::from_secs(1);
    let mut hits = CounterFixture::with(options, 0);
    let node = hits.owners[0];
    let wait_ms = |hits: &CounterFixture| {
        (hits.cluster.world.compaction_deadline() - hits.cluster.world.now) / 1_000_000
    };
    let usual_ms = wait_ms(&hits);
    hits.cluster.world.crash(node, None);
    hits.cluster.world.processes[node].clock.set_offset(160_000);
    assert_eq!(wait_ms(&hits), usual_ms);

    hits.cluster.world.start(node);
    let retry = WriteRequest { retry: true, resent: true, ..hits.increment(1) };
    hits.write(node, Request::Put(retry));
    let deadline = hits.cluster.world.compaction_deadline();
    let is_compacted =
        |hits: &CounterFixture| hits.stored_counter(node).unwrap().duplicates.is_empty();
    hits.cluster.wait(usual_ms);
    assert!(!is_compacted(&hits));
    while !is_compacted(&hits) {
        assert!(hits.cluster.world.now < deadline);
        hits.cluster.wait(1_000);
    }
    assert_eq!(hits.value(), Some(2));
}
