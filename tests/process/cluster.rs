//! Requests through the client library while nodes are killed, paused, moved and restored.
//!
//! Most tests check durability: at the end, each key holds its last acknowledged write.

mod client_library;
mod client_operations;
mod handoff;
mod redis_conditions;
mod redis_documents;
mod redis_guarantees;
mod redis_pubsub;
mod redis_script_recursion;
mod unresolvable_host_names;

use std::time::Instant;

use quorate_harness::{
    DevCluster,
    checked_writers::{check_durability, sleep_during_fault},
};

#[test]
fn acked_writes_survive_killing_each_node_in_turn() {
    check_durability(|dev| {
        for number in [1, 2, 3, 1, 2, 3] {
            dev.node("kill", number);
            sleep_during_fault();
            dev.node("start", number);
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn client_reconnects_after_node_restart() {
    let dev = DevCluster::start();
    let client = dev.pinned_client(1).await;
    client.bucket("default").put("k", "before").await.unwrap();
    dev.node("kill", 1);
    dev.node("start", 1);
    let began = Instant::now();
    let got = client.bucket("default").get("k").await.unwrap();
    eprintln!("responded {:?} after the restart", began.elapsed());
    assert_eq!(got.value().unwrap().map(|v| &v[..]), Some(&b"before"[..]));
}

#[test]
#[ignore = "second tier"]
fn anti_entropy_updates_restarted_node_without_reads() {
    const KEYS: u64 = 200;
    let dev = DevCluster::start();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    dev.node("stop", 3);
    runtime.block_on(async {
        let client = dev.client().await;
        for key in 0..KEYS {
            let put = client.bucket("default").put(format!("k{key}"), format!("v{key}"));
            put.await.expect("two of three are enough");
        }
    });
    let early = dev.run(&["cluster", "wait-converged", "--timeout", "1s"]);
    assert_eq!(early.exit, 4, "n3 is still down: {}", early.json);
    dev.node("start", 3);
    dev.ok(&["repair", "--wait", "--timeout", "60s"]);
    assert_eq!(dev.ok(&["cluster", "wait-converged"]).json["converged"], true);
    runtime.block_on(async {
        let own = dev.pinned_client(3).await;
        for key in 0..KEYS {
            let got = own.bucket("default").get(format!("k{key}")).r(1).await;
            let got = got.expect("its own copy");
            let values: Vec<_> = got.siblings.iter().map(|v| v.value.clone()).collect();
            assert_eq!(values, [format!("v{key}")], "k{key}");
        }
    });
}
