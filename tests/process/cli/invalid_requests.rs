//! Invalid and forbidden requests return the right error codes, and have no side effects.

use std::fs;

use quorate_harness::{DevCluster, parse_output, run_in, words};

#[test]
fn invalid_arguments_are_rejected_without_side_effects() {
    let dev = DevCluster::shared_with_bucket("intact");
    let kept = dev.ok(&["put", "intact", "kept", "v"]);
    let long = "k".repeat(4_097);
    let big = vec![b'x'; (1 << 20) + 1];
    dev.fails(2, "unknown_bucket", &["put", "nowhere", "k", "v"]);
    dev.fails(2, "unknown_bucket", &["get", "nowhere", "k"]);
    dev.fails(2, "invalid_argument", &["put", "intact", "", "v"]);
    dev.fails(2, "invalid_argument", &["get", "intact", &long]);
    dev.ok(&["put", "intact", &long[1..], "v"]);
    let much = parse_output(&dev.run_with_stdin(&["put", "intact", "big", "-"], &big));
    assert_eq!((much.exit, much.code()), (2, "invalid_argument"), "{}", much.json);
    for wrong in [["--w", "0"], ["--w", "4"], ["--pw", "4"]] {
        dev.fails(2, "invalid_argument", &[&["put", "intact", "k", "v"], &wrong[..]].concat());
    }
    for wrong in [["--r", "0"], ["--r", "4"], ["--pr", "4"]] {
        dev.fails(2, "invalid_argument", &[&["get", "intact", "kept"], &wrong[..]].concat());
    }
    dev.ok(&["get", "intact", "kept", "--pr", "0"]);
    dev.fails(2, "invalid_argument", &["get", "intact"]);
    dev.fails(2, "invalid_argument", &["frobnicate"]);
    dev.fails(2, "invalid_argument", &["ring", "stage", "join", "n4"]);
    dev.fails(2, "invalid_argument", &["drain", "n9"]);

    // Three bad contexts: that of another key, one with a changed character, and arbitrary text.
    let context = kept.context();
    let changed = if context.ends_with('A') { "B" } else { "A" };
    let changed = format!("{}{changed}", &context[..context.len() - 1]);
    for (key, bad) in [("other", context), ("kept", &changed), ("kept", "nonsense")] {
        dev.fails(2, "bad_context", &["put", "intact", key, "x", "--context", bad]);
        dev.fails(2, "bad_context", &["delete", "intact", key, "--context", bad]);
    }
    assert_eq!(dev.ok(&["get", "intact", "kept"]).values(), ["v"]);
}

#[test]
fn client_certificate_role_limits_allowed_commands() {
    let dev = DevCluster::start();
    let other = DevCluster::with_nodes(1);
    let profile = |role: &str, ca: &str| {
        let out = dev.path(role);
        let name = format!("quorate-dev/{role}");
        dev.ok(&["tls", "client", "--ca", ca, "--role", role, "--out", &name]);
        let text = format!(
            "nodes = [\"{}\"]\nca = \"ca.pem\"\ncert = \"client.pem\"\nkey = \"client.key\"\n",
            dev.address(1)
        );
        fs::write(out.join("profile.toml"), text).unwrap();
        format!("{name}/profile.toml")
    };
    dev.ok(&["put", "default", "k", "v"]);
    let read = profile("read", "quorate-dev/ca");
    assert_eq!(dev.ok(&["--profile", &read, "get", "default", "k"]).values(), ["v"]);
    dev.fails(7, "denied", &["--profile", &read, "put", "default", "k", "w"]);
    dev.fails(7, "denied", &["--profile", &read, "delete", "default", "k"]);
    let write = profile("write", "quorate-dev/ca");
    dev.ok(&["--profile", &write, "put", "default", "k2", "w"]);
    dev.fails(7, "denied", &["--profile", &write, "bucket", "create", "b"]);
    // Quarantined records may contain data that users with the read or write role must no longer see.
    for profile in [&read, &write] {
        dev.fails(7, "denied", &["--profile", profile, "salvage", "n1"]);
        let restore = ["salvage", "n1", "default", "k", "--restore"];
        dev.fails(7, "denied", &[&["--profile", profile], &restore[..]].concat());
    }

    // A certificate from the CA of another cluster is rejected.
    let foreign = other.path("ca");
    fs::remove_dir_all(dev.path("read")).unwrap();
    let outsider = profile("read", foreign.to_str().unwrap());
    let rejected = dev.run(&["--profile", &outsider, "--timeout", "60s", "get", "default", "k"]);
    assert_eq!((rejected.exit, rejected.code()), (7, "denied"), "{}", rejected.json);
    let there = other.ok(&["put", "default", "k", "v"]);
    let context = there.context();
    let put = ["put", "default", "k", "w", "--context", context];
    dev.fails(2, "bad_context", &put);
    assert_eq!(dev.ok(&["get", "default", "k"]).values(), ["v"]);
}

#[test]
fn serve_rejects_foreign_data_dir_busy_port_and_bad_config() {
    let dev = DevCluster::start();
    let other = DevCluster::with_nodes(1);
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    let config = dev.path("node1/node.toml");
    let serve = |args: &[&str]| {
        run_in(dev.dir.path(), &[&["serve", "--config", config.to_str().unwrap()], args].concat())
    };
    let rejected = |args: &[&str], why: &str| {
        let result = serve(args);
        let message = result.json["error"]["message"].as_str().unwrap_or_default();
        assert_eq!((result.exit, result.code()), (1, "internal"), "{}", result.json);
        assert!(message.contains(why), "{why:?}: {message}");
    };
    // Three conflicts in turn: the node already runs, its port is taken, and its data directory
    // belongs to another cluster.
    rejected(&[], "another process is using the data directory");
    dev.node("stop", 1);
    rejected(&["--listen", &other.address(1)], &other.address(1));
    let foreign = other.path("node1/data");
    other.node("stop", 1);
    let stolen = ["--data-dir", foreign.to_str().unwrap()];
    rejected(&stolen, "belongs to cluster");
    let format = dev.path("node1/data/FORMAT");
    let ours = fs::read_to_string(&format).unwrap();
    fs::write(&format, "quorate store 1\n").unwrap();
    rejected(&[], "`quorate backup`");
    fs::write(&format, "quorate store 9\n").unwrap();
    rejected(&[], "format 9");
    fs::write(&format, ours).unwrap();
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, format!("wieght = 3\n{text}")).unwrap();
    let unknown = serve(&[]);
    assert_eq!((unknown.exit, unknown.code()), (2, "invalid_argument"));
    assert!(unknown.json["error"]["message"].as_str().unwrap().contains("wieght"));
    fs::write(&config, text).unwrap();
    // The configuration file lists the initial members, which conflicts with these options.
    for flag in [&["--bootstrap"][..], &["--partitions", "64"], &["--cluster-name", "c"]] {
        assert_eq!(serve(flag).code(), "invalid_argument", "{flag:?}");
    }
    dev.node("start", 1);
    other.node("start", 1);
    let own = dev.run_on(1, &["get", "default", "k", "--r", "1"]);
    assert_eq!(own.values(), ["v"]);
}

#[test]
fn marked_retry_needs_operation_id_and_is_applied_once() {
    let dev = DevCluster::shared();
    dev.retry(&words("bucket create marked --mode strong"));
    dev.fails(2, "invalid_argument", &words("append marked k a --retry"));
    let append = "append marked k a --op-id 00000000000000000000000000000001";
    dev.ok(&words(append));
    dev.ok(&words(&format!("{append} --retry")));
    assert_eq!(dev.ok(&words("get marked k")).values(), ["a"]);
}
