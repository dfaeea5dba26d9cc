//! Value metadata: the content type, and a renewable time to live.

use quorate_harness::{DevCluster, http::HttpClient, wait_until, words};
use serde_json::json;

const HTML: (&str, &str) = ("Content-Type", "text/html; charset=utf-8");

#[test]
fn content_type_is_stored_with_each_value() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create last --mode lww"));
    dev.ok(&words("bucket create exact --mode strong"));
    let web = HttpClient::new(&dev, 1);
    let other = HttpClient::new(&dev, 2);
    let type_of = |path: &str| other.get(path, &[]).header("content-type").unwrap().to_owned();
    for path in ["/kv/default/page", "/kv/last/page", "/kv/exact/page"] {
        assert_eq!(web.put(path, b"<script>", &[HTML]).status, 200);
        assert_eq!(type_of(path), HTML.1);
        let got = other.get(path, &[]);
        assert!(got.header("content-security-policy").unwrap().starts_with("sandbox;"));
        assert_eq!(got.header("x-content-type-options"), Some("nosniff"));
    }
    let form = ("Content-Type", "application/x-www-form-urlencoded");
    assert_eq!(web.request("POST", "/kv/exact/page?op=append", &[form], b"1").status, 200);
    assert_eq!(type_of("/kv/exact/page"), HTML.1);

    // Each sibling has its own type, or none.
    assert_eq!(web.put("/kv/default/page", b"plain", &[]).status, 200);
    let both = other.get("/kv/default/page", &[]).json();
    let siblings = both["siblings"].as_array().unwrap();
    assert_eq!(siblings.len(), 2);
    for sibling in siblings {
        let expected = (sibling["value"] != "plain").then(|| json!(HTML.1));
        assert_eq!(sibling.get("content_type"), expected.as_ref());
    }
    let parts = other.get("/kv/default/page", &[("Accept", "multipart/mixed")]);
    let parts = String::from_utf8(parts.body).unwrap();
    for kind in [HTML.1, "application/octet-stream"] {
        assert!(parts.contains(&format!("Content-Type: {kind}\r\n")), "{parts}");
    }

    let put = |key, kind| {
        json!({
            "op": "put", "bucket": "last", "key": key, "value": "v", "content_type": kind,
        })
    };
    let batch = json!({"operations": [put("good", "image/png"), put("bad", "a\r\nb: c")]});
    let results = &web.post("/kv/_batch", batch.to_string().as_bytes()).json()["results"];
    assert_eq!([&results[0]["status"], &results[1]["status"]], [200, 400]);
    assert_eq!(type_of("/kv/last/good"), "image/png");
    let long = "x".repeat(256);
    assert_eq!(web.put("/kv/last/bad", b"v", &[("Content-Type", &long)]).status, 400);

    let keep = ("X-Quorate-Keep-Ttl", "true");
    assert_eq!(web.put("/kv/last/no-ttl", b"v", &[keep]).status, 400);

    // Reusing an operation id with a different content type counts as a different request.
    let id = ("X-Quorate-Op-Id", "00000000000000000000000000000001");
    assert_eq!(web.put("/kv/default/once", b"v", &[id, HTML]).status, 200);
    assert_eq!(web.put("/kv/default/once", b"v", &[id, form]).code(), "op_id_reused");

    dev.ok(&words("backup saved"));
    for path in ["/kv/last/page", "/kv/exact/page"] {
        assert_eq!(web.put(path, b"<script>", &[]).status, 200);
        assert_eq!(type_of(path), "application/octet-stream");
    }
    dev.ok(&words("restore saved --bucket exact --as copy"));
    assert_eq!(type_of("/kv/copy/page"), HTML.1);
}

#[test]
fn renew_changes_ttl_without_resending_value() {
    let dev = DevCluster::shared_with_bucket("renewed");
    dev.ok(&words("bucket create exact --mode strong"));
    let web = HttpClient::new(&dev, 1);
    let other = HttpClient::new(&dev, 2);
    for path in ["/kv/renewed/session", "/kv/exact/session"] {
        let renew = |ttl: &str, headers: &[(&str, &str)]| {
            other.request("POST", &format!("{path}?op=renew&ttl={ttl}"), headers, b"")
        };
        let expiry = || {
            let got = web.get(path, &[]);
            assert_eq!((got.status, &got.body[..]), (200, &b"open"[..]));
            assert_eq!(got.header("content-type"), Some(HTML.1));
            got.header("x-quorate-expires-at").map(str::to_owned)
        };
        let put = || web.put(&format!("{path}?ttl=1h"), b"open", &[HTML]);
        // A node rejects writes with a TTL until it has compared its clock with its peers.
        wait_until("both nodes know the time", || {
            let warm = |web: &HttpClient| web.put(&format!("{path}-warm?ttl=1h"), b"", &[]).status;
            warm(&web) == 200 && warm(&other) == 200 && renew("1h", &[]).status != 503
        });
        assert_eq!(renew("1h", &[]).status, 404);
        let written = put();
        let first = expiry().unwrap();

        let matching = ("If-Match", written.header("etag").unwrap());
        let id = ("X-Quorate-Op-Id", "00000000000000000000000000000001");
        assert_eq!(renew("5h", &[matching, id]).status, 200);
        assert!(first < expiry().unwrap());
        // A renewal creates a new version, and so invalidates the entity tag, only in a strong bucket.
        let status = if path.contains("exact") { 412 } else { 200 };
        assert_eq!(renew("9h", &[matching]).status, status);
        assert!(renew("0", &[]).json()["error"]["message"].to_string().contains("`never`"));
        assert_eq!(renew("never", &[]).status, 200);
        assert_eq!(expiry(), None);
        assert_eq!(renew("5h", &[matching, id]).status, 200);
        assert_eq!(expiry(), None, "a repeated renewal is applied once");
        assert_eq!(web.post(&format!("{path}?op=renew&ttl=1h"), b"value").status, 400);

        assert_eq!(web.delete(path, &[]).status, 200);
        assert_eq!(renew("1h", &[]).status, 404);
        assert_eq!(put().status, 200);
        assert_eq!(renew("9h", &[matching]).status, 412);
        assert_eq!(renew("1ms", &[]).status, 200);
        wait_until("the value has expired", || web.get(path, &[]).status == 404);
    }

    let version = web.put("/kv/exact/k", b"v", &[]).json()["version"].as_u64().unwrap();
    let at_version = format!("/kv/exact/k?op=renew&ttl=1h&if_version={version}");
    assert_eq!(web.post(&at_version, b"").status, 200);
    assert_eq!(web.post(&at_version, b"").status, 412);

    // Equal siblings are renewed together. Different ones must be merged first.
    for (value, status, siblings) in [(b"a", 200, "1"), (b"a", 200, "2"), (b"b", 409, "3")] {
        assert_eq!(web.put("/kv/renewed/k", value, &[]).status, 200);
        assert_eq!(other.post("/kv/renewed/k?op=renew&ttl=1h", b"").status, status);
        assert_eq!(web.get("/kv/renewed/k", &[]).header("x-quorate-siblings"), Some(siblings));
    }
    for mode in ["lww", "counter"] {
        dev.ok(&["bucket", "create", &format!("renewed-{mode}"), "--mode", mode]);
        assert_eq!(web.post(&format!("/kv/renewed-{mode}/k?op=renew&ttl=1h"), b"").status, 400);
    }
}

#[test]
fn cli_and_batch_renew_keep_content_type() {
    let dev = DevCluster::shared_with_bucket("pages");
    let web = HttpClient::new(&dev, 1);
    let put = words("put pages page open --ttl 1h --content-type text/html");
    wait_until("the nodes know the time", || dev.run(&put).exit == 0);
    let expiry = || {
        let got = web.get("/kv/pages/page", &[]);
        assert_eq!(got.header("content-type"), Some("text/html"));
        got.header("x-quorate-expires-at").map(str::to_owned)
    };
    let first = expiry();
    let renew = words("renew pages page --ttl 5h");
    wait_until("the value is renewed", || dev.run(&renew).exit == 0);
    assert!(first.is_some() && first < expiry());
    assert_eq!(dev.run(&words("renew pages missing --ttl never")).exit, 3);
    assert_eq!(dev.run(&words("renew pages page")).exit, 2, "it has no ttl");
    let endless = json!({ "ttl_ms": u64::MAX }).to_string();
    assert_eq!(web.put("/v1/buckets/pages", endless.as_bytes(), &[]).status, 400);
    for line in [
        "renew pages page --ttl",
        "bucket set pages --ttl",
        "tls token --ca . --role read --expires",
    ] {
        for (ttl, advice) in [("0", "`never`"), ("30M", "lower case")] {
            let rejected = dev.fails(2, "invalid_argument", &words(&format!("{line} {ttl}")));
            assert!(rejected.json.to_string().contains(advice), "{rejected:?}");
        }
    }

    let batch =
        br#"{"operations": [{"op": "renew", "bucket": "pages", "key": "page", "ttl": "never"}]}"#;
    assert_eq!(web.post("/kv/_batch", batch).status, 200);
    assert_eq!(expiry(), None);

    dev.ok(&words("renew pages page --ttl never"));
    dev.ok(&words("put pages page closed --context last"));
    assert_eq!(dev.ok(&words("get pages page")).values(), ["closed"]);
}
