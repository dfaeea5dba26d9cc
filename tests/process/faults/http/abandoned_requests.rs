//! Clients that hold connections open, stall in mid-request, or disconnect before the response.

use std::{io::Write as _, net::TcpStream};

use quorate_harness::{DevCluster, http::HttpClient, wait_until};

use super::connection_limits::{CONNECTIONS_MAX, assert_rejected, start_with_low_fd_limit};

/// Starts a put whose body never ends. An empty `length` selects chunked encoding.
fn start_endless_put(web: &HttpClient, number: usize, length: &str) -> TcpStream {
    let path = format!("/kv/default/u{number}");
    let head = web.request_head("PUT", &path, &[("Transfer-Encoding", "chunked")], None);
    let head = match length {
        "" => head + "1\r\nx\r\n",
        _ => head.replace("Transfer-Encoding: chunked", &format!("Content-Length: {length}")),
    };
    let mut stream = web.connect();
    stream.write_all(head.as_bytes()).unwrap();
    stream
}

#[test]
fn unfinished_uploads_do_not_block_other_clients() {
    let dev = start_with_low_fd_limit();
    let web = HttpClient::new(&dev, 1);
    let many = |count: usize, length: &str| -> Vec<TcpStream> {
        (0..count).map(|number| start_endless_put(&web, number, length)).collect()
    };
    let streamed = many(40, "");
    let announced = many(40, "4194304");
    let put = web.put("/kv/default/k", b"v", &[]);
    assert_eq!(put.status, 200, "{put:?}");

    // With all connections in use, monitoring still works, and data requests get an error.
    let mut rest = many(CONNECTIONS_MAX - streamed.len() - announced.len(), "");
    let rejected = wait_until("all connections are busy", || {
        // Add another upload: the previous request's connection may briefly have occupied its slot.
        rest.extend(many(1, ""));
        Some(web.get("/kv/default/k", &[])).filter(|response| response.status != 200)
    });
    assert_rejected(&rejected, "http_connections");
    assert_eq!(web.get("/health/ready", &[]).status, 200);
    let samples = web.metrics();
    assert!(1.0 <= samples["quorate_refusals_total{limit=\"http_connections\"}"]);
    drop(rest);
}

#[test]
fn write_is_not_executed_if_client_already_disconnected() {
    let dev = DevCluster::start();
    let web = HttpClient::new(&dev, 1);
    let other = HttpClient::new(&dev, 2);
    let kept = other.put("/kv/default/kept", b"v", &[]);
    let seen = kept.header("x-quorate-context").unwrap();
    dev.node("pause", 1);
    // The node is paused, so it sees each request and its disconnect at the same time.
    let leave = |method: &str, path: &str, headers: &[(&str, &str)], body: &str| {
        let head = web.request_head(method, path, headers, None);
        let mut stream = web.connect();
        stream.write_all((head + body).as_bytes()).unwrap();
    };
    let batch = r#"{"operations":[{"op":"put","bucket":"default","key":"b","value":"v"}]}"#;
    let length = batch.len().to_string();
    for _ in 0..10 {
        leave("PUT", "/kv/default/p", &[("Content-Length", "1")], "x");
        let chunked = [("Transfer-Encoding", "chunked")];
        leave("PUT", "/kv/default/c", &chunked, "1\r\nx\r\n0\r\n\r\n");
        leave("DELETE", "/kv/default/kept", &[("X-Quorate-Context", seen)], "");
        leave("POST", "/kv/_batch", &[("Content-Length", &length)], batch);
    }
    dev.node("resume", 1);
    // The node serves connections in order of arrival, so after this put it has handled the abandoned
    // requests.
    assert_eq!(web.put("/kv/default/after", b"v", &[]).status, 200);
    for (key, status) in [("p", 404), ("c", 404), ("b", 404), ("kept", 200), ("after", 200)] {
        let response = other.get(&format!("/kv/default/{key}?r=3"), &[]);
        assert_eq!(response.status, status, "{key}");
    }
}

#[test]
fn abandoned_read_counts_as_cancelled_not_failed() {
    let dev = DevCluster::start();
    let web = HttpClient::new(&dev, 1);
    for number in [2, 3] {
        dev.node("pause", number);
    }
    let mut stream = web.connect();
    let head = web.request_head("GET", "/kv/default/k?r=3&timeout=1h", &[], None);
    stream.write_all(head.as_bytes()).unwrap();
    let until = |series: &str| {
        wait_until(&format!("{series} rises"), || {
            web.metrics().get(series).is_some_and(|value| *value >= 1.0)
        });
    };
    until("quorate_requests_inflight");
    drop(stream);
    until("quorate_requests_total{op=\"get\",outcome=\"cancelled\"}");
    let failed = "quorate_requests_total{op=\"get\",outcome=\"unavailable\"}";
    assert!(web.metrics()[failed] < 1.0);
    for number in [2, 3] {
        dev.node("resume", number);
    }
}
