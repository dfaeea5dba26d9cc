//! A node stays within its setting `memory`, however much its clients ask for at once.

use std::fs;

use bytes::Bytes;
use quorate_harness::{Dev, wait_until_async};
use tokio::task::JoinSet;

const BUDGET: usize = 256 << 20;

/// Gives a stopped node of `dev` another budget.
fn set_memory(dev: &Dev, number: u16, value: &str) {
    let path = dev.path(&format!("node{number}/node.toml"));
    let text = fs::read_to_string(&path).unwrap();
    let others = text.lines().filter(|line| !line.starts_with("memory"));
    let others = others.collect::<Vec<_>>().join("\n");
    fs::write(path, format!("memory = {value}\n{others}")).unwrap();
}

#[tokio::test]
async fn many_clients_with_large_values_do_not_take_a_node_over_its_budget() {
    const KEYS: usize = 20;
    let dev = Dev::start();
    dev.node("stop", 1);
    set_memory(&dev, 1, "\"256MiB\"");
    dev.node("start", 1);
    let log = fs::read_to_string(dev.path("node1/node.log")).unwrap();
    assert!(log.contains("256.0 MiB"), "{log}");
    let (client, value) = (dev.pinned(1).await, Bytes::from(vec![7; 1_000_000]));
    for key in 0..KEYS {
        let put = async || {
            client
                .put("default", key.to_string(), value.clone())
                .send()
                .await
                .ok()
        };
        wait_until_async("a value is stored", put).await;
    }
    // Absent keys come first, so the node expects small answers when it is asked for 2 GB at once.
    // It may refuse any of these requests.
    for (prefix, count, writes) in [
        ("absent", 300, false),
        ("", 2_000, false),
        ("new", 120, true),
    ] {
        let mut requests = JoinSet::new();
        for number in 0..count {
            let (client, value) = (client.clone(), value.clone());
            requests.spawn(async move {
                if writes {
                    drop(
                        client
                            .put("default", format!("{prefix}{number}"), value)
                            .send()
                            .await,
                    );
                } else {
                    drop(
                        client
                            .get("default", format!("{prefix}{}", number % KEYS))
                            .send()
                            .await,
                    );
                }
            });
        }
        requests.join_all().await;
        let peak = dev.peak_memory(1);
        assert!(peak <= BUDGET, "{} MiB after {count} requests", peak >> 20);
    }
    let get = async || client.get("default", "0").send().await.ok();
    let got = wait_until_async("the node serves large values again", get).await;
    assert_eq!(got.siblings[0].value, value);
}

#[test]
fn a_node_does_not_start_with_an_impossible_budget() {
    let dev = Dev::of(1);
    dev.node("stop", 1);
    let config = dev.path("node1/node.toml");
    for (value, advice) in [
        ("\"64MiB\"", "at least 256.0 MiB"),
        ("\"1000TiB\"", "that this machine or its cgroup allows"),
        ("8", "needs a unit"),
    ] {
        set_memory(&dev, 1, value);
        let serve = ["serve", "--config", config.to_str().unwrap()];
        let output = dev.plain(&serve).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{error}");
        assert!(error.contains(advice), "{error}");
    }
    set_memory(&dev, 1, "\"256MiB\"");
}
