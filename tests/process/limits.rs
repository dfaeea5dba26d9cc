//! Responses that exceed their limits, special characters in names, and cached bucket settings.

use quorate_harness::{
    DevCluster, WAIT_MAX,
    http::HttpClient,
    redis::{RedisClient, has_prefix},
    wait_until, words,
};
use serde_json::{Value, json};

#[test]
fn oversized_batch_response_omits_values_but_reports_status() {
    let dev = DevCluster::shared_with_bucket("full-batch");
    let web = HttpClient::new(&dev, 1);
    // JSON escapes each of these bytes as six.
    let puts = ["a", "b", "c", "d"].map(|key| {
        let large =
            web.put(&format!("/kv/full-batch/{key}?w=3&timeout=60s"), &vec![1; 1_000_000], &[]);
        assert_eq!(large.status, 200);
        json!({ "op": "put", "bucket": "full-batch", "key": key, "value": "v" })
    });
    let batch = json!({ "timeout": "60s", "operations": puts }).to_string();
    let response = web.post("/kv/_batch", batch.as_bytes());
    assert!(response.body.len() < 16 << 20);
    let results = &response.json()["results"];
    assert!((0..4).all(|at| results[at]["status"] == 200));
    assert_eq!(results[3]["values_omitted"], true);
    assert_eq!(results[3].get("merge_context"), None);
}

#[test]
fn export_includes_conflicts_omitted_from_other_responses() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create long-paths --mode document"));
    let web = HttpClient::new(&dev, 1);
    let [_, written] = [1, 2].map(|value| {
        let fields = (0..200).map(|field| (field.to_string(), value)).collect::<Value>();
        let document = json!({ "~".repeat(1_000): fields }).to_string();
        let unread = [("X-Quorate-Context", "")];
        web.put("/kv/long-paths/k?w=3&timeout=60s", document.as_bytes(), &unread).json()
    });
    assert_eq!(written["siblings"][0]["omitted_conflicts"], 70);
    let line: Value =
        serde_json::from_slice(&dev.output(&words("export long-paths")).stdout).unwrap();
    assert_eq!(line["conflicts"].as_object().unwrap().len(), 200);
}

#[test]
fn redis_follows_recreated_bucket_and_treats_at_sign_literally() {
    let dev = DevCluster::with_nodes(1);
    let mut admin = RedisClient::open_ready(&dev, 1);
    assert_eq!(admin.call("SET k v"), "+OK");
    dev.ok(&words("bucket drop redis --yes"));
    dev.ok(&words("bucket create redis"));
    // If the node still treated the bucket as strong, `SET` would omit the context and create siblings.
    for command in ["SET k 1", "SET k 2"] {
        assert_eq!(admin.call(command), "+OK");
    }
    assert_eq!(admin.call("GET k"), "2");

    dev.ok(&words("access grant shop --write shop"));
    let [mut app, mut shop] = ["app", "shop --scoped"].map(|user| {
        let made =
            dev.ok(&words(&format!("tls token --ca quorate-dev/ca --role write --name {user}")));
        RedisClient::connect(dev.ports.redis(1), made.json["token"].as_str().unwrap(), WAIT_MAX)
            .unwrap()
    });
    assert_eq!(app.call("PUBLISH room@42 hello"), 0);
    for command in ["SUBSCRIBE shop@42:orders", "PSUBSCRIBE shop@42:*"] {
        assert!(has_prefix(&shop.call(command), "-NOPERM"), "{command}");
    }
}

#[test]
fn bucket_rollback_warns_about_unreachable_node() {
    let dev = DevCluster::start();
    let swap = dev.run_with_stdin(&words("import default - --swap --format tsv"), b"k\tv\n");
    assert!(swap.status.success(), "{swap:?}");
    dev.node("kill", 3);
    for node in [1, 2] {
        wait_until("n3 is down", || {
            dev.run_on(node, &["cluster", "status"]).json["nodes"][2]["state"] == "down"
        });
    }
    let rollback = dev.output(&words("bucket rollback default --timeout 60s"));
    assert!(
        String::from_utf8_lossy(&rollback.stderr).contains("an unreachable node"),
        "{rollback:?}"
    );
}

#[test]
fn rejected_strong_patch_names_exceeded_limit() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create named-limits --mode strong"));
    let fields = |count| (0..count).map(|n: u32| (n.to_string(), 1)).collect::<Value>();
    dev.ok(&["put", "named-limits", "k", &fields(1_024).to_string()]);
    for (limit, patch) in [
        ("document_fields", fields(1_025)),
        ("document_fields", json!({ "more": 1 })),
        ("document_depth", (0..33).fold(json!(1), |inner, _| json!({ "a": inner }))),
        ("field_name_bytes", json!({ "n".repeat(1_025): 1 })),
    ] {
        let response = dev.run(&["patch", "named-limits", "k", &patch.to_string()]).json;
        assert!(response["error"].to_string().contains(limit), "{response}");
    }
}
