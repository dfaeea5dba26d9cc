//! A reader of `/events` gets every event, or is told that it may have missed some.

use quorate_harness::{DevCluster, http::HttpClient, wait_until, words};
use serde_json::{Value, json};

#[test]
fn event_stream_reports_gap_after_overflow_and_restart() {
    let dev = DevCluster::with_nodes(1);
    dev.retry(&words("bucket create noisy --siblings-warn 2"));
    let web = HttpClient::new(&dev, 1);
    let cause_events = |keys: std::ops::Range<u32>| {
        let put = |key: u32| json!({ "op": "put", "bucket": "noisy", "key": key.to_string(), "value": "v" });
        let batch = json!({ "operations": keys.map(put).collect::<Value>() }).to_string();
        (0..3).for_each(|_| assert_eq!(web.post("/kv/_batch", batch.as_bytes()).status, 200));
    };
    let id = web.events().next_field("id");
    cause_events(0..1);
    let is_gap_or_new = |event: &Value| event["kind"] == "resync" || event["bucket"] == "noisy";
    assert_eq!(web.events_after(&id).wait_for(is_gap_or_new)["key"], "0");

    cause_events(1..300);
    assert_eq!(web.events_after(&id).wait_for(|_| true)["kind"], "resync");
    assert_eq!(web.events().wait_for(|_| true)["kind"], "many_siblings");

    dev.node("stop", 1);
    dev.node("start", 1);
    wait_until("the node is ready", || web.get("/health/ready", &[]).status == 200);
    let mut resumed = web.events_after(&id);
    assert_eq!(resumed.wait_for(|_| true)["kind"], "resync");
    resumed.wait_for(|event| event["kind"] == "ready");
}
