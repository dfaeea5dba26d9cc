//! The command line as users and scripts see it: output, JSON and exit codes.

mod backup;
mod backup_security;
mod backup_series;
mod clocks;
mod documents;
mod engines;
mod escaping;
mod feed;
mod growing;
mod health;
mod help;
mod import;
mod init;
mod invalid_requests;
mod joining;
mod maintenance;
mod network_partitions;
mod old_release_compatibility;
mod process_lifecycle;
mod queries;
mod readme;
mod redis;
mod safe_defaults;
mod tutorial;

use std::{ffi::OsStr, fs, os::unix::ffi::OsStrExt as _, thread};

use quorate_harness::{DevCluster, parse_output, wait_until, words};

#[test]
fn put_get_and_delete_round_trip_with_siblings() {
    let dev = DevCluster::shared_with_bucket("basics");
    let put = dev.ok(&["put", "basics", "k", "one"]);
    assert_eq!((&put.json["bucket"], &put.json["key"]), (&"basics".into(), &"k".into()));
    assert!(2 <= put.json["durable_on"].as_array().unwrap().len());
    assert_eq!(put.json["hinted"], 0);
    assert_eq!(put.json["op_id"].as_str().unwrap().len(), 32);
    assert_eq!(put.json["siblings"].as_array().unwrap().len(), 1);

    let get = dev.ok(&["get", "basics", "k"]);
    assert_eq!(get.values(), ["one"]);
    let sibling = &get.json["siblings"][0];
    assert_eq!(sibling["op_id"], put.json["op_id"]);
    assert!(sibling["written_at"].as_str().unwrap().ends_with('Z'));
    assert!(2 <= get.json["replicas"]["answered"].as_u64().unwrap());
    assert_eq!(dev.output(&["get", "basics", "k", "--value"]).stdout, b"one");

    // A put without a context adds a sibling. A put with the context of both siblings replaces them.
    dev.ok(&["put", "basics", "k", "two"]);
    let both = dev.ok(&["get", "basics", "k"]);
    assert_eq!(both.values(), ["one", "two"]);
    dev.fails(6, "conflict", &["get", "basics", "k", "--value"]);
    dev.ok(&["put", "basics", "k", "three", "--context", both.context()]);
    assert_eq!(dev.ok(&["get", "basics", "k"]).values(), ["three"]);

    dev.ok(&["delete", "basics", "k"]);
    let gone = dev.run(&["get", "basics", "k"]);
    assert_eq!((gone.exit, &gone.json["found"]), (3, &false.into()));
    assert!(!gone.context().is_empty() && gone.values().is_empty());
    assert_eq!(dev.run(&["get", "basics", "never"]).exit, 3);
}

#[test]
fn binary_values_round_trip_via_hex_file_and_stdin() {
    let dev = DevCluster::shared_with_bucket("bytes");
    dev.ok(&["put", "bytes", "00ff", "fe00", "--hex"]);
    let get = dev.ok(&["get", "bytes", "AP8=", "--base64"]);
    assert_eq!(get.json["key_base64"], "AP8=");
    assert_eq!(get.json["siblings"][0]["value_base64"], "/gA=");
    let file = dev.dir.path().join("value");
    let bytes: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    fs::write(&file, &bytes).unwrap();
    dev.ok(&["put", "bytes", "file", "--file", file.to_str().unwrap()]);
    assert_eq!(dev.output(&["get", "bytes", "file", "--value"]).stdout, bytes);
    assert_eq!(parse_output(&dev.run_with_stdin(&["put", "bytes", "pipe", "-"], &bytes)).exit, 0);
    assert_eq!(dev.output(&["get", "bytes", "pipe", "--value"]).stdout, bytes);
    dev.ok(&["put", "bytes", "empty", ""]);
    assert_eq!(dev.ok(&["get", "bytes", "empty"]).values(), [""]);
    dev.ok(&["put", "bytes", "-5", "-0.5"]);
    assert_eq!(dev.ok(&["get", "bytes", "-5"]).values(), ["-0.5"]);
    let keys = dev.output(&["keys", "bytes", "--prefix", "p"]).stdout;
    assert_eq!(String::from_utf8(keys).unwrap().trim(), "{\"key\":\"pipe\"}");
    let keys = dev.output(&["keys", "bytes", "--limit", "2"]).stdout;
    assert_eq!(String::from_utf8(keys).unwrap().lines().count(), 2);
}

/// Runs a command with these bytes as its last arguments, and returns its text output.
fn run_raw_args(dev: &DevCluster, args: &[&str], bytes: &[&[u8]]) -> String {
    let mut command = dev.text_command(args);
    command.args(bytes.iter().map(|bytes| OsStr::from_bytes(bytes)));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{args:?} {bytes:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "second tier"]
fn binary_keys_can_be_written_listed_and_deleted() {
    let dev = DevCluster::shared_with_bucket("binary");
    let keys: [&[u8]; 4] = [b"caf\xe9", b"two\nlines", b"-dash", b"it's"];
    for key in keys {
        run_raw_args(&dev, &["put", "binary", "--"], &[key, b"v\xff"]);
        run_raw_args(&dev, &["explain", "binary", "--"], &[key]);
    }
    run_raw_args(&dev, &["put", "binary", "--hex"], &[b"6100", b"00"]);
    let listed = run_raw_args(&dev, &["keys", "binary", "--prefix"], &[b"caf\xe9"]);
    assert_eq!(listed, "$'caf\\xe9'\n");
    let listed = run_raw_args(&dev, &["ls", "binary"], &[]);
    let mut listed: Vec<&str> = listed.lines().collect();
    listed.sort_unstable();
    let shown = ["$'caf\\xe9'", "$'two\\nlines'", "--hex 6100", "-dash", "it's"];
    assert_eq!(listed, shown);

    // The shell accepts keys as the listing prints them, and in the quoting of a POSIX shell.
    let lines = "get binary $'caf\\xe9'\ndel binary $'two\\nlines'\nrm binary -- -dash\n\
                 delete binary \"it's\"\ndelete binary --hex 6100\n";
    let mut lines = lines.as_bytes().to_vec();
    lines.extend(b"delete binary caf\xe9\n");
    let printed = dev.run_with_stdin(&["shell"], &lines);
    for line in String::from_utf8(printed.stdout).unwrap().lines() {
        assert!(line.contains("\"exit\":0"), "{line}");
    }
    assert_eq!(run_raw_args(&dev, &["keys", "binary"], &[]), "");
    let unknown = dev.command(&[]).arg(OsStr::from_bytes(b"\xff")).output();
    assert_eq!(parse_output(&unknown.unwrap()).code(), "invalid_argument");
}

#[test]
fn context_option_last_reuses_context_of_previous_command() {
    let dev = DevCluster::shared_with_bucket("recent");
    let last = |value| ["put", "recent", "k", value, "--context", "last"];
    dev.fails(2, "bad_context", &last("too soon"));
    dev.run(&["get", "recent", "k"]);
    dev.ok(&last("one"));
    dev.ok(&last("two"));
    assert_eq!(dev.ok(&["get", "recent", "k"]).values(), ["two"]);
    // The context of a write does not cover the sibling that the writer has not read.
    dev.ok(&["put", "recent", "k", "own"]);
    dev.ok(&last("three"));
    assert_eq!(dev.ok(&["get", "recent", "k"]).values(), ["three", "two"]);
    // A read that fails to print the values leaves no usable context.
    dev.fails(6, "conflict", &["get", "recent", "k", "--value"]);
    let unread = dev.fails(2, "bad_context", &last("four"));
    let message = unread.json["error"]["message"].as_str().unwrap();
    assert!(message.contains("get recent k"), "{message}");
    let siblings = run_raw_args(&dev, &["get", "recent"], &[b"k"]);
    assert!(siblings.contains("put recent k --context last '<merged value>'"), "{siblings}");
    dev.ok(&last("four"));
    assert_eq!(dev.ok(&["get", "recent", "k"]).values(), ["four"]);
    dev.fails(2, "bad_context", &["delete", "recent", "l", "--context", "last"]);
    dev.ok(&["delete", "recent", "k", "--context", "last"]);
    assert_eq!(dev.run(&["get", "recent", "k"]).exit, 3);
}

#[test]
fn text_output_hides_context_without_show_context() {
    let dev = DevCluster::shared_with_bucket("shown");
    let shown = |line: &str| {
        let text = run_raw_args(&dev, &line.split(' ').collect::<Vec<_>>(), &[]);
        let context = text.lines().find_map(|line| line.strip_prefix("context "));
        context.map(str::to_owned)
    };
    for line in ["put shown k one", "get shown k", "delete shown k"] {
        assert_eq!(shown(line), None, "{line}");
        assert!(shown(&format!("{line} --show-context")).is_some(), "{line}");
    }
    let context = shown("put shown l one --show-context").unwrap();
    dev.ok(&["put", "shown", "l", "two", "--context", &context]);
    assert_eq!(dev.ok(&["get", "shown", "l"]).values(), ["two"]);
}

#[test]
fn put_honours_op_id_conditions_and_ttl() {
    let dev = DevCluster::shared_with_bucket("once");
    let id = "00112233445566778899aabbccddeeff";
    let first = dev.ok(&["put", "once", "k", "v", "--op-id", id]);
    let again = dev.ok(&["put", "once", "k", "v", "--op-id", id]);
    assert_eq!(first.json["siblings"][0]["dot"], again.json["siblings"][0]["dot"]);
    assert_eq!(dev.ok(&["get", "once", "k"]).values(), ["v"]);
    dev.fails(6, "op_id_reused", &["put", "once", "k", "other", "--op-id", id]);
    dev.fails(6, "conflict", &["put", "once", "k", "w", "--if-absent"]);
    dev.ok(&["put", "once", "k", "w", "--if-match", again.context()]);
    dev.fails(6, "conflict", &["put", "once", "k", "x", "--if-match", again.context()]);
    assert_eq!(dev.ok(&["get", "once", "k"]).values(), ["w"]);
    dev.ok(&["put", "once", "new", "n", "--if-absent"]);
    dev.ok(&["put", "once", "brief", "b", "--ttl", "1ms"]);
    for node in 1..=3 {
        wait_until("the value has expired", || {
            dev.run_on(node, &["get", "once", "brief"]).exit == 3
        });
    }
    let next = dev.ok(&["put", "once", "brief", "c"]);
    let shown = next.json["siblings"].as_array().map(Vec::len);
    assert_eq!(shown, Some(1), "a put does not return expired siblings");
    // `--op-id` is rejected for a delete without a context: such a delete reads first, so a retry could
    // delete a newer value.
    dev.fails(2, "invalid_argument", &["delete", "once", "k", "--op-id", id]);
}

#[test]
fn failed_condition_on_strong_key_reports_cause() {
    let dev = DevCluster::shared_with_bucket("causes");
    dev.ok(&words("bucket create causes-strong --mode strong"));
    let wait_for_error = |command: &[&str], cause: &str| {
        wait_until(cause, || dev.run(command).json["error"].to_string().contains(cause));
    };
    dev.retry(&words("put causes-strong k v"));
    wait_for_error(&words("put causes-strong k v --if-absent"), "exists already;");
    wait_for_error(&words("renew causes-strong k --ttl 1h --if-absent"), "Omit the condition");
    // Without a context, renew and delete must be unconditional.
    dev.retry(&words("renew causes-strong k --ttl 1h"));
    dev.retry(&words("delete causes-strong k"));
    let brief = dev.retry(&words("put causes-strong k v --ttl 1ms"));
    wait_until("it expires", || dev.run(&words("get causes-strong k")).exit == 3);
    let context = brief["context"].as_str().unwrap();
    wait_for_error(&["put", "causes-strong", "k", "w", "--if-match", context], "expired");
}

#[test]
fn bucket_can_be_created_changed_and_dropped() {
    let dev = DevCluster::shared();
    let make = ["bucket", "create", "b", "--n", "3", "--r", "1", "--w", "3", "--value-bytes-max"];
    dev.ok(&[&make[..], &["1KiB"]].concat());
    let show = dev.ok(&["bucket", "show", "b"]).json;
    assert_eq!((&show["n"], &show["r"], &show["w"]), (&3.into(), &1.into(), &3.into()));
    dev.ok(&["bucket", "set", "b", "--w", "2"]);
    assert_eq!(dev.ok(&["bucket", "show", "b"]).json["w"], 2);
    dev.fails(2, "invalid_argument", &["bucket", "set", "b", "--mode", "lww"]);
    dev.fails(2, "invalid_argument", &["bucket", "create", "c", "--w", "4"]);
    dev.fails(2, "invalid_argument", &["bucket", "drop", "b"]);
    dev.ok(&["put", "b", "k", "v"]);
    let buckets = dev.ok(&["bucket", "list"]).json["buckets"].take();
    let listed = buckets.as_array().unwrap().iter().find(|bucket| bucket["name"] == "b").unwrap();
    assert_eq!(listed["size"]["bytes"], serde_json::json!({ "value": 2, "accuracy": "exact" }));
    dev.ok(&["bucket", "drop", "b", "--yes"]);
    dev.fails(2, "unknown_bucket", &["get", "b", "k"]);
    let list = String::from_utf8(dev.output(&["bucket", "list"]).stdout).unwrap();
    assert!(list.contains("default") && !list.contains("\"b\""), "{list}");
}

/// Two clients create the same bucket through different nodes. One succeeds, the other gets an
/// error.
#[test]
fn concurrent_bucket_creation_succeeds_once() {
    let dev = DevCluster::start();
    for name in ["a", "b", "c"] {
        let make = |node, n| {
            let address = dev.address(node);
            let exit = dev.run(&["--node", &address, "bucket", "create", name, "--n", n]).exit;
            (exit, n)
        };
        let mut results = thread::scope(|scope| {
            let other = scope.spawn(|| make(2, "1"));
            [make(1, "3"), other.join().unwrap()]
        });
        results.sort_unstable();
        assert_eq!((results[0].0, results[1].0), (0, 6), "{results:?}");
        for node in 1..=3 {
            let shown = dev.ok(&["--node", &dev.address(node), "bucket", "show", name]).json;
            assert_eq!(shown["n"].to_string(), results[0].1, "n{node} shows the created bucket");
        }
    }
}

#[test]
#[ignore = "second tier"]
fn quorum_requests_fail_with_two_of_three_nodes_down() {
    let dev = DevCluster::start();
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    dev.node("kill", 2);
    dev.node("kill", 3);
    let put = dev.run(&["--timeout", "2s", "put", "default", "k", "w"]);
    assert!(matches!((put.exit, put.code()), (4, "unknown_outcome") | (5, "unavailable")));
    let get = dev.run(&["--timeout", "2s", "get", "default", "k"]);
    assert_eq!((get.exit, get.code()), (5, "unavailable"));
    // The error names the missing quorum. It must not say "nothing was applied", since this is a
    // read.
    let message = get.json["error"]["message"].as_str().unwrap();
    assert!(message.contains("r=2 needed"), "{message}");
    assert!(!message.contains("applied"), "{message}");
    let make = dev.run(&["--timeout", "2s", "bucket", "create", "b"]);
    assert!(matches!((make.exit, make.code()), (4, "unknown_outcome") | (5, "unavailable")));
    let one = ["--node", &dev.address(1), "--pin", "get", "default", "k", "--r", "1"];
    assert!(dev.ok(&one).values().contains(&"v"));
    let saved = dev.output(&["export", "default", "--timeout", "2s"]);
    assert!(saved.status.code() == Some(1) && saved.stdout.starts_with(br#"{"key":"k","#));
    dev.node("start", 2);
    dev.node("start", 3);
    assert!(dev.ok(&["get", "default", "k"]).values().contains(&"v"));
}

#[test]
fn status_ring_show_and_explain_return_expected_json() {
    let dev = DevCluster::start();
    dev.wait_until_settled();
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    let status = dev.ok(&["cluster", "status"]).json;
    for field in ["name", "id", "epoch", "ring_state", "hints", "corrupt"] {
        assert!(!status["cluster"][field].is_null(), "{field}: {status}");
    }
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    for field in [
        "name",
        "id",
        "address",
        "state",
        "zone",
        "weight",
        "owned",
        "epoch",
        "hints_held",
        "hints_owed",
        "corrupt",
        "behind_keys",
        "disk_bytes",
        "version",
        "uptime_seconds",
    ] {
        assert!(nodes.iter().any(|node| !node[field].is_null()), "{field}: {status}");
    }
    assert!(nodes.iter().all(|node| node["state"] == "up"), "{status}");
    let ring = dev.ok(&["ring", "show"]).json;
    assert_eq!(ring["partitions"].as_array().unwrap().len(), 256);
    // A new cluster is soon at epoch 2, because its first ring change records the ids of the members' data
    // directories.
    assert_eq!((&ring["epoch"], &ring["state"]), (&2.into(), &"stable".into()));
    let key = dev.ok(&["ring", "show", "--key", "default", "k"]).json;
    assert_eq!(key["replicas"].as_array().unwrap().len(), 3);
    assert!(key["token"].is_string() && key["partition"].is_u64());
    let explain = dev.ok(&["explain", "default", "k"]).json;
    let replicas = explain["replicas"].as_array().unwrap();
    assert_eq!(replicas.len(), 3, "{explain}");
    assert!(replicas.iter().all(|r| r["versions"].as_array().unwrap().len() == 1), "{explain}");
}

#[test]
fn dev_start_is_idempotent_and_keeps_data() {
    let dev = DevCluster::start();
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    let pid = fs::read_to_string(dev.path("node1/node.pid")).unwrap();
    assert_eq!(dev.start_nodes().exit, 0);
    assert_eq!(fs::read_to_string(dev.path("node1/node.pid")).unwrap(), pid);
    dev.ok(&["dev", "stop"]);
    assert_eq!(dev.run(&["--timeout", "1s", "get", "default", "k"]).exit, 5);
    assert_eq!(dev.start_nodes().exit, 0);
    assert_eq!(dev.ok(&["get", "default", "k"]).values(), ["v"]);
    dev.node("pause", 2);
    assert_eq!(dev.ok(&["get", "default", "k"]).values(), ["v"]);
    dev.node("resume", 2);
}

#[test]
#[ignore = "second tier"]
fn import_export_and_shell_process_each_line() {
    // Bursts of requests would delay the other tests on the shared cluster.
    let dev = DevCluster::with_nodes(1);
    let line = |n: usize| format!("{{\"id\":\"k{n}\",\"text\":\"«{n}»\"}}\n");
    let text: String = (0..300).map(line).collect();
    let file = dev.dir.path().join("lines.jsonl");
    fs::write(&file, &text).unwrap();
    let args = ["import", "default", file.to_str().unwrap(), "--format", "jsonl", "--key", "id"];
    for _ in 0..2 {
        let imported = dev.ok(&args).json;
        assert_eq!((&imported["imported"], &imported["failed"]), (&300.into(), &0.into()));
    }
    let exported = dev.output(&["export", "default"]).stdout;
    let exported = std::str::from_utf8(&exported).unwrap();
    assert_eq!(exported.lines().count(), 300);
    let line = r#"{"key":"k7","siblings":[{"value":"{\"id\":\"k7\",\"text\":\"«7»\"}"}]}"#;
    assert!(exported.lines().any(|exported| exported == line));
    let tsv =
        dev.run_with_stdin(&["import", "default", "-", "--format", "tsv"], b"a\tb\tc\na\td\n");
    let tsv = parse_output(&tsv);
    assert_eq!((tsv.exit, &tsv.json["replaced"]), (0, &1.into()));
    assert_eq!(dev.ok(&["get", "default", "a"]).values(), ["d"], "the later line counts");
    let twice = br#"{"key":"x","siblings":[{"value":"live"}]}
{"key":"x","siblings":[{"value":"old","expires_at_ms":5}]}"#;
    let counts =
        parse_output(&dev.run_with_stdin(&["import", "default", "-", "--format", "jsonl"], twice))
            .json;
    assert_eq!([&counts["expired"], &counts["replaced"]], [1, 0]);
    let wide = b"\xff\xfew\0\t\0v\0\n\0";
    let rejected =
        parse_output(&dev.run_with_stdin(&["import", "default", "-", "--format", "tsv"], wide));
    assert_eq!((rejected.exit, rejected.code()), (2, "invalid_argument"));

    let printed = dev.run_with_stdin(
        &["shell"],
        b"put default s 'two words'\nget default s\nget default none\nwhat\n\
          keys default --limit 2\n",
    );
    let printed: Vec<serde_json::Value> = std::str::from_utf8(&printed.stdout)
        .unwrap()
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let exits: Vec<_> = printed.iter().map(|line| line["exit"].as_i64().unwrap()).collect();
    assert_eq!(exits, [0, 0, 3, 2, 0]);
    assert_eq!(printed[1]["siblings"][0]["value"], "two words");
    assert_eq!(printed[4]["items"].as_array().unwrap().len(), 2);
}

#[test]
#[ignore = "second tier"]
fn get_wait_wakes_on_write_delete_and_expiry() {
    let dev = DevCluster::shared_with_bucket("awaited");
    dev.fails(4, "unknown_outcome", &words("get awaited k --wait 100ms"));
    let mut wait = words("get awaited k --wait 2m");
    let mut seen = Vec::new();
    for change in [
        "put awaited k one",
        "delete awaited k",
        "put awaited k two",
        // Set the TTL only after the waiter has read the value, so that a slow waiter cannot miss it.
        "renew awaited k --ttl 1s",
    ] {
        let got = thread::scope(|scope| {
            let waiter = scope.spawn(|| dev.run(&wait));
            dev.ok(&words(change));
            waiter.join().unwrap()
        });
        seen.push(got.values().join(","));
        wait = words(format!("get awaited k --wait 2m --unless {}", got.context()).leak());
    }
    // The renewal itself may end the wait. The next change is then the expiry.
    if seen[3] == "two" {
        seen[3] = dev.run(&wait).values().join(",");
    }
    assert_eq!(seen, ["one", "", "two", ""]);
}
