//! Hinted handoff: fallback nodes keep hints for killed replicas, and deliver them later.

use quorate_client::Written;
use quorate_harness::{DevCluster, wait_until, wait_until_async};
use serde_json::Value;

/// Returns the numbers of the nodes that own a key.
fn owners(dev: &DevCluster, key: &str) -> Vec<u16> {
    let shown = dev.ok(&["ring", "show", "--key", "default", key]).json;
    let names = shown["replicas"].as_array().expect("replicas").iter();
    let number = |name: &Value| name.as_str()?.strip_prefix('n')?.parse().ok();
    names.map(|name| number(name).expect("n1, n2, ...")).collect()
}

fn hint_count(dev: &DevCluster) -> u64 {
    dev.ok(&["hints"]).json["total"].as_u64().expect("a number")
}

/// Puts a value through a node, and retries until it is acknowledged.
async fn put(dev: &DevCluster, through: u16, key: &str, value: &str) -> Written {
    let client = dev.pinned_client(through).await;
    let id = client.op_id();
    wait_until_async("the put is acknowledged", async || {
        let put = client.bucket("default").put(key, value.to_owned()).op_id(id).w(2);
        put.await
    })
    .await
}

/// Returns the values of a key in each owner's own store.
async fn stored_values(dev: &DevCluster, owners: &[u16], key: &str) -> Vec<Vec<String>> {
    let mut all = Vec::new();
    for owner in owners {
        let client = dev.pinned_client(*owner).await;
        let got = client.bucket("default").get(key).r(1).await;
        let got = got.expect("a replica responds from its own copy");
        let values = got.siblings.into_iter().map(|sibling| sibling.value);
        let text = values.map(|value| String::from_utf8_lossy(&value).into_owned());
        let mut text: Vec<String> = text.collect();
        text.sort_unstable();
        all.push(text);
    }
    all
}

fn non_owners(owners: &[u16]) -> Vec<u16> {
    (1..=5).filter(|number| !owners.contains(number)).collect()
}

/// Two of three replicas are killed, and a write reaches its quorum through hints. Then the
/// fallbacks are killed and restarted. All replicas must receive the write without any further
/// request.
#[test]
#[ignore = "second tier"]
fn hints_survive_fallback_kill_and_are_delivered_without_traffic() {
    let dev = DevCluster::with_nodes(5);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let owners = owners(&dev, "cart");
    let fallbacks = non_owners(&owners);
    for number in &owners[1..] {
        dev.node("kill", *number);
    }
    let written = runtime.block_on(put(&dev, owners[0], "cart", "milk"));
    assert!(written.hinted >= 1 && written.durable_on.len() >= 2, "{written:?}");
    let hints_before = hint_count(&dev);
    assert!(hints_before >= 1, "{hints_before}");
    for number in &fallbacks {
        dev.node("kill", *number);
        dev.node("start", *number);
    }
    wait_until("the fallbacks have their hints again", || hint_count(&dev) >= hints_before);
    for number in &owners[1..] {
        dev.node("start", *number);
    }
    let converged = dev.ok(&["cluster", "wait-converged"]).json;
    assert_eq!(converged["converged"], true, "{converged}");
    assert_eq!(hint_count(&dev), 0);
    let stored = runtime.block_on(stored_values(&dev, &owners, "cart"));
    assert!(stored.iter().all(|values| *values == ["milk"]), "{stored:?}");
}

/// When all replicas are down, a fallback coordinates the write. Its version becomes a sibling of
/// the versions on the replicas.
#[test]
#[ignore = "second tier"]
fn fallbacks_serve_key_while_all_replicas_are_down() {
    let dev = DevCluster::with_nodes(5);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let owners = owners(&dev, "cart");
    let fallbacks = non_owners(&owners);
    runtime.block_on(put(&dev, owners[0], "cart", "milk"));
    // Deliver any hint stored for a slow replica, or the fallbacks would return this value below.
    dev.ok(&["cluster", "wait-converged"]);
    for number in &owners {
        dev.node("kill", *number);
    }
    let written = runtime.block_on(put(&dev, fallbacks[0], "cart", "eggs"));
    assert_eq!((written.stored_on.len(), written.hinted), (2, 2), "{written:?}");
    let seen = runtime.block_on(async {
        let client = dev.pinned_client(fallbacks[1]).await;
        // Retry the read: a node asks fallbacks only once gossip has declared the replicas down.
        let get = async || client.bucket("default").get("cart").await;
        wait_until_async("the fallbacks serve the read", get).await.siblings
    });
    assert_eq!(seen.len(), 1, "{seen:?}");
    for number in &owners {
        dev.node("start", *number);
    }
    let converged = dev.ok(&["cluster", "wait-converged"]).json;
    assert_eq!(converged["converged"], true, "{converged}");
    let stored = runtime.block_on(stored_values(&dev, &owners, "cart"));
    assert!(stored.iter().all(|values| *values == ["eggs", "milk"]), "{stored:?}");
}
