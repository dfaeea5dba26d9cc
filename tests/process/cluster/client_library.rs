//! Programs that use the client library.

use std::collections::BTreeSet;

use quorate_client::{Client, Update, blocking};
use quorate_harness::WAIT_MAX;
use quorate_test::TestCluster;

#[test]
fn blocking_client_writes_reads_lists_and_deletes() {
    let cluster = TestCluster::start_blocking(3).unwrap();
    let builder = cluster.builder().max_in_flight(8).timeout(WAIT_MAX);
    let client = blocking::Client::connect_with(builder).expect("connects");
    let bucket = client.bucket("default").json::<usize>();
    let items = (0..300).map(|n| (format!("k{n}"), n));
    client.wait(bucket.put_many(items)).unwrap();
    let got = client.wait(bucket.get_many((0..300).map(|n| format!("k{n}"))));
    for (n, got) in got.into_iter().enumerate() {
        assert_eq!(got.unwrap().value, Some(n));
    }
    client.wait(bucket.delete("k1")).expect("deleted");
    let found = client.iterate(bucket.keys().prefix("k1").stream());
    // The keys numbered 10 to 19, and 100 to 199.
    assert_eq!(found.map(Result::unwrap).count(), 110);
    let scanned = client.iterate(bucket.scan().prefix("k29").stream());
    assert_eq!(scanned.map(|entry| entry.unwrap().value).sum::<usize>(), 29 + 2_945);
    let mut states = client.iterate(bucket.watch("k1")).map(|state| state.unwrap().value);
    assert_eq!(states.next(), Some(None));
    client.wait(bucket.put("k1", 7)).expect("written");
    assert_eq!(states.next(), Some(Some(7)));
}

#[test]
fn session_put_never_replaces_unread_sibling() {
    let cluster = TestCluster::start_blocking(3).unwrap();
    let client = blocking::Client::from(cluster.client());
    let plain = client.bucket("default");
    let session = client.session().bucket("default");
    client.wait(plain.put("k", "other").w(3)).unwrap();
    let written = client.wait(session.put("k", "first")).unwrap();
    let shown = written.context().unwrap_err().siblings;
    assert!(["other", "first"].iter().all(|value| shown.iter().any(|one| one.value == value)));
    client.wait(session.put("k", "second")).unwrap();
    let got = client.wait(session.get("k")).unwrap();
    assert!(got.value().is_err());
    assert!(got.siblings.iter().any(|one| one.value == "other"));
    let merged = client.wait(session.put("k", "merged")).unwrap();
    assert!(merged.context().is_ok());
}

#[tokio::test]
async fn concurrent_writes_stay_siblings_until_merged() {
    let cluster = TestCluster::start(3).await.unwrap();
    let one = cluster.client_via(&["n1"]);
    let two = cluster.client_via(&["n2"]);
    let before = one.bucket("default").put("cart", "empty").await.unwrap();
    let milk = one.bucket("default").put("cart", "milk").context(before.context().unwrap());
    let eggs = two.bucket("default").put("cart", "eggs").context(before.context().unwrap());
    let (milk, eggs) = tokio::join!(milk.into_future(), eggs.into_future());
    milk.unwrap();
    eggs.unwrap();
    let three = cluster.client_via(&["n3"]);
    let got = three.bucket("default").get("cart").await.unwrap();
    let mut values: Vec<_> = got.siblings.iter().map(|v| v.value.clone()).collect();
    values.sort();
    assert_eq!(values, ["eggs", "milk"]);
    let seen = got.context.expect("an existing key has a context");
    let merged = three.bucket("default").put("cart", "eggs, milk").context(&seen);
    merged.await.unwrap();
    let got = one.bucket("default").get("cart").await.unwrap();
    assert_eq!(got.value().unwrap().map(|v| &v[..]), Some(&b"eggs, milk"[..]));
}

#[tokio::test]
async fn updates_on_both_sides_of_network_partition_are_kept() {
    let cluster = TestCluster::start(3).await.unwrap();
    let sets = |client: Client| {
        client.bucket("default").json::<BTreeSet<u16>>().merge_with(|a, b| &a | &b)
    };
    cluster.cut(&["n3"]).await;
    for node in [1, 3] {
        let bucket = sets(cluster.client_via(&[&format!("n{node}")]));
        let with_node = |set: Option<BTreeSet<u16>>| {
            Update::Put(set.into_iter().flatten().chain([node]).collect())
        };
        bucket.update("k", with_node).r(1).w(1).await.unwrap();
    }
    cluster.heal().await;
    assert_eq!(sets(cluster.client()).get("k").await.unwrap().value, Some([1, 3].into()));
}
