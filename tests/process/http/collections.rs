//! Collections, counters and indexes over HTTP.

use quorate_harness::{DevCluster, cli_output::json_lines, http::HttpClient, words};
use serde_json::{Value, json};

#[test]
fn items_can_be_written_paged_and_found_by_index() {
    let dev = DevCluster::shared_with_bucket("unsorted");
    dev.ok(&words("bucket create chat --sorted"));
    dev.ok(&words("index create chat by-author /by"));
    let web = HttpClient::new(&dev, 1);
    let other = HttpClient::new(&dev, 2);
    assert_eq!(web.put("/kv/chat/room?sort=a", br#"{"by":"bo"}"#, &[]).status, 200);
    assert_eq!(web.post("/kv/chat/room?sort=%ff&op=add", b"").status, 200);
    assert_eq!(web.put("/kv/chat/room?sort=b", b"hello", &[]).status, 200);
    assert_eq!(other.get("/kv/chat/room?sort=b", &[]).body, b"hello");

    let first = web.get("/items/chat/room?reverse=true&limit=2", &[]).json();
    assert_eq!(first["items"][0]["sort_base64"], "/w==");
    assert_eq!(first["items"][1]["siblings"][0]["value"], "hello");
    let cursor = first["cursor"].as_str().unwrap();
    let rest = other.get(&format!("/items/chat/room?reverse=true&cursor={cursor}"), &[]).json();
    assert_eq!((&rest["items"][0]["sort"], &rest["cursor"]), (&json!("a"), &Value::Null));
    assert_eq!(web.get(&format!("/items/chat/room?cursor={cursor}"), &[]).status, 400);

    dev.ok(&words("index wait chat by-author"));
    let found = web.get("/index/chat/by-author?eq=bo", &[]).json();
    assert_eq!(
        (&found["items"][0]["key"], &found["items"][0]["sort"]),
        (&json!("room"), &json!("a"))
    );
    assert_eq!(web.get("/index/chat/by-author?eq=", &[]).json()["items"], json!([]));
    assert_eq!(web.get("/index/chat/none?eq=bo", &[]).code(), "unknown_index");
    let skipped = web.get("/index/chat/by-author?skipped=true", &[]).json();
    assert_eq!(skipped["items"].as_array().unwrap().len(), 1);
    assert_eq!(skipped["items"][0]["sort"], "b");
    assert_eq!(web.get("/index/chat/by-author?eq=%ff", &[]).json()["items"], json!([]));
    for rejected in ["/index/chat/by-author?skipped=true&eq=bo", "/items/chat/room?skipped=true"] {
        assert_eq!(web.get(rejected, &[]).status, 400);
    }
    assert_eq!(web.delete("/kv/chat/room?sort=a", &[]).status, 200);
    assert_eq!(web.get("/index/chat/by-author", &[]).json()["items"], json!([]));
    assert_eq!(web.put("/kv/unsorted/k?sort=a", b"v", &[]).status, 400);
}

/// Runs the worker from "A queue" in `data-types.md`. Jobs arrive in descending order of their sort keys.
#[test]
fn queue_worker_gets_all_jobs_regardless_of_arrival_order() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create jobs --sorted --mode strong"));
    let producer = HttpClient::new(&dev, 1);
    let worker = HttpClient::new(&dev, 2);
    let jobs: Vec<_> = (10..30).map(|number| number.to_string()).collect();
    let mut done = Vec::new();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for job in jobs.iter().rev() {
                assert_eq!(
                    producer.put(&format!("/kv/jobs/mail?sort={job}"), b"job", &[]).status,
                    200
                );
            }
        });
        while done.len() < jobs.len() {
            let page = worker.get("/items/jobs/mail?wait=60s", &[]).json();
            for item in page["items"].as_array().unwrap() {
                let job = item["sort"].as_str().unwrap();
                done.push(job.to_owned());
                assert_eq!(worker.delete(&format!("/kv/jobs/mail?sort={job}"), &[]).status, 200);
            }
        }
    });
    done.sort();
    assert_eq!(done, jobs);
}

#[test]
fn retried_increment_counts_once_across_network_partition() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create likes --mode counter"));
    dev.ok(&words("dev cut n3"));
    let id = [("X-Quorate-Op-Id", "000102030405060708090a0b0c0d0e0f")];
    for (node, retry) in [(1, false), (3, true)] {
        let path = format!("/kv/likes/post?op=increment&by=5&w=1&retry={retry}");
        let response = HttpClient::new(&dev, node).request("POST", &path, &id, b"");
        assert_eq!(response.json()["value"], 5, "{response:?}");
    }
    dev.ok(&words("dev heal"));
    dev.ok(&words("repair --wait"));
    assert_eq!(HttpClient::new(&dev, 2).get("/kv/likes/post", &[]).body, b"5");
}

#[test]
fn set_remove_without_read_quorum_suggests_lower_r() {
    let dev = DevCluster::start();
    dev.ok(&words("bucket create sets --sorted"));
    dev.ok(&words("add sets k m --w 3"));
    dev.ok(&words("dev cut n3"));
    let web = HttpClient::new(&dev, 3);
    let run = |line| dev.run_on(3, &words(line));
    for rejection in
        [run("remove sets k m --w 1").json, web.delete("/kv/sets/k?sort=m&w=1", &[]).json()]
    {
        let advice = "read with a lower r, and delete with that context";
        assert!(rejection.to_string().contains(advice), "{rejection}");
    }
    assert_eq!(run("get sets k --sort m --r 1").exit, 0);
    assert_eq!(run("remove sets k m --w 1 --context last").exit, 0);
    assert_eq!(web.get("/kv/sets/k?sort=m&r=1", &[]).status, 404);
}

#[test]
fn item_needs_its_sort_key_and_empty_one_is_listed() {
    let dev = DevCluster::shared();
    dev.ok(&words("bucket create unnamed --sorted --feed 1h"));
    dev.ok(&words("index create unnamed by-name /name"));
    dev.ok(&words("index wait unnamed by-name"));
    let web = HttpClient::new(&dev, 1);
    assert_eq!(web.put("/kv/unnamed/k?sort=&w=3", br#"{"name":"a"}"#, &[]).status, 200);
    for method in ["GET", "PUT", "DELETE"] {
        assert_eq!(web.request(method, "/kv/unnamed/k", &[], b"").status, 400, "{method}");
    }
    assert_eq!(web.get("/v1/explain/unnamed/k", &[]).status, 400);
    let mut get = json!({ "op": "get", "bucket": "unnamed", "key": "k" });
    assert_eq!(web.send_in_batch(&get)["status"], 400);
    get["sort"] = json!("");
    assert_eq!(web.send_in_batch(&get)["status"], 200);
    for line in
        ["get unnamed k --wait 1s", "put unnamed k v", "delete unnamed k", "explain unnamed k"]
    {
        dev.fails(2, "invalid_argument", &words(line));
    }
    let import = dev.run_with_stdin(&words("import unnamed - --format tsv"), b"k\tv\n");
    assert_eq!(import.status.code(), Some(2));

    for path in ["/kv/unnamed", "/items/unnamed/k", "/index/unnamed/by-name"] {
        assert_eq!(web.get(path, &[]).json()["items"][0]["sort"], "", "{path}");
    }
    assert_eq!(web.get("/feed/unnamed", &[]).json()["changes"][0]["sort"], "");
    for line in
        ["keys unnamed", "find unnamed by-name", "export unnamed", "feed unnamed --until-current"]
    {
        assert_eq!(json_lines(&dev, line)[0]["sort"], "", "{line}");
    }
    // A line that ends with a space has an empty last argument.
    dev.ok(&words("delete unnamed k --sort "));
    // Older exports omit an empty sort key.
    let old_export = br#"{"key":"k","siblings":[{"value":"old"}]}"#;
    assert!(dev.run_with_stdin(&words("import unnamed -"), old_export).status.success());
    assert_eq!(dev.ok(&words("get unnamed k --sort ")).values(), ["old"]);
}
