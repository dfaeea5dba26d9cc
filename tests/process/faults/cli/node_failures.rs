//! Imports and shells whose nodes are killed or paused.

use std::{
    io::{Read as _, Write as _},
    time::Instant,
};

use quorate_harness::{DevCluster, JsonRepl, spawn, wait_until};
use serde_json::Value;

#[test]
fn import_survives_node_kill_and_keeps_last_line_per_key() {
    const KEYS: usize = 1_000;
    const ROUNDS: usize = 4;
    let dev = DevCluster::start();
    let line = |n: usize| format!("k{}\t{}{}\n", n % KEYS, "x".repeat(100), n / KEYS);
    let lines: Vec<String> = (0..KEYS * ROUNDS).map(line).collect();
    let mut import = spawn(&mut dev.command(&["import", "default", "-", "--format", "tsv"]));
    let mut stdin = import.stdin.take().unwrap();
    let (first, rest) = lines.split_at(lines.len() / 3);
    stdin.write_all(first.concat().as_bytes()).unwrap();
    dev.node("kill", 2);
    stdin.write_all(rest.concat().as_bytes()).unwrap();
    drop(stdin);
    let result = import.wait_with_output().unwrap();
    let json: Value = serde_json::from_slice(&result.stdout).unwrap();
    assert_eq!(result.status.code(), Some(0), "{json}");
    assert_eq!((&json["imported"], &json["failed"]), (&lines.len().into(), &0.into()));
    assert!(json["seconds"].is_f64());
    dev.node("start", 2);

    let expected = lines[KEYS * (ROUNDS - 1)..].concat();
    // Repeating the import changes nothing, and creates no siblings.
    for _ in 0..2 {
        let exported = dev.output(&["export", "default", "--format", "tsv"]);
        let mut exported: Vec<_> = exported.stdout.split_inclusive(|b| *b == b'\n').collect();
        exported.sort_unstable();
        let mut expected_lines: Vec<_> =
            expected.as_bytes().split_inclusive(|b| *b == b'\n').collect();
        expected_lines.sort_unstable();
        assert!(exported == expected_lines, "{} of {KEYS} values", exported.len());
        let again = lines.concat();
        let again =
            dev.run_with_stdin(&["import", "default", "-", "--format", "tsv"], again.as_bytes());
        assert_eq!(again.status.code(), Some(0));
    }

    // The export must exit successfully if the reader closes the pipe early.
    let mut keys = spawn(&mut dev.command(&["export", "default", "--format", "tsv"]));
    drop(keys.stdout.take());
    assert_eq!(keys.wait().unwrap().code(), Some(0));
    let mut printed = String::new();
    keys.stderr.unwrap().read_to_string(&mut printed).unwrap();
    assert_eq!(printed, "");
}

#[test]
fn shell_reconnects_after_node_restart() {
    let dev = DevCluster::start();
    let pinned = ["--node", &dev.address(1), "--pin", "shell"];
    let mut shell = JsonRepl::start(&mut dev.command(&pinned));
    assert_eq!(shell.call("put default k v --w 3")["exit"], 0);
    dev.node("kill", 1);
    assert_eq!(shell.call("get default k --timeout 300ms")["exit"], 5);
    dev.node("start", 1);
    let began = Instant::now();
    wait_until("the shell reconnects", || {
        shell.call("get default k --r 1 --timeout 300ms")["exit"] == 0
    });
    let waited = began.elapsed();
    assert_eq!(shell.wait_for_exit(), Some(0));

    // The shell must also reconnect if its connection was idle while the node restarted.
    let mut shell = JsonRepl::start(&mut dev.command(&pinned));
    assert_eq!(shell.call("get default k")["exit"], 0);
    dev.node("kill", 1);
    dev.node("start", 1);
    let began = Instant::now();
    wait_until("the shell reconnects", || shell.call("get default k --r 1")["exit"] == 0);
    eprintln!("reconnected after {waited:?}, and after {:?} when idle", began.elapsed());
    assert_eq!(shell.wait_for_exit(), Some(0));
}

#[test]
fn unknown_outcome_write_is_retried_with_reported_op_id() {
    let dev = DevCluster::start();
    let pinned = ["--node", &dev.address(1), "--pin", "shell"];
    let mut shell = JsonRepl::start(&mut dev.command(&pinned));
    assert_eq!(shell.call("put default k v --w 3")["exit"], 0);
    let seen = shell.call("get default k");
    let context = seen["context"].as_str().unwrap();
    let put = format!("put default k w --context {context}");
    // If n1 notices the pause before the put arrives, it rejects the put (exit code 5), and nothing is
    // applied. The test needs an unknown outcome, so it tries again.
    let unknown = wait_until("a put has an unknown outcome", || {
        dev.node("pause", 2);
        dev.node("pause", 3);
        let response = shell.call(&format!("{put} --timeout 500ms"));
        dev.node("resume", 2);
        dev.node("resume", 3);
        (response["exit"] != 5).then_some(response)
    });
    assert_eq!(unknown["error"]["code"], "unknown_outcome", "{unknown}");
    let message = unknown["error"]["message"].as_str().unwrap();
    assert!(!message.contains("nothing was applied"), "{message}");
    let id = unknown["error"]["op_id"].as_str().unwrap();
    assert!(message.contains(&format!("--op-id {id}")), "{message}");
    let again = shell.call(&format!("{put} --op-id {id}"));
    assert_eq!(again["exit"], 0, "{again}");
    let got = shell.call("get default k --r 3");
    let siblings = got["siblings"].as_array().unwrap();
    assert_eq!(siblings.len(), 1, "{got}");
    assert_eq!(siblings[0]["value"], "w");
}
