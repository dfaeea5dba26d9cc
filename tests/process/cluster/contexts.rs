//! No library returns a context that covers unread values.
//!
//! The Python and JavaScript clients run the same cases. Each put and delete takes the context of the step
//! before. The step `other` is a blind put of another writer.

use quorate_harness::{Dev, wait_until};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn a_context_replaces_only_what_its_caller_has_seen() {
    let dev = Dev::of(1);
    dev.ok(&["bucket", "create", "sorted", "--sorted"]);
    wait_until("the node knows the time", || {
        dev.run(&["put", "sorted", "k", "v", "--ttl", "1h"]).exit == 0
    });
    let bucket = dev.client().await.bucket("sorted");
    let cases: Vec<Value> =
        serde_json::from_str(include_str!("../../fixtures/contexts.json")).unwrap();
    for case in cases {
        let key = case["name"].as_str().unwrap();
        let mut context = None;
        for step in case["steps"].as_array().unwrap() {
            let step = step.as_str().unwrap();
            let (verb, value) = step.split_once(' ').unwrap_or((step, ""));
            let put = bucket.put(key, value.to_owned()).sort("m");
            let written = match verb {
                "get" => {
                    context = bucket.get(key).sort("m").send().await.unwrap().context;
                    continue;
                }
                "other" => {
                    put.send().await.unwrap();
                    continue;
                }
                "put" => put.context(&context).send().await,
                "delete" => bucket.remove(key, "m").context(&context).send().await,
                "add" => bucket.add(key, "m").send().await,
                "renew" => bucket.renew(key).sort("m").never_expires().send().await,
                _ => panic!("{step} is no step"),
            };
            context = written.unwrap().context().ok().cloned();
        }
        let got = bucket.get(key).sort("m").send().await.unwrap();
        let mut values: Vec<_> = got
            .siblings
            .iter()
            .map(|sibling| String::from_utf8_lossy(&sibling.value))
            .collect();
        values.sort();
        assert_eq!(json!(values), case["values"], "{key}");
    }
}
