//! Buckets and indexes are managed over HTTP.

use quorate_harness::{DevCluster, http::HttpClient, wait_until};

#[test]
fn bucket_and_index_can_be_created_changed_and_dropped() {
    let dev = DevCluster::shared();
    let web = HttpClient::new(&dev, 1);
    let other = HttpClient::new(&dev, 2);
    let put =
        |path: &str, body: &str| web.put(&format!("/v1/buckets/{path}"), body.as_bytes(), &[]);
    let settings = r#"{"mode": "lww", "feed_ms": 3600000}"#;
    assert_eq!([put("people", settings).status, put("people", settings).status], [201, 200]);
    assert_eq!(put("people", r#"{"r": 3}"#).json()["r"], 3);
    let shown = web.get("/v1/buckets/people", &[]).json();
    assert_eq!(shown, dev.run_on(1, &["bucket", "show", "people"]).json);
    assert_eq!(shown["feed_ms"], 3_600_000);
    for wrong in [r#"{"mode": "strong"}"#, r#"{"n": 1}"#, r#"{"colour": 1}"#, "<"] {
        assert_eq!(put("people", wrong).code(), "invalid_argument", "{wrong}");
    }

    let index = "people/indexes/by-email";
    let email = r#"{"pointer": "/email"}"#;
    let statuses = [email, email, r#"{"pointer": "/name"}"#].map(|body| put(index, body).status);
    assert_eq!(statuses, [201, 200, 409]);
    assert_eq!(other.put("/kv/people/ann", br#"{"email": "a@b"}"#, &[]).status, 200);
    wait_until("the index finds the key", || {
        other.get("/index/people/by-email?eq=a@b", &[]).json()["items"][0]["key"] == "ann"
    });

    let made = dev.ok(&["tls", "token", "--ca", "quorate-dev/ca", "--role", "write"]);
    let writer = web.with_token(made.json["token"].as_str().unwrap());
    assert_eq!(writer.put("/v1/buckets/more", b"", &[]).status, 403);
    assert_eq!(writer.delete("/v1/buckets/people", &[]).status, 403);
    assert_eq!(web.without_token().get("/v1/buckets/people", &[]).status, 401);

    assert_eq!(web.delete(&format!("/v1/buckets/{index}"), &[]).status, 204);
    assert_eq!(web.delete("/v1/buckets/people", &[]).status, 204);
    assert_eq!(web.get("/v1/buckets/people", &[]).code(), "unknown_bucket");
}

#[test]
#[ignore = "second tier"]
fn unchanged_bucket_put_succeeds_without_majority() {
    let dev = DevCluster::start();
    let web = HttpClient::new(&dev, 1);
    let put = |path: &str, body: &str| {
        web.put(&format!("/v1/buckets/{path}"), body.as_bytes(), &[]).status
    };
    let settings = r#"{"mode": "lww", "sorted": false}"#;
    let email = r#"{"pointer": "/email"}"#;
    assert_eq!([put("people", settings), put("people/indexes/by-email", email)], [201, 201]);
    dev.node("kill", 2);
    dev.node("kill", 3);
    assert_eq!([put("people", settings), put("people/indexes/by-email", email)], [200, 200]);
    assert_eq!([put("people", r#"{"r": 3}"#), put("others", "{}")], [503, 503]);
}
