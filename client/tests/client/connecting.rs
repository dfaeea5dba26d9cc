//! Tests of connecting to nodes whose handshakes are slow or never finish.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use quorate_client::{Client, raw};
use quorate_wire::{GetReply, Response};
use tokio::{net::UdpSocket, time::sleep};

use super::{
    LONG_TIMEOUT, handler, store_handler,
    support::{
        mock_cluster::{MockCluster, Reaction},
        wait_until,
    },
};

/// Relays the packets of one client to `node`, and delays them in each direction.
async fn slow_relay(node: SocketAddr, delay_ms: Arc<AtomicU64>) -> String {
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let address = socket.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut buffer = vec![0; 1 << 16];
        let mut client = node;
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            // Ignore the empty datagram that tests for a closed port: the client sends it from another
            // socket.
            if from != node && length > 0 {
                client = from;
            }
            let to = if from == node { client } else { node };
            let packet = buffer[..length].to_vec();
            let socket = socket.clone();
            let delay = Duration::from_millis(delay_ms.load(Ordering::SeqCst));
            tokio::spawn(async move {
                if !delay.is_zero() {
                    sleep(delay).await;
                }
                socket.send_to(&packet, to).await
            });
        }
    });
    address
}

#[tokio::test]
async fn handshake_slower_than_failover_timeout_still_connects() {
    let mut cluster = MockCluster::start(1, store_handler());
    let relay = slow_relay(cluster.nodes[0].address, Arc::new(300.into())).await;
    let builder = Client::builder(&cluster.profile).timeout(LONG_TIMEOUT).pin(relay);
    let client = builder.connect().await.unwrap();
    cluster.kill(0);
    cluster.restart(0);
    client.bucket("b").put("k", "v").await.unwrap();
}

#[tokio::test]
async fn short_lived_client_opens_more_connections_only_after_many_requests() {
    let mut cluster = MockCluster::start(5, store_handler());
    cluster.profile.nodes.truncate(1);
    let builder = Client::builder(&cluster.profile).timeout(LONG_TIMEOUT);
    let client = builder.short_lived().connect().await.unwrap();
    let get = async |key: u32| client.bucket("b").get(key.to_string()).await.unwrap();
    for key in 0..8 {
        get(key).await;
        sleep(Duration::from_millis(20)).await; // time for any dial in the background
    }
    assert_eq!(client.stats().connections_opened, 1);
    wait_until("the client uses other nodes", async || {
        get(0).await;
        client.stats().connections_opened > 1
    })
    .await;
}

#[tokio::test]
async fn connect_errors_distinguish_dns_from_network_failure() {
    let cluster = MockCluster::start(1, store_handler());
    let unresponsive = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let unresponsive = unresponsive.local_addr().unwrap().to_string();
    for (address, cause) in [(&*unresponsive, "UDP is blocked"), ("db.invalid:1", "DNS")] {
        let builder = Client::builder(&cluster.profile).timeout(Duration::from_secs(1));
        let error = builder.pin(address).connect().await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}

#[tokio::test]
async fn node_with_slow_handshake_gets_reads_after_rtt_recovers() {
    let is_used = Arc::new(AtomicBool::new(false));
    let flag = is_used.clone();
    let react = handler(move |node, _| {
        flag.fetch_or(node == 0, Ordering::SeqCst);
        Reaction::Respond(Response::Got(GetReply::default()))
    });
    let mut cluster = MockCluster::start(3, react);
    let delay_ms = Arc::new(AtomicU64::new(10));
    cluster.profile.nodes = vec![slow_relay(cluster.nodes[0].address, delay_ms.clone()).await];
    let client = cluster.client(LONG_TIMEOUT).await;
    // Let the client connect to the other nodes, and finish its path MTU discovery.
    raw::ring(&client).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    delay_ms.store(0, Ordering::SeqCst);
    wait_until("the first node gets a read", async || {
        // The relay shares this thread. If reads kept it busy, a loaded machine would delay every probe.
        sleep(Duration::from_millis(100)).await;
        client.bucket("b").get("k").await.unwrap();
        is_used.load(Ordering::SeqCst)
    })
    .await;
}
