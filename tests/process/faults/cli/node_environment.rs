//! Problems in the environment of a node: its log, file limits, volumes, address and certificates.

use std::{
    fs::{self, OpenOptions},
    net::TcpStream,
    process::{Child, Command, Stdio},
};

use quorate_harness::{DevCluster, parse_output, quorate, run_in, signal, wait_until};
use serde_json::Value;

/// Starts a node of a dev cluster as a child of the test, with its log sent to `log`.
fn serve(dev: &DevCluster, number: u16, log: Stdio) -> Child {
    let config = format!("quorate-dev/node{number}/node.toml");
    let mut serve = dev.command(&["serve", "--config", &config]);
    let serve = serve.env("QUORATE_LOG", "trace").stdin(Stdio::null());
    serve.stdout(Stdio::null()).stderr(log).spawn().unwrap()
}

#[test]
fn node_that_cannot_start_threads_names_process_limit() {
    let dev = DevCluster::with_nodes(1);
    dev.node("stop", 1);
    let mut serve = dev.text_command(&["serve", "--config", "quorate-dev/node1/node.toml"]);
    // The limit of processes does not apply to root, but a huge stack fails in the same way.
    let output = serve.env("RUST_MIN_STACK", (1_u64 << 60).to_string()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{said}");
    assert!(said.contains("raise the limit of processes"), "{said}");
}

#[test]
fn node_with_loopback_address_does_not_join_remote_cluster() {
    let dev = DevCluster::with_nodes(1);
    dev.node("stop", 1);
    fs::create_dir(dev.path("other")).unwrap();
    let tls = "[tls]\nca = '../node1/tls/ca.pem'\ncert = '../node1/tls/node.pem'\n\
        key = '../node1/tls/node.key'\ncluster_key = '../node1/tls/cluster.key'\n";
    let members = "[[members]]\nname = 'n1'\naddress = '203.0.113.1:7400'\n\
        [[members]]\nname = 'n2'\naddress = '203.0.113.2:7400'\n";
    for text in [
        format!("join = ['203.0.113.2:7400']\n{tls}"),
        format!(
            "join = ['203.0.113.2:7400']\nlisten = '0.0.0.0:7400'\nadvertise = 'localhost:7400'\n{tls}"
        ),
        format!("{tls}{members}"),
    ] {
        fs::write(dev.path("other/node.toml"), format!("name = 'n1'\n{text}")).unwrap();
        let result = dev.run(&["serve", "--config", "quorate-dev/other/node.toml"]);
        assert_eq!(result.exit, 2, "{}", result.json);
        assert!(result.json.to_string().contains("is a loopback address"), "{}", result.json);
    }
}

#[test]
fn unwritable_log_does_not_block_node() {
    let dev = DevCluster::start();
    for number in 1..=3 {
        dev.node("stop", number);
    }
    let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
    let mut nodes = [
        serve(&dev, 1, full.into()),
        serve(&dev, 2, Stdio::piped()),
        serve(&dev, 3, Stdio::piped()),
    ];
    // The pipe of n2's log is closed. The pipe of n3's log stays open, but nobody reads it.
    drop(nodes[1].stderr.take());
    for number in 1..=3 {
        wait_until("the node listens", || TcpStream::connect(dev.ports.http(number)));
        // The node is running already, so this only waits until it is ready.
        dev.node("start", number);
    }
    for child in &nodes {
        signal(child.id(), "HUP");
    }
    for number in 0..100 {
        dev.ok(&["put", "default", &number.to_string(), "v", "--w", "3"]);
    }
    for child in &mut nodes {
        signal(child.id(), "TERM");
        assert_eq!(child.wait().unwrap().code(), Some(0));
    }
}

#[test]
fn low_open_file_limit_is_raised_or_reported() {
    let dev = DevCluster::start();
    dev.node("stop", 1);
    let serve = |limit: &str| {
        let mut shell = Command::new("sh");
        let binary = quorate().display();
        let text = format!(
            "ulimit {limit} 64; exec {binary} --output json serve --config node1/node.toml"
        );
        shell.args(["-c", &text]).current_dir(dev.path(""));
        shell.stderr(Stdio::null());
        shell
    };
    let rejected = parse_output(&serve("-n").output().unwrap());
    assert_eq!(rejected.exit, 1);
    let message = rejected.json["error"]["message"].as_str().unwrap();
    assert!(message.contains("may open 64 files"), "{message}");

    let mut raised = serve("-Sn").stdout(Stdio::null()).spawn().unwrap();
    // Wait until the shell has executed the node, or `dev node start` would start a second one.
    wait_until("the node listens", || TcpStream::connect(dev.ports.http(1)).is_ok());
    dev.node("start", 1);
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    signal(raised.id(), "TERM");
    assert_eq!(raised.wait().unwrap().code(), Some(0));
}

#[test]
fn missing_data_volume_does_not_bootstrap_new_cluster() {
    let dev = DevCluster::with_nodes(1);
    dev.ok(&["put", "default", "k", "v"]);
    dev.ok(&["dev", "stop"]);
    fs::rename(dev.path("node1/data"), dev.path("volume")).unwrap();
    let serve = ["serve", "--config", "quorate-dev/node1/node.toml"];
    let rejected = dev.fails(1, "internal", &serve);
    let message = rejected.json["error"]["message"].as_str().unwrap();
    assert!(message.contains("is the volume mounted?"), "{message}");

    // If a corrupt store lies beside the empty one, the volume is mounted, so the error must not blame it.
    quorate_harness::copy_dir(&dev.path("volume/engine"), &dev.path("node1/data/engine.refused-1"));
    let error = dev.fails(1, "internal", &serve).json["error"].to_string();
    assert!(error.contains("corrupt store was moved") && !error.contains("the volume"), "{error}");

    fs::remove_dir_all(dev.path("node1/data")).unwrap();
    fs::rename(dev.path("volume"), dev.path("node1/data")).unwrap();
    dev.node("start", 1);
    assert_eq!(dev.ok(&["get", "default", "k"]).values(), ["v"]);

    // The node's data is gone, so the operator must confirm the loss by removing the marker file
    // `node.joined`.
    dev.node("stop", 1);
    fs::remove_dir_all(dev.path("node1/data")).unwrap();
    fs::remove_file(dev.path("node1/node.joined")).unwrap();
    dev.node("start", 1);
    assert_eq!(dev.run(&["get", "default", "k"]).exit, 3);
}

#[test]
fn one_member_can_create_the_cluster_anew_after_total_loss() {
    let dev = DevCluster::start();
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    dev.ok(&["dev", "stop"]);
    for number in 1..=3 {
        fs::remove_dir_all(dev.path(&format!("node{number}/data"))).unwrap();
    }
    fs::remove_file(dev.path("node1/node.joined")).unwrap();
    dev.ok(&["dev", "--detach"]);
    dev.retry(&["put", "default", "new", "v", "--w", "3"]);
    assert_eq!(dev.run(&["get", "default", "k"]).exit, 3);
}

#[test]
fn dev_fresh_reuses_previous_ports() {
    let dev = DevCluster::start();
    dev.ok(&["put", "default", "k", "v"]);
    dev.ok(&["dev", "--fresh", "--detach"]);
    let status = dev.ok(&["cluster", "status"]);
    assert_eq!(status.json["nodes"][0]["address"], *dev.address(1));
    assert_eq!(dev.run(&["get", "default", "k"]).exit, 3);
}

#[test]
fn wiped_node_rejoins_via_saved_member_addresses() {
    let dev = DevCluster::start();
    let config = dev.path("node2/node.toml");
    let record = dev.path("node2/node.joined");
    wait_until("the addresses are recorded", || {
        let text = fs::read_to_string(&record).unwrap_or_default();
        text.contains(&*dev.address(3))
    });
    dev.node("stop", 2);
    // Remove the list of members, as in a node that was started with `--bootstrap` or `--join`.
    let text = fs::read_to_string(&config).unwrap();
    fs::write(&config, text.split("[[members]]").next().unwrap()).unwrap();
    fs::remove_dir_all(dev.path("node2/data")).unwrap();
    dev.node("start", 2);
    dev.retry(&["put", "default", "k", "v", "--w", "3"]);
}

#[test]
fn moved_and_wiped_node_can_return_to_original_address() {
    let dev = DevCluster::start();
    let config = dev.path("node2/node.toml");
    let listed = fs::read_to_string(&config).unwrap();
    let old = dev.address(2);
    let new = dev.address(4);
    let moved = listed.replacen(&old, &new, 1);
    for (text, address) in [(&moved, &new), (&listed, &old)] {
        dev.node("stop", 2);
        fs::remove_dir_all(dev.path("node2/data")).unwrap();
        fs::write(&config, text).unwrap();
        dev.node("start", 2);
        dev.retry(&["put", "default", "k", "v", "--w", "3"]);
        let status = dev.ok(&["cluster", "status"]);
        assert_eq!(status.json["nodes"][1]["address"], **address);
    }
}

#[test]
fn expiring_certificates_trigger_warning_and_can_be_renewed() {
    let dev = DevCluster::start();
    let row = || dev.ok(&["cluster", "status"]).json["nodes"][0].clone();
    let expires = |json: &Value| json["certificate_expires"].as_str().map(str::to_owned);
    wait_until("the expiry is reported", || expires(&row()).is_some());
    let at = dev.path("");
    let renew = ["tls", "renew", "--ca", "ca", "node1/tls"];
    let renewed = run_in(&at, &[&renew[..], &["--expires", "5d"]].concat());
    assert_eq!(renewed.exit, 0, "{}", renewed.json);
    let end = renewed.json["expires"].as_str().unwrap().to_owned();
    signal(dev.pid(1).unwrap(), "HUP");
    wait_until("the new expiry is reported", || expires(&row()).as_ref() == Some(&end));
    let table = dev.text_command(&["cluster", "status"]).output().unwrap();
    let table = String::from_utf8(table.stdout).unwrap();
    assert!(table.contains("a certificate of n1 expires in 4 days"), "{table}");

    // A certificate cannot outlive its CA, so renew the CA first.
    let authority = run_in(&at, &["tls", "renew", "--ca", "ca", "--expires", "90d"]);
    assert_eq!(authority.exit, 0, "{}", authority.json);
    let renewed = run_in(&at, &renew);
    assert_eq!(renewed.json["expires"], authority.json["expires"]);
    dev.node("stop", 1);
    dev.node("start", 1);
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
}

#[test]
fn status_omits_node_that_left_ring() {
    let dev = DevCluster::start();
    let names = || {
        let status = dev.ok(&["cluster", "status"]);
        let nodes = status.json["nodes"].as_array().unwrap().iter();
        nodes
            .map(|node| format!("{} {}", node["name"], node["state"]).replace('"', ""))
            .collect::<Vec<_>>()
    };
    dev.ok(&["dev", "add"]);
    dev.change_ring(&["join", "n4"]);
    dev.change_ring(&["leave", "n4"]);
    let three = ["n1 up", "n2 up", "n3 up"];
    assert_eq!(names(), three);
    dev.change_ring(&["weight", "n1", "2"]);
    assert_eq!(names(), three, "while it runs");
    dev.node("stop", 4);
    dev.change_ring(&["weight", "n1", "1"]);
    assert_eq!(names(), three, "after it stops");
    // Without its data the node asks to join again.
    fs::remove_dir_all(dev.path("node4/data")).unwrap();
    dev.node("start", 4);
    wait_until("n4 is a pending member", || names().get(3).is_some_and(|row| row == "n4 joining"));
}

#[test]
fn forced_commit_lets_last_node_serve_and_others_rejoin() {
    let dev = DevCluster::start();
    dev.ok(&["put", "default", "k", "v", "--w", "3"]);
    dev.node("kill", 2);
    dev.node("kill", 3);
    let states = || {
        let status = dev.ok(&["cluster", "status"]).json;
        let nodes = status["nodes"].as_array().unwrap().iter();
        let state = |node: &Value| node["state"].as_str().unwrap().to_owned();
        nodes.map(state).collect::<Vec<_>>()
    };
    wait_until("n2 and n3 are down", || states() == ["up", "down", "down"]);
    for lost in ["n2", "n3"] {
        dev.ok(&["ring", "stage", "remove", lost, "--dead"]);
    }
    let plan = dev.ok(&["ring", "plan"]).json;
    let digest = plan["digest"].as_str().unwrap();
    let commit = format!("quorate ring commit --force dev {digest}");
    assert_eq!(plan["commit"], commit);
    dev.fails(5, "unavailable", &["ring", "commit", digest]);
    let forced = dev.ok(&["ring", "commit", "--force", "dev", digest]).json;
    let next = plan["epoch"].as_u64().unwrap() + 1_001;
    assert_eq!(forced["epoch"], next, "the response has the new epoch");
    dev.ok(&["ring", "wait"]);
    assert_eq!(states(), ["up"]);
    assert_eq!(dev.ok(&["get", "default", "k", "--r", "1"]).values(), ["v"]);

    dev.node("start", 2);
    dev.retry(&["ring", "stage", "join", "n2"]);
    wait_until("n2 has quarantined its records", || dev.commit_ring().result());
    dev.ok(&["ring", "wait"]);
    assert_eq!(dev.ok(&["get", "default", "k"]).values(), ["v"]);
}

/// After the second ring change, no configuration lists n4, although n4 still considers itself a member.
#[test]
fn removed_node_can_rejoin_after_later_ring_changes() {
    let dev = DevCluster::with_nodes(4);
    dev.wait_until_settled();
    dev.ok(&["put", "default", "key", "v", "--w", "3"]);
    dev.node("kill", 4);
    dev.change_ring(&["remove", "n4", "--dead"]);
    dev.change_ring(&["weight", "n1", "2"]);
    dev.node("start", 4);
    let join = ["ring", "stage", "join", "n4"];
    wait_until("n4 has asked to join", || dev.run_on(1, &join).result());
    let plan = dev.run_on(1, &["ring", "plan"]).json;
    let commit = ["ring", "commit", plan["digest"].as_str().unwrap()];
    wait_until("n4 is empty", || dev.run_on(1, &commit).result());
    let waited = dev.run_on(1, &["ring", "wait", "--timeout", "4m"]);
    waited.result().unwrap();
    let got = dev.run_on(4, &["get", "default", "key", "--r", "3"]);
    assert_eq!(got.values(), ["v"]);
}
