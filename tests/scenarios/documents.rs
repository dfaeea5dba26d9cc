//! Documents merge field by field: through network partitions, retries, expiry and garbage collection.

use std::time::Duration;

use bytes::Bytes;
use quorate_model::storage::Table;
use quorate_sim::{
    Options, options::SiteOptions, test_cluster::TestCluster, world::clock::unix_ms,
};
use quorate_wire::{
    BucketChange, BucketOptions, Condition, ErrorCode, FeedRequest, GetReply, GetRequest,
    IndexInfo, Mode, QueryRange, QueryRequest, QuerySource, Request, Response, Sites, TermKind,
    UpdateKind, Version, WaitRequest, WatchedRead, WriteRequest,
};
use serde_json::{Value, json};

const BUCKET: &str = "profiles";
const TIMEOUT_MS: u32 = 5_000;
const BYTES_MAX: u32 = 1_024;
/// The first nodes of the two sites.
const EU: usize = 0;
const US: usize = 3;

/// A cluster with one document.
struct DocumentFixture {
    cluster: TestCluster,
    last_op_id: u128,
}

/// Returns the document in a response (null if absent) and its conflicts.
fn value_and_conflicts(siblings: &[Version]) -> (Value, Value) {
    let parse = |text: &Bytes| serde_json::from_slice::<Value>(text).expect("JSON");
    assert!(siblings.len() < 2, "{siblings:?}");
    let conflicts = siblings.iter().flat_map(|only| &only.conflicts);
    let conflicts =
        conflicts.map(|(path, texts)| (path.clone(), texts.iter().map(parse).collect()));
    let shown = siblings.first().and_then(|only| only.value.as_ref());
    (shown.map_or(Value::Null, parse), Value::Object(conflicts.collect()))
}

fn get_request() -> GetRequest {
    GetRequest {
        bucket: BUCKET.to_owned(),
        key: "ada".into(),
        timeout_ms: TIMEOUT_MS,
        ..GetRequest::default()
    }
}

impl DocumentFixture {
    fn with(mut options: Options) -> Self {
        options.workload.timeout = Duration::from_secs(10);
        options.limits.tombstone_age = Duration::from_secs(20);
        let settings = BucketOptions {
            mode: Some(Mode::Document),
            sloppy: Some(options.sloppy),
            feed_ms: Some(3_600_000),
            value_bytes_max: Some(BYTES_MAX),
            ..BucketOptions::default()
        };
        let index = IndexInfo {
            name: "city".to_owned(),
            pointer: "/city".to_owned(),
            kind: TermKind::Text,
            id: 0,
        };
        let mut cluster = TestCluster::with_options(options);
        for change in [BucketChange::Create(settings), BucketChange::CreateIndex(index)] {
            let serial = cluster.start_bucket(0, change.for_bucket(BUCKET));
            cluster.await_bucket(serial).expect("there are no faults");
        }
        cluster.wait(3_000);
        Self { cluster, last_op_id: 0 }
    }

    /// Three nodes with strict quorums.
    fn strict_quorums() -> Self {
        Self::with(Options { nodes: 3, sloppy: false, ..Options::fault_free(1) })
    }

    /// Two sites that both have this document, and are now cut off from each other.
    fn partitioned_sites(document: Value) -> Self {
        let mut fixture = Self::with(Options {
            nodes: 6,
            sloppy: true,
            sites: SiteOptions::of(&[3, 3], "eu=3,us=3", "eu=3"),
            ..Options::fault_free(2)
        });
        fixture.patch(EU, document);
        fixture.cluster.wait(1_000);
        fixture.cluster.world.cut_site(0, true, true);
        fixture
    }

    fn heal(&mut self) {
        self.cluster.world.network.restore_links();
        self.cluster.wait(30_000);
    }

    fn call(&mut self, node: usize, request: Request) -> Response {
        self.cluster.request(node, request, TIMEOUT_MS).expect("a response")
    }

    /// Builds a patch request, or a delete if `patch` is null. Advances time, so that it is the newest write.
    fn request(&mut self, patch: Value) -> WriteRequest {
        self.last_op_id += 1;
        self.cluster.wait(50);
        WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "ada".into(),
            value: patch.is_object().then(|| patch.to_string().into()),
            update: if patch.is_null() { UpdateKind::Set } else { UpdateKind::Patch },
            blind: patch.is_null(),
            op_id: Bytes::copy_from_slice(&self.last_op_id.to_be_bytes()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        }
    }

    #[track_caller]
    fn send(&mut self, node: usize, write: WriteRequest) {
        let request =
            if write.value.is_some() { Request::Put(write) } else { Request::Delete(write) };
        let response = self.call(node, request);
        assert!(matches!(response, Response::Written(_)), "{response:?}");
    }

    /// Sends a patch, and returns a copy of the request marked as a retry.
    #[track_caller]
    fn patch(&mut self, node: usize, patch: Value) -> WriteRequest {
        let write = self.request(patch);
        self.send(node, write.clone());
        WriteRequest { retry: true, resent: true, ..write }
    }

    #[track_caller]
    fn put(&mut self, node: usize, document: Value, context: Option<Bytes>) {
        let write = WriteRequest { update: UpdateKind::Set, context, ..self.request(document) };
        self.send(node, write);
    }

    fn get(&mut self, node: usize) -> GetReply {
        let response = self.call(node, Request::Get(get_request()));
        let Response::Got(got) = response else { panic!("{response:?}") };
        got
    }

    /// Asserts that every node returns this document and these conflicts.
    #[track_caller]
    fn assert_value(&mut self, document: Value, conflicts: Value) {
        let expected = (document, conflicts);
        for node in 0..self.cluster.world.processes.len() {
            assert_eq!(value_and_conflicts(&self.get(node).siblings), expected, "node {node}");
        }
    }

    fn is_indexed(&mut self, node: usize, city: &'static str) -> bool {
        let query = QueryRequest {
            bucket: BUCKET.to_owned(),
            source: QuerySource::Index("city".to_owned()),
            range: QueryRange { eq: Some(city.into()), ..QueryRange::default() },
            reverse: false,
            cursor: Bytes::new(),
            limit: 10,
            r: None,
            timeout_ms: TIMEOUT_MS,
        };
        let response = self.call(node, Request::Query(query));
        let Response::Query(page) = response else { panic!("{response:?}") };
        !page.items.is_empty()
    }

    /// Returns the nodes that have a row in this table.
    fn nodes_with_rows(&self, table: Table) -> Vec<usize> {
        let all = &self.cluster.world.processes;
        (0..all.len()).filter(|node| !all[*node].disk.keys(table).is_empty()).collect()
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn fallbacks_accept_patch_while_all_owners_are_unreachable() {
    let mut fixture = DocumentFixture::with(Options { sloppy: true, ..Options::fault_free(3) });
    fixture.patch(0, json!({"name": "Ada"}));
    fixture.cluster.wait(1_000);
    let owners = fixture.nodes_with_rows(Table::Objects);
    let others: Vec<_> = (0..5).filter(|node| !owners.contains(node)).collect();
    for owner in &owners {
        for other in &others {
            fixture.cluster.world.network.set_cut(*owner, *other, true);
            fixture.cluster.world.network.set_cut(*other, *owner, true);
        }
    }
    fixture.cluster.wait(5_000);
    fixture.patch(owners[0], json!({"city": "Oslo"}));
    fixture.patch(others[0], json!({"phone": 1}));
    fixture.heal();
    fixture.assert_value(json!({"name": "Ada", "city": "Oslo", "phone": 1}), json!({}));
    fixture.cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn sites_merge_patches_and_keep_conflict_until_field_is_written() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({"home": {"zip": 1}}));
    fixture.patch(EU, json!({"city": "Bergen", "home": {"floor": 2}, "pet": {"cat": 1}}));
    fixture.patch(US, json!({"city": "Oslo", "home": {"zip": null, "door": 3}, "pet": false}));
    fixture.heal();
    let merged = json!({"city": "Oslo", "home": {"floor": 2, "door": 3}, "pet": {"cat": 1}});
    fixture.assert_value(merged.clone(), json!({"/city": ["Bergen"], "/pet": [false]}));
    fixture.patch(EU, json!({"city": "Oslo"}));
    fixture.cluster.wait(1_000);
    fixture.assert_value(merged, json!({"/pet": [false]}));
    fixture.cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn delete_keeps_concurrently_written_fields() {
    let mut fixture =
        DocumentFixture::partitioned_sites(json!({"name": "Ada", "home": {"zip": 1}}));
    fixture.patch(US, json!({"home": {"door": 3}}));
    fixture.patch(EU, Value::Null);
    assert!(fixture.get(EU).siblings.is_empty());
    fixture.heal();
    fixture.assert_value(json!({"home": {"door": 3}}), json!({}));
}

#[test]
fn later_patch_wins_through_stale_coordinator() {
    let mut fixture = DocumentFixture::strict_quorums();
    for behind in 0..3 {
        fixture.cluster.world.isolate(behind);
        fixture.patch((behind + 1) % 3, json!({"city": "Bergen", "phone": 1}));
        fixture.cluster.world.network.restore_links();
        fixture.patch(behind, json!({"city": "Oslo", "phone": null}));
        fixture.assert_value(json!({"city": "Oslo"}), json!({}));
    }
}

#[test]
fn put_with_context_changes_only_edited_fields() {
    let mut fixture = DocumentFixture::strict_quorums();
    fixture.patch(0, json!({"a": 0, "b": 0, "c": 0, "d": 0}));
    let context = fixture.get(0).context;
    fixture.patch(1, json!({"a": 1, "b": null, "e": 1}));
    fixture.put(2, json!({"a": 0, "b": 0, "c": 2}), context);
    fixture.assert_value(json!({"a": 1, "c": 2, "e": 1}), json!({}));
    fixture.put(0, json!({"f": 3}), None);
    fixture.assert_value(json!({"f": 3}), json!({}));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn patch_retry_in_other_site_resurrects_no_fields() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({}));
    let retry = fixture.patch(EU, json!({"a": 1, "b": 1, "c": 1}));
    fixture.patch(EU, json!({"a": 2, "b": null}));
    fixture.send(US, retry.clone());
    fixture.heal();
    fixture.assert_value(json!({"a": 2, "c": 1}), json!({}));
    fixture.send(US + 1, retry);
    fixture.assert_value(json!({"a": 2, "c": 1}), json!({}));
}

#[test]
fn resent_patch_replaces_earlier_patch_from_fast_clock() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({}));
    let mut first = fixture.request(json!({"a": 1}));
    let clock_ms = unix_ms(fixture.cluster.world.now) + 1_500;
    let uuid = u128::from(clock_ms) << 80 | 7 << 76 | 0b10 << 62;
    first.op_id = Bytes::copy_from_slice(&uuid.to_be_bytes());
    fixture.send(EU, first);
    let second = WriteRequest { retry: true, resent: true, ..fixture.request(json!({"a": 2})) };
    fixture.send(EU, second);
    assert_eq!(value_and_conflicts(&fixture.get(EU).siblings), (json!({"a": 2}), json!({})));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn strict_resent_patch_wins_despite_older_op_id() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({}));
    let clock_ms = unix_ms(fixture.cluster.world.now) - 5_000;
    let uuid = u128::from(clock_ms) << 80 | 7 << 76 | 0b10 << 62;
    fixture.patch(EU, json!({"a": 1}));
    let second = WriteRequest {
        op_id: Bytes::copy_from_slice(&uuid.to_be_bytes()),
        retry: true,
        resent: true,
        sloppy: Some(false),
        ..fixture.request(json!({"a": 2}))
    };
    fixture.send(EU, second);
    assert_eq!(value_and_conflicts(&fixture.get(EU).siblings), (json!({"a": 2}), json!({})));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn patches_retried_in_each_others_site_do_not_erase_field() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({}));
    let first = fixture.patch(EU, json!({"a": 1}));
    let second = fixture.patch(US, json!({"a": 2}));
    fixture.send(US, first);
    fixture.send(EU, second);
    fixture.heal();
    let (document, conflicts) = value_and_conflicts(&fixture.get(EU).siblings);
    assert!(document["a"].is_number(), "{document}");
    fixture.assert_value(document, conflicts);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn oversized_merged_document_can_be_read_and_shrunk() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({}));
    let text = "x".repeat(BYTES_MAX as usize * 2 / 5);
    fixture.patch(EU, json!({"a": text, "b": text}));
    fixture.patch(US, json!({"c": text, "d": text}));
    fixture.heal();
    let more = Request::Put(fixture.request(json!({"e": 1})));
    let response = fixture.call(EU, more);
    assert!(
        matches!(&response, Response::Error(error) if error.code == ErrorCode::InvalidArgument),
        "{response:?}"
    );
    fixture.assert_value(json!({"a": text, "b": text, "c": text, "d": text}), json!({}));
    fixture.patch(EU, json!({"a": null}));
    fixture.patch(EU, json!({"b": null, "e": 1}));
    fixture.cluster.wait(1_000);
    fixture.assert_value(json!({"c": text, "d": text, "e": 1}), json!({}));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn index_follows_winning_field_value() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({}));
    fixture.patch(EU, json!({"city": "Bergen"}));
    fixture.patch(US, json!({"city": "Oslo"}));
    let context = fixture.get(US).context;
    assert!(fixture.is_indexed(EU, "Bergen"));
    fixture.heal();
    assert!(fixture.is_indexed(EU, "Oslo") && !fixture.is_indexed(EU, "Bergen"));
    // The context covers only "Oslo", so removing the field makes the concurrent "Bergen" its value.
    fixture.put(US, json!({}), context);
    assert!(fixture.is_indexed(US, "Bergen") && !fixture.is_indexed(US, "Oslo"));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn waiter_and_feed_report_merge_that_only_adds_conflict() {
    let mut fixture = DocumentFixture::partitioned_sites(json!({}));
    fixture.patch(US, json!({"city": "Bergen"}));
    fixture.patch(EU, json!({"city": "Oslo"}));
    let mut feed = FeedRequest {
        bucket: BUCKET.to_owned(),
        limit: 10,
        timeout_ms: TIMEOUT_MS,
        ..FeedRequest::default()
    };
    let mut next_change = |fixture: &mut DocumentFixture| {
        let response = fixture.call(EU, Request::Feed(feed.clone()));
        let Response::Feed(page) = response else { panic!("{response:?}") };
        feed.cursor = page.cursor.clone();
        feed.digests.extend(&page.digests);
        value_and_conflicts(&page.changes[0].siblings)
    };
    assert_eq!(next_change(&mut fixture), (json!({"city": "Oslo"}), json!({})));
    let wait = Request::Wait(Box::new(WaitRequest {
        watched: WatchedRead::Key { get: get_request(), unless: fixture.get(EU).context },
        wait_ms: 3_000,
        timeout_ms: TIMEOUT_MS,
    }));
    assert_eq!(fixture.call(EU, wait.clone()), Response::Unchanged);
    fixture.cluster.world.network.restore_links();
    let response = (0..10)
        .map(|_| fixture.call(EU, wait.clone()))
        .find(|response| *response != Response::Unchanged);
    let Some(Response::Got(got)) = response else { panic!("{response:?}") };
    let merged = (json!({"city": "Oslo"}), json!({"/city": ["Bergen"]}));
    assert_eq!(value_and_conflicts(&got.siblings), merged);
    assert_eq!(next_change(&mut fixture), merged);
}

#[test]
fn patch_keeps_expiry_and_revives_no_expired_field() {
    let mut fixture = DocumentFixture::strict_quorums();
    let write = WriteRequest { ttl_ms: Some(2_000), ..fixture.request(json!({"city": "Oslo"})) };
    fixture.send(0, write);
    fixture.cluster.wait(1_000);
    fixture.patch(1, json!({"b": 2}));
    fixture.assert_value(json!({"city": "Oslo", "b": 2}), json!({}));
    fixture.cluster.wait(1_000);
    fixture.assert_value(Value::Null, json!({}));
    assert!(!fixture.is_indexed(0, "Oslo"));
    fixture.patch(2, json!({"c": 3}));
    fixture.cluster.wait(30_000);
    fixture.assert_value(json!({"c": 3}), json!({}));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn gc_purges_deleted_and_expired_documents_but_not_empty_ones() {
    let mut fixture = DocumentFixture::strict_quorums();
    for (last, ttl_ms, holders) in
        [(Value::Null, None, 0), (json!({}), Some(1_000), 0), (json!({"city": null}), None, 3)]
    {
        fixture.patch(0, json!({"city": "Oslo"}));
        let write = WriteRequest { ttl_ms, ..fixture.request(last) };
        fixture.send(1, write);
        fixture.cluster.wait(90_000);
        assert_eq!(fixture.nodes_with_rows(Table::Objects).len(), holders, "{ttl_ms:?}");
        assert!(fixture.nodes_with_rows(Table::Index).is_empty());
    }
    fixture.assert_value(json!({}), json!({}));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn write_to_all_sites_first_reads_changes_made_in_other_site() {
    for is_conditional in [false, true] {
        let mut fixture = DocumentFixture::partitioned_sites(json!({"a": 1}));
        let context = fixture.get(EU).context;
        let mut write =
            WriteRequest { sites: Some(Sites::All), ..fixture.request(json!({"city": null})) };
        fixture.patch(US, json!({"city": "Oslo"}));
        fixture.cluster.world.network.restore_links();
        if is_conditional {
            (write.context, write.condition) = (context, Condition::IfMatch);
            let response = fixture.call(EU, Request::Put(write));
            assert!(
                matches!(response, Response::Error(error) if error.code == ErrorCode::Conflict)
            );
        } else {
            fixture.send(EU, write);
            fixture.assert_value(json!({"a": 1}), json!({}));
        }
    }
}
