//! Programs that use the client library.

use std::collections::BTreeSet;

use quorate_client::{Client, Update, blocking};
use quorate_harness::{DevCluster, WAIT_MAX, wait_until};

#[test]
fn blocking_client_writes_reads_lists_and_deletes() {
    let dev = DevCluster::shared_with_bucket("blocking");
    // A burst of 300 requests would delay the other tests on the shared cluster.
    let builder = Client::builder(&dev.profile()).max_in_flight(8).timeout(WAIT_MAX);
    let client = blocking::Client::connect_with(builder).expect("connects");
    let bucket = client.bucket("blocking").json::<usize>();
    let items = (0..300).map(|n| (format!("k{n}"), n));
    let written = client.wait(bucket.put_many(items));
    for result in written {
        result.unwrap();
    }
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
    let dev = DevCluster::shared_with_bucket("unread");
    let client = blocking::Client::connect(&dev.profile()).expect("connects");
    let plain = client.bucket("unread");
    let session = client.session().bucket("unread");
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

#[test]
fn updates_on_both_sides_of_network_partition_are_kept() {
    let dev = DevCluster::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let sets = |client: Client| {
        client.bucket("default").json::<BTreeSet<u16>>().merge_with(|a, b| &a | &b)
    };
    let add = |node: u16| {
        let bucket = sets(runtime.block_on(dev.pinned_client(node)));
        let with_node = |set: Option<BTreeSet<u16>>| {
            Update::Put(set.into_iter().flatten().chain([node]).collect())
        };
        // Retrying is safe: adding to a set is idempotent, even if an earlier attempt took effect.
        wait_until("an update succeeds", || {
            runtime.block_on(bucket.update("k", with_node).r(1).w(1).into_future()).is_ok()
        });
    };
    dev.ok(&["dev", "cut", "n3"]);
    add(1);
    add(3);
    dev.ok(&["dev", "heal"]);
    let bucket = sets(runtime.block_on(dev.client()));
    wait_until("both updates are read", || {
        let got = runtime.block_on(bucket.get("k").r(3).into_future());
        got.is_ok_and(|got| got.value == Some([1, 3].into()))
    });
}
