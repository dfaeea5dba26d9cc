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
            let flag = if blind { " --blind" } else { "" };
            let command = || dev.run(&words(&format!("delete {mode} k{flag}"))).json;
            for delete in [&single as &dyn Fn() -> _, &batch, &command] {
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

    // An operation id requires a context, so that a retry does not reread. An empty context deletes nothing,
    // and so fails if there is a value.
    web.put("/kv/default/k", b"later", &[]);
    let mut delete =
        json!({ "op": "delete", "bucket": "default", "key": "k", "op_id": "07".repeat(16) });
    assert_eq!(web.send_in_batch(&delete)["status"], 400);
    delete["context"] = json!("");
    assert_eq!(web.send_in_batch(&delete)["error"]["code"], "conflict");
    assert_eq!(web.delete("/kv/default/k", &[("X-Quorate-Context", "")]).code(), "conflict");
    assert_eq!(web.get("/kv/default/k", &[]).body, b"later");
}

#[test]
fn if_exists_writes_only_keys_that_have_a_value() {
    let dev = DevCluster::shared();
    let web = HttpClient::new(&dev, 1);
    for mode in ["siblings", "lww", "strong", "document"] {
        let bucket = format!("existing-{mode}");
        dev.retry(&["bucket", "create", &bucket, "--mode", mode]);
        let (path, exists) = (format!("/kv/{bucket}/k"), [("If-Match", "*")]);
        let [put, delete] =
            ["put B k {} --if-exists", "delete B k --if-exists"].map(|it| it.replace('B', &bucket));
        // The key has never existed in the first round, and has been deleted in the second.
        for _ in 0..2 {
            assert_eq!(web.put(&path, b"{}", &exists).status, 412, "{mode}");
            assert_eq!(web.delete(&path, &exists).status, 412, "{mode}");
            dev.fails(6, "conflict", &words(&put));
            dev.fails(6, "conflict", &words(&delete));
            assert_eq!(web.put(&path, b"{}", &[]).status, 200, "{mode}");
            dev.ok(&words(&put));
            dev.ok(&words(&delete));
            assert_eq!(web.get(&path, &[]).status, 404, "{mode}");
        }
    }
}
