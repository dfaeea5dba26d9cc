//! The typed API of the Rust library, against nodes in this process.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as _,
    time::Duration,
};

use quorate_client::{
    Batch, BatchError, Client, Context, Error, ErrorCode, Outcome, Reply, Resolved, Retry, Sibling,
    TypedBucket, Update, Whole,
    admin::{BucketSettings, Mode},
};
use quorate_harness::WAIT_MAX;
use quorate_test::TestCluster;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{task::JoinSet, time::timeout};

/// Starts a cluster that has a bucket of each mode that can hold JSON, named after its mode.
async fn start(nodes: usize) -> (TestCluster, Client) {
    let cluster = TestCluster::start(nodes).await.unwrap();
    for mode in [Mode::Siblings, Mode::Strong, Mode::Document] {
        cluster.create_bucket(mode.as_str(), BucketSettings::new().mode(mode)).await.unwrap();
    }
    let client = cluster.client();
    (cluster, client)
}

fn sets(client: &Client) -> TypedBucket<BTreeSet<u8>> {
    client.bucket("siblings").msgpack::<BTreeSet<u8>>().merge_with(|a, b| &a | &b)
}

fn add(by: u32) -> impl FnMut(Option<u32>) -> Update<u32> {
    move |count| Update::Put(count.unwrap_or(0) + by)
}

#[tokio::test]
async fn reads_merge_siblings_and_an_update_replaces_them() {
    let (_cluster, client) = start(1).await;
    let sets = sets(&client);
    for member in [1, 2] {
        sets.put("k", BTreeSet::from([member])).await.unwrap();
    }
    let both = Some(BTreeSet::from([1, 2]));
    let siblings = async || sets.untyped().get("k").await.unwrap().siblings;
    assert_eq!(sets.get("k").await.unwrap().value, both);
    assert_eq!(sets.scan().next().await.map(|entry| entry.unwrap().value), both);
    assert_eq!(sets.update("k", |_| Update::Keep).await.unwrap(), both);
    assert_eq!(siblings().await.len(), 2);

    assert_eq!(sets.update("k", |set| Update::Put(set.unwrap())).await.unwrap(), both);
    let [only] = &siblings().await[..] else { panic!("the update leaves one value") };
    assert_eq!(only.value, b"\x92\x01\x02"[..]);
    assert_eq!(sets.decode("k", &[Sibling::new(&only.value)]).unwrap(), both);
    assert_eq!(sets.update("k", |_| Update::Delete).await.unwrap(), None);
    assert_eq!(siblings().await, []);
}

#[tokio::test]
async fn update_that_changes_nothing_fails_or_panics_writes_nothing() {
    let (_cluster, client) = start(1).await;
    let counts = client.bucket("strong").json::<u32>();
    let version = counts.put("k", 5).await.unwrap().version;
    for update in [Update::Keep, Update::Put(5)] {
        assert_eq!(counts.update("k", |_| update.clone()).await.unwrap(), Some(5));
    }
    let own_error = Error::new(ErrorCode::Denied, "not today");
    assert_eq!(counts.try_update("k", |_| Err(own_error.clone())).await, Err(own_error));
    let panicking = counts.update("k", |_| panic!("a bug of the application"));
    assert!(tokio::spawn(panicking.into_future()).await.unwrap_err().is_panic());
    assert_eq!(counts.get("k").await.unwrap().version, version);
    for update in [Update::Keep, Update::Delete] {
        assert_eq!(counts.update("missing", |_| update.clone()).await.unwrap(), None);
    }
    assert_eq!(counts.get("missing").await.unwrap().version, Some(0));

    let numbers = client.bucket("siblings").json::<u32>();
    for number in [1, 2] {
        numbers.put("k", number).await.unwrap();
    }
    let failing = numbers.clone().try_merge_with(|_, _| Err("no rule"));
    let error = failing.update("k", add(1)).await.unwrap_err();
    assert_eq!(error.source().unwrap().to_string(), "no rule");
    let panicking = numbers.clone().merge_with(|_, _| panic!("a bug of the application"));
    let panicked = tokio::spawn(panicking.update("k", add(1)).into_future()).await;
    assert!(panicked.unwrap_err().is_panic());
    assert_eq!(numbers.untyped().get("k").await.unwrap().siblings.len(), 2);
}

#[tokio::test]
async fn undecodable_value_is_reported_with_its_key_and_kept() {
    let (_cluster, client) = start(1).await;
    let numbers = client.bucket("strong").json::<u32>();
    let text = String::from("not a number");
    numbers.untyped().put("bad", text.as_str()).await.unwrap();
    numbers.put("good", 1).await.unwrap();

    let error = numbers.update("bad", |_| Update::Delete).await.unwrap_err();
    assert_eq!((error.code(), error.retry()), (ErrorCode::Undecodable, Retry::Never));
    assert_eq!(error.key().unwrap(), "bad");
    assert!(error.source().unwrap().is::<serde_json::Error>());
    assert_eq!(numbers.get("bad").await.unwrap_err(), error);
    assert_eq!(numbers.untyped().get("bad").await.unwrap().value().unwrap().unwrap(), &text);

    let (mut scan, mut results) = (numbers.scan(), Vec::new());
    while let Some(entry) = scan.next().await {
        results.push(entry.map(|entry| entry.value));
    }
    assert!(results.len() == 2 && results.contains(&Ok(1)) && results.contains(&Err(error)));
}

#[tokio::test]
async fn concurrent_updates_of_a_strong_key_are_exact() {
    let (_cluster, client) = start(3).await;
    let counts = client.bucket("strong").json::<u32>();
    let updates: JoinSet<_> = (0..12).map(|_| counts.update("k", add(1)).into_future()).collect();
    let results = updates.join_all().await.into_iter().map(|count| count.unwrap().unwrap());
    assert_eq!(results.collect::<BTreeSet<_>>(), (1..=12).collect());
}

#[tokio::test]
async fn resolved_update_of_a_strong_key_is_applied_once_or_never() {
    let (cluster, client) = start(3).await;
    let counts = client.bucket("strong").json::<u32>();
    for (key, is_received, is_overtaken, resolved, count) in [
        ("applied", true, false, Resolved::Applied, 1),
        ("applied, then overtaken", true, true, Resolved::Applied, 11),
        ("lost", false, false, Resolved::Applied, 1),
        ("lost, then overtaken", false, true, Resolved::NotApplied, 10),
    ] {
        if is_received {
            cluster.lose_next_response("strong");
        } else {
            cluster.lose_next_request("strong");
        }
        let error = counts.update(key, add(1)).await.unwrap_err();
        assert_eq!(error.retry(), Retry::Resolve);
        if is_overtaken {
            counts.update(key, add(10)).await.unwrap();
        }
        for _ in 0..2 {
            assert_eq!(client.resolve(&error).await, Ok(resolved), "{key}");
        }
        assert_eq!(counts.get(key).await.unwrap().value, Some(count), "{key}");
    }

    // A repetition that is rejected proves nothing about the first attempt.
    cluster.lose_next_response("strong");
    let error = counts.update("k", add(1)).await.unwrap_err();
    cluster.cut(&["n3"]).await;
    let still_unknown = cluster.client_via(&["n3"]).resolve(&error).await.unwrap_err();
    assert_eq!(still_unknown.retry(), Retry::Resolve);
    let majority = cluster.client_via(&["n1", "n2"]);
    assert_eq!(majority.resolve(&still_unknown).await, Ok(Resolved::Applied));
    assert_eq!(majority.bucket("strong").json().get("k").await.unwrap().value, Some(1));
}

#[tokio::test]
async fn resolved_update_never_overwrites_a_later_write() {
    let (cluster, client) = start(1).await;
    let sets = sets(&client);
    let replace = |key, member| sets.update(key, move |_| Update::Put([member].into()));
    cluster.lose_next_request("siblings");
    let lost = replace("lost", 1).await.unwrap_err();
    cluster.lose_next_response("siblings");
    let applied = replace("applied", 1).await.unwrap_err();
    let resolve = async |error| client.resolve(&error).await.map_err(|error| error.retry());
    for (key, error, expected) in
        [("lost", lost, Err(Retry::AfterReading)), ("applied", applied, Ok(Resolved::Applied))]
    {
        replace(key, 2).await.unwrap();
        assert_eq!(resolve(error).await, expected, "{key}");
        assert!(sets.get(key).await.unwrap().value.unwrap().iter().eq(&[2]), "{key}");
    }

    let documents = client.bucket("document").json::<BTreeMap<String, u8>>();
    let field = |name: &str| BTreeMap::from([(name.to_owned(), 1)]);
    cluster.lose_next_request("document");
    let lost = documents.update("k", |_| Update::Put(field("a"))).await.unwrap_err();
    documents.put("k", field("b")).await.unwrap();
    assert_eq!(resolve(lost).await, Err(Retry::AfterReading));
    assert!(documents.get("k").await.unwrap().value.unwrap().keys().eq(["b"]));

    cluster.lose_next_request("document");
    let alone = documents.update("k", |_| Update::Put(field("c"))).await.unwrap_err();
    assert_eq!(resolve(alone).await, Ok(Resolved::Applied));
    assert!(documents.get("k").await.unwrap().value.unwrap().keys().eq(["c"]));
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Power {
    Off { since: u32 },
    Eco { watts: u32 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Device<P> {
    power: P,
}

#[tokio::test]
async fn enum_in_a_document_is_rejected_unless_it_is_whole() {
    let (_cluster, client) = start(1).await;
    let (off, eco) = (Power::Off { since: 1 }, Power::Eco { watts: 2 });
    let device = Device { power: eco.clone() };
    let [documents, strong] =
        ["document", "strong"].map(|name| client.bucket(name).json::<Device<Power>>());
    strong.put("k", &device).await.unwrap();
    for error in [
        documents.put("k", &device).await.unwrap_err(),
        documents.update("k", |_| Update::Put(device.clone())).await.unwrap_err(),
        documents.patch("k", &json!({"power": eco})).await.unwrap_err(),
        strong.patch("k", &json!({"power": off})).await.unwrap_err(),
    ] {
        let text = error.to_string();
        assert!(text.contains("field /power") && text.contains("Whole"), "{text}");
    }
    assert_eq!(documents.get("k").await.unwrap().value, None);

    let documents = client.bucket("document").json::<Device<Whole<Power>>>();
    documents.put("k", Device { power: Whole(Power::Off { since: 0 }) }).await.unwrap();
    let read = documents.get("k").await.unwrap();
    let choices = [off, eco].map(|power| Device { power: Whole(power) });
    for device in &choices {
        documents.put("k", device).context(&read.context).await.unwrap();
    }
    let merged = documents.get("k").await.unwrap();
    assert!(choices.contains(&merged.value.unwrap()));
    assert_eq!(merged.conflicts["/power"].len(), 1);
    let unwrapped = json!({"note": null, "power": choices[0].power.0});
    let text = documents.patch("k", &unwrapped).await.unwrap_err().to_string();
    assert!(text.contains("invalid type") && text.contains("Whole"), "{text}");
    documents.patch("k", &choices[0]).await.unwrap();
    assert_eq!(documents.get("k").await.unwrap().value.as_ref(), Some(&choices[0]));
}

#[tokio::test]
async fn watch_follows_a_key_until_its_client_is_closed() {
    let (cluster, client) = start(1).await;
    let counts = client.bucket("strong").json::<u32>();
    let mut watch = counts.watch("k");
    let mut next = async || {
        let state = timeout(WAIT_MAX, watch.next()).await.unwrap()?;
        Some(state.map(|state| state.value).map_err(|error| error.code()))
    };
    assert_eq!(next().await, Some(Ok(None)));
    let (state, _) = tokio::join!(next(), counts.put("k", 1));
    assert_eq!(state, Some(Ok(Some(1))));
    counts.untyped().put("k", "text").await.unwrap();
    assert_eq!(next().await, Some(Err(ErrorCode::Undecodable)));

    let (state, _) = tokio::join!(next(), async {
        cluster.restart("n1").await;
        counts.put("k", 2).await.unwrap()
    });
    assert_eq!(state, Some(Ok(Some(2))));
    // A ttl of zero makes the value expire, instead of keeping it forever.
    counts.untyped().renew("k").ttl(Duration::ZERO).await.unwrap();
    let mut state = next().await;
    if state == Some(Ok(Some(2))) {
        state = next().await;
    }
    assert_eq!(state, Some(Ok(None)));
    assert!(timeout(Duration::from_millis(200), next()).await.is_err(), "nothing has changed");
    let (state, ()) = tokio::join!(next(), client.clone().close());
    assert_eq!((state, next().await), (Some(Err(ErrorCode::Closed)), None));
}

#[tokio::test]
async fn scans_and_queries_return_typed_values_by_page() {
    let (cluster, client) = start(3).await;
    let sorted = cluster.create_bucket("sorted", BucketSettings::new().sorted()).await.unwrap();
    let numbers = sorted.json::<u8>();
    // With w = 1, the replicas may still disagree during the scan.
    let puts = (0..30).map(|n| numbers.put(format!("k{}", n % 3), n).sort([n]).w(1));
    puts.collect::<Batch<_>>().await.unwrap();
    let (mut scan, mut found) = (numbers.scan().r(3).limit(7), Vec::new());
    loop {
        let page = scan.page().await.unwrap();
        assert!(page.items.iter().all(|entry| entry.sort == [entry.value][..]));
        found.extend(page.items.into_iter().map(|entry| entry.value));
        let Some(cursor) = page.next else { break };
        scan = scan.after(&cursor);
    }
    found.sort_unstable();
    assert!(found.into_iter().eq(0..30));
    let missing = client.bucket("missing");
    let (mut scan, mut keys, mut items) = (missing.scan(), missing.keys(), missing.items("k"));
    assert!(scan.next().await.unwrap().is_err() && scan.next().await.is_none());
    assert!(keys.next().await.unwrap().is_err() && keys.next().await.is_none());
    assert!(items.next().await.unwrap().is_err() && items.next().await.is_none());
    let last = numbers.items("k1").r(3).reverse().next().await.unwrap().unwrap();
    assert_eq!((&last.key[..], last.value), (&b"k1"[..], 28));

    let strong = client.bucket("strong");
    strong.put("read", "1").await.unwrap();
    let mixed = Batch::new().with(strong.put("a", "2")).with(strong.delete("b"));
    let replies = mixed.with(strong.get("read")).await.unwrap();
    let [Reply::Written(_), Reply::Written(_), Reply::Got(got)] = &replies[..] else {
        panic!("{replies:?}");
    };
    assert_eq!(got.value().unwrap().unwrap(), "1");
    let twice = Batch::new().with(strong.put("a", "3")).with(strong.delete("a")).await;
    assert_eq!(twice.unwrap_err().errors().count(), 2);
}

#[tokio::test]
async fn try_acquire_tells_a_held_lock_from_an_unreachable_majority() {
    let (cluster, client) = start(3).await;
    let lock = |client: &Client| client.bucket("strong").lock("k").lease(Duration::from_hours(1));
    let held = lock(&client).try_acquire().await.unwrap().unwrap();
    assert!(lock(&client).try_acquire().await.unwrap().is_none());
    cluster.cut(&["n3"]).await;
    let error = lock(&cluster.client_via(&["n3"])).try_acquire().await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::Unavailable);
    cluster.heal().await;
    let token = held.token();
    held.release().await.unwrap();
    assert!(lock(&client).try_acquire().await.unwrap().unwrap().token() > token);
}

#[tokio::test]
async fn updates_through_different_nodes_are_exact_on_a_healthy_cluster() {
    let (cluster, client) = start(3).await;
    for mode in ["siblings", "document"] {
        let count = |client: Client| async move {
            let counts = client.bucket(mode).json::<BTreeMap<String, u32>>();
            for _ in 0..10 {
                let update = counts.update("k", |old| {
                    Update::Put([("n".to_owned(), old.map_or(1, |old| old["n"] + 1))].into())
                });
                update.timeout(WAIT_MAX).await.unwrap();
            }
        };
        tokio::join!(count(cluster.client_via(&["n1"])), count(cluster.client_via(&["n2"])));
        assert_eq!(stored(&client, mode, "k").await, json!({"n": 20}), "{mode}");
    }
}

/// The type of an old release, which knows neither `pinned` nor `due`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Note {
    #[serde(alias = "body")]
    text: String,
    checks: Vec<Check>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Check {
    what: String,
}

const NEW_NOTE: &str = r#"{"body":"old","checks":[{"what":"milk","due":1}],"pinned":true}"#;

fn edited(note: Option<Note>) -> Note {
    let mut checks = note.unwrap().checks;
    checks.push(Check { what: "eggs".to_owned() });
    Note { text: "new".to_owned(), checks }
}

fn edited_new_note() -> Value {
    json!({"text": "new", "checks": [{"what": "milk", "due": 1}, {"what": "eggs"}], "pinned": true})
}

async fn stored(client: &Client, bucket: &str, key: &str) -> Value {
    client.bucket(bucket).json().get(key).await.unwrap().value.unwrap()
}

fn through_text(context: Option<&Context>) -> Option<Context> {
    serde_json::from_str(&serde_json::to_string(&context).unwrap()).unwrap()
}

#[tokio::test]
async fn every_read_modify_write_keeps_unknown_fields() {
    let (_cluster, client) = start(1).await;
    for mode in ["siblings", "strong", "document"] {
        let notes = client.bucket(mode).json::<Note>();
        let ways = ["update", "context", "form", "if_match", "batch", "twice", "session"];
        for way in ways.into_iter().chain((mode == "strong").then_some("version")) {
            notes.untyped().put(way, NEW_NOTE).await.unwrap();
            let notes =
                if way == "session" { notes.in_session(&client.session()) } else { notes.clone() };
            let read = notes.get(way).await.unwrap();
            let (note, form) = (edited(read.value), through_text(read.context.as_ref()));
            let put = notes.put(way, &note);
            let requests = client.stats().requests;
            match way {
                "update" => drop(notes.update(way, |it| Update::Put(edited(it))).await.unwrap()),
                "context" => drop(put.context(&read.context).await.unwrap()),
                "form" => drop(put.context(&form).await.unwrap()),
                "if_match" => drop(put.if_match(&form).await.unwrap()),
                "batch" => drop(Batch::new().with(put.context(&form)).await.unwrap()),
                "version" => drop(put.if_version(read.version.unwrap()).await.unwrap()),
                "session" => drop(put.await.unwrap()),
                _ => {
                    let first = put.clone().context(&read.context).await.unwrap();
                    put.context(first.context().unwrap()).await.unwrap();
                }
            }
            let expected = if ["context", "session"].contains(&way) { 1 } else { 2 };
            assert_eq!(client.stats().requests - requests, expected, "{mode} {way}");
            assert_eq!(stored(&client, mode, way).await, edited_new_note(), "{mode} {way}");
        }
    }
}

#[tokio::test]
async fn form_keeps_the_unknown_fields_of_a_document_that_has_changed_meanwhile() {
    let (cluster, client) = start(1).await;
    let notes = client.bucket("document").json::<Note>();
    notes.untyped().put("k", NEW_NOTE).await.unwrap();
    let read = notes.get("k").await.unwrap();
    notes.untyped().patch("k", r#"{"pinned":false}"#).await.unwrap();
    cluster.lose_next_response("document");
    let put = notes.put("k", edited(read.value)).context(&through_text(read.context.as_ref()));
    let error = put.await.unwrap_err();
    assert_eq!(error.retry(), Retry::Resolve, "another put might send another value");
    assert_eq!(client.resolve(&error).await, Ok(Resolved::Applied));
    let mut expected = edited_new_note();
    expected["pinned"] = json!(false);
    assert_eq!(stored(&client, "document", "k").await, expected);
    assert!(notes.get("k").await.unwrap().conflicts.is_empty());
}

#[tokio::test]
async fn write_that_would_lose_unknown_fields_fails_and_names_a_remedy() {
    let (_cluster, client) = start(1).await;
    let notes = client.bucket("document").json::<Note>();
    notes.untyped().put("k", NEW_NOTE).await.unwrap();
    let context = notes.get("k").await.unwrap().context;
    let renamed = Note { checks: vec![Check { what: "tea".to_owned() }], ..Note::default() };
    let merging = client.bucket("siblings").json::<Note>().merge_with(|_, newer| newer);
    for value in [r#"{"pinned":true}"#, r#"{"pinned":false}"#] {
        merging.untyped().put("k", value).await.unwrap();
    }
    for error in [
        notes.update("k", |_| Update::Put(renamed.clone())).await.unwrap_err(),
        notes.put("k", &renamed).context(&context).await.unwrap_err(),
        notes.patch("k", &json!({"checks": []})).context(&context).await.unwrap_err(),
        merging.update("k", |note| Update::Put(edited(note))).await.unwrap_err(),
    ] {
        assert_eq!(error.code(), ErrorCode::InvalidArgument);
        assert!(error.to_string().contains("serde(flatten)"), "{error}");
    }
    assert_eq!(stored(&client, "document", "k").await.to_string().len(), NEW_NOTE.len());
    assert_eq!(merging.untyped().get("k").await.unwrap().siblings.len(), 2);
}

#[tokio::test]
async fn numbers_are_exact_or_their_write_fails() {
    let (_cluster, client) = start(1).await;
    let bucket = client.bucket("strong");
    let thirds: Vec<f64> = (1..200).map(|n| f64::from(n).sqrt() / 3.0).collect();
    bucket.json::<Vec<f64>>().put("k", &thirds).await.unwrap();
    assert_eq!(bucket.json().get("k").await.unwrap().value, Some(thirds));

    let prices = bucket.json::<BTreeMap<String, Option<f64>>>();
    let price = |price| BTreeMap::from([("tea".to_owned(), price)]);
    prices.put("prices", price(None)).await.unwrap();
    for write in [
        prices.put("prices", price(Some(f64::NAN))),
        prices.patch("prices", &price(Some(f64::INFINITY))),
    ] {
        assert_eq!(write.await.unwrap_err().code(), ErrorCode::InvalidArgument);
    }
}

#[tokio::test]
async fn context_of_a_write_replaces_only_what_its_writer_has_seen() {
    let (_cluster, client) = start(1).await;
    let bucket = client.bucket("siblings");
    let values = async |key| {
        let got = bucket.get(key).await.unwrap();
        got.siblings.into_iter().map(|sibling| sibling.value).collect::<Vec<_>>()
    };
    bucket.put("k", "other").await.unwrap();
    let first = bucket.put("k", "first").await.unwrap();
    let second = bucket.put("k", "second").context(first.context_for_next_write()).await.unwrap();
    assert_eq!(values("k").await, ["other", "second"]);
    let conflict = second.context().unwrap_err();
    assert!(conflict.siblings.iter().map(|sibling| &sibling.value).eq(["other", "second"]));
    bucket.put("k", "merged").context(&conflict.context).await.unwrap();
    assert_eq!(values("k").await, ["merged"]);

    let session = client.session();
    for value in ["first", "second"] {
        session.bucket("siblings").put("k", value).await.unwrap();
    }
    assert_eq!(values("k").await, ["merged", "second"]);

    client.bucket("document").put("k", r#"{"other":1}"#).await.unwrap();
    let documents = session.bucket("document");
    documents.patch("k", r#"{"own":1}"#).await.unwrap();
    documents.put("k", r#"{"own":2}"#).await.unwrap();
    assert_eq!(stored(&client, "document", "k").await, json!({"other": 1, "own": 2}));
    documents.delete("k").await.unwrap();
    assert_eq!(documents.get("k").await.unwrap().siblings, []);
}

#[tokio::test]
async fn conflicts_of_a_document_stay_until_a_patch_resolves_them() {
    let (_cluster, client) = start(1).await;
    let documents =
        client.bucket("document").json::<BTreeMap<String, u32>>().in_session(&client.session());
    let field = |n| BTreeMap::from([("n".to_owned(), n)]);
    for n in [1, 2] {
        documents.put("k", field(n)).context(None).await.unwrap();
    }
    documents.update("k", |_| Update::Put(field(3))).await.unwrap();
    let read = documents.get("k").await.unwrap();
    documents.put("k", field(4)).context(&read.context).await.unwrap();
    assert_eq!(documents.get("k").await.unwrap().conflicts["/n"].len(), 1);
    for write in [documents.put("k", field(5)), client.bucket("document").patch("k", "{}")] {
        assert_eq!(write.resolve_conflicts().await.unwrap_err().code(), ErrorCode::InvalidArgument);
    }
    documents.patch("k", &field(5)).resolve_conflicts().await.unwrap();
    let read = documents.get("k").await.unwrap();
    assert_eq!((read.value, read.conflicts.len()), (Some(field(5)), 0));
}

#[tokio::test]
async fn request_for_one_item_needs_its_sort_key() {
    let (cluster, client) = start(1).await;
    let settings = BucketSettings::new().sorted().mode(Mode::Strong);
    let numbers = cluster.create_bucket("sorted", settings).await.unwrap().json::<u32>();
    numbers.put("k", 1).sort("").await.unwrap();
    for error in [
        numbers.get("k").await.unwrap_err(),
        numbers.put("k", 2).await.unwrap_err(),
        numbers.delete("k").await.unwrap_err(),
        numbers.update("k", add(1)).await.unwrap_err(),
        numbers.watch("k").next().await.unwrap().unwrap_err(),
        client.admin().explain("sorted", "k").await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("sort key"), "{error}");
    }
    client.admin().explain_item("sorted", "k", "").await.unwrap();
    assert_eq!(numbers.update("k", add(1)).sort("").await.unwrap(), Some(2));
    assert_eq!(numbers.items("k").delete().await.unwrap(), 1);
    numbers.untyped().lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn batch_with_a_failed_write_is_one_error_with_all_results() {
    let (_cluster, client) = start(1).await;
    let (bucket, missing) = (client.bucket("strong"), client.bucket("missing"));
    let nothing = Error::from(missing.put_many([("a", "1"), ("b", "1")]).await.unwrap_err());
    assert_eq!(
        (nothing.code(), nothing.outcome()),
        (ErrorCode::UnknownBucket, Outcome::NotApplied)
    );

    let writes =
        [bucket.increment("a", 1), bucket.increment("a", 1), bucket.put("b", "1").if_exists()];
    let partial = Error::from(Batch::from_iter(writes).await.unwrap_err());
    assert_eq!((partial.code(), partial.retry()), (ErrorCode::Conflict, Retry::AfterReading));
    let results = &partial.source().unwrap().downcast_ref::<BatchError>().unwrap().results;
    assert!(results.iter().map(Result::is_ok).eq([true, true, false]));

    for first in [bucket.put("c", "1"), bucket.append("c", "1"), bucket.increment("c", 1)] {
        let unordered = Batch::from_iter([first, bucket.append("c", "2")]).await.unwrap_err();
        assert_eq!(unordered.errors().count(), 2);
    }
}

#[tokio::test]
async fn session_put_of_a_strong_key_fails_if_it_has_changed_since_the_read() {
    let (_cluster, client) = start(1).await;
    let (other, session) = (client.bucket("strong"), client.session().bucket("strong"));
    // The key is missing in the first round.
    for _ in 0..2 {
        session.get("k").await.unwrap();
        other.put("k", "1").await.unwrap();
        assert_eq!(session.put("k", "2").await.unwrap_err().code(), ErrorCode::Conflict);
    }
    session.get("k").await.unwrap();
    for value in ["2", "3"] {
        session.put("k", value).await.unwrap();
    }
    other.increment("k", 1).await.unwrap();
    assert_eq!(session.increment("k", 1).await.unwrap().sum, Some(5));
    other.increment("k", 1).await.unwrap();
    session.delete("k").await.unwrap();
    assert_eq!(other.get("k").await.unwrap().siblings, []);
    for bucket in [&session, &other, &session] {
        bucket.put("unread", "1").await.unwrap();
    }
}
