//! Nodes whose handshakes are slow, or never end.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use quorate_client::Client;
use tokio::{net::UdpSocket, time::sleep};

use super::{LONG, storing, support::server::Cluster};

/// Relays the packets of one client to `node`, so slowly that connecting takes more than a second.
async fn slow_relay(node: SocketAddr) -> String {
    let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
    let address = socket.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut buffer = vec![0; 1 << 16];
        let mut client = node;
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            // The client's empty probe comes from another socket.
            if from != node && length > 0 {
                client = from;
            }
            let to = if from == node { client } else { node };
            let packet = buffer[..length].to_vec();
            let socket = socket.clone();
            tokio::spawn(async move {
                sleep(Duration::from_millis(300)).await;
                socket.send_to(&packet, to).await
            });
        }
    });
    address
}

#[tokio::test]
async fn connecting_and_reconnecting_may_take_longer_than_a_failover() {
    let mut cluster = Cluster::start(1, storing());
    let relay = slow_relay(cluster.nodes[0].address).await;
    let builder = Client::builder(&cluster.profile).timeout(LONG).pin(relay);
    let client = builder.connect().await.unwrap();
    cluster.kill(0);
    cluster.restart(0);
    client.put("b", "k", "v").send().await.unwrap();
}

#[tokio::test]
async fn errors_name_dns_or_the_network() {
    let cluster = Cluster::start(1, storing());
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let silent = silent.local_addr().unwrap().to_string();
    for (address, cause) in [(&*silent, "UDP is blocked"), ("db.invalid:1", "DNS")] {
        let builder = Client::builder(&cluster.profile).timeout(Duration::from_secs(1));
        let error = builder.pin(address).connect().await.unwrap_err();
        assert!(error.to_string().contains(cause), "{error}");
    }
}
