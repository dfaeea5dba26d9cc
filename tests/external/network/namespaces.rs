//! Nodes in separate network namespaces, on a network that can be split in two.
//!
//! Each node has a namespace with one address. One more namespace acts as a switch with two bridges. To split
//! the network, the veth devices of some nodes move to the other bridge. To cut a single link, a static ARP
//! entry maps the peer to an unused MAC address. All devices are inside these namespaces, so deleting the
//! namespaces cleans up everything. Each test deletes the namespaces that killed tests have left behind. This
//! needs root and `ip`.
//!
//! The test process stays outside the namespaces, and runs each `quorate` command inside one of them.

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
};

use quorate_harness::{
    CliResult, JsonRepl, parse_output, print_log_tail, quorate, run_in, wait_until, words,
};
use serde_json::Value;
use tempfile::TempDir;

/// The directory in which `ip netns` keeps the names of namespaces.
const NETNS_DIR: &str = "/run/netns";
/// An unused MAC address. Packets sent to it are dropped.
const BLACKHOLE_MAC: &str = "02:00:00:00:00:01";
const NETNS_PREFIX: &str = "quorate-test-";

/// A cluster of `n1`, `n2`, ... at 10.77.0.1, 10.77.0.2, ..., on a separate network.
pub(crate) struct NetnsCluster {
    dir: TempDir,
    /// The prefix of the names of the cluster's network namespaces.
    name: String,
    /// The nodes that have been started.
    nodes: Vec<Child>,
}

impl NetnsCluster {
    /// Starts a cluster, and waits until all nodes are up.
    pub(crate) fn with_nodes(nodes: usize) -> Self {
        Self::in_sites(&vec!["main"; nodes], nodes)
    }

    /// Configures a node for each entry of `sites`. Starts the first `initial_members` nodes as a cluster,
    /// and waits until they are up. Use [`Self::start_nodes`] to start the others.
    pub(crate) fn in_sites(sites: &[&str], initial_members: usize) -> Self {
        static NEXT_CLUSTER_NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_CLUSTER_NUMBER.fetch_add(1, Ordering::Relaxed);
        remove_orphans();
        let mut cluster = Self {
            dir: tempfile::tempdir().expect("a directory for the test"),
            name: format!("{NETNS_PREFIX}{}-{number}", std::process::id()),
            nodes: Vec::new(),
        };
        if let Err(problem) = cluster.create_network(sites.len()) {
            panic!("this test needs root and `ip` (Debian: apt-get install iproute2): {problem}");
        }
        cluster.write_configs(sites, initial_members);
        cluster.start_nodes(initial_members);
        cluster.wait_until_all_are_up();
        // Wait for epoch 2, which records the ids of the data directories. Until then, a node that restarts
        // in a network partition cannot prove that it still has its data, and serves no requests.
        for number in 1..=initial_members {
            wait_until(&format!("n{number} knows the data directories"), || {
                cluster.run(number, &["ring", "show"]).json["epoch"].as_u64() >= Some(2)
            });
        }
        cluster
    }

    /// Starts the next `count` nodes.
    pub(crate) fn start_nodes(&mut self, count: usize) {
        for _ in 0..count {
            self.nodes.push(self.serve(self.nodes.len() + 1));
        }
    }

    /// Kills all nodes, and then starts them again.
    pub(crate) fn restart_all(&mut self) {
        self.kill_all();
        for number in 1..=self.nodes.len() {
            self.nodes[number - 1] = self.serve(number);
        }
    }

    /// Kills node `number`, calls `change`, and starts the node again.
    pub(crate) fn restart_after(&mut self, number: usize, change: impl FnOnce(&Self)) {
        self.nodes[number - 1].kill().expect("the node is a child");
        self.nodes[number - 1].wait().expect("the node ends");
        change(self);
        self.nodes[number - 1] = self.serve(number);
    }

    /// Runs a shell script in the namespace of node `number`.
    pub(crate) fn run_script(&self, number: usize, script: &str) {
        ip(&["netns", "exec", &self.namespace(number), "sh", "-ec", script])
            .expect("the script succeeds");
    }

    fn kill_all(&mut self) {
        for child in &mut self.nodes {
            // Ignore errors: the node may have exited already, and then its log says why.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn serve(&self, number: usize) -> Child {
        let mut options = fs::File::options();
        let log = options.create(true).append(true).open(self.log_path(number));
        self.command_in_netns(number)
            .args(["serve", "--config", &format!("node{number}/node.toml")])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.expect("a log"))
            .spawn()
            .expect("the quorate binary runs")
    }

    /// Drops all packets between `side` and the other nodes.
    pub(crate) fn split(&self, side: &[usize]) {
        for number in side {
            self.attach_to_bridge(*number, "far");
        }
    }

    /// Silently drops all packets between the two groups. Other nodes can still reach both.
    pub(crate) fn cut_links(&self, some: &[usize], others: &[usize]) {
        for (senders, receivers) in [(some, others), (others, some)] {
            for (from, to) in
                senders.iter().flat_map(|from| receivers.iter().map(move |to| (from, to)))
            {
                let netns = self.namespace(*from);
                let host = format!("10.77.0.{to}");
                let entry = ["neighbour", "replace", &host, "lladdr", BLACKHOLE_MAC, "dev", "eth0"];
                ip(&[&["-n", &netns][..], &entry].concat()).expect("the entry is valid");
            }
        }
    }

    /// Connects all nodes again.
    pub(crate) fn heal(&self) {
        for number in 1..=self.nodes.len() {
            self.attach_to_bridge(number, "near");
            let flush = ["neighbour", "flush", "dev", "eth0", "nud", "all"];
            ip(&[&["-n", &self.namespace(number)][..], &flush].concat()).expect("the node exists");
        }
    }

    fn attach_to_bridge(&self, number: usize, bridge: &str) {
        let switch = self.switch_namespace();
        let veth = format!("port{number}");
        let plugged = ip(&["-n", &switch, "link", "set", &veth, "master", bridge]);
        plugged.expect("the veth device is attached");
    }

    /// Returns a command that runs in the namespace of node `number`, and sends requests to that
    /// node only.
    pub(crate) fn quorate(&self, number: usize, args: &[&str]) -> Command {
        let mut command = self.command_in_netns(number);
        command.args(["--node", &address(number), "--pin", "--output", "json"]).args(args);
        command
    }

    /// Runs a command through node `number`.
    pub(crate) fn run(&self, number: usize, args: &[&str]) -> CliResult {
        let output = self.quorate(number, args).output().expect("it runs");
        parse_output(&output)
    }

    /// Runs a command through node `number`, checks that it succeeds, and returns its response.
    pub(crate) fn ok(&self, number: usize, args: &[&str]) -> Value {
        let CliResult { exit, json } = self.run(number, args);
        assert_eq!(exit, 0, "{args:?} at n{number}: {json}");
        json
    }

    /// Starts a `quorate shell` that sends requests to node `number` only.
    pub(crate) fn shell(&self, number: usize) -> JsonRepl {
        JsonRepl::start(&mut self.quorate(number, &["shell"]))
    }

    /// Waits until node `number` sees the nodes in `up` as up, and all others as down.
    pub(crate) fn wait_until_up(&self, number: usize, up: &[usize]) {
        let expected: Vec<String> = (1..=self.nodes.len())
            .map(|node| if up.contains(&node) { "up" } else { "down" }.to_owned())
            .collect();
        wait_until(&format!("n{number} sees {expected:?}"), || {
            let status = self.run(number, &["cluster", "status"]).result()?;
            let rows = status["nodes"].as_array().into_iter().flatten();
            let seen: Vec<&str> = rows.filter_map(|row| row["state"].as_str()).collect();
            (seen == expected).then_some(()).ok_or(status)
        });
    }

    /// Waits until each node sees all nodes as up.
    pub(crate) fn wait_until_all_are_up(&self) {
        let all: Vec<usize> = (1..=self.nodes.len()).collect();
        for number in &all {
            self.wait_until_up(*number, &all);
        }
    }

    /// Returns the directory with all files of node `number`.
    pub(crate) fn dir(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("node{number}"))
    }

    fn switch_namespace(&self) -> String {
        format!("{}-switch", self.name)
    }

    fn namespace(&self, number: usize) -> String {
        format!("{}-n{number}", self.name)
    }

    fn log_path(&self, number: usize) -> PathBuf {
        self.dir(number).join("node.log")
    }

    /// Returns a `quorate` command that runs in the namespace of node `number`.
    fn command_in_netns(&self, number: usize) -> Command {
        let mut command = Command::new("ip");
        command
            .args(["netns", "exec", &self.namespace(number)])
            .arg(quorate())
            .env("QUORATE_PROFILE", self.dir.path().join("client.toml"))
            .current_dir(self.dir.path());
        command
    }

    fn create_network(&self, nodes: usize) -> Result<(), String> {
        let switch = self.switch_namespace();
        ip(&["netns", "add", &switch])?;
        for bridge in ["near", "far"] {
            ip(&["-n", &switch, "link", "add", bridge, "type", "bridge"])?;
            ip(&["-n", &switch, "link", "set", bridge, "up"])?;
        }
        for number in 1..=nodes {
            let netns = self.namespace(number);
            let port = format!("port{number}");
            ip(&["netns", "add", &netns])?;
            let veth = ["link", "add", &port, "type", "veth", "peer", "eth0"];
            ip(&[&["-n", &switch][..], &veth, &["netns", &netns]].concat())?;
            let own = format!("10.77.0.{number}/24");
            ip(&["-n", &netns, "address", "add", &own, "dev", "eth0"])?;
            for device in ["lo", "eth0"] {
                ip(&["-n", &netns, "link", "set", device, "up"])?;
            }
            ip(&["-n", &switch, "link", "set", &port, "master", "near", "up"])?;
        }
        Ok(())
    }

    /// Creates certificates and configuration files, as an operator does.
    fn write_configs(&self, sites: &[&str], initial_members: usize) {
        let at = self.dir.path();
        let make = |args: &[&str]| run_in(at, args).result().expect("the certificate is made");
        make(&["tls", "ca", "--out", "ca"]);
        let client = "tls client --ca ca --role admin --out me";
        make(&words(client));
        let mut members = String::new();
        let mut addresses = Vec::new();
        if initial_members < sites.len() {
            // Use few partitions: a transfer pauses after each one, and for a long time on a busy machine.
            members.push_str("[cluster]\npartitions = 16\n");
        }
        for (number, site) in (1..=initial_members).zip(sites) {
            let address = address(number);
            let _ = writeln!(
                members,
                "[[members]]\nname = \"n{number}\"\naddress = \"{address}\"\nsite = \"{site}\""
            );
            addresses.push(format!("\"{address}\""));
        }
        let join = format!("join = [{}]", addresses.join(", "));
        for (number, site) in (1..).zip(sites) {
            let (join, members) =
                if number <= initial_members { ("", &*members) } else { (&*join, "") };
            let host = format!("10.77.0.{number}");
            let name = format!("n{number}");
            let out = format!("node{number}/tls");
            let node = ["tls", "node", "--ca", "ca", "--host", &host];
            make(&[&node[..], &["--name", &name, "--out", &out]].concat());
            // The tests search the data files for values, which the compression of RocksDB would hide.
            let text = format!(
                "name = \"{name}\"\nlisten = \"{}\"\nsite = \"{site}\"\n{join}\nengine = \"fjall\"\n\
                 [tls]\nca = \"tls/ca.pem\"\ncert = \"tls/node.pem\"\nkey = \"tls/node.key\"\n\
                 cluster_key = \"tls/cluster.key\"\n{members}",
                address(number)
            );
            fs::write(at.join(format!("node{number}/node.toml")), text).expect("it is new");
        }
        let profile = format!(
            "nodes = [{}]\nca = \"me/ca.pem\"\ncert = \"me/client.pem\"\nkey = \"me/client.key\"\n",
            addresses.join(", ")
        );
        fs::write(at.join("client.toml"), profile).expect("it is new");
    }
}

impl Drop for NetnsCluster {
    fn drop(&mut self) {
        self.kill_all();
        if std::thread::panicking() {
            for number in 1..=self.nodes.len() {
                print_log_tail(&self.log_path(number));
            }
        }
        remove_namespaces(|name| name.starts_with(&format!("{}-", self.name)));
    }
}

fn address(number: usize) -> String {
    format!("10.77.0.{number}:7400")
}

fn ip(args: &[&str]) -> Result<(), String> {
    let run = Command::new("ip").args(args).output();
    let output = run.map_err(|error| format!("ip cannot be run: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let printed = String::from_utf8_lossy(&output.stderr);
    Err(format!("ip {}: {}", args.join(" "), printed.trim()))
}

/// Removes the namespaces of tests whose process no longer exists.
fn remove_orphans() {
    remove_namespaces(|name| {
        let process = name.strip_prefix(NETNS_PREFIX).and_then(|rest| rest.split('-').next());
        process.is_some_and(|process| !Path::new("/proc").join(process).exists())
    });
}

fn remove_namespaces(which: impl Fn(&str) -> bool) {
    let names = fs::read_dir(NETNS_DIR).into_iter().flatten().flatten();
    for name in names.filter_map(|entry| entry.file_name().into_string().ok()) {
        if which(&name)
            && let Err(problem) = ip(&["netns", "delete", &name])
        {
            eprintln!("{problem}");
        }
    }
}
