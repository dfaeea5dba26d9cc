//! Long polling and feeds over HTTP.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    thread,
};

use quorate_harness::{
    DevCluster,
    http::{HttpClient, metrics},
    wait_until, words,
};
use serde_json::json;

#[test]
fn long_poll_waits_until_etag_changes() {
    let dev = DevCluster::shared_with_bucket("tagged");
    dev.ok(&words("bucket create rooms --sorted"));
    let web = HttpClient::new(&dev, 1);
    let other = HttpClient::new(&dev, 2);
    for (read, write) in
        [("/kv/tagged/k", "/kv/tagged/k"), ("/items/rooms/room", "/kv/rooms/room?sort=a")]
    {
        other.put(write, b"one", &[]);
        let first = web.get(read, &[]);
        let known = [("If-None-Match", first.header("etag").unwrap())];
        assert_eq!(web.get(&format!("{read}?wait=100ms"), &known).status, 304);
        assert_eq!(web.get("/kv/tagged/none", &[("If-None-Match", "*")]).status, 404);
        let changed = thread::scope(|scope| {
            let waiter = scope.spawn(|| web.get(&format!("{read}?wait=2m"), &known));
            other.delete(write, &[]);
            waiter.join().unwrap()
        });
        assert!(changed.status == 404 || changed.json()["items"] == json!([]), "{changed:?}");
    }
}

/// Opens the feed's event stream as a browser would, and returns its lines until the feed has caught up.
fn read_event_stream(web: &HttpClient, headers: &[(&str, &str)]) -> String {
    let path = format!("/feed/default?token={}", web.token);
    let head = web.without_token().request_head(
        "GET",
        &path,
        &[headers, &[("Accept", "text/event-stream")]].concat(),
        None,
    );
    let mut stream = web.connect();
    stream.write_all(head.as_bytes()).unwrap();
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    lines.take_while(|line| !line.contains(r#""current":true"#)).map(|line| line + "\n").collect()
}

#[test]
fn feed_is_served_as_pages_or_resumable_event_stream() {
    let dev = DevCluster::start();
    let made = dev.ok(&words("tls token --ca quorate-dev/ca --role write")).json;
    let token = made["token"].as_str().unwrap();
    let [web, other] = [1, 2].map(|node| HttpClient::new(&dev, node).with_token(token));
    assert_eq!(web.get("/feed/default", &[]).status, 400);
    dev.ok(&words("bucket set default --feed 1h"));
    let as_admin = format!("/feed/default?token={}", dev.token());
    assert_eq!(web.without_token().get(&as_admin, &[("Accept", "text/event-stream")]).status, 403);
    web.put("/kv/default/old?w=3", b"v", &[]);
    let first = web.get("/feed/default", &[]).json();
    assert_eq!(
        (&first["changes"][0]["key"], &first["snapshot_ends"]),
        (&json!("old"), &json!(true))
    );
    let stream = read_event_stream(&web, &[]);
    assert!(stream.contains("event: snapshot") && stream.contains(r#""key":"old""#), "{stream}");

    web.put("/kv/default/new", b"v", &[]);
    let next = format!("/feed/default?wait=5s&cursor={}", first["cursor"].as_str().unwrap());
    assert_eq!(other.get(&next, &[]).json()["changes"][0]["key"], "new");
    let id = stream.lines().rev().find_map(|line| line.strip_prefix("id: ")).unwrap();
    let resumed = read_event_stream(&other, &[("Last-Event-ID", id)]);
    assert!(resumed.contains(r#""key":"new""#) && !resumed.contains(r#""key":"old""#), "{resumed}");
    assert!(
        metrics(&dev, 1)
            .lines()
            .any(|line| line.starts_with("quorate_feed_log_bytes") && !line.ends_with(" 0"))
    );

    dev.ok(&words("bucket set default --feed 0s"));
    dev.ok(&words("bucket set default --feed 1h"));
    assert_eq!(other.get(&next, &[]).status, 410);
    let again = read_event_stream(&other, &[("Last-Event-ID", id)]);
    assert!(again.contains("event: resync") && again.contains(r#""key":"old""#), "{again}");
    let broken_off = read_event_stream(&other, &[("Last-Event-ID", "snapshot")]);
    assert!(
        again.contains("id: snapshot") && broken_off.contains(r#""key":"old""#),
        "{broken_off}"
    );
    assert_eq!(web.without_token().get("/feed/default", &[]).status, 401);

    // A partitioned node rejects feed requests, and ends its event streams with an error.
    let now = other.get("/feed/default", &[]).json();
    let cursor = now["cursor"].as_str().unwrap();
    dev.ok(&words("dev cut n2"));
    wait_until("n2 rejects the feed request", || {
        other.get(&format!("/feed/default?cursor={cursor}"), &[]).status == 503
    });
    let result = read_event_stream(&other, &[("Last-Event-ID", cursor)]);
    assert!(result.contains("event: error") && result.contains("unavailable"), "{result}");
}
