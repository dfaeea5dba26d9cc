//! Documents merge field by field: through network partitions, retries, expiry and garbage collection.

use std::time::Duration;

use bytes::Bytes;
use quorate_core::storage::Table;
use quorate_sim::{Options, options::SiteOptions, story::Story, world::clock::unix_ms};
use quorate_wire::{
    BucketChange, BucketOptions, Condition, ErrorCode, FeedRequest, GetReply, GetRequest,
    IndexInfo, Mode, QueryRequest, Range, Request, Response, Sites, Source, TermKind, Update,
    Version, WaitRequest, Watched, WriteRequest,
};
use serde_json::{Value, json};

const BUCKET: &str = "profiles";
const TIMEOUT_MS: u32 = 5_000;
const BYTES_MAX: u32 = 1_024;
/// The first nodes of the two sites.
const EU: usize = 0;
const US: usize = 3;

/// A cluster with one document.
struct Profile {
    story: Story,
    writes: u128,
}

/// Returns the document in an answer, or null, and its conflicts.
fn contents(siblings: &[Version]) -> (Value, Value) {
    let parse = |text: &Bytes| serde_json::from_slice::<Value>(text).expect("JSON");
    assert!(siblings.len() < 2, "{siblings:?}");
    let conflicts = siblings.iter().flat_map(|only| &only.conflicts);
    let conflicts =
        conflicts.map(|(path, texts)| (path.clone(), texts.iter().map(parse).collect()));
    let shown = siblings.first().and_then(|only| only.value.as_ref());
    (
        shown.map_or(Value::Null, parse),
        Value::Object(conflicts.collect()),
    )
}

fn get_request() -> GetRequest {
    GetRequest {
        bucket: BUCKET.to_owned(),
        key: "ada".into(),
        timeout_ms: TIMEOUT_MS,
        ..GetRequest::default()
    }
}

impl Profile {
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
        let mut story = Story::with(options);
        for change in [
            BucketChange::Create(settings),
            BucketChange::CreateIndex(index),
        ] {
            let serial = story.start_bucket(0, change.of(BUCKET));
            story.hear_bucket(serial).expect("the cluster is calm");
        }
        story.wait(3_000);
        Self { story, writes: 0 }
    }

    /// Three nodes with strict quorums.
    fn strict() -> Self {
        Self::with(Options {
            nodes: 3,
            sloppy: false,
            ..Options::calm(1)
        })
    }

    /// Two sites that both have this document, and are now cut off from each other.
    fn apart(document: Value) -> Self {
        let mut profile = Self::with(Options {
            nodes: 6,
            sloppy: true,
            sites: SiteOptions::of(&[3, 3], "eu=3,us=3", "eu=3"),
            ..Options::calm(2)
        });
        profile.patch(EU, document);
        profile.story.wait(1_000);
        profile.story.world.cut_site(0, true, true);
        profile
    }

    fn heal(&mut self) {
        self.story.world.network.restore_links();
        self.story.wait(30_000);
    }

    fn ask(&mut self, node: usize, request: Request) -> Response {
        self.story
            .ask(node, request, TIMEOUT_MS)
            .expect("an answer")
    }

    /// Returns a patch, or for null a delete. It is dated after all earlier ones.
    fn request(&mut self, patch: Value) -> WriteRequest {
        self.writes += 1;
        self.story.wait(50);
        WriteRequest {
            bucket: BUCKET.to_owned(),
            key: "ada".into(),
            value: patch.is_object().then(|| patch.to_string().into()),
            update: if patch.is_null() {
                Update::Set
            } else {
                Update::Patch
            },
            blind: patch.is_null(),
            op_id: Bytes::copy_from_slice(&self.writes.to_be_bytes()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        }
    }

    #[track_caller]
    fn send(&mut self, node: usize, write: WriteRequest) {
        let request = if write.value.is_some() {
            Request::Put(write)
        } else {
            Request::Delete(write)
        };
        let answer = self.ask(node, request);
        assert!(matches!(answer, Response::Written(_)), "{answer:?}");
    }

    /// Sends a patch, and returns its retry.
    #[track_caller]
    fn patch(&mut self, node: usize, patch: Value) -> WriteRequest {
        let write = self.request(patch);
        self.send(node, write.clone());
        WriteRequest {
            retry: true,
            resent: true,
            ..write
        }
    }

    #[track_caller]
    fn put(&mut self, node: usize, document: Value, context: Option<Bytes>) {
        let write = WriteRequest {
            update: Update::Set,
            context,
            ..self.request(document)
        };
        self.send(node, write);
    }

    fn get(&mut self, node: usize) -> GetReply {
        let answer = self.ask(node, Request::Get(get_request()));
        let Response::Got(got) = answer else {
            panic!("{answer:?}")
        };
        got
    }

    /// Asserts what every node answers.
    #[track_caller]
    fn shows(&mut self, document: Value, conflicts: Value) {
        let wanted = (document, conflicts);
        for node in 0..self.story.world.processes.len() {
            assert_eq!(contents(&self.get(node).siblings), wanted, "node {node}");
        }
    }

    fn is_found(&mut self, node: usize, city: &'static str) -> bool {
        let query = QueryRequest {
            bucket: BUCKET.to_owned(),
            source: Source::Index("city".to_owned()),
            range: Range {
                eq: Some(city.into()),
                ..Range::default()
            },
            reverse: false,
            cursor: Bytes::new(),
            limit: 10,
            r: None,
            timeout_ms: TIMEOUT_MS,
        };
        let answer = self.ask(node, Request::Query(query));
        let Response::Found(page) = answer else {
            panic!("{answer:?}")
        };
        !page.items.is_empty()
    }

    /// Returns the nodes that have a row in this table.
    fn holders(&self, table: Table) -> Vec<usize> {
        let all = &self.story.world.processes;
        (0..all.len())
            .filter(|node| !all[*node].disk.keys(table).is_empty())
            .collect()
    }
}

#[test]
fn fallbacks_take_a_patch_while_all_owners_are_on_the_other_side() {
    let mut profile = Profile::with(Options {
        sloppy: true,
        ..Options::calm(3)
    });
    profile.patch(0, json!({"name": "Ada"}));
    profile.story.wait(1_000);
    let owners = profile.holders(Table::Objects);
    let others: Vec<_> = (0..5).filter(|node| !owners.contains(node)).collect();
    for owner in &owners {
        for other in &others {
            profile.story.world.network.set_cut(*owner, *other, true);
            profile.story.world.network.set_cut(*other, *owner, true);
        }
    }
    profile.story.wait(5_000);
    profile.patch(owners[0], json!({"city": "Oslo"}));
    profile.patch(others[0], json!({"phone": 1}));
    profile.heal();
    profile.shows(
        json!({"name": "Ada", "city": "Oslo", "phone": 1}),
        json!({}),
    );
    profile.story.end();
}

#[test]
fn two_sites_keep_all_edits_and_a_conflict_lasts_until_its_field_is_written() {
    let mut profile = Profile::apart(json!({"home": {"zip": 1}}));
    profile.patch(
        EU,
        json!({"city": "Bergen", "home": {"floor": 2}, "pet": {"cat": 1}}),
    );
    profile.patch(
        US,
        json!({"city": "Oslo", "home": {"zip": null, "door": 3}, "pet": false}),
    );
    profile.heal();
    let merged = json!({"city": "Oslo", "home": {"floor": 2, "door": 3}, "pet": {"cat": 1}});
    profile.shows(
        merged.clone(),
        json!({"/city": ["Bergen"], "/pet": [false]}),
    );
    profile.patch(EU, json!({"city": "Oslo"}));
    profile.story.wait(1_000);
    profile.shows(merged, json!({"/pet": [false]}));
    profile.story.end();
}

#[test]
fn a_delete_takes_only_what_it_has_seen() {
    let mut profile = Profile::apart(json!({"name": "Ada", "home": {"zip": 1}}));
    profile.patch(US, json!({"home": {"door": 3}}));
    profile.patch(EU, Value::Null);
    assert!(profile.get(EU).siblings.is_empty());
    profile.heal();
    profile.shows(json!({"home": {"door": 3}}), json!({}));
}

#[test]
fn a_later_patch_wins_through_a_node_that_has_missed_the_earlier() {
    let mut profile = Profile::strict();
    for behind in 0..3 {
        profile.story.world.isolate(behind);
        profile.patch((behind + 1) % 3, json!({"city": "Bergen", "phone": 1}));
        profile.story.world.network.restore_links();
        profile.patch(behind, json!({"city": "Oslo", "phone": null}));
        profile.shows(json!({"city": "Oslo"}), json!({}));
    }
}

#[test]
fn a_put_with_a_context_changes_only_what_its_author_has_changed() {
    let mut profile = Profile::strict();
    profile.patch(0, json!({"a": 0, "b": 0, "c": 0, "d": 0}));
    let context = profile.get(0).context;
    profile.patch(1, json!({"a": 1, "b": null, "e": 1}));
    profile.put(2, json!({"a": 0, "b": 0, "c": 2}), context);
    profile.shows(json!({"a": 1, "c": 2, "e": 1}), json!({}));
    profile.put(0, json!({"f": 3}), None);
    profile.shows(json!({"f": 3}), json!({}));
}

#[test]
fn a_retry_in_the_other_site_brings_nothing_back() {
    let mut profile = Profile::apart(json!({}));
    let retry = profile.patch(EU, json!({"a": 1, "b": 1, "c": 1}));
    profile.patch(EU, json!({"a": 2, "b": null}));
    profile.send(US, retry.clone());
    profile.heal();
    profile.shows(json!({"a": 2, "c": 1}), json!({}));
    profile.send(US + 1, retry);
    profile.shows(json!({"a": 2, "c": 1}), json!({}));
}

#[test]
fn a_resent_patch_replaces_the_earlier_one_of_a_caller_with_a_fast_clock() {
    let mut profile = Profile::apart(json!({}));
    let mut first = profile.request(json!({"a": 1}));
    let clock_ms = unix_ms(profile.story.world.now) + 1_500;
    let uuid = u128::from(clock_ms) << 80 | 7 << 76 | 0b10 << 62;
    first.op_id = Bytes::copy_from_slice(&uuid.to_be_bytes());
    profile.send(EU, first);
    let second = WriteRequest {
        retry: true,
        resent: true,
        ..profile.request(json!({"a": 2}))
    };
    profile.send(EU, second);
    assert_eq!(
        contents(&profile.get(EU).siblings),
        (json!({"a": 2}), json!({}))
    );
}

#[test]
fn a_strict_resent_patch_wins_in_its_site_although_its_id_is_older() {
    let mut profile = Profile::apart(json!({}));
    let clock_ms = unix_ms(profile.story.world.now) - 5_000;
    let uuid = u128::from(clock_ms) << 80 | 7 << 76 | 0b10 << 62;
    profile.patch(EU, json!({"a": 1}));
    let second = WriteRequest {
        op_id: Bytes::copy_from_slice(&uuid.to_be_bytes()),
        retry: true,
        resent: true,
        sloppy: Some(false),
        ..profile.request(json!({"a": 2}))
    };
    profile.send(EU, second);
    assert_eq!(
        contents(&profile.get(EU).siblings),
        (json!({"a": 2}), json!({}))
    );
}

#[test]
fn two_retries_that_cross_leave_a_value() {
    let mut profile = Profile::apart(json!({}));
    let first = profile.patch(EU, json!({"a": 1}));
    let second = profile.patch(US, json!({"a": 2}));
    profile.send(US, first);
    profile.send(EU, second);
    profile.heal();
    let (document, conflicts) = contents(&profile.get(EU).siblings);
    assert!(document["a"].is_number(), "{document}");
    profile.shows(document, conflicts);
}

#[test]
fn a_document_that_has_outgrown_its_limit_is_read_and_made_smaller() {
    let mut profile = Profile::apart(json!({}));
    let text = "x".repeat(BYTES_MAX as usize * 2 / 5);
    profile.patch(EU, json!({"a": text, "b": text}));
    profile.patch(US, json!({"c": text, "d": text}));
    profile.heal();
    let more = Request::Put(profile.request(json!({"e": 1})));
    let answer = profile.ask(EU, more);
    assert!(
        matches!(&answer, Response::Error(error) if error.code == ErrorCode::InvalidArgument),
        "{answer:?}"
    );
    profile.shows(
        json!({"a": text, "b": text, "c": text, "d": text}),
        json!({}),
    );
    profile.patch(EU, json!({"a": null}));
    profile.patch(EU, json!({"b": null, "e": 1}));
    profile.story.wait(1_000);
    profile.shows(json!({"c": text, "d": text, "e": 1}), json!({}));
}

#[test]
fn the_index_follows_the_shown_value() {
    let mut profile = Profile::apart(json!({}));
    profile.patch(EU, json!({"city": "Bergen"}));
    profile.patch(US, json!({"city": "Oslo"}));
    let context = profile.get(US).context;
    assert!(profile.is_found(EU, "Bergen"));
    profile.heal();
    assert!(profile.is_found(EU, "Oslo") && !profile.is_found(EU, "Bergen"));
    // This removal has not seen the conflict, which is shown from now on.
    profile.put(US, json!({}), context);
    assert!(profile.is_found(US, "Bergen") && !profile.is_found(US, "Oslo"));
}

#[test]
fn a_waiter_and_the_feed_hear_of_a_merge_that_adds_only_a_conflict() {
    let mut profile = Profile::apart(json!({}));
    profile.patch(US, json!({"city": "Bergen"}));
    profile.patch(EU, json!({"city": "Oslo"}));
    let mut feed = FeedRequest {
        bucket: BUCKET.to_owned(),
        limit: 10,
        timeout_ms: TIMEOUT_MS,
        ..FeedRequest::default()
    };
    let mut next_change = |profile: &mut Profile| {
        let answer = profile.ask(EU, Request::Feed(feed.clone()));
        let Response::Changes(page) = answer else {
            panic!("{answer:?}")
        };
        feed.cursor = page.cursor.clone();
        feed.digests.extend(&page.digests);
        contents(&page.changes[0].siblings)
    };
    assert_eq!(
        next_change(&mut profile),
        (json!({"city": "Oslo"}), json!({}))
    );
    let wait = Request::Wait(Box::new(WaitRequest {
        watched: Watched::Key {
            get: get_request(),
            unless: profile.get(EU).context,
        },
        wait_ms: 3_000,
        timeout_ms: TIMEOUT_MS,
    }));
    assert_eq!(profile.ask(EU, wait.clone()), Response::Unchanged);
    profile.story.world.network.restore_links();
    let answer = (0..10)
        .map(|_| profile.ask(EU, wait.clone()))
        .find(|answer| *answer != Response::Unchanged);
    let Some(Response::Got(got)) = answer else {
        panic!("{answer:?}")
    };
    let merged = (json!({"city": "Oslo"}), json!({"/city": ["Bergen"]}));
    assert_eq!(contents(&got.siblings), merged);
    assert_eq!(next_change(&mut profile), merged);
}

#[test]
fn a_patch_keeps_the_expiry_and_revives_no_expired_field() {
    let mut profile = Profile::strict();
    let write = WriteRequest {
        ttl_ms: Some(2_000),
        ..profile.request(json!({"city": "Oslo"}))
    };
    profile.send(0, write);
    profile.story.wait(1_000);
    profile.patch(1, json!({"b": 2}));
    profile.shows(json!({"city": "Oslo", "b": 2}), json!({}));
    profile.story.wait(1_000);
    profile.shows(Value::Null, json!({}));
    assert!(!profile.is_found(0, "Oslo"));
    profile.patch(2, json!({"c": 3}));
    profile.story.wait(30_000);
    profile.shows(json!({"c": 3}), json!({}));
}

#[test]
fn a_deleted_or_expired_document_leaves_the_disks_and_an_empty_one_stays() {
    let mut profile = Profile::strict();
    for (last, ttl_ms, holders) in [
        (Value::Null, None, 0),
        (json!({}), Some(1_000), 0),
        (json!({"city": null}), None, 3),
    ] {
        profile.patch(0, json!({"city": "Oslo"}));
        let write = WriteRequest {
            ttl_ms,
            ..profile.request(last)
        };
        profile.send(1, write);
        profile.story.wait(90_000);
        assert_eq!(profile.holders(Table::Objects).len(), holders, "{ttl_ms:?}");
        assert!(profile.holders(Table::Index).is_empty());
    }
    profile.shows(json!({}), json!({}));
}

#[test]
fn a_write_for_all_sites_reads_all_sites() {
    for is_conditional in [false, true] {
        let mut profile = Profile::apart(json!({"a": 1}));
        let context = profile.get(EU).context;
        let mut write = WriteRequest {
            sites: Some(Sites::All),
            ..profile.request(json!({"city": null}))
        };
        profile.patch(US, json!({"city": "Oslo"}));
        profile.story.world.network.restore_links();
        if is_conditional {
            (write.context, write.condition) = (context, Condition::IfMatch);
            let answer = profile.ask(EU, Request::Put(write));
            assert!(matches!(answer, Response::Error(error) if error.code == ErrorCode::Conflict));
        } else {
            profile.send(EU, write);
            profile.shows(json!({"a": 1}), json!({}));
        }
    }
}
