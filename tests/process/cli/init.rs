//! Clusters created by `quorate init`: generated files, bootstrap and CA rotation.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Stdio},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    thread,
};

use quorate_harness::{
    CliResult, Ports, copy_dir, http::HttpClient, print_log_tail, quorate_in, run_in, signal,
    wait_until, words,
};
use quorate_server::read_config;
use tempfile::TempDir;

const ALL_TLS_DIRS: &str =
    "--ca cluster/ca cluster/n1/tls cluster/n2/tls cluster/n3/tls cluster/client";

/// Three nodes from `quorate init`. Dropping this kills them.
struct InitCluster {
    dir: TempDir,
    ports: Ports,
    nodes: Vec<Child>,
}

impl InitCluster {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = Ports::reserve();
        let node = |number| format!("{},http={}", ports.quic(number), ports.http(number).port());
        let init = format!("init --partitions 16 {}", [1, 2, 3].map(node).join(" "));
        let mut cluster = Self { dir, ports, nodes: Vec::new() };
        cluster.ok(&init);
        cluster.serve();
        cluster
    }

    /// Starts all nodes, and waits until a write reaches all three through each of them.
    fn serve(&mut self) {
        for number in 1..=3 {
            let mut command = quorate_in(self.dir.path());
            command.args(words(&format!("serve --config cluster/n{number}/node.toml")));
            let log = File::create(self.log(number)).unwrap();
            self.nodes.push(command.stdin(Stdio::null()).stderr(log).spawn().unwrap());
        }
        for number in 1..=3 {
            // Use the process id as the operation id, so that retries share an id but a restart changes it.
            let node = self.ports.quic(number);
            let id = self.pid(number);
            let put = format!("--node {node} --pin put default probe v --w 3 --op-id {id:032}");
            wait_until("a write reaches all nodes", || self.run_as("cluster", &put).result());
        }
    }

    fn kill(&mut self) {
        for mut node in self.nodes.drain(..) {
            // Ignore errors: the node may have exited already.
            let _ = node.kill();
            let _ = node.wait();
        }
    }

    fn pid(&self, number: u16) -> u32 {
        self.nodes[usize::from(number) - 1].id()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn log(&self, number: u16) -> PathBuf {
        self.path(&format!("n{number}.log"))
    }

    fn ok(&self, line: &str) -> CliResult {
        let result = run_in(self.dir.path(), &words(line));
        assert_eq!(result.exit, 0, "{line}: {}", result.json);
        result
    }

    /// Runs a command with the profile in the directory `client`.
    fn run_as(&self, client: &str, line: &str) -> CliResult {
        let line = format!("--profile {client}/client.toml --timeout 60s {line}");
        run_in(self.dir.path(), &words(&line))
    }

    /// Copies the current client profile and certificates into the new directory `client`.
    fn copy_client_files(&self, client: &str) {
        fs::create_dir(self.path(client)).unwrap();
        copy_dir(&self.path("cluster/client"), &self.path(client).join("client"));
        fs::copy(self.path("cluster/client.toml"), self.path(client).join("client.toml")).unwrap();
    }

    fn reload(&self, number: u16) {
        let reloads =
            || fs::read_to_string(self.log(number)).unwrap().matches("were reloaded").count();
        let before = reloads();
        signal(self.pid(number), "HUP");
        wait_until("the node has reloaded", || reloads() > before);
    }

    fn token(&self) -> String {
        let made = self.ok("tls token --ca cluster/ca --role admin");
        made.json["token"].as_str().unwrap().to_owned()
    }

    /// Returns each node's HTTP status for a request with this token.
    fn http_statuses(&self, token: &str) -> [u16; 3] {
        [1, 2, 3].map(|number| {
            HttpClient::at(self.ports.http(number), token).get("/v1/buckets", &[]).status
        })
    }
}

impl Drop for InitCluster {
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            (1..=3).for_each(|number| print_log_tail(&self.log(number)));
        }
    }
}

/// Sets a flag when dropped, so that the load also stops if an assertion fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Runs one step of `tls rotate` while `client` writes with its certificates from before that step. Each
/// write opens new connections, and must succeed. Returns the keys written.
fn rotate(cluster: &InitCluster, step: &str, client: &str) -> Vec<String> {
    let done = AtomicBool::new(false);
    let written = AtomicUsize::new(0);
    thread::scope(|scope| {
        let load = scope.spawn(|| {
            let mut keys = Vec::new();
            while !done.load(SeqCst) {
                let key = format!("{client}-{}", keys.len());
                let node = keys.len() % 3 + 1;
                let node = cluster.ports.quic(node.try_into().unwrap());
                let put =
                    cluster.run_as(client, &format!("--node {node} --pin put default {key} v"));
                assert_eq!(put.exit, 0, "{key}: {}", put.json);
                keys.push(key);
                written.fetch_add(1, SeqCst);
            }
            keys
        });
        let done = StopOnDrop(&done);
        cluster.ok(&format!("tls rotate {step} {ALL_TLS_DIRS}"));
        for number in 1..=3 {
            cluster.reload(number);
            let enough = written.load(SeqCst) + 4;
            wait_until("each node has taken a write", || {
                written.load(SeqCst) >= enough || load.is_finished()
            });
        }
        drop(done);
        load.join().unwrap()
    })
}

#[test]
#[ignore = "second tier"]
fn ca_and_token_secret_rotate_under_load() {
    let mut cluster = InitCluster::start();
    let old_token = cluster.token();
    let before = cluster.run_as("cluster", "put default cart milk");

    cluster.copy_client_files("old");
    let mut keys = rotate(&cluster, "trust --tokens", "old");
    let new_token = cluster.token();
    cluster.copy_client_files("trusting");
    keys.extend(rotate(&cluster, "sign", "trusting"));
    assert_eq!(cluster.http_statuses(&old_token), [200; 3]);
    assert_eq!(cluster.http_statuses(&new_token), [200; 3]);
    cluster.copy_client_files("signed");
    keys.extend(rotate(&cluster, "retire", "signed"));

    // The client "trusting" trusts the new CA, but its own certificate was issued by the old CA.
    for client in ["old", "trusting"] {
        let rejected = cluster.run_as(client, "get default cart");
        assert_eq!(rejected.code(), "denied", "{client}: {}", rejected.json);
    }
    assert_eq!(cluster.http_statuses(&old_token), [401; 3]);
    assert_eq!(cluster.http_statuses(&new_token), [200; 3]);

    // The data directories and a context from before the rotation still work with the new TLS files.
    cluster.kill();
    cluster.serve();
    let replace = format!("put default cart tea --w 3 --context {}", before.context());
    cluster.run_as("cluster", &replace).result().unwrap();
    assert_eq!(cluster.run_as("cluster", "get default cart").values(), ["tea"]);
    let listed = cluster.run_as("cluster", "keys default").json;
    for key in keys {
        assert!(listed.as_str().unwrap().contains(&format!("\"{key}\"")), "{key}");
    }
}

#[test]
fn ca_rotation_warns_about_missed_node_before_lockout() {
    let cluster = InitCluster::start();
    let step_without_n3 = |step: &str| {
        cluster.ok(&format!("tls rotate {step} {ALL_TLS_DIRS}"));
        cluster.reload(1);
        cluster.reload(2);
    };
    let status = || {
        let line = words("--profile cluster/client.toml cluster status");
        let output = quorate_in(cluster.dir.path()).args(line).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    let check = format!("--node {} --pin cluster check --down n3", cluster.ports.quic(1));
    step_without_n3("trust");
    wait_until("the status names n3", || status().contains("authorities: n3 | n1, n2."));
    step_without_n3("sign");
    wait_until("n3 may not stop", || {
        let rejected = cluster.run_as("cluster", &check);
        rejected.exit == 6
            && rejected.json.to_string().contains("n3 would be unable to reconnect to n1, n2")
    });
    cluster.reload(3);
    wait_until("n3 may stop", || cluster.run_as("cluster", &check).result());
    wait_until("the warning is gone", || !status().contains("authorities"));
}

#[test]
fn ca_rotation_steps_are_ordered_and_repeatable() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| run_in(dir.path(), &words(line));
    let read = |file: &str| fs::read_to_string(dir.path().join("cluster").join(file)).unwrap();
    assert_eq!(run("init 10.0.0.1 10.0.0.2 10.0.0.3").exit, 0);
    let secret = read("n1/tls/cluster.key");
    let some = "--ca cluster/ca cluster/n1/tls";
    for _ in 0..2 {
        let old = read("ca/ca.pem");
        let old_keys = ["n3/tls/node.key", "client/client.key"].map(|file| (file, read(file)));
        for (step, holders, missing) in [
            ("sign", ALL_TLS_DIRS, Some("trust")),
            ("trust", some, None),
            ("retire", ALL_TLS_DIRS, Some("sign")),
            ("sign", ALL_TLS_DIRS, Some("trust")),
            ("trust", ALL_TLS_DIRS, None),
            ("sign", some, None),
            ("trust", ALL_TLS_DIRS, Some("retire")),
            ("retire", ALL_TLS_DIRS, Some("sign")),
            ("sign", ALL_TLS_DIRS, None),
            ("retire", some, None),
            ("retire", ALL_TLS_DIRS, None),
        ] {
            let CliResult { exit, json } = run(&format!("tls rotate {step} {holders}"));
            assert_eq!(exit, missing.map_or(0, |_| 2), "{step}: {json}");
            let advice = missing.map(|step| format!("rotate {step}` first"));
            assert!(advice.is_none_or(|advice| json.to_string().contains(&advice)), "{json}");
        }
        let new = read("n3/tls/ca.pem");
        assert!(new != old && new == read("ca/ca.pem") && new.matches("BEGIN").count() == 1);
        assert!(old_keys.iter().all(|(file, old)| read(file) != *old));
    }
    assert_eq!(read("n1/tls/cluster.key"), secret, "tokens stay valid");

    // If a node was omitted from the rotation, the error names the command that renews its certificate.
    for step in ["trust", "sign", "retire"] {
        assert_eq!(run(&format!("tls rotate {step} {some}")).exit, 0);
    }
    let retire = "tls rotate retire --ca cluster/ca cluster/n2/tls";
    let remedy = "tls renew --ca cluster/ca cluster/n2/tls";
    assert!(run(retire).json.to_string().contains(remedy));
    assert_eq!((run(remedy).exit, run(retire).exit), (0, 0));
}

#[test]
fn init_writes_shards_and_passes_them_on_to_added_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| run_in(dir.path(), &words(line));
    let config = |node| read_config(&dir.path().join(format!("cluster/{node}/node.toml"))).unwrap();
    let init = words("init a b:7500 b:7508,name=c --shards 8");
    let printed = quorate_in(dir.path()).args(init).output().unwrap().stdout;
    let printed = String::from_utf8(printed).unwrap();
    for advice in ["a:7400  UDP ports 7400 to 7407", "7508 to 7515", "at least 4 GiB"] {
        assert!(printed.contains(advice), "{printed}");
    }
    assert_eq!((config("c").shards, config("c").cluster.partitions), (8, 2048));

    assert!(run("init --add a:7407,name=d").json.to_string().contains("at least 8 apart"));
    assert_eq!((run("init --add d").exit, run("init --add e --shards 16").exit), (0, 0));
    assert_eq!((config("d").shards, config("e").shards), (8, 16));
}

#[test]
fn init_writes_sites_zones_and_aliases_without_overwriting() {
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| run_in(dir.path(), &words(line));
    let read = |file: &str| fs::read_to_string(dir.path().join("cluster").join(file)).unwrap();
    for bad in [
        "a a",
        "a.eu a.us",
        "10.0.0.1:70 10.0.0.1:71,http=1070",
        "a,site=eu b",
        "a b,zone=",
        "a --partitions 100",
        "a --alias http://db",
        "a b --shards 3",
        "a b --shards 4 --partitions 16",
        "a:7400 a:7403,name=b --shards 4",
        "a:65530,http=80 b --shards 8",
    ] {
        assert_eq!(run(&format!("init {bad}")).code(), "invalid_argument", "{bad}");
        assert!(!dir.path().join("cluster").exists(), "{bad}");
    }

    let init =
        "init a.example,site=eu,zone=x 10.0.0.2,site=us --alias db.example --data-dir /srv/db";
    assert_eq!(run(init).json["nodes"][1]["dir"], "cluster/n2");
    let config = read_config(&dir.path().join("cluster/a/node.toml")).unwrap();
    let own = config.own_ring_member().unwrap();
    assert_eq!([own.address, own.site, own.zone], ["a.example:7400", "eu", "x"]);
    assert_eq!(config.http_allowed_hosts, ["a.example", "db.example"]);
    assert_eq!(config.data_dir.to_str(), Some("/srv/db"));
    assert!(read("client.toml").starts_with("nodes = [\"a.example:7400\"]\n"));
    assert!(read("client-us.toml").starts_with("nodes = [\"10.0.0.2:7400\"]\n"));

    let key = read("ca/ca.key");
    for again in [init, "init b --out cluster/ca", "init b --out cluster/client.toml"] {
        let rejected = run(again);
        assert_eq!(rejected.exit, 2);
        assert!(rejected.json.to_string().contains("Nothing was written"), "{}", rejected.json);
    }
    assert_eq!(read("ca/ca.key"), key);
}
