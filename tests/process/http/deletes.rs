//! A delete without a context behaves the same as a single request, in a batch and on the command line.

use quorate_harness::{DevCluster, http::HttpClient, words};
use serde_json::json;

#[test]
fn delete_without_context_removes_value_or_is_rejected() {
    let dev = DevCluster::with_nodes(1);
    let web = HttpClient::new(&dev, 1);
    for mode in ["siblings", "lww", "counter", "strong"] {
        dev.retry(&words(&format!("bucket create {mode} --mode {mode}")));
        let path = format!("/kv/{mode}/k");
        let write = || {
            let verb = if mode == "counter" { "increment" } else { "put" };
            dev.retry(&[verb, mode, "k", "1"]);
        };
        let is_gone = || web.get(&path, &[]).status == 404;
        for blind in [false, true] {
            let single = || web.delete(&format!("{path}?blind={blind}"), &[]).json();
            let batch = || {
                web.send_in_batch(
                    &json!({ "op": "delete", "bucket": mode, "key": "k", "blind": blind }),
                )
            };
            let command = || dev.run(&words(&format!("delete {mode} k"))).json;
            let ways = [&single as &dyn Fn() -> _, &batch, &command];
            // Skip the CLI for blind deletes: its `--blind` works in every mode, and lists surviving values.
            for delete in &ways[..if blind { 2 } else { 3 }] {
                write();
                let error = delete()["error"].take();
                if blind && matches!(mode, "siblings" | "counter") {
                    assert!(error.to_string().contains("blind") && !is_gone(), "{mode}: {error}");
                } else {
                    assert!(error.is_null() && is_gone(), "{mode}: {error}");
                }
            }
        }
    }

    // An operation id requires a context, so that a retry does not reread. An empty context deletes nothing.
    web.put("/kv/default/k", b"later", &[]);
    let mut delete =
        json!({ "op": "delete", "bucket": "default", "key": "k", "op_id": "07".repeat(16) });
    assert_eq!(web.send_in_batch(&delete)["status"], 400);
    delete["context"] = json!("");
    assert_eq!(web.send_in_batch(&delete)["status"], 200);
    assert_eq!(web.delete("/kv/default/k", &[("X-Quorate-Context", "")]).status, 200);
    assert_eq!(web.get("/kv/default/k", &[]).body, b"later");
}
