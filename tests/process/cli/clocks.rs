//! Commands while the wall clocks of nodes, or of the command itself, are wrong.

use std::{fs, process::Command};

use quorate_harness::{DevCluster, http::HttpClient, parse_output, wait_until, words};

/// Runs a command whose processes have a clock that follows [`set_clock_ahead`].
fn run_with_shifted_clock(dev: &DevCluster, line: &str) -> serde_json::Value {
    let (source, library) = (dev.path("clock.c"), dev.path("clock.so"));
    if !library.exists() {
        fs::write(&source, include_str!("shifted_clock.c")).unwrap();
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-o"]).args([&library, &source]).arg("-ldl");
        assert!(cc.status().expect("a C compiler").success());
    }
    let mut command = dev.command(&words(line));
    command.env("LD_PRELOAD", &library).env("CLOCK_AHEAD", dev.path("ahead"));
    parse_output(&command.output().unwrap()).result().unwrap()
}

fn set_clock_ahead(dev: &DevCluster, seconds: u64) {
    fs::File::create(dev.path("ahead")).unwrap().set_len(seconds).unwrap();
}

/// Waits until the status has exactly these conditions, each as its kind and its node.
fn wait_for_conditions(dev: &DevCluster, expected: &[&str]) {
    wait_until("the status has the expected conditions", || {
        let status = dev.run_on(1, &words("cluster status")).json;
        let conditions = status["health"]["conditions"].as_array().map(|all| {
            let text = |value: &serde_json::Value| value.as_str().unwrap_or("-").to_owned();
            let name =
                |one: &serde_json::Value| format!("{} {}", text(&one["kind"]), text(&one["node"]));
            all.iter().map(name).collect::<Vec<_>>()
        });
        conditions.is_some_and(|all| all == expected).then_some(()).ok_or(status)
    });
}

#[test]
fn wrong_clock_is_reported_and_only_its_node_may_stop() {
    let dev = DevCluster::start();
    dev.node("stop", 3);
    run_with_shifted_clock(&dev, "dev node start 3");
    set_clock_ahead(&dev, 60);
    wait_for_conditions(&dev, &["clock_offset n3"]);
    wait_until("n3 exports its offset", || {
        HttpClient::new(&dev, 3).metrics()["quorate_clock_offset_seconds"] > 50.0
    });
    dev.retry(&words("cluster check --down n3"));
    let rejected = dev.fails(6, "conflict", &words("cluster check --down n2")).json;
    assert!(rejected.to_string().contains("the clock of n3 is"), "{rejected}");
    set_clock_ahead(&dev, 0);
    wait_for_conditions(&dev, &[]);
    dev.retry(&words("cluster check --down n2"));
}

#[test]
fn backup_is_dated_by_cluster_time_although_local_clock_is_days_ahead() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&words("put default k v"));
    set_clock_ahead(&dev, 3 * 86_400);
    run_with_shifted_clock(&dev, "backup early");
    dev.ok(&words("backup late"));
    let [early, late] = ["early", "late"].map(|name| {
        let manifest = fs::read(dev.dir.path().join(name).join("backup.json")).unwrap();
        serde_json::from_slice::<serde_json::Value>(&manifest).unwrap()
    });
    for field in ["began", "ended"] {
        assert!(early[field].as_str().unwrap() <= late[field].as_str().unwrap(), "{early} {late}");
    }
}
