//! Creating and growing a cluster: one node bootstraps it, others join, and the operator adds them to the
//! ring.

use std::{
    fs,
    path::Path,
    process::{Child, Command, Stdio},
};

use quorate_harness::{CliResult, DevCluster, Ports, parse_output, quorate_in, run_in, wait_until};
use serde_json::json;
use tempfile::TempDir;

fn node_states(status: &serde_json::Value) -> Vec<(String, String)> {
    let text = |value: &serde_json::Value| value.as_str().unwrap().to_owned();
    let nodes = status["nodes"].as_array().unwrap().iter();
    nodes.map(|node| (text(&node["name"]), text(&node["state"]))).collect()
}

fn to_string_pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
    let expected = expected.iter();
    expected.map(|(name, state)| ((*name).to_owned(), (*state).to_owned())).collect()
}

#[test]
#[ignore = "second tier"]
fn added_node_joins_ring_and_survives_kill() {
    let dev = DevCluster::start();
    for number in 0..20 {
        dev.ok(&["put", "default", &format!("k{number}"), "v", "--w", "3"]);
    }
    let added = dev.ok(&["dev", "add"]);
    assert_eq!(added.json["node"], "n4");
    let waiting = to_string_pairs(&[("n1", "up"), ("n2", "up"), ("n3", "up"), ("n4", "joining")]);
    let rejected = dev.run_on(4, &["get", "default", "k0", "--timeout", "2s"]);
    assert!(rejected.json.to_string().contains("ring stage join n4"), "{}", rejected.json);
    // A client whose first seed node is the pending member fails over to its next seed.
    let (first, second) = (dev.address(4), dev.address(1));
    dev.ok(&["--node", &first, "--node", &second, "get", "default", "k0"]);
    for number in 1..=3 {
        let node = ["--node", &dev.address(number), "--pin"];
        let status = dev.ok(&[&node[..], &["cluster", "status"]].concat());
        assert_eq!(node_states(&status.json), waiting, "as n{number} sees it");
    }

    // The cluster remembers the pending member after all nodes are killed.
    for number in 1..=4 {
        dev.node("kill", number);
    }
    for number in 1..=4 {
        dev.node("start", number);
    }
    dev.change_ring(&["join", "n4"]);
    dev.node("kill", 4);
    dev.node("start", 4);
    let status = dev.ok(&["cluster", "status"]);
    assert_eq!(status.json["nodes"][3]["name"], "n4");
    assert!(status.json["nodes"][3]["owned"].as_f64().unwrap() > 0.0);
    for number in 0..20 {
        let key = format!("k{number}");
        assert_eq!(dev.ok(&["get", "default", &key, "--r", "3"]).values(), ["v"]);
    }
}

/// Nodes that the test starts with `quorate serve`. Dropping this kills them.
struct ManualCluster {
    dir: TempDir,
    ports: Ports,
    processes: Vec<Child>,
}

impl ManualCluster {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = Ports::reserve();
        let first = ports.quic(1);
        let at = dir.path();
        assert_eq!(run_in(at, &["tls", "ca", "--out", "ca"]).exit, 0);
        let client = ["tls", "client", "--ca", "ca", "--role", "admin"];
        assert_eq!(run_in(at, &[&client[..], &["--out", "me"]].concat()).exit, 0);
        for number in 1..=3 {
            Self::write_config(at, &ports, number, "ca");
        }
        let profile = format!(
            "nodes = [\"{first}\"]\nca = \"me/ca.pem\"\ncert = \"me/client.pem\"\n\
             key = \"me/client.key\"\n"
        );
        fs::write(at.join("client.toml"), profile).unwrap();
        Self { dir, ports, processes: Vec::new() }
    }

    fn write_config(at: &Path, ports: &Ports, number: u16, ca: &str) {
        let name = format!("m{number}");
        let out = format!("m{number}/tls");
        let made = run_in(
            at,
            &["tls", "node", "--ca", ca, "--host", "127.0.0.1", "--name", &name, "--out", &out],
        );
        assert_eq!(made.exit, 0, "{}", made.json);
        let quic = ports.quic(number);
        let http = ports.http(number);
        let text = format!(
            "name = \"{name}\"\nlisten = \"{quic}\"\nhttp = \"{http}\"\n\
             [tls]\nca = \"tls/ca.pem\"\ncert = \"tls/node.pem\"\nkey = \"tls/node.key\"\n\
             cluster_key = \"tls/cluster.key\"\n"
        );
        fs::write(at.join(format!("m{number}/node.toml")), text).unwrap();
    }

    fn serve(&self, number: u16, flags: &[&str]) -> Command {
        let mut command = quorate_in(self.dir.path());
        command
            .args(["--output", "json", "serve", "--config"])
            .arg(format!("m{number}/node.toml"))
            .args(flags)
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        command
    }

    fn start(&mut self, number: u16, flags: &[&str]) {
        let mut command = self.serve(number, flags);
        let child = command.stdout(Stdio::null()).spawn().unwrap();
        self.processes.push(child);
    }

    fn run(&self, args: &[&str]) -> CliResult {
        run_in(self.dir.path(), &[&["--profile", "client.toml"], args].concat())
    }

    /// Waits until the cluster shows these nodes in these states.
    fn wait_for_states(&self, expected: &[(&str, &str)]) {
        wait_until(&format!("the nodes are {expected:?}"), || {
            let status = self.run(&["cluster", "status"]).result()?;
            (node_states(&status) == to_string_pairs(expected)).then_some(()).ok_or(status)
        });
    }
}

impl Drop for ManualCluster {
    fn drop(&mut self) {
        for child in &mut self.processes {
            // Ignore errors: the node may have exited already.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn cluster_bootstraps_from_one_node_and_grows_by_joins() {
    let mut nodes = ManualCluster::new();
    let nothing = parse_output(&nodes.serve(1, &[]).output().unwrap());
    assert_eq!((nothing.exit, nothing.code()), (2, "invalid_argument"));
    nodes.start(1, &["--bootstrap", "--cluster-name", "orders", "--partitions", "64"]);
    nodes.wait_for_states(&[("m1", "up")]);

    // Quorums shrink to the single node, and the status reports the buckets as under-replicated.
    let alone = nodes.run(&["put", "default", "k", "v"]);
    assert_eq!(alone.json["durable_on"], json!(["m1"]), "{}", alone.json);
    let early = nodes.run(&["bucket", "create", "early", "--mode", "strong"]);
    assert_eq!(early.json["n"], 3);
    assert_eq!(nodes.run(&["put", "early", "k", "v"]).exit, 0);
    let both = json!(["default", "early"]);
    let status = nodes.run(&["cluster", "status"]);
    assert_eq!(status.json["cluster"]["under_replicated"], both);
    assert_eq!(nodes.run(&["verify"]).json["under_replicated"], both);

    let first = nodes.ports.quic(1).to_string();
    nodes.start(2, &["--join", &first]);
    nodes.start(3, &["--join", &first]);
    nodes.wait_for_states(&[("m1", "up"), ("m2", "joining"), ("m3", "joining")]);
    for name in ["m2", "m3"] {
        let staged = nodes.run(&["ring", "stage", "join", name]);
        assert_eq!(staged.exit, 0, "{}", staged.json);
    }
    let plan = nodes.run(&["ring", "plan"]);
    let digest = plan.json["digest"].as_str().unwrap().to_owned();
    assert_eq!(nodes.run(&["ring", "commit", &digest]).exit, 0);
    assert_eq!(nodes.run(&["ring", "wait"]).exit, 0);
    nodes.wait_for_states(&[("m1", "up"), ("m2", "up"), ("m3", "up")]);
    let status = nodes.run(&["cluster", "status"]);
    assert_eq!(status.json["cluster"]["name"], "orders");
    assert_eq!(status.json["cluster"]["under_replicated"], json!([]));
    assert_eq!(nodes.run(&["get", "early", "k"]).values(), ["v"]);
    let put = nodes.run(&["put", "default", "other", "v", "--w", "3"]);
    assert_eq!(put.json["durable_on"].as_array().unwrap().len(), 3);
    assert_eq!(nodes.run(&["get", "default", "k", "--r", "3"]).values(), ["v"]);

    // The data directory now contains the cluster configuration, so a restart needs no `--join`.
    let third = nodes.processes.pop().unwrap();
    kill(third);
    nodes.start(3, &[]);
    nodes.wait_for_states(&[("m1", "up"), ("m2", "up"), ("m3", "up")]);
}

fn kill(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
#[ignore = "second tier"]
fn join_rejects_duplicate_name_and_foreign_ca() {
    let mut nodes = ManualCluster::new();
    nodes.start(1, &["--bootstrap"]);
    nodes.wait_for_states(&[("m1", "up")]);
    let first = nodes.ports.quic(1).to_string();

    // If two processes claim the same name, the one that is already up stays the member.
    fs::create_dir(nodes.dir.path().join("elsewhere")).unwrap();
    let port = nodes.ports.quic(2).to_string();
    let flags =
        ["--join", &first, "--data-dir", "elsewhere", "--listen", &port, "--http", "127.0.0.1:0"];
    let twin = parse_output(&nodes.serve(1, &flags).output().unwrap());
    assert_eq!(twin.exit, 1);
    let message = twin.json["error"]["message"].as_str().unwrap();
    assert!(message.contains("m1 is up at"), "{message}");

    let both = parse_output(&nodes.serve(2, &["--join", &first, "--bootstrap"]).output().unwrap());
    assert_eq!(both.exit, 2);

    // A node with a certificate from another CA cannot join. Its error names the member that it contacted.
    let at = nodes.dir.path();
    assert_eq!(run_in(at, &["tls", "ca", "--out", "ca2"]).exit, 0);
    fs::remove_dir_all(at.join("m2")).unwrap();
    ManualCluster::write_config(at, &nodes.ports, 2, "ca2");
    let outsider = parse_output(&nodes.serve(2, &["--join", &first]).output().unwrap());
    assert_eq!(outsider.exit, 1);
    let message = outsider.json["error"]["message"].as_str().unwrap();
    assert!(message.contains(&first), "{message}");
    nodes.wait_for_states(&[("m1", "up")]);
}

#[test]
fn cluster_check_reports_whether_nodes_may_stop() {
    let dev = DevCluster::start();
    let one = dev.ok(&["cluster", "check", "--down", "n2"]);
    assert_eq!(one.json["ok"], true);
    let bucket = &one.json["buckets"][0];
    assert_eq!((&bucket["name"], &bucket["least_replicas"]), (&"default".into(), &2.into()));
    let two = dev.fails(6, "conflict", &["cluster", "check", "--down", "n2,n3"]);
    assert_eq!(two.json["error"]["buckets"][0]["writes"], false);
    dev.fails(2, "invalid_argument", &["cluster", "check", "--down", "n9"]);
    // `cluster check` counts a killed node as down even before gossip detects the failure.
    dev.node("kill", 1);
    let late = dev.fails(6, "conflict", &["cluster", "check", "--down", "n2"]);
    let message = late.json["error"]["message"].as_str().unwrap();
    assert!(message.contains("n1 is down or not responding"), "{message}");
    assert_eq!(dev.ok(&["cluster", "check", "--down", "n1"]).json["ok"], true);
}
