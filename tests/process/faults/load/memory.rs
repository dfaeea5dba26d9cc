//! A node stays within its `memory` setting, however much data clients request concurrently.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use bytes::{Bytes, BytesMut};
use quorate_harness::{
    DevCluster,
    embedded_cluster::FrameClient,
    http::HttpClient,
    redis::{RedisClient, encode},
    wait_until, wait_until_async, words,
};
use quorate_wire::{FeedRequest, GetRequest, Limit, Request, Response, WriteRequest};
use tokio::task::JoinSet;

const BUDGET: usize = 512 << 20;

/// Changes the `memory` setting of a stopped node.
fn set_memory(dev: &DevCluster, number: u16, value: &str) {
    let path = dev.path(&format!("node{number}/node.toml"));
    let text = fs::read_to_string(&path).unwrap();
    let others = text.lines().filter(|line| !line.starts_with("memory"));
    let others = others.collect::<Vec<_>>().join("\n");
    fs::write(path, format!("memory = {value}\n{others}")).unwrap();
}

#[tokio::test]
async fn large_value_burst_stays_within_memory_budget() {
    const KEYS: usize = 20;
    let dev = DevCluster::start();
    let log = fs::read_to_string(dev.path("node1/node.log")).unwrap();
    assert!(log.contains("512.0 MiB"), "{log}");
    let client = dev.pinned_client(1).await;
    let value = Bytes::from(vec![7; 1_000_000]);
    for key in 0..KEYS {
        let put = async || client.bucket("default").put(key.to_string(), value.clone()).await.ok();
        wait_until_async("a value is stored", put).await;
    }
    // Read absent keys first, so that the node underestimates the response sizes when 2 GB are requested
    // concurrently. The node may reject any of these requests.
    for (prefix, count, writes) in [("absent", 300, false), ("", 2_000, false), ("new", 120, true)]
    {
        let mut requests = JoinSet::new();
        for number in 0..count {
            let client = client.clone();
            let value = value.clone();
            requests.spawn(async move {
                if writes {
                    drop(client.bucket("default").put(format!("{prefix}{number}"), value).await);
                } else {
                    drop(client.bucket("default").get(format!("{prefix}{}", number % KEYS)).await);
                }
            });
        }
        requests.join_all().await;
        let peak = dev.peak_memory(1);
        assert!(peak <= BUDGET, "{} MiB after {count} requests", peak >> 20);
    }
    let get = async || client.bucket("default").get("0").await.ok();
    let got = wait_until_async("the node serves large values again", get).await;
    assert_eq!(got.siblings[0].value, value);
}

/// Starts one node with the minimum memory budget, which `quorate dev` uses by default.
fn smallest_node() -> DevCluster {
    let dev = DevCluster::with_nodes(1);
    dev.retry(&["put", "default", "ready", "yes"]);
    dev
}

async fn frame_client(dev: &DevCluster) -> FrameClient {
    FrameClient::connect(dev.ports.quic(1), &dev.profile().credentials().unwrap()).await
}

fn put(key: &str, bytes: usize) -> Request {
    Request::Put(WriteRequest {
        bucket: "default".to_owned(),
        key: key.to_owned().into(),
        value: Some(vec![7; bytes].into()),
        op_id: vec![1; 16].into(),
        timeout_ms: 20_000,
        ..WriteRequest::default()
    })
}

fn get(key: &str) -> Request {
    Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: key.to_owned().into(),
        timeout_ms: 20_000,
        ..GetRequest::default()
    })
}

/// Writes and reads large values on a new raw connection, so that no retry can hide a rejection.
async fn assert_serves_large_values(dev: &DevCluster, prefix: &str) {
    let mut client = frame_client(dev).await;
    for number in 0..3 {
        let key = format!("{prefix}{number}");
        for request in [put(&key, 1_000_000), get(&key)] {
            if let Response::Error(error) = client.call(&request).await {
                panic!("{key}: {error:?}");
            }
        }
    }
}

/// Sends Redis commands. Returns the connection and the first `replies` lines of the replies.
fn send_redis(dev: &DevCluster, commands: &str, replies: usize) -> (TcpStream, Vec<String>) {
    let mut stream = TcpStream::connect(dev.ports.redis(1)).unwrap();
    let all = format!("AUTH {}\r\n{commands}", dev.token());
    stream.write_all(all.as_bytes()).unwrap();
    let lines = BufReader::new(&stream).lines().skip(1).take(replies);
    let lines = lines.map(Result::unwrap).collect();
    (stream, lines)
}

fn redis_set(bytes: usize) -> String {
    let value = "x".repeat(bytes);
    format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${bytes}\r\n{value}\r\n")
}

#[tokio::test]
async fn slow_sender_leaves_memory_for_other_connections() {
    let dev = smallest_node();
    let mut frame = BytesMut::new();
    put("slow", 4_000_000).append_to(&mut frame, 9).unwrap();
    let slow = frame_client(&dev).await;
    let mut streams = Vec::new();
    let mut rejections = JoinSet::new();
    for _ in 0..8 {
        let (mut send, mut receive) = slow.connection.open_bi().await.unwrap();
        send.write_all(&frame[..100]).await.unwrap();
        streams.push(send);
        rejections.spawn(async move { receive.read_chunk(1 << 10, true).await.unwrap().unwrap() });
    }
    // Only two of the requests get memory, and the other six are rejected.
    for _ in 2..streams.len() {
        let response = rejections.join_next().await.unwrap().unwrap().bytes;
        let limit = Limit::RequestBytesInFlight.to_string();
        assert!(String::from_utf8_lossy(&response).contains(&limit));
    }
    assert_serves_large_values(&dev, "quic").await;
    slow.connection.close(0_u8.into(), b"");

    // Queued commands are charged once each, and a transaction may use up to half of the request memory.
    let set = redis_set(1_000_000);
    let open = format!("MULTI\r\n{}", set.repeat(8));
    let (mut slow, replies) = send_redis(&dev, &open, 9);
    assert_eq!(replies[8], "+QUEUED");
    assert_serves_large_values(&dev, "redis").await;
    slow.write_all(&set.as_bytes()[..1_000]).unwrap();
    let rejection = BufReader::new(slow).lines().next().unwrap().unwrap();
    assert!(rejection.contains("too large for the node's memory"), "{rejection}");
}

#[tokio::test]
async fn stalled_reader_leaves_memory_for_other_connections() {
    let dev = smallest_node();
    let client = dev.client().await;
    let stored = client.bucket("default").put("large", vec![7; 1_000_000]);
    stored.await.unwrap();
    // Read absent keys first, so that the node underestimates the response sizes.
    let mut stalled = frame_client(&dev).await;
    for _ in 0..200 {
        stalled.call(&get("absent")).await;
    }
    let mut frames = BytesMut::new();
    for id in 1_000..1_100 {
        get("large").append_to(&mut frames, id).unwrap();
    }
    stalled.write(&frames).await.unwrap();
    stalled.read().await.unwrap();
    assert_serves_large_values(&dev, "quic").await;
    stalled.connection.close(0_u8.into(), b"");

    assert_eq!(send_redis(&dev, &redis_set(1_000_000), 1).1, ["+OK"]);
    let _stalled = send_redis(&dev, &format!("MGET{}\r\n", " k".repeat(45)), 1);
    assert_serves_large_values(&dev, "redis").await;
}

#[test]
fn expanded_redis_values_stay_within_memory_budget() {
    const ELEMENTS: usize = 200_000;
    let dev = smallest_node();
    let mut redis = RedisClient::open_ready(&dev, 1);
    let push = format!("RPUSH list{}", " x".repeat(ELEMENTS / 4));
    for _ in 0..4 {
        assert!(redis.call(&push).is_number());
    }
    // Make these copies one at a time, so that none is rejected.
    for number in 0..40 {
        assert_eq!(redis.call(&format!("COPY list copy{number}")), 1);
    }
    for (command, connections, repeats) in [
        ("COPY list copy@ REPLACE", 40, 1),
        ("LSET copy@ 0 y", 40, 1),
        ("SETRANGE string@ 60000000 x", 20, 1),
        ("LRANGE copy@ 0 -1", 24, 8),
    ] {
        let mut clients: Vec<_> = (0..connections).map(|_| RedisClient::open(&dev, 1)).collect();
        for (number, client) in clients.iter_mut().enumerate() {
            let words = command.replace('@', &number.to_string());
            client.write(&encode(words.split(' ')).repeat(repeats)).unwrap();
        }
        // Each client reads only its first reply. The node may reject the command, or disconnect the client.
        for client in &mut clients {
            drop(client.try_read());
        }
        let peak = dev.peak_memory(1);
        assert!(peak <= BUDGET, "{} MiB after {command}", peak >> 20);
    }
    let length = wait_until("the node serves the whole list again", || {
        let reply = RedisClient::open(&dev, 1).try_call("LRANGE list 0 -1")?;
        reply.as_array().map(Vec::len)
    });
    assert_eq!(length, ELEMENTS);
}

/// Stores a value of which JSON needs six bytes for each byte. A repeated call adds a sibling.
fn put_control_characters(http: &HttpClient, path: &str, last: u8) {
    let value = [vec![1; 999_999], vec![last]].concat();
    let separator = if path.contains('?') { '&' } else { '?' };
    let put = || http.put(&format!("{path}{separator}timeout=1m"), &value, &[]).status == 200;
    wait_until("the value is stored", put);
}

/// Sends a request on each of `count` connections, and waits until all responses have begun.
fn leave_unread(http: &HttpClient, path: &str, accept: &str, count: usize) -> Vec<TcpStream> {
    let request = http.request_head("GET", path, &[("Accept", accept)], None).repeat(2);
    let mut streams: Vec<_> = (0..count).map(|_| http.connect()).collect();
    for stream in &mut streams {
        stream.write_all(request.as_bytes()).unwrap();
    }
    for stream in &streams {
        stream.peek(&mut [0]).unwrap();
    }
    streams
}

#[tokio::test]
async fn unread_pages_stay_within_memory_budget() {
    const CLIENTS: usize = 300;
    const FEEDS: u64 = 2_000;
    const JSON: &str = "application/json";
    /// The caches and memtables stay nearly empty here, so their shares of the budget must stay free.
    const PEAK_MAX: usize = BUDGET - (128 << 20);
    let dev = smallest_node();
    dev.ok(&words("bucket create values --sorted --feed 1h"));
    dev.ok(&words("bucket create keys --feed 1h"));
    let http = HttpClient::new(&dev, 1);
    (0..8).for_each(|number| put_control_characters(&http, "/kv/values/k?sort=", number));
    // These keys fill a page of the log or of a listing.
    let client = dev.pinned_client(1).await;
    for number in 0..300 {
        let key = format!("{}{number}", "\x01".repeat(4_000));
        let put = async || client.bucket("keys").put(key.clone(), "v").await.ok();
        wait_until_async("a key is stored", put).await;
    }
    let assert_within_budget = |after: &str| {
        let peak = dev.peak_memory(1);
        assert!(peak <= PEAK_MAX, "{} MiB after {after}", peak >> 20);
    };
    // A long poll reserves nothing, and small pages lower the estimate that the other requests reserve.
    for (small, path, accept) in [
        (None, "/feed/keys?limit=1000&wait=1s", JSON),
        (None, "/feed/values", "text/event-stream"),
        (Some("/kv/keys?limit=1"), "/kv/keys?limit=1000", JSON),
        (Some("/items/values/absent"), "/items/values/k", JSON),
    ] {
        for small in small.iter().cycle().take(100) {
            http.get(small, &[]);
        }
        let _unread = leave_unread(&http, path, accept, CLIENTS);
        assert_within_budget(path);
    }
    drop(leave_unread(&http, "/v1/buckets/values/size", JSON, 100));
    assert_within_budget("measurements");

    let mut frames = BytesMut::new();
    let feed = FeedRequest {
        bucket: "keys".to_owned(),
        limit: 1_000,
        wait_ms: 1_000,
        timeout_ms: 5_000,
        ..FeedRequest::default()
    };
    for id in 0..FEEDS {
        Request::Feed(feed.clone()).append_to(&mut frames, 1_000 + id).unwrap();
    }
    let mut quic = frame_client(&dev).await;
    quic.write(&frames).await.unwrap();
    for _ in 0..FEEDS {
        quic.read().await.unwrap();
    }
    assert_within_budget("feeds over QUIC");
}

#[test]
fn one_users_unread_json_leaves_memory_for_other_users() {
    let dev = smallest_node();
    let victim = HttpClient::new(&dev, 1);
    let made = dev.ok(&words("tls token --ca quorate-dev/ca --role write"));
    let attacker = victim.with_token(made.json["token"].as_str().unwrap());
    put_control_characters(&victim, "/kv/default/one", 0);
    (0..8).for_each(|number| put_control_characters(&victim, "/kv/default/eight", number));
    // 60 MB stay just below the limit of one user, and another 48 MB would exceed that of all users.
    let _unread: Vec<_> = std::iter::repeat_n("one", 10)
        .chain(["eight"])
        .map(|key| {
            leave_unread(&attacker, &format!("/kv/default/{key}?wait=1s"), "application/json", 1)
        })
        .collect();
    let response = victim.get("/kv/default/one", &[]);
    assert_eq!((response.status, response.body.len()), (200, 1_000_000));
}

#[test]
fn concurrent_intersections_of_large_sets_all_succeed() {
    const MEMBERS: usize = 100_000;
    let dev = smallest_node();
    let mut redis = RedisClient::open_ready(&dev, 1);
    let members: Vec<_> = (0..MEMBERS).map(|number| number.to_string()).collect();
    for part in members.chunks(MEMBERS / 4) {
        assert_eq!(redis.call(&format!("SADD a {}", part.join(" "))), part.len());
    }
    assert_eq!(redis.call("COPY a b"), 1);
    // Together, the partial results are several times larger than the response pool.
    let mut clients: Vec<_> = (0..32).map(|_| RedisClient::open(&dev, 1)).collect();
    for client in &mut clients {
        client.send("SINTERCARD 2 a b");
    }
    for client in &mut clients {
        assert_eq!(client.read(), MEMBERS);
    }
    let peak = dev.peak_memory(1);
    assert!(peak <= BUDGET, "{} MiB", peak >> 20);
}

#[test]
fn pipeline_succeeds_when_its_later_replies_fill_response_pool() {
    const ELEMENTS: usize = 10_000;
    const REPEATS: usize = 64;
    let dev = smallest_node();
    let mut redis = RedisClient::open_ready(&dev, 1);
    let keys = ["a", "b", "c", "d"];
    for key in keys {
        assert_eq!(redis.call(&format!("RPUSH {key}{}", " x".repeat(ELEMENTS))), ELEMENTS);
    }
    // Small replies lower the connection's estimate, so that it starts the whole pipeline at once.
    for _ in 0..50 {
        assert_eq!(redis.call("LLEN a"), ELEMENTS);
    }
    // The replies for one key need several batches, and so several reads.
    let pipeline = keys.map(|key| encode(["LRANGE", key, "0", "-1"]).repeat(REPEATS));
    redis.write(&pipeline.concat()).unwrap();
    for number in 0..keys.len() * REPEATS {
        let reply = redis.read();
        assert_eq!(reply.as_array().map(Vec::len), Some(ELEMENTS), "reply {number}: {reply}");
    }
    let peak = dev.peak_memory(1);
    assert!(peak <= BUDGET, "{} MiB", peak >> 20);
}

#[test]
fn invalid_memory_budget_fails_startup() {
    let dev = DevCluster::with_nodes(1);
    dev.node("stop", 1);
    let config = dev.path("node1/node.toml");
    for (value, advice) in [
        ("\"64MiB\"", "at least 512.0 MiB"),
        ("\"1000TiB\"", "that this machine or its cgroup allows"),
        ("8", "needs a unit"),
    ] {
        set_memory(&dev, 1, value);
        let serve = ["serve", "--config", config.to_str().unwrap()];
        let output = dev.text_command(&serve).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains(advice), "{error}");
    }
    set_memory(&dev, 1, "\"512MiB\"");
}
