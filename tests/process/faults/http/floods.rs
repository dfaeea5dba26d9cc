//! Unauthenticated clients and individual users flood a node. Another user at the same IP address must still
//! be served.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
};

use quorate_harness::{DevCluster, WAIT_MAX, http::HttpClient, wait_until};

use super::connection_limits::{
    CONNECTIONS_MAX, KeepAlive, WAITERS_MAX, assert_rejected, start_with_low_fd_limit,
    wait_for_waiters,
};

fn attacker(dev: &DevCluster) -> HttpClient {
    let made = dev.ok(&["tls", "token", "--ca", "quorate-dev/ca", "--role", "write"]);
    HttpClient::new(dev, 1).with_token(made.json["token"].as_str().unwrap())
}

/// Returns a Redis connection, or `None` if the node rejects it.
fn log_in(dev: &DevCluster, token: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(dev.ports.redis(1)).unwrap();
    stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
    stream.write_all(format!("AUTH {token}\r\n").as_bytes()).unwrap();
    let reply = BufReader::new(&stream).lines().next().unwrap().unwrap();
    assert!(reply == "+OK" || reply == "-ERR max number of clients reached", "{reply}");
    (reply == "+OK").then_some(stream)
}

#[test]
fn unauthenticated_flood_is_evicted_and_times_out() {
    let dev = start_with_low_fd_limit();
    let web = HttpClient::new(&dev, 1);
    let probe = web.without_token().request_head("GET", "/health/live", &[], None);
    let mut outsiders = Vec::new();
    for _ in 0..600 {
        for (address, bytes) in
            [(dev.ports.redis(1), ""), (dev.ports.http(1), &probe), (dev.ports.http(1), "\x16")]
        {
            let mut stream = TcpStream::connect(address).unwrap();
            stream.write_all(bytes.as_bytes()).unwrap();
            outsiders.push(stream);
        }
    }
    assert_eq!(web.put("/kv/default/k?timeout=1m", b"v", &[]).status, 200);
    assert_eq!(web.without_token().get("/health/ready", &[]).status, 200);
    assert!(log_in(&dev, &web.token).is_some());
    for mut outsider in outsiders {
        outsider.set_read_timeout(Some(WAIT_MAX)).unwrap();
        if let Err(error) = outsider.read_to_end(&mut Vec::new()) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }
}

#[test]
fn one_user_cannot_monopolize_connections_waiters_or_streams() {
    let dev = start_with_low_fd_limit();
    let victim = HttpClient::new(&dev, 1);
    let attacker = attacker(&dev);
    let fill =
        |web: &HttpClient| std::iter::from_fn(|| log_in(&dev, &web.token)).collect::<Vec<_>>();
    let taken = fill(&attacker);
    assert_eq!(taken.len(), CONNECTIONS_MAX);
    assert_eq!(fill(&victim).len(), CONNECTIONS_MAX / 2);
    drop(taken);
    wait_until("the Redis port is free", || {
        victim.metrics()["quorate_connections{port=\"redis\"}"] < 1.0
    });

    let open = |web: &HttpClient, count, path| {
        (0..count).map(|_| KeepAlive::send_get(web, path, &[])).collect::<Vec<_>>()
    };
    let mut streams = open(&attacker, 32, "/events");
    for stream in &mut streams {
        stream.skip_to("retry: 1000");
    }
    assert_rejected(&attacker.get("/events", &[]), "http_event_streams");
    KeepAlive::send_get(&victim, "/events", &[]).skip_to("retry: 1000");
    drop(streams);
    wait_until("the HTTP port is free", || {
        victim.metrics()["quorate_connections{port=\"http\"}"] < 3.0
    });

    let _waiting = open(&attacker, WAITERS_MAX, "/kv/default/never?wait=10m");
    wait_for_waiters(&victim, WAITERS_MAX);
    let mut waiters = Vec::new();
    for _ in 0..WAITERS_MAX / 2 {
        let mut waiter = KeepAlive::send_get(&victim, "/v1/nodes", &[]);
        assert_eq!(waiter.receive().status, 200);
        waiter.send(&victim.request_head("GET", "/kv/default/flag?wait=10m&timeout=1m", &[], None));
        waiters.push(waiter);
    }
    assert_eq!(victim.put("/kv/default/flag?timeout=1m", b"on", &[]).status, 200);
    for mut waiter in waiters {
        assert_eq!(waiter.receive().body, b"on");
    }
}

#[test]
fn slow_senders_and_readers_block_only_their_own_user() {
    let dev = start_with_low_fd_limit();
    let victim = HttpClient::new(&dev, 1);
    let attacker = attacker(&dev);
    let value = vec![b'x'; 1_000_000];
    let path = "/kv/default/large?timeout=1m";
    let mut slow = Vec::new();
    let mut begin = |request: &[u8]| {
        let mut stream = attacker.connect();
        // Ignore errors: the node may reject a request before reading all of it.
        let _ = stream.write_all(request);
        slow.push(stream);
    };
    let upload =
        [attacker.request_head("PUT", path, &[], Some(4 << 20)).as_bytes(), &value].concat();
    wait_until("the attacker has filled the memory for requests", || {
        begin(&upload);
        attacker.put("/kv/missing/k", &value[..20_000], &[]).status == 503
    });
    assert_eq!(victim.put(path, &value, &[]).status, 200);

    let is_rejected = || attacker.get("/kv/default/large", &[]).status == 503;
    let reads = attacker.request_head("GET", path, &[], None).repeat(20);
    wait_until("the attacker has filled the memory for responses", || {
        (0..4).for_each(|_| begin(reads.as_bytes()));
        is_rejected()
    });
    assert!(victim.get(path, &[]).body == value);

    // A read with a long timeout keeps waiting for memory after a later, default-timeout read is rejected.
    let mut patient = KeepAlive::send_get(&attacker, "/kv/default/large?timeout=10m", &[]);
    wait_until("a later read is rejected", || {
        begin(reads.as_bytes());
        is_rejected()
    });
    drop(slow);
    assert!(patient.receive().body == value);
}
