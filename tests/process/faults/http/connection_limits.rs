//! Thousands of connections and waiters, and the errors that clients get at the limits and during shutdown.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpStream,
};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use quorate_harness::{
    DevCluster, bash,
    http::{HttpClient, HttpResponse, read_response},
    wait_until,
};

/// The connection and waiter limits of a node that may open 1,024 files.
pub(super) const CONNECTIONS_MAX: usize = 294;
pub(super) const WAITERS_MAX: usize = 276;

/// Starts one node that may open only 1,024 files.
pub(super) fn start_with_low_fd_limit() -> DevCluster {
    raise_fd_limit();
    let dev = DevCluster::unstarted();
    let [quic, http] = [dev.ports.quic(1), dev.ports.http(1)].map(|address| address.port());
    let redis = dev.ports.redis(1).port();
    let line = format!(
        "ulimit -n 1024; quorate dev --detach --nodes 1 --base-port {quic} --base-http {http} \
         --base-redis {redis}"
    );
    let output = bash(dev.dir.path(), &line).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    dev
}

/// Raises this process's limit of open files, and returns it.
fn raise_fd_limit() -> u64 {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    files
}

/// A connection that stays open.
pub(super) struct KeepAlive(BufReader<TcpStream>);

impl KeepAlive {
    pub(super) fn send_get(web: &HttpClient, path: &str, headers: &[(&str, &str)]) -> Self {
        let mut connection = Self(BufReader::with_capacity(1_024, web.connect()));
        connection.send(&web.request_head("GET", path, headers, None));
        connection
    }

    pub(super) fn send(&mut self, request: &str) {
        self.0.get_mut().write_all(request.as_bytes()).unwrap();
    }

    pub(super) fn receive(&mut self) -> HttpResponse {
        read_response(&mut self.0)
    }

    pub(super) fn skip_to(&mut self, expected: &str) {
        assert!((&mut self.0).lines().any(|line| line.unwrap() == expected), "the stream ended");
    }
}

#[track_caller]
pub(super) fn assert_rejected(response: &HttpResponse, limit: &str) {
    assert_eq!((response.status, response.header("retry-after")), (503, Some("1")), "{response:?}");
    assert_eq!(response.code(), "overloaded");
    let message = response.json()["error"]["message"].to_string();
    assert!(message.contains(limit) && message.contains("nothing was applied"), "{message}");
}

pub(super) fn wait_for_waiters(web: &HttpClient, count: usize) {
    let count = f64::from(u32::try_from(count).unwrap());
    wait_until("all requests wait", || web.metrics()["quorate_waiters"] >= count);
}

#[test]
fn ten_thousand_long_polls_wake_together() {
    let count = 10_000;
    assert!(
        raise_fd_limit() >= 20_000,
        "this test needs a hard limit of 20,000 open files (`ulimit -Hn`)"
    );
    let dev = DevCluster::with_nodes(1);
    dev.ok(&["bucket", "set", "default", "--feed", "1h"]);
    let web = HttpClient::new(&dev, 1);
    let open = |count, path: &str, headers: &[(&str, &str)]| -> Vec<KeepAlive> {
        (0..count).map(|_| KeepAlive::send_get(&web, path, headers)).collect()
    };
    let mut waiters = open(count, "/kv/default/flag?wait=10m&timeout=1m", &[]);
    wait_for_waiters(&web, count);
    assert_eq!(web.put("/kv/default/flag?timeout=1m", b"on", &[]).status, 200);
    for waiter in &mut waiters {
        assert_eq!(waiter.receive().body, b"on");
    }

    // The waiters' connections are now idle, so they no longer count towards the limits on active requests.
    let events = [("Accept", "text/event-stream")];
    let mut streams = open(count / 25, "/feed/default?timeout=1m", &events);
    for stream in &mut streams {
        stream.skip_to("event: change");
    }
    let get = web.request_head("GET", "/kv/default/flag?timeout=1m", &[], None);
    for worker in &mut waiters {
        worker.send(&get);
    }
    for worker in &mut waiters {
        assert_eq!(worker.receive().body, b"on");
    }
}

#[test]
fn excess_waiter_is_rejected_and_shutdown_responds_to_others() {
    let dev = start_with_low_fd_limit();
    let web = HttpClient::new(&dev, 1);
    let path = "/kv/default/never?wait=10m";
    let mut open: Vec<_> = (0..WAITERS_MAX).map(|_| KeepAlive::send_get(&web, path, &[])).collect();
    wait_for_waiters(&web, WAITERS_MAX);
    assert_rejected(&web.get(path, &[]), "waiters");
    assert_eq!(web.without_token().get(path, &[]).status, 401);
    assert!(web.metrics()["quorate_refusals_total{limit=\"waiters\"}"] >= 1.0);
    wait_until("the load shows both errors", || {
        let load = web.get("/v1/load", &[]).json();
        let seconds = load["seconds"].as_array().unwrap();
        ["failed", "refused"]
            .iter()
            .all(|kind| seconds.iter().any(|second| second[kind].as_u64() > Some(0)))
    });

    let upload = web.request_head("PUT", "/kv/default/k", &[("Content-Length", "9")], None);
    for unfinished in ["", "PUT /kv/def", &upload] {
        let mut connection = KeepAlive::send_get(&web, "/v1/nodes", &[]);
        assert_eq!(connection.receive().status, 200);
        connection.send(unfinished);
        open.push(connection);
    }
    dev.node("stop", 1);
    for connection in &mut open {
        assert_rejected(&connection.receive(), "draining");
    }
}

#[test]
fn idle_connection_is_evicted_and_racing_request_is_rejected() {
    let dev = start_with_low_fd_limit();
    let web = HttpClient::new(&dev, 1);
    let mut oldest = KeepAlive::send_get(&web, "/v1/nodes", &[]);
    assert_eq!(oldest.receive().status, 200);
    let mut idle = Vec::new();
    while idle.len() < CONNECTIONS_MAX {
        idle.push(wait_until("a connection is served", || {
            let mut connection = KeepAlive::send_get(&web, "/v1/nodes", &[]);
            (connection.receive().status == 200).then_some(connection)
        }));
    }
    for path in ["/health/live", "/health/ready", "/metrics"] {
        assert_eq!(web.get(path, &[]).status, 200, "{path}");
    }
    oldest.send(&web.request_head("PUT", "/kv/default/late", &[], Some(0)));
    assert_rejected(&oldest.receive(), "http_connections");
    wait_until("a new connection is served", || web.get("/kv/default/late", &[]).status == 404);
}
