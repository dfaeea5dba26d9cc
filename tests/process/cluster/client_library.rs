//! Programs that use the client library.

use std::collections::BTreeSet;

use quorate_client::{Client, blocking};
use quorate_harness::{DevCluster, WAIT_MAX, wait_until};

#[test]
fn blocking_client_writes_reads_lists_and_deletes() {
    let dev = DevCluster::shared_with_bucket("blocking");
    // A burst of 300 requests would delay the other tests on the shared cluster.
    let builder = Client::builder(&dev.profile()).max_in_flight(8).timeout(WAIT_MAX);
    let client = blocking::Client::connect_with(builder).expect("connects");
    let bucket = client.bucket("blocking");
    let items = (0..300).map(|n| (format!("k{n}"), n.to_string()));
    let written = client.wait(bucket.put_many(items).send());
    for result in written {
        result.unwrap();
    }
    let got = client.wait(bucket.get_many((0..300).map(|n| format!("k{n}"))).send());
    for (n, got) in got.into_iter().enumerate() {
        assert_eq!(got.unwrap().json().unwrap(), Some(n));
    }
    client.wait(bucket.delete("k1").send()).expect("deleted");
    let found = client.iterate(bucket.keys().prefix("k1").stream());
    // The keys numbered 10 to 19, and 100 to 199.
    assert_eq!(found.map(Result::unwrap).count(), 110);
}

#[test]
fn session_put_never_replaces_unread_sibling() {
    let dev = DevCluster::shared_with_bucket("unread");
    let client = blocking::Client::connect(&dev.profile()).expect("connects");
    let plain = client.bucket("unread");
    let session = client.session().bucket("unread");
    client.wait(plain.put("k", "other").w(3).send()).unwrap();
    let written = client.wait(session.put("k", "first").send()).unwrap();
    let shown = written.context().unwrap_err().siblings;
    assert!(["other", "first"].iter().all(|value| shown.iter().any(|one| one.value == value)));
    client.wait(session.put("k", "second").send()).unwrap();
    let got = client.wait(session.get("k").send()).unwrap();
    assert!(got.value().is_err());
    assert!(got.siblings.iter().any(|one| one.value == "other"));
    let merged = client.wait(session.put("k", "merged").send()).unwrap();
    assert!(merged.context().is_ok());
}

#[test]
fn updates_on_both_sides_of_network_partition_are_kept() {
    let dev = DevCluster::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let add = |node: u16| {
        let bucket = runtime.block_on(dev.pinned_client(node)).bucket("default");
        let with_node =
            |sets: Vec<BTreeSet<u16>>| sets.into_iter().flatten().chain([node]).collect();
        // Retrying is safe: adding to a set is idempotent, even if an earlier attempt took effect.
        wait_until("an update succeeds", || {
            runtime.block_on(bucket.update_json("k", with_node).r(1).w(1).send()).is_ok()
        });
    };
    dev.ok(&["dev", "cut", "n3"]);
    add(1);
    add(3);
    dev.ok(&["dev", "heal"]);
    let bucket = runtime.block_on(dev.client()).bucket("default");
    wait_until("both updates are read", || {
        let got = runtime.block_on(bucket.get("k").r(3).send());
        let siblings = got.into_iter().flat_map(|got| got.siblings);
        let nodes = siblings.flat_map(|sibling| sibling.json::<Vec<u16>>().unwrap());
        nodes.collect::<BTreeSet<_>>() == [1, 3].into()
    });
}
