//! `import --swap`, and the commands that manage bulk loads and retained bucket generations.

use std::{fs, process::Stdio};

use quorate_harness::{DevCluster, signal, wait_until, words};
use serde_json::{Value, json};

/// Writes a file of documents that all have the file's name as their `day`.
fn write_file(dev: &DevCluster, day: &str, count: usize, tail: &str) {
    let lines =
        (0..count).map(|id| json!({ "id": format!("k{id}"), "day": day }).to_string() + "\n");
    fs::write(dev.dir.path().join(day), lines.collect::<String>() + tail).unwrap();
}

fn swap_args(file: &str) -> [&str; 8] {
    ["import", "default", file, "--swap", "--format", "jsonl", "--key", "id"]
}

fn bulk_loads(dev: &DevCluster) -> Value {
    dev.ok(&words("bucket show default")).json["loads"].clone()
}

fn key_count(dev: &DevCluster, bucket: &str) -> usize {
    let export = dev.output(&["export", bucket]);
    assert!(export.status.success(), "{export:?}");
    String::from_utf8(export.stdout).unwrap().lines().count()
}

#[tokio::test]
async fn indexes_and_feeds_follow_bulk_load_and_its_rollback() {
    let dev = DevCluster::start();
    let client = dev.client().await;
    let bucket = client.bucket("default");
    let indexed = async || bucket.find("by-day").page().await.unwrap().items.len();
    dev.ok(&words("bucket set default --feed 1h"));
    dev.ok(&words("index create default by-day /day"));
    write_file(&dev, "monday", 5, "");
    write_file(&dev, "tuesday", 3, "");
    assert_eq!(dev.ok(&swap_args("monday")).json["swapped"], true);
    assert_eq!(indexed().await, 5);
    let cursor = bucket.feed().next().await.unwrap().cursor;
    let session = client.session().bucket("default");
    session.get("k0").await.unwrap();
    let rest = bucket.find("by-day").limit(1).page().await.unwrap().next.unwrap();

    dev.ok(&swap_args("tuesday"));
    let rest = bucket.find("by-day").after(&rest).page().await.unwrap();
    assert_eq!(rest.items.len(), 4, "a query stays in its generation");
    assert_eq!([indexed().await, key_count(&dev, "default")], [3, 3]);
    session.put("k0", "{}").await.unwrap_err();
    session.put("k0", "{}").await.unwrap();
    dev.ok(&words("bucket rollback default"));
    assert_eq!([indexed().await, key_count(&dev, "default")], [5, 5]);
    let error = bucket.feed().cursor(Some(&cursor)).next().await.unwrap_err();
    assert_eq!(error.code().as_str(), "resync");

    assert_eq!(key_count(&dev, bulk_loads(&dev)["kept"][0]["contents"].as_str().unwrap()), 3);
    dev.fails(2, "invalid_argument", &words("bucket free default"));
    dev.ok(&words("bucket free default --yes"));
    assert_eq!(bulk_loads(&dev), Value::Null);
}

#[test]
fn bulk_load_rejects_bad_input_and_can_be_rerun_after_kill() {
    let dev = DevCluster::start();
    dev.ok(&words("put default old 1"));
    write_file(&dev, "bad", 3, "{\n");
    write_file(&dev, "empty", 0, "");
    write_file(&dev, "long", 1_500, "");
    assert_eq!(dev.run(&swap_args("bad")).json["errors"][0]["line"], 4);
    dev.fails(2, "invalid_argument", &swap_args("empty"));
    let expired = json!({ "key": "k", "siblings": [{ "value": "v", "expires_at_ms": 1 }] });
    write_file(&dev, "expired", 0, &format!("{expired}\n"));
    dev.fails(2, "invalid_argument", &words("import default expired --swap"));
    fs::write(dev.dir.path().join("cut"), [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3]).unwrap();
    assert!(!dev.output(&swap_args("cut")).status.success());
    assert_eq!((bulk_loads(&dev), key_count(&dev, "default")), (Value::Null, 1));
    dev.ok(&words("bucket create locks --mode strong"));
    dev.fails(2, "invalid_argument", &words("import locks long --key id --swap"));

    let mut piped = dev.command(&swap_args("-")).stdin(Stdio::piped()).spawn().unwrap();
    let _open_stdin = piped.stdin.take();
    wait_until("the bulk load is open", || bulk_loads(&dev)["open"].is_object());
    let rejection = wait_until("writes are rejected", || {
        let put = dev.text_command(&words("delete default absent --timeout 1s")).output().unwrap();
        String::from_utf8(put.stderr).ok().filter(|stderr| stderr.contains("bulk load"))
    });
    assert!(!rejection.contains("cluster status"), "{rejection}");
    signal(piped.id(), "TERM");
    assert_eq!(piped.wait().unwrap().code(), Some(143));
    wait_until("the bulk load is cancelled", || bulk_loads(&dev).is_null());

    // With r = 1, a bulk load must write to every replica, so it blocks while n3 is down.
    dev.ok(&words("bucket set default --r 1"));
    dev.node("kill", 3);
    for node in [1, 2] {
        wait_until("n3 is down", || {
            dev.run_on(node, &["cluster", "status"]).json["nodes"][2]["state"] == "down"
        });
    }
    let mut import = dev.command(&swap_args("long")).stderr(Stdio::null()).spawn().unwrap();
    wait_until("the bulk load is open", || bulk_loads(&dev)["open"].is_object());
    import.kill().unwrap();
    import.wait().unwrap();
    dev.fails(5, "unavailable", &words("put default new 1"));
    dev.node("start", 3);
    assert_eq!(dev.ok(&swap_args("long")).json["kept"][0]["may_have_late_writes"], true);
    assert_eq!(key_count(&dev, "default"), 1_500);
    dev.fails(6, "conflict", &words("bucket cancel-load default"));
}
