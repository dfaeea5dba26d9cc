//! A header that changes what a request means is honoured, or the request is rejected and not applied.

use quorate_harness::{DevCluster, http::HttpClient, words};

const DATE: &str = "Sat, 01 Jan 2000 00:00:00 GMT";
const OP_ID: &str = "00000000000000000000000000000001";

#[test]
fn headers_that_would_be_ignored_are_rejected_by_name() {
    let dev = DevCluster::shared_with_bucket("headers");
    let web = HttpClient::new(&dev, 1);
    let key = "/kv/headers/k";
    let written = web.put(key, b"whole", &[]);
    let tag = written.header("etag").unwrap();
    let tags = format!("\"AAAA\", {tag}");
    for (method, path, headers) in [
        ("PUT", key, &[("content-range", "bytes 6-9/10")][..]),
        ("DELETE", key, &[("range", "bytes=0-1")]),
        ("PUT", key, &[("if-range", tag)]),
        ("PUT", key, &[("content-encoding", "gzip")]),
        ("PUT", key, &[("content-md5", "AAAA")]),
        ("DELETE", key, &[("if-unmodified-since", DATE)]),
        ("POST", key, &[("x-http-method-override", "DELETE")]),
        ("POST", key, &[("idempotency-key", OP_ID)]),
        ("PUT", key, &[("x-quorate-version", "1")]),
        ("PUT", key, &[("x-quorate-contxt", "")]),
        ("PUT", key, &[("x-quorate-expect", "one")]),
        ("PUT", key, &[("if-match", tag), ("if-match", "\"AAAA\"")]),
        ("PUT", key, &[("x-quorate-op-id", OP_ID), ("x-quorate-op-id", OP_ID)]),
        ("GET", key, &[("if-match", tag)]),
        ("GET", key, &[("x-quorate-expect", "two")]),
        ("GET", "/kv/headers", &[("x-quorate-context", "")]),
        ("GET", "/items/headers/k", &[("x-quorate-context", "")]),
        ("GET", "/v1/events", &[("last-event-id", "1")]),
        ("GET", "/health/live", &[("x-quorate-op-id", OP_ID)]),
        ("POST", "/kv/_batch", &[("x-quorate-op-id", OP_ID)]),
        ("POST", "/kv/_batch", &[("if-none-match", "*")]),
        ("PUT", "/v1/buckets/headers", &[("if-none-match", "*")]),
        ("DELETE", "/v1/buckets/headers", &[("if-match", "*")]),
        ("DELETE", "/v1/buckets/headers/indexes/i", &[("if-match", "*")]),
    ] {
        let name = headers[0].0;
        let response = web.request(method, path, headers, b"");
        let status = if name == "content-encoding" { 415 } else { 400 };
        assert_eq!(response.status, status, "{method} {path} {name}");
        assert!(response.json().to_string().contains(&format!("`{name}`")), "{}", response.json());
    }
    assert_eq!(web.put(key, b"", &[("If-Match", &tags)]).code(), "invalid_argument");

    // Browsers and caches send these.
    let cached = [("Range", "bytes=1-"), ("If-Range", DATE), ("If-Modified-Since", DATE)];
    assert_eq!(web.get(key, &cached).body, b"whole");
    assert_eq!(web.get("/", &[("If-None-Match", "\"AAAA\"")]).status, 200);
    let read = web.get(key, &[]);
    let tags = format!("\"AAAA\", {}", read.header("etag").unwrap());
    for (tags, status) in [(&tags[..], 304), ("*", 304), ("\"AAAA\", \"BBBB\"", 200)] {
        assert_eq!(web.get(key, &[("If-None-Match", tags)]).status, status, "{tags}");
    }
    assert_eq!(web.get("/kv/headers/missing", &[("If-None-Match", "*")]).status, 404);
}

#[test]
fn put_of_merge_patch_does_not_replace_document() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create unpatched --mode document"));
    let web = HttpClient::new(&dev, 1);
    assert_eq!(web.put("/kv/unpatched/k", br#"{"a":1}"#, &[]).status, 200);
    let patch = [("Content-Type", "application/merge-patch+json")];
    assert_eq!(web.request("POST", "/kv/unpatched/k", &patch, br#"{"b":2}"#).status, 400);
    assert_eq!(web.get("/kv/unpatched/k", &[]).body, br#"{"a":1}"#);
}
