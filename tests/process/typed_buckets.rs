//! The typed API of the Rust library, against nodes in this process.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error as _,
    time::Duration,
};

use quorate_client::{
    Batch, Client, Error, ErrorCode, Reply, Resolved, Retry, Sibling, TypedBucket, Update, Whole,
    admin::{BucketSettings, Mode},
};
use quorate_harness::WAIT_MAX;
use quorate_test::TestCluster;
use serde::{Deserialize, Serialize};
use serde_json::json;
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
async fn resolved_update_keeps_concurrent_values_and_revives_none() {
    let (cluster, client) = start(1).await;
    let sets = sets(&client);
    let replace = |key, member| sets.update(key, move |_| Update::Put([member].into()));
    cluster.lose_next_request("siblings");
    let lost = replace("lost", 1).await.unwrap_err();
    cluster.lose_next_response("siblings");
    let applied = replace("applied", 1).await.unwrap_err();
    for (key, error, expected) in [("lost", lost, &[1, 2][..]), ("applied", applied, &[2])] {
        replace(key, 2).await.unwrap();
        assert_eq!(client.resolve(&error).await, Ok(Resolved::Applied));
        assert!(sets.get(key).await.unwrap().value.unwrap().iter().eq(expected), "{key}");
    }

    let documents = client.bucket("document").json::<BTreeMap<String, u8>>();
    let field = |name: &str| BTreeMap::from([(name.to_owned(), 1)]);
    cluster.lose_next_request("document");
    let lost = documents.update("k", |_| Update::Put(field("a"))).await.unwrap_err();
    documents.put("k", field("b")).await.unwrap();
    assert_eq!(client.resolve(&lost).await, Ok(Resolved::Applied));
    assert!(documents.get("k").await.unwrap().value.unwrap().keys().eq(["a", "b"]));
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
    assert!(puts.collect::<Batch<_>>().await.iter().all(Result::is_ok));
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
    let replies = mixed.with(strong.get("read")).await;
    let [Ok(Reply::Written(_)), Ok(Reply::Written(_)), Ok(Reply::Got(got))] = &replies[..] else {
        panic!("{replies:?}");
    };
    assert_eq!(got.value().unwrap().unwrap(), "1");
    let twice = Batch::new().with(strong.put("a", "3")).with(strong.delete("a")).await;
    assert!(twice.iter().all(Result::is_err));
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
