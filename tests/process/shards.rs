//! Nodes that run several shards in one process. Ring changes and lost directories are in `faults`.

use std::{fs, net::UdpSocket, thread};

use quorate_client::tls::Alpn;
use quorate_harness::{
    DevCluster,
    embedded_cluster::FrameClient,
    http::HttpClient,
    redis::{RedisClient, publisher},
    wait_until, words,
};
use serde_json::json;

/// Returns how many puts each shard of n1 has served.
fn puts_by_shard(http: &HttpClient) -> [f64; 2] {
    let metrics = http.metrics();
    [0, 1].map(|shard| {
        metrics[&format!(r#"quorate_requests_total{{op="put",outcome="ok",shard="{shard}"}}"#)]
    })
}

/// Returns the shard that holds a key: the second has the upper half of the 256 partitions.
fn owning_shard(dev: &DevCluster, bucket: &str, key: &str) -> usize {
    usize::from(dev.ok(&["explain", bucket, key]).json["partition"].as_u64().unwrap() >= 128)
}

/// Asserts that `write` makes only the shard that owns the key serve a put.
fn assert_served_by_owner(
    dev: &DevCluster,
    bucket: &str,
    key: &str,
    write: impl FnOnce(),
) -> usize {
    let (http, owner) = (HttpClient::new(dev, 1), owning_shard(dev, bucket, key));
    let mut expected = puts_by_shard(&http);
    expected[owner] += 1.0;
    write();
    assert_eq!(puts_by_shard(&http), expected, "{bucket}/{key}");
    owner
}

fn requests_go_to_the_shard_that_owns_the_key(dev: &DevCluster) {
    let http = HttpClient::new(dev, 1);
    // Consecutive connections are served by different shards.
    let mut redis = [(); 2].map(|()| RedisClient::open_ready(dev, 1));
    let mut seen = [[false; 2]; 2];
    for (number, key) in (0..).map(|number| (number, format!("k{number}"))) {
        let put = || assert_eq!(http.put(&format!("/kv/default/{key}"), b"v", &[]).status / 100, 2);
        seen[0][assert_served_by_owner(dev, "default", &key, put)] = true;
        let set = || assert_eq!(redis[number % 2].call(&format!("SET {key} v")), "+OK");
        seen[1][assert_served_by_owner(dev, "redis", &key, set)] = true;
        if number > 2 && seen == [[true; 2]; 2] {
            return;
        }
    }
}

fn redis_clients_of_different_shards_share_one_node(dev: &DevCluster) {
    let mut publisher = publisher(dev);
    let mut clients = [1, 1, 2, 2].map(|node| RedisClient::open_ready(dev, node));
    let script = clients[0].call("SCRIPT LOAD return(7)");
    assert_eq!(clients[1].call(&format!("EVALSHA {} 0", script.as_str().unwrap())), 7);
    assert_eq!(clients[1].info_field("node"), "n1");
    assert_eq!(clients[1].info_field("ring_members"), "3");
    thread::scope(|scope| {
        for client in &mut clients[..2] {
            scope.spawn(|| (0..20).for_each(|_| drop(client.call("INCR hot"))));
        }
    });
    assert_eq!(clients[2].call("GET hot"), "40");
    for client in &mut clients {
        client.call("SUBSCRIBE news");
    }
    for text in ["first", "second"] {
        assert_eq!(publisher.call(&format!("PUBLISH news {text}")), 2);
    }
    for client in &mut clients {
        // A message that was relayed once per shard would appear twice.
        assert_eq!(client.read(), json!(["message", "news", "first"]));
        assert_eq!(client.read(), json!(["message", "news", "second"]));
    }
}

async fn client_of_older_release_is_told_to_upgrade(dev: &DevCluster) {
    let credentials = dev.profile().credentials().unwrap();
    let connected = FrameClient::try_connect_with_hello(
        dev.ports.quic(1),
        &credentials,
        Alpn::Client,
        |hello| {
            hello.proto_max = 3;
        },
    );
    let error = connected.await.err().expect("the handshake fails");
    assert!(error.contains("upgrade"), "{error}");
}

fn status_shows_each_node_once(dev: &DevCluster) {
    let nodes = wait_until("all shards respond", || {
        let nodes = dev.ok(&words("status --shards")).json["nodes"].as_array().unwrap().clone();
        nodes.iter().all(|node| node["shards_running"] == 2).then_some(nodes)
    });
    assert_eq!(nodes.len(), 3);
    let names = [&nodes[1]["name"], &nodes[1]["shards"][1]["name"]];
    assert_eq!(names, ["n2", "n2/1"]);
}

fn lone_node_has_no_quorum_of_two(dev: &DevCluster) {
    dev.node("kill", 3);
    for number in 0..4 {
        dev.retry(&words(&format!("put default two{number} v --w 2")));
    }
    dev.node("kill", 2);
    let http = HttpClient::new(dev, 1);
    wait_until("n1 notices", || {
        http.get("/health/quorum", &[]).body.starts_with(b"no quorum: reaches 1 of 3")
    });
    for number in 0..4 {
        let result =
            dev.run_on(1, &words(&format!("put default lone{number} v --w 2 --timeout 1s")));
        assert_ne!(result.exit, 0, "{}", result.json);
        dev.ok(&words(&format!("put default one{number} v --w 1")));
    }
}

/// Starts n3, which must be down, and returns its error. Asserts that no further shard was created.
fn failed_start(dev: &DevCluster) -> String {
    let config = dev.path("node3/node.toml");
    let output =
        dev.text_command(&["serve", "--config", config.to_str().unwrap()]).output().unwrap();
    assert!(!output.status.success());
    assert!(!fs::exists(dev.path("node3/data/shard-2")).unwrap());
    String::from_utf8(output.stderr).unwrap()
}

fn bad_settings_stop_the_start(dev: &DevCluster) {
    for (shards, memory, expected) in [
        (1, "512MiB", "shards = 1, but the ring needs 2 shards"),
        (3, "2GiB", "shards must be 1, 2, 4, 8 or 16"),
        (4, "1GiB", "set memory to at least 2.0 GiB"),
    ] {
        dev.set_shards(3, shards);
        dev.set_config(3, "memory", Some(memory));
        let error = failed_start(dev);
        assert!(error.contains(expected), "{error}");
    }
    dev.set_shards(3, 4);
    let port = dev.ports.quic(3).port() + 3;
    let _taken = UdpSocket::bind(("127.0.0.1", port)).unwrap();
    let error = failed_start(dev);
    assert!(error.contains(&format!("cannot listen on 127.0.0.1:{port}")), "{error}");
}

/// The steps share a cluster, because starting one takes longer than any of them.
#[tokio::test]
async fn node_with_shards_acts_as_one_node() {
    let dev = DevCluster::with_shards(2);
    status_shows_each_node_once(&dev);
    requests_go_to_the_shard_that_owns_the_key(&dev);
    redis_clients_of_different_shards_share_one_node(&dev);
    client_of_older_release_is_told_to_upgrade(&dev).await;
    lone_node_has_no_quorum_of_two(&dev);
    bad_settings_stop_the_start(&dev);
}
