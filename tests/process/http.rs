//! The HTTP interface of real nodes: data, JSON, metrics and events.

mod buckets;
mod collections;
mod content_type_and_ttl;
mod deletes;
mod events;
mod feed;
mod routing;
mod stale_etags_and_cursors;
pub(crate) mod tls;
#[cfg(feature = "otlp")]
mod traces;
mod unused_headers;
mod unused_parameters;

use quorate_harness::{
    DevCluster,
    http::{HttpClient, HttpResponse},
    signal, wait_until,
};
use serde_json::{Value, json};

/// Returns the values in the response to a read, sorted.
fn values(response: &HttpResponse) -> Vec<String> {
    let json = response.json();
    let siblings = json["siblings"].as_array().unwrap().clone();
    let value = |sibling: &Value| sibling["value"].as_str().unwrap().to_owned();
    let mut values: Vec<_> = siblings.iter().map(value).collect();
    values.sort();
    values
}

#[test]
fn put_get_and_delete_round_trip_with_siblings_and_contexts() {
    let dev = DevCluster::shared_with_bucket("round");
    let web = HttpClient::new(&dev, 1);
    let other = HttpClient::new(&dev, 2);
    let put = web.put("/kv/round/a%2Fb%20%ff", b"one\0\xff", &[]);
    assert_eq!(put.status, 200, "{put:?}");
    let json = put.json();
    assert_eq!(json["bucket"], "round");
    assert_eq!(json["key_base64"], "YS9iIP8=");
    assert!(2 <= json["durable_on"].as_array().unwrap().len());
    let get = other.get("/kv/round/a/b%20%FF?r=2", &[]);
    assert_eq!((get.status, &get.body[..]), (200, &b"one\0\xff"[..]));
    assert_eq!(get.header("x-quorate-op-id"), json["op_id"].as_str());
    assert_eq!(get.header("content-type"), Some("application/octet-stream"));
    let context = get.header("x-quorate-context").unwrap();
    assert_eq!(get.header("etag"), Some(&*format!("\"{context}\"")));

    // Two concurrent writes.
    assert_eq!(web.put("/kv/round/k", b"x", &[]).status, 200);
    assert_eq!(other.put("/kv/round/k", b"y", &[]).status, 200);
    let both = other.get("/kv/round/k", &[]);
    assert_eq!(both.status, 300);
    assert_eq!(values(&both), ["x", "y"]);
    let parts = web.get("/kv/round/k", &[("Accept", "multipart/mixed")]);
    assert_eq!(parts.status, 300);
    let kind = parts.header("content-type").unwrap();
    let boundary = kind.strip_prefix("multipart/mixed; boundary=").unwrap();
    let text = String::from_utf8(parts.body.clone()).unwrap();
    let line = format!("--{boundary}");
    let bodies = text.split(&line);
    let bodies = bodies.filter_map(|part| Some(part.split_once("\r\n\r\n")?.1.trim_end()));
    let mut bodies: Vec<_> = bodies.collect();
    bodies.sort_unstable();
    assert_eq!(bodies, ["x", "y"]);
    let one = web.get("/kv/round/k", &[("X-Quorate-Expect", "one")]);
    assert_eq!(one.status, 412);

    // A put with the context of both siblings replaces both. After that, this context no longer matches.
    let seen = both.header("x-quorate-context").unwrap();
    let again = web.get("/kv/round/k?r=1", &[("X-Quorate-Context", seen)]);
    assert_eq!((again.status, values(&again)), (300, values(&both)));
    let foreign = web.get("/kv/round/other", &[("X-Quorate-Context", seen)]);
    assert_eq!((foreign.status, foreign.code()), (400, "bad_context".to_owned()));
    let merged = web.put("/kv/round/k", b"xy", &[("X-Quorate-Context", seen)]);
    assert_eq!(merged.status, 200, "{merged:?}");
    assert_eq!(other.get("/kv/round/k", &[]).body, b"xy");
    let tag = format!("\"{seen}\"");
    let late = web.put("/kv/round/k", b"z", &[("If-Match", &tag)]);
    assert_eq!((late.status, late.code()), (412, "conflict".to_owned()));
    let again = web.put("/kv/round/k", b"z", &[("If-None-Match", "*")]);
    assert_eq!(again.status, 412);

    assert_eq!(web.delete("/kv/round/k", &[]).status, 200);
    let gone = other.get("/kv/round/k", &[]);
    assert_eq!((gone.status, &gone.json()["found"]), (404, &json!(false)));
    assert!(gone.header("x-quorate-context").is_some());
    // The key has not changed since it was deleted, so the entity tag of the 404 response still matches.
    let tag = gone.header("etag").unwrap();
    let new = web.put("/kv/round/k", b"new", &[("If-Match", tag)]);
    assert_eq!((new.status, new.header("x-quorate-siblings")), (200, Some("1")));
    assert_eq!(web.put("/kv/round/k", b"z", &[("If-Match", tag)]).status, 412);
    let first = web.put("/kv/round/first", b"1", &[("X-Quorate-Context", "")]);
    assert_eq!(first.status, 200, "{first:?}");
    assert_eq!(first.json()["siblings"][0].get("expires_at"), None);
    assert_eq!(web.put("/kv/round/lent?ttl=1h", b"1", &[]).status, 200);
    let expiring = web.get("/kv/round/lent", &[]);
    assert!(expiring.header("x-quorate-expires-at").unwrap().ends_with('Z'));
    let keys = web.get("/kv/round?prefix=a", &[]);
    assert_eq!(keys.json()["items"], json!([{ "key_base64": "YS9iIP8=" }]));
}

#[test]
fn binary_key_can_be_listed_read_and_deleted() {
    let dev = DevCluster::shared_with_bucket("escaped");
    let web = HttpClient::new(&dev, 1);
    for key in ["%ff%fe", "%ff+", "%c3%bf"] {
        let put = web.put(&format!("/kv/escaped/{key}"), b"v", &[]);
        assert_eq!(put.status, 200, "{put:?}");
    }
    let keys = |prefix: &str| {
        let response = web.get(&format!("/kv/escaped?prefix={prefix}"), &[]);
        response.json()["items"].clone()
    };
    assert_eq!(keys("%ff%fe"), json!([{ "key_base64": "//4=" }]));
    assert_eq!(keys("%ff%2B"), json!([{ "key_base64": "/ys=" }]));
    assert_eq!(keys("%ff").as_array().unwrap().len(), 2);
    assert_eq!(keys("%c3"), json!([{ "key": "\u{ff}" }]));
    assert_eq!(web.get("/kv/escaped?prefix=%f", &[]).status, 400);
    assert_eq!(web.get("/kv/escaped/%ff%fe", &[]).body, b"v");
    assert_eq!(web.delete("/kv/escaped/%ff%fe", &[]).status, 200);
    assert_eq!(keys("%ff%fe"), json!([]));
}

#[test]
fn accept_header_selects_format_and_sibling_count_is_reported() {
    let dev = DevCluster::shared_with_bucket("forms");
    let web = HttpClient::new(&dev, 1);
    let first = web.put("/kv/forms/k", b"{}", &[]);
    assert_eq!(first.header("x-quorate-siblings"), Some("1"));
    let common = [("Accept", "application/json, text/plain, */*")];
    assert_eq!(web.get("/kv/forms/k", &common).body, b"{}");
    let json = web.get("/kv/forms/k", &[("Accept", "application/json")]);
    assert_eq!((json.status, values(&json)), (200, vec!["{}".to_owned()]));

    // The response to a write without a context reports that the key now has two siblings.
    let second = web.put("/kv/forms/k", b"[]", &[]);
    assert_eq!(second.header("x-quorate-siblings"), Some("2"));
    assert_eq!(second.json()["siblings"].as_array().unwrap().len(), 2);
    let both = web.get("/kv/forms/k", &common);
    assert_eq!((both.status, both.header("x-quorate-siblings")), (300, Some("2")));
    // Weak entity tags must match too, because proxies weaken the tag when they compress a response.
    let weak = format!("W/{}", both.header("etag").unwrap());
    let merged = web.put("/kv/forms/k", b"1", &[("If-Match", &weak)]);
    assert_eq!(merged.status, 200, "{merged:?}");
    assert_eq!(merged.header("x-quorate-siblings"), Some("1"));
}

#[test]
fn put_with_same_op_id_is_applied_once() {
    let dev = DevCluster::shared_with_bucket("named");
    let web = HttpClient::new(&dev, 1);
    let id = "000102030405060708090a0b0c0d0e0f";
    let named = [("X-Quorate-Op-Id", id)];
    let first = web.put("/kv/named/k", b"v", &named);
    let second = HttpClient::new(&dev, 3).put("/kv/named/k", b"v", &named);
    assert_eq!((first.status, second.status), (200, 200));
    assert_eq!(first.header("x-quorate-op-id"), Some(id));
    assert_eq!(web.get("/kv/named/k", &[]).status, 200, "one value");
    let other = web.put("/kv/named/k", b"w", &named);
    assert_eq!((other.status, other.code()), (409, "op_id_reused".to_owned()));
    let delete = web.delete("/kv/named/k", &named);
    assert_eq!(delete.status, 400);
}

#[test]
fn bearer_token_role_limits_allowed_requests() {
    let dev = DevCluster::shared_with_bucket("tokens");
    let with = |args: &[&str]| {
        let ca = ["tls", "token", "--ca", "quorate-dev/ca"];
        let made = dev.ok(&[&ca[..], args].concat());
        let token = made.json["token"].as_str().unwrap().to_owned();
        HttpClient::new(&dev, 2).with_token(&token)
    };
    let read = with(&["--role", "read"]);
    let write = with(&["--role", "write"]);
    assert_eq!(write.put("/kv/tokens/k", b"v", &[]).status, 200);
    assert_eq!(read.get("/kv/tokens/k", &[]).body, b"v");
    for rejected in [read.put("/kv/tokens/k", b"w", &[]), read.delete("/kv/tokens/k", &[])] {
        assert_eq!((rejected.status, rejected.code()), (403, "denied".to_owned()));
    }
    let expired = with(&["--role", "admin", "--name", "late", "--expires", "1ms"]);
    wait_until("the token has expired", || expired.get("/v1/ring", &[]).status == 401);
    let web = HttpClient::new(&dev, 2);
    let forged = web.token.replace("quorate1.A", "quorate1.B");
    for outsider in [
        expired,
        web.with_token(""),
        web.with_token("quorate1."),
        web.with_token("quorate1.AAAA"),
        web.with_token(&forged),
        web.with_token(&format!("{}A", web.token)),
        web.without_token(),
    ] {
        for path in [
            "/kv/tokens/k",
            "/kv/tokens",
            "/v1/status",
            "/v1/ring",
            "/v1/buckets",
            "/v1/events",
            "/v1/explain/tokens/k",
            "/events",
        ] {
            let response = outsider.get(path, &[]);
            assert_eq!(response.status, 401, "{path}");
            assert!(response.header("www-authenticate").is_some());
        }
        assert_eq!(outsider.put("/kv/tokens/k", b"w", &[]).status, 401);
        for open in ["/health/live", "/health/ready", "/metrics"] {
            assert_eq!(outsider.get(open, &[]).status, 200, "{open}");
        }
    }
}

#[test]
fn unknown_host_header_gets_only_status_of_health_checks() {
    let dev = DevCluster::shared();
    let web = HttpClient::new(&dev, 1);
    for (path, expected) in [
        ("/", 403),
        ("/dashboard/app.js", 403),
        ("/kv/default/k", 403),
        ("/nothing", 403),
        ("/health/live", 200),
        ("/health/ready", 200),
    ] {
        let head = |host: &str| format!("GET {path} HTTP/1.1\r\nConnection: close\r\n{host}\r\n");
        for host in ["Host: evil.example\r\n", "Host: 127.0.0.1\r\nHost: evil.example\r\n", ""] {
            let status = web.send_raw(head(host).as_bytes()).status;
            assert_eq!(status, expected, "{path} {host:?}");
        }
    }
    let get = |path: &str, host: &str| {
        web.send_raw(format!("GET {path} HTTP/1.1\r\nConnection: close\r\n{host}\r\n").as_bytes())
    };
    assert_eq!(get("/metrics", "Host: evil.example\r\n").status, 403);
    assert_eq!(get("/metrics", "").status, 200);
    assert_eq!(get("/health/quorum", "Host: evil.example\r\n").body, b"");
    assert_eq!(get("/health/live", "").body, b"live\n");
    let absolute = b"GET http://evil.example/ HTTP/1.1\r\nHost: 127.0.0.1\r\n\
                     Connection: close\r\n\r\n";
    assert_eq!(web.send_raw(absolute).status, 403);
}

#[test]
fn invalid_requests_return_4xx() {
    let dev = DevCluster::shared_with_bucket("errors");
    let web = HttpClient::new(&dev, 1);
    let long = format!("/kv/errors/{}", "k".repeat(4_097));
    let forged = [("X-Quorate-Context", "AAECAwQF")];
    let torn = [("X-Quorate-Context", "!")];
    for (response, status, code) in [
        (web.get("/kv/errors/%zz", &[]), 400, "invalid_argument"),
        (web.get("/kv/errors/", &[]), 400, "invalid_argument"),
        (web.get(&long, &[]), 400, "invalid_argument"),
        (web.get("/kv/errors/k?r=9", &[]), 400, "invalid_argument"),
        (web.get("/kv/errors/k?q=1", &[]), 400, "invalid_argument"),
        (web.get("/kv/none/k", &[]), 404, "unknown_bucket"),
        (web.put("/kv/none/k", b"v", &[]), 404, "unknown_bucket"),
        (web.put("/kv/errors/k", b"v", &forged), 400, "bad_context"),
        (web.put("/kv/errors/k", b"v", &torn), 400, "bad_context"),
        (web.put("/kv/errors", b"v", &[]), 400, "invalid_argument"),
        (web.put("/v1/status", b"v", &[]), 405, "invalid_argument"),
        (web.get("/nothing", &[]), 404, "not_found"),
        // This value exceeds the bucket's size limit. The global limit is tested below.
        (web.put("/kv/errors/k", &vec![7; (1 << 20) + 1], &[]), 413, "invalid_argument"),
    ] {
        assert_eq!((response.status, response.code().as_str()), (status, code), "{response:?}");
    }
    let wrong = web.put("/v1/status", b"v", &[]);
    assert_eq!(wrong.header("allow"), Some("GET, HEAD"));
    let token = &web.token;
    let big = format!(
        "PUT /kv/errors/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\
         Content-Length: 999999999999\r\n\r\n"
    );
    assert_eq!(web.send_raw(big.as_bytes()).status, 413);
    let chunk = vec![b'x'; 1 << 20];
    let mut chunked = format!(
        "PUT /kv/errors/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\
         Transfer-Encoding: chunked\r\n\r\n"
    )
    .into_bytes();
    for _ in 0..5 {
        chunked.extend(b"100000\r\n");
        chunked.extend(&chunk);
        chunked.extend(b"\r\n");
    }
    chunked.extend(b"0\r\n\r\n");
    assert_eq!(web.send_raw(&chunked).status, 413);
    let headers =
        format!("GET / HTTP/1.1\r\nHost: localhost\r\nX: {}\r\n\r\n", "x".repeat(200_000));
    assert_eq!(web.send_raw(headers.as_bytes()).status, 431);
    assert_eq!(web.get("/kv/errors/k", &[]).status, 404, "nothing was applied");
}

#[test]
fn node_kill_appears_in_events_status_and_metrics() {
    let dev = DevCluster::start();
    let web = HttpClient::new(&dev, 1);
    web.put("/kv/default/k", b"v", &[]);
    let mut events = web.events();
    dev.node("kill", 3);
    let down = events.wait_for(|event| event["kind"] == "membership" && event["state"] == "down");
    assert_eq!((&down["node"], &down["seen_by"]), (&json!("n3"), &json!("n1")));
    let kept = web.get("/v1/events", &[]).json();
    assert!(kept["events"].as_array().unwrap().contains(&down));

    let status = web.get("/v1/status", &[]).json();
    let nodes = status["nodes"].as_array().unwrap();
    let seen: Vec<_> = nodes.iter().map(|node| node["state"].as_str().unwrap()).collect();
    assert_eq!((seen, &status["answered_by"]), (vec!["up", "up", "down"], &json!("n1")));
    assert_eq!(web.get("/health/ready", &[]).status, 200);
    assert_eq!(web.get("/v1/ring", &[]).json()["partitions"].as_array().unwrap().len(), 256);
    let explained = web.get("/v1/explain/default/k", &[]).json();
    assert_eq!(explained["replicas"].as_array().unwrap().len(), 3);
    assert_eq!(web.get("/v1/buckets", &[]).json()["buckets"][0]["name"], "default");

    // With one of three nodes down, w=3 cannot be met, so the write is rejected without being applied.
    let put = web.put("/kv/default/k?w=3", b"w", &[]);
    assert_eq!((put.status, put.code()), (503, "unavailable".to_owned()));
    assert!(put.header("retry-after").is_some());
    // The advice names the parameter of the URL, not a flag of the command line.
    let message = put.json()["error"]["message"].to_string();
    assert!(message.contains("a lower w") && !message.contains("--"), "{message}");
    let samples = web.metrics();
    assert!(1.0 <= samples["quorate_members{state=\"down\"}"]);
    assert!(samples["process_resident_memory_bytes"] > 1_000_000.0);
    // The ring's epoch is 1 at first, and 2 once the cluster has recorded the ids of its data directories.
    assert!(1.0 <= samples["quorate_ring_version"]);
    let puts = "quorate_requests_total{op=\"put\",outcome=";
    assert!(1.0 <= samples[&format!("{puts}\"ok\"}}")]);
    assert!(1.0 <= samples[&format!("{puts}\"unavailable\"}}")]);
    dev.node("start", 3);
    events.wait_for(|event| event["node"] == "n3" && event["state"] == "up");
}

#[test]
fn dashboard_is_embedded_and_has_strict_csp() {
    let dev = DevCluster::shared();
    let web = HttpClient::new(&dev, 1).without_token();
    let page = web.get("/", &[]);
    assert_eq!(page.status, 200);
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.contains("default-src 'none'") && !policy.contains("unsafe"));
    assert_eq!(page.header("x-content-type-options"), Some("nosniff"));
    let html = String::from_utf8(page.body).unwrap();
    let quoted = html.split('"');
    for file in quoted.filter_map(|text| text.strip_prefix("./dashboard/")) {
        let path = &format!("/dashboard/{file}");
        assert_eq!(web.get(path, &[]).status, 200, "{path}");
    }
}

#[test]
fn batch_returns_status_per_operation() {
    // Bursts of requests would delay the other tests on the shared cluster.
    let dev = DevCluster::with_nodes(1);
    let web = HttpClient::new(&dev, 1);
    let ask = |operations: Value| {
        let body = json!({ "operations": operations }).to_string();
        let response = web.post("/kv/_batch", body.as_bytes());
        assert_eq!(response.status, 200, "{response:?}");
        response.json()["results"].as_array().unwrap().clone()
    };
    let results = ask(json!([
        { "op": "put", "bucket": "default", "key": "a", "value": "1", "op_id": "07".repeat(16) },
        { "op": "put", "bucket": "default", "key_base64": "//8=", "value_base64": "AP8=" },
        { "op": "put", "bucket": "nowhere", "key": "a", "value": "1" },
        { "op": "put", "bucket": "default", "value": "1" },
        { "op": "get", "bucket": "default", "key": "absent" },
    ]));
    let statuses: Vec<_> = results.iter().map(|one| one["status"].clone()).collect();
    assert_eq!(statuses, [200, 200, 404, 400, 404]);
    assert_eq!(results[0]["op_id"], "07".repeat(16));
    assert_eq!(results[1]["op_id"].as_str().unwrap().len(), 32);
    assert_eq!(results[2]["error"]["code"], "unknown_bucket");
    let context = results[0]["context"].clone();
    let results = ask(json!([
        // Repeating an operation changes nothing.
        { "op": "put", "bucket": "default", "key": "a", "value": "1", "op_id": "07".repeat(16) },
        { "op": "put", "bucket": "default", "key_base64": "//8=", "value": "2", "if_absent": true },
        { "op": "put", "bucket": "default", "key": "absent", "value": "2", "if_exists": true },
    ]));
    assert_eq!([0, 1, 2].map(|at| &results[at]["status"]), [200, 412, 412]);
    let results = ask(json!([
        { "op": "get", "bucket": "default", "key": "a" },
        { "op": "get", "bucket": "default", "key_base64": "//8=" },
    ]));
    assert_eq!(results[0]["siblings"][0]["value"], "1");
    assert_eq!(results[1]["siblings"][0]["value_base64"], "AP8=");
    let results = ask(json!([
        { "op": "delete", "bucket": "default", "key": "a", "context": context },
    ]));
    assert_eq!(results[0]["status"], 200);
    assert_eq!(web.get("/kv/default/a", &[]).status, 404);

    let many = |count: usize| {
        let get = json!({ "op": "get", "bucket": "default", "key": "a" });
        let body = json!({ "operations": vec![get; count] }).to_string();
        web.post("/kv/_batch", body.as_bytes())
    };
    assert_eq!(many(1000).json()["results"].as_array().unwrap().len(), 1000);
    assert_eq!(many(1001).status, 400);
    // JSON escapes each of these bytes as six, so only two of the values fit in one response.
    assert!(web.put("/kv/default/escaped", &vec![1; 1_000_000], &[]).status < 300);
    let get = json!({"op": "get", "bucket": "default", "key": "escaped"});
    let gets = json!({"operations": vec![get; 3]}).to_string();
    let results = &web.post("/kv/_batch", gets.as_bytes()).json()["results"];
    assert_eq!(results[1]["status"], 200);
    assert_eq!(results[2]["error"]["limit"], "batch_answer_bytes");
    assert_eq!(web.post("/kv/_batch", b"{").status, 400);
    let body = br#"{"operations":[]}"#;
    assert_eq!(web.without_token().post("/kv/_batch", body).status, 401);
}

#[test]
fn sighup_reloads_revoked_tokens_and_ignores_invalid_config() {
    let dev = DevCluster::start();
    let made = dev.ok(&["tls", "token", "--ca", "quorate-dev/ca", "--role", "write"]);
    let token = &made.json["token"];
    let id = made.json["id"].as_str().unwrap();
    let web = HttpClient::new(&dev, 1);
    let other = web.with_token(token.as_str().unwrap());
    assert_eq!(other.put("/kv/default/k", b"v", &[]).status, 200);

    let file = dev.path("node1/node.toml");
    let text = std::fs::read_to_string(&file).unwrap();
    let hang_up = || signal(dev.pid(1).unwrap(), "HUP");
    let log = || std::fs::read_to_string(dev.path("node1/node.log")).unwrap();
    // An invalid configuration changes nothing, and does not stop the node.
    std::fs::write(&file, format!("revoked_tokens = [\"x\"]\n{text}")).unwrap();
    hang_up();
    wait_until("the reload has failed", || log().contains("the reload failed"));
    assert_eq!(other.put("/kv/default/j", b"v", &[]).status, 200);

    std::fs::write(&file, format!("revoked_tokens = [\"{id}\"]\n{text}")).unwrap();
    hang_up();
    wait_until("the node has reloaded", || log().contains("were reloaded"));
    let rejected = other.put("/kv/default/k", b"v", &[]);
    assert_eq!((rejected.status, rejected.code()), (401, "denied".to_owned()));
    assert_eq!(web.get("/kv/default/k", &[]).status, 200);
    assert_eq!(dev.ok(&["get", "default", "k"]).json["found"], true);
}
