//! Restore requests in every bucket mode: exceeding the bucket's limits, retried, and concurrent.

use bytes::Bytes;
use quorate_sim::{Options, options::SiteOptions, test_cluster::TestCluster};
use quorate_wire::{
    BatchWriteOutcome, BucketChange, BucketOptions, BucketRequest, Condition, Conflicts, ErrorCode,
    GetReply, GetRequest, Mode, Request, Response, Restore, RestoredSibling, Sites, UpdateKind,
    WriteBatchRequest, WriteGuard, WriteRequest,
};

const BUCKET: &str = "restored";
const TIMEOUT_MS: u32 = 5_000;
const EVENTUAL_MODES: [Mode; 4] = [Mode::Siblings, Mode::Lww, Mode::Counter, Mode::Document];

/// A cluster with one key, in a bucket whose limits every restored value exceeds.
struct RestoreFixture {
    cluster: TestCluster,
    mode: Mode,
    bucket_id: u64,
    last_op_id: u128,
}

impl RestoreFixture {
    fn new(mode: Mode, options: Options) -> Self {
        let mut cluster = TestCluster::with_options(options);
        let siblings = (mode != Mode::Strong).then_some(2);
        let create = BucketChange::Create(BucketOptions {
            mode: Some(mode),
            value_bytes_max: Some(2),
            siblings_max: siblings,
            siblings_warn: siblings,
            ..BucketOptions::default()
        });
        let show = BucketRequest::Show { name: BUCKET.to_owned() };
        let [_, shown] = [create.for_bucket(BUCKET), show].map(|request| {
            let serial = cluster.start_bucket(0, request);
            cluster.await_bucket(serial).expect("there are no faults")
        });
        cluster.wait(3_000);
        Self { cluster, mode, bucket_id: shown.id.expect("a bucket has an id"), last_op_id: 0 }
    }

    /// Builds a restore request whose values are all derived from `number`.
    fn request(&mut self, number: u32, context: Option<Bytes>) -> WriteRequest {
        let others = (1..4).map(|n| Bytes::from((number + n).to_string()));
        let mut restore = Restore::default();
        let mut value = number.to_string();
        if self.mode == Mode::Siblings {
            restore.siblings = others
                .map(|value| RestoredSibling { value, ..RestoredSibling::default() })
                .collect();
        } else if self.mode == Mode::Document {
            value = format!(r#"{{"{number}":null,"a":{{"b":{number}}}}}"#);
            restore.conflicts = Conflicts::from(
                ["/a", "/a/b"].map(|path| (path.to_owned(), others.clone().collect())),
            );
        }
        self.last_op_id += 1;
        WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "k".into(),
            value: Some(value.into()),
            context,
            op_id: Bytes::copy_from_slice(&self.last_op_id.to_be_bytes()),
            timeout_ms: TIMEOUT_MS,
            guard: Some(WriteGuard::BucketId(self.bucket_id)),
            restore: Some(Box::new(restore)),
            ..WriteRequest::default()
        }
    }

    fn send(&mut self, node: usize, request: Request) -> Result<(), ErrorCode> {
        let response = self.cluster.request(node, request, TIMEOUT_MS).expect("a response");
        if let Response::Error(error) = response { Err(error.code) } else { Ok(()) }
    }

    fn restore(
        &mut self,
        node: usize,
        number: u32,
        context: Option<Bytes>,
    ) -> Result<(), ErrorCode> {
        let request = self.request(number, context);
        self.send(node, Request::Restore(request))
    }

    fn get(&mut self, node: usize) -> GetReply {
        let get = GetRequest {
            bucket: BUCKET.to_owned(),
            key: "k".into(),
            timeout_ms: TIMEOUT_MS,
            ..GetRequest::default()
        };
        let response = self.cluster.request(node, Request::Get(get), TIMEOUT_MS);
        let Some(Response::Got(got)) = response else { panic!("{response:?}") };
        got
    }

    /// Asserts that the key has exactly the values restored for `number`, and returns its context.
    #[track_caller]
    fn assert_restored(&mut self, node: usize, number: u32) -> Option<Bytes> {
        let got = self.get(node);
        let expected = self.request(number, None);
        let restore = expected.restore.expect("the request is a restore");
        assert_eq!(got.siblings[0].conflicts, restore.conflicts);
        let mut values: Vec<_> =
            got.siblings.into_iter().filter_map(|sibling| sibling.value).collect();
        values.sort();
        let others = restore.siblings.into_iter().map(|other| other.value);
        assert_eq!(
            values,
            expected.value.into_iter().chain(others).collect::<Vec<_>>(),
            "{}",
            self.mode
        );
        got.context
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn restore_needs_current_context_and_applies_once() {
    for mode in EVENTUAL_MODES.into_iter().chain([Mode::Strong]) {
        let mut key = RestoreFixture::new(mode, Options { nodes: 5, ..Options::fault_free(1) });
        let mut first = key.request(100, None);
        assert_eq!(key.send(0, Request::Put(first.clone())), Err(ErrorCode::InvalidArgument));
        let id = std::mem::take(&mut key.bucket_id);
        assert_eq!(key.restore(0, 100, None), Err(ErrorCode::UnknownBucket));
        key.bucket_id = id;
        for node in 0..5 {
            key.send(node, Request::Restore(first.clone())).unwrap();
            first.resent = true;
        }
        let old = key.assert_restored(1, 100);
        key.restore(2, 200, old.clone()).unwrap();
        for (number, stale) in [(100, None), (300, None), (300, old)] {
            assert_eq!(key.restore(3, number, stale), Err(ErrorCode::Conflict), "{mode}");
        }
        let context = key.assert_restored(4, 200);
        let delete = WriteRequest { value: None, restore: None, ..key.request(0, context) };
        key.send(0, Request::Delete(delete)).unwrap();
        let _ = key.send(1, Request::Restore(first));
        let deleted = key.get(2);
        assert_eq!(deleted.siblings, [], "a late attempt resurrects nothing");
        key.restore(3, 100, deleted.context).unwrap();
        key.cluster.wait(1_000);
        key.assert_restored(4, 100);
        key.cluster.finish();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn only_one_of_concurrent_restores_through_different_nodes_applies() {
    for mode in EVENTUAL_MODES {
        let mut key = RestoreFixture::new(mode, Options { nodes: 3, ..Options::fault_free(1) });
        let started = [(0, 100), (1, 200), (2, 300)].map(|(node, number)| {
            let request = Request::Restore(key.request(number, None));
            (key.cluster.start_admin(node, request, TIMEOUT_MS), number)
        });
        let mut applied = started.to_vec();
        applied.retain(|(serial, _)| {
            matches!(key.cluster.await_admin(*serial), Some(Response::Written(_)))
        });
        assert_eq!(applied.len(), 1, "{mode}");
        key.assert_restored(0, applied[0].1);
        key.cluster.finish();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn only_one_of_two_sites_sets_a_counter_in_all_sites() {
    for is_restore in [[true, true], [true, false], [false, false]] {
        let sites =
            SiteOptions { delay: 40_000_000, ..SiteOptions::of(&[3, 3], "eu=3,us=3", "eu=3") };
        let options = Options { nodes: 6, sites, ..Options::fault_free(2) };
        let mut key = RestoreFixture::new(Mode::Counter, options);
        let started = [(0, 10), (1, 20)].map(|(site, number)| {
            let write = WriteRequest { sites: Some(Sites::All), ..key.request(number, None) };
            let request = if is_restore[site] {
                Request::Restore(write)
            } else {
                let (update, condition) = (UpdateKind::Increment, Condition::IfAbsent);
                Request::Put(WriteRequest {
                    restore: None,
                    guard: None,
                    update,
                    condition,
                    ..write
                })
            };
            (key.cluster.start_admin(3 * site, request, TIMEOUT_MS), number)
        });
        let mut applied = started.to_vec();
        applied.retain(|(serial, _)| {
            matches!(key.cluster.await_admin(*serial), Some(Response::Written(_)))
        });
        assert_eq!(applied.len(), 1, "{is_restore:?}");
        for node in [0, 3] {
            key.assert_restored(node, applied[0].1);
        }
        key.cluster.finish();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn identical_restores_across_network_partition_apply_once() {
    for mode in EVENTUAL_MODES {
        let sites = SiteOptions::of(&[3, 3], "eu=3,us=3", "eu=3");
        let mut key =
            RestoreFixture::new(mode, Options { nodes: 6, sites, ..Options::fault_free(2) });
        for number in [100, 200] {
            key.cluster.world.cut_site(0, true, true);
            for node in [0, 3] {
                let context = key.get(node).context;
                key.restore(node, number, context).unwrap();
            }
            key.cluster.world.network.restore_links();
            key.cluster.wait(30_000);
            assert_eq!(
                key.assert_restored(0, number),
                key.assert_restored(3, number),
                "the sites have merged"
            );
        }
        key.cluster.finish();
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn batched_restore_applies_once_when_retried() {
    for mode in EVENTUAL_MODES.into_iter().chain([Mode::Strong]) {
        let mut key = RestoreFixture::new(mode, Options { nodes: 3, ..Options::fault_free(1) });
        let mut write = key.request(100, None);
        let batch = Request::WriteBatch(WriteBatchRequest {
            bucket: BUCKET.to_owned(),
            writes: vec![write.clone()],
            timeout_ms: TIMEOUT_MS,
        });
        let mut written = 0;
        for node in [0, 1, 2, 0, 1, 2] {
            let Some(Response::WriteBatch(reply)) =
                key.cluster.request(node, batch.clone(), TIMEOUT_MS)
            else {
                panic!("the batch failed")
            };
            written += u8::from(matches!(reply.outcomes[..], [BatchWriteOutcome::Written(_)]));
        }
        assert_eq!(written, u8::from(mode != Mode::Strong), "{mode}");
        write.resent = true;
        key.send(2, Request::Restore(write)).unwrap();
        key.assert_restored(1, 100);
        key.cluster.finish();
    }
}
