//! A member that restarts with a different address.

use quorate_client::{Client, raw};
use quorate_harness::{DevCluster, wait_until_async};

/// Changes the port in a node's own configuration. No other file and no list of members changes.
fn change_port(dev: &DevCluster, number: u16) -> String {
    let address = dev.address(9);
    dev.set_config(number, "listen", Some(&address));
    address
}

async fn wait_until_up_at(client: &Client, name: &str, address: &str) {
    wait_until_async(&format!("{name} is up at {address}"), async || {
        let status = client.admin().status().await.expect("it responds");
        let node = status.nodes.iter().find(|node| node.name == name);
        let (at, state) = node.map(|node| (&*node.address, node.state.as_str())).expect("a member");
        let is_there = (at, state) == (address, "up");
        is_there.then_some(()).ok_or_else(|| format!("{state} at {at}"))
    })
    .await;
}

async fn write_on_all(client: &Client, what: &str) {
    for key in 0..20 {
        let written = wait_until_async("all three nodes take the write", async || {
            let put = client.bucket("default").put(format!("{what}{key}"), what.to_owned());
            put.w(3).await
        });
        assert_eq!(written.await.durable_on, ["n1", "n2", "n3"]);
    }
}

#[test]
fn member_on_new_port_is_found_by_nodes_and_clients() {
    let dev = DevCluster::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    // This client learned the ring while n2 was at its old address.
    let client = runtime.block_on(dev.client());
    runtime.block_on(write_on_all(&client, "before"));
    dev.node("stop", 2);
    let address = change_port(&dev, 2);
    dev.node("start", 2);
    for number in [1, 3] {
        let pinned = runtime.block_on(dev.pinned_client(number));
        runtime.block_on(wait_until_up_at(&pinned, "n2", &address));
    }
    runtime.block_on(write_on_all(&client, "after"));
    // A restarted node remembers the new address, and clients use it: with n1 down, every quorum
    // needs n2.
    dev.node("stop", 3);
    dev.node("start", 3);
    let pinned = runtime.block_on(dev.pinned_client(3));
    runtime.block_on(wait_until_up_at(&pinned, "n2", &address));
    dev.node("kill", 1);
    for key in 0..20 {
        let got =
            runtime.block_on(client.bucket("default").get(format!("after{key}")).into_future());
        assert_eq!(got.expect("two of three are there").siblings.len(), 1);
    }
    let ring = runtime.block_on(raw::ring(&client)).expect("it responds").ring;
    let n2 = ring.members().iter().find(|member| member.name == "n2");
    assert_eq!(n2.expect("a member").address, address);
    dev.node("start", 1);
}
