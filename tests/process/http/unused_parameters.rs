//! A request with an unused parameter or body is rejected with an error that names it, and is not applied.

use quorate_harness::{DevCluster, http::HttpClient, words};
use serde_json::{Value, json};

#[track_caller]
fn assert_rejected(response: &Value, name: &str, case: &str) {
    assert_eq!(response["error"]["code"], "invalid_argument", "{case}: {response}");
    assert!(response.to_string().contains(&format!("`{name}`")), "{case}: {response}");
}

/// Tests every route in the node's `/openapi.json`, so that new routes are covered automatically.
fn check_every_route(web: &HttpClient) {
    let document = web.get("/openapi.json", &[]).json();
    for (path, methods) in document["paths"].as_object().unwrap() {
        let path = path.replace(['{', '}'], "");
        for (method, operation) in methods.as_object().unwrap() {
            let method = method.to_uppercase();
            let case = format!("{method} {path}");
            let response = web.request(&method, &format!("{path}?dry_run=true"), &[], b"");
            assert_rejected(&response.json(), "dry_run", &case);
            let response =
                web.request(&method, &format!("{path}?{}", "%01".repeat(5_000)), &[], b"");
            assert!(
                response.status == 400 && response.body.len() < 2 << 10,
                "{case}: {}",
                response.json()
            );
            let with_body = || web.request(&method, &path, &[], br#"{"dry_run": true}"#).json();
            if operation["requestBody"].is_null() {
                assert_rejected(&with_body(), "body", &case);
            } else if operation["requestBody"]["content"]["application/json"].is_object() {
                assert_rejected(&with_body(), "dry_run", &case);
            }
        }
    }
}

fn check_single_requests(web: &HttpClient) {
    for (method, path, name) in [
        ("POST", "/kv/bucket/key?op=increment", "body"),
        ("POST", "/kv/bucket/key?op=add", "body"),
        ("POST", "/kv/bucket/key?op=renew&ttl=1h", "body"),
        ("POST", "/kv/bucket/key?op=append&by=2", "by"),
        ("PUT", "/kv/bucket/key?blind=true", "blind"),
        ("DELETE", "/kv/bucket/key?ttl=1h", "ttl"),
        ("DELETE", "/kv/bucket/key?op=add", "op"),
        ("DELETE", "/kv/bucket/key?blind=true&if_version=1", "blind"),
        ("GET", "/index/bucket/index?wait=1s", "wait"),
        ("GET", "/feed/bucket?token=a", "token"),
    ] {
        let body = if name == "body" { "50" } else { "" };
        assert_rejected(&web.request(method, path, &[], body.as_bytes()).json(), name, path);
    }
    let chunked = |method, chunks| {
        let head = web.request_head(
            method,
            "/kv/bucket/key?sort=",
            &[("Transfer-Encoding", "chunked")],
            None,
        );
        web.send_raw(format!("{head}{chunks}0\r\n\r\n").as_bytes())
    };
    assert_rejected(&chunked("DELETE", "1\r\na\r\n").json(), "body", "chunked");
    assert_eq!(chunked("GET", "").status, 200);
    // `%73ort` decodes to `sort`, so this deletes the item `a` and leaves the test's value intact.
    assert_eq!(web.delete("/kv/bucket/key?%73ort=a", &[]).json()["sort"], "a");
}

fn check_batches(web: &HttpClient) {
    let fields = json!({
        "value": "1", "value_base64": "MQ==", "content_type": "a/b", "by": 1, "blind": true, "ttl": "1h",
        "r": 1, "pr": 1, "w": 1, "pw": 1, "sloppy": false, "context": "AA", "if_match": "AA",
        "if_version": 1, "if_absent": true, "op_id": "07", "retry": true, "if_exists": true,
        "resolve": true,
    });
    for (op, names) in [
        ("get", "value value_base64 content_type by blind ttl w pw sloppy"),
        ("get", "context if_match if_version if_absent if_exists resolve op_id retry"),
        ("put", "by blind resolve r pr"),
        ("delete", "value value_base64 content_type by ttl r pr"),
        ("increment", "value value_base64 content_type blind r pr"),
        ("append", "content_type by blind r pr"),
        ("add", "value value_base64 content_type by blind r pr"),
        ("renew", "value value_base64 content_type by blind r pr"),
    ] {
        for name in words(names) {
            let operation =
                json!({ "op": op, "bucket": "bucket", "key": "key", name: fields[name] });
            assert_rejected(&web.send_in_batch(&operation), name, op);
        }
    }
    let delete = json!({ "op": "delete", "bucket": "bucket", "key": "key" });
    let batch = json!({ "operations": [delete, { "amount": 1 }] }).to_string();
    assert_rejected(&web.post("/kv/_batch", batch.as_bytes()).json(), "amount", "batch");
    // Each second operation names the same item as the first.
    let delete = r#"{"op":"delete","bucket":"bucket","key":"key","sort":""}"#;
    for (other, problem) in [
        (r#""op":"put","value":"v","key_base64":"a2V5","sort_base64":"""#, "same key"),
        (r#""op":"get","key":"key","sort":"""#, "same key"),
        (r#""op":"get","key":"a","key":"key""#, "duplicate field"),
        (r#""op":"increment","key":"a","by":9223372036854775808"#, "expected i64"),
    ] {
        let batch = format!(r#"{{"operations":[{delete},{{"bucket":"bucket",{other}}}]}}"#);
        let response = web.post("/kv/_batch", batch.as_bytes());
        assert!(response.json()["error"]["message"].to_string().contains(problem), "{response:?}");
    }
}

#[test]
fn unknown_and_unused_parameters_are_rejected_by_name() {
    let dev = DevCluster::shared();
    let web = HttpClient::new(&dev, 1);
    dev.retry(&words("bucket create bucket --mode strong --sorted"));
    dev.retry(&words("index create bucket index /name"));
    dev.retry(&words("put bucket key 1 --sort "));
    let state = || {
        let key = web.get("/kv/bucket/key?sort=", &[("Accept", "application/json")]).json();
        (key["version"].clone(), web.get("/v1/buckets/bucket", &[]).json())
    };
    let before = state();
    check_every_route(&web);
    check_single_requests(&web);
    check_batches(&web);
    assert_eq!(state(), before);
}
