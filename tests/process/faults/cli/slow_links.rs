//! The command line and the Rust library on slow and distant links, and behind a stale NAT entry.

use std::{fmt::Write as _, fs, time::Duration};

use bytes::Bytes;
use quorate_client::{Client, ErrorCode, Update};
use quorate_harness::{
    DevCluster, WAIT_MAX,
    slow_link::{LinkSpeed, SlowLink},
    wait_until_async, words,
};

const SLOW: LinkSpeed = LinkSpeed { bytes_per_second: 250_000, delay: Duration::from_millis(10) };
const VALUE_BYTES: usize = 500_000;
/// Together, the values need twice the timeout of the bulk commands.
const VALUES: usize = 3;

fn node_behind_link(speed: LinkSpeed) -> (DevCluster, SlowLink) {
    let dev = DevCluster::with_nodes(1);
    let link = SlowLink::start(dev.ports.quic(1), speed);
    (dev, link)
}

async fn connect(dev: &DevCluster, link: &SlowLink) -> Client {
    let client = Client::builder(&dev.profile()).pin(link.address.to_string()).max_in_flight(1);
    wait_until_async("the client connects", async || client.clone().connect().await).await
}

/// Checks that `count` values have crossed the link, and none was sent again after a timeout.
fn assert_carried_values(link: &SlowLink, count: usize) {
    let (carried, payload) = (link.bytes_carried(), (count * VALUE_BYTES) as u64);
    assert!((payload..payload * 3 / 2).contains(&carried), "{carried} bytes for {payload}");
}

#[test]
fn bulk_commands_finish_on_slow_link_and_send_each_value_once() {
    let (dev, link) = node_behind_link(SLOW);
    let mut lines = String::new();
    for key in 0..VALUES {
        writeln!(lines, "k{key}\t{}", "v".repeat(VALUE_BYTES)).unwrap();
    }
    let file = dev.path("large.tsv");
    fs::write(&file, &lines).unwrap();
    let run = |options: &str| {
        let pinned = format!("{options} --pin --node {} --timeout 3s", link.address);
        let output = dev.text_command(&words(&pinned)).output().unwrap();
        assert!(output.status.success(), "{options}: {}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    };
    run(&format!("import default {} --format tsv", file.display()));
    assert_carried_values(&link, VALUES);
    assert_eq!(run("export default --format tsv").len(), lines.len());
    assert_carried_values(&link, 2 * VALUES);
    run("backup saved");
    run("restore saved --bucket default --as copy");
    assert_carried_values(&link, 4 * VALUES);
    assert_eq!(dev.ok(&["get", "copy", "k0"]).values()[0].len(), VALUE_BYTES);
}

#[tokio::test]
async fn default_timeout_outlasts_transfers_but_explicit_timeout_does_not() {
    // Each value needs longer than the default timeout.
    let (dev, link) = node_behind_link(LinkSpeed { bytes_per_second: 90_000, ..SLOW });
    let bucket = connect(&dev, &link).await.bucket("default");
    let put = |key| bucket.put(key, vec![7; VALUE_BYTES]).into_future();
    // The second write waits in the client's queue.
    tokio::try_join!(put("k0"), put("k1")).unwrap();
    let shorten = |value: Option<Bytes>| Update::Put(value.unwrap().slice(..1));
    bucket.bytes().update("k1", shorten).await.unwrap();
    assert_carried_values(&link, 3);
    let hasty = bucket.get("k0").timeout(Duration::from_millis(500)).await;
    assert_eq!(hasty.unwrap_err().code(), ErrorCode::Unavailable);
}

#[tokio::test]
async fn distant_node_is_not_taken_for_dead() {
    let (dev, link) = node_behind_link(LinkSpeed { delay: Duration::from_millis(600), ..SLOW });
    let client = Client::builder(&dev.profile()).pin(link.address.to_string()).timeout(WAIT_MAX);
    let client = client.connect().await.unwrap();
    client.bucket("default").put("k", "v").await.unwrap();
    client.bucket("default").get("k").await.unwrap();
    assert_eq!(client.stats().connections_opened, 1);
}

#[tokio::test]
async fn client_reconnects_past_stale_nat_entry() {
    let (dev, link) = node_behind_link(SLOW);
    let client = connect(&dev, &link).await;
    link.make_known_ports_stale();
    client.bucket("default").put("k", "v").timeout(WAIT_MAX).await.unwrap();
    // This waits for the tasks of all connections, including the one on the new port.
    client.close().await;
}
