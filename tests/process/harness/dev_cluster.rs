//! A cluster of real processes that is started, used and stopped through the command line.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::{LazyLock, mpsc},
    thread,
    time::Duration,
};

use quorate_client::{Client, Profile};
use serde_json::Value;
use tempfile::TempDir;

use crate::{
    binaries::quorate_bench,
    command::{CliResult, isolated_command, parse_output, quorate_in, signal, words},
    http::HttpClient,
    orphan_cleanup::Watchdog,
    ports::Ports,
    wait::{WAIT_MAX, wait_until, wait_until_async},
};

/// A cluster of `quorate dev` in a temporary directory. Its nodes are numbered from 1.
///
/// Dropping it stops the nodes, unless they are [shared](Self::shared). If the test has failed, the ends of
/// their logs are printed.
#[derive(Debug)]
pub struct DevCluster {
    /// The working directory of all commands. The cluster is in its subdirectory `quorate-dev`.
    pub dir: TempDir,
    /// The ports of the nodes.
    pub ports: Ports,
    /// Removes the cluster if the test process ends without dropping it. This is `None` if the test
    /// uses the shared cluster.
    watchdog: Option<Watchdog>,
}

/// Starting, stopping and inspecting nodes.
impl DevCluster {
    /// Returns the cluster of three nodes that all tests without faults share, with a new working directory.
    ///
    /// Other tests use it concurrently, so create buckets with unique names, and do not modify the bucket
    /// `default`, the nodes or the ring.
    pub fn shared() -> Self {
        // A static is never dropped, so the watchdog removes this cluster.
        static CLUSTER: LazyLock<DevCluster> = LazyLock::new(|| {
            let cluster = DevCluster::start();
            cluster.wait_until_settled();
            cluster
        });
        let dir = tempfile::tempdir_in(&CLUSTER.dir).unwrap();
        symlink(CLUSTER.path(""), dir.path().join("quorate-dev")).unwrap();
        Self { dir, ports: CLUSTER.ports.clone(), watchdog: None }
    }

    /// Returns the [shared](Self::shared) cluster, with a new bucket that has the default settings.
    pub fn shared_with_bucket(bucket: &str) -> Self {
        let dev = Self::shared();
        dev.ok(&["bucket", "create", bucket]);
        dev
    }

    /// Starts three nodes, and waits until they are ready.
    pub fn start() -> Self {
        Self::with_nodes(3)
    }

    /// Starts `nodes` nodes, and waits until they are ready.
    pub fn with_nodes(nodes: u16) -> Self {
        Self::with_options(nodes, &[])
    }

    /// Starts `nodes` nodes with `engine` (`fjall` or `rocksdb`), and waits until they are ready.
    pub fn with_engine(nodes: u16, engine: &str) -> Self {
        Self::with_options(nodes, &["--engine", engine])
    }

    /// Starts three nodes with up to four `shards` each, and waits until they have settled.
    pub fn with_shards(shards: u8) -> Self {
        // `quorate dev --shards` needs more ports than a test has, so this reuses only the files.
        let mut dev = Self::start();
        dev.ok(&["dev", "stop"]);
        let spaced = dev.ports.with_room_for_shards();
        for file in ["client.toml", "node1/node.toml", "node2/node.toml", "node3/node.toml"] {
            let mut text = fs::read_to_string(dev.path(file)).unwrap();
            for number in [3, 2] {
                text = text.replace(&dev.address(number), &spaced.quic(number).to_string());
            }
            fs::write(dev.path(file), text).unwrap();
        }
        dev.ports = spaced;
        for number in 1..=3 {
            fs::remove_dir_all(dev.path(&format!("node{number}/data"))).unwrap();
            fs::remove_file(dev.path(&format!("node{number}/node.joined"))).unwrap();
            dev.set_shards(number, shards);
        }
        let mut up = dev.dev_command(&["--detach"]);
        let output = up.stdin(dev.watchdog.as_ref().unwrap().keep_alive_stdin()).output().unwrap();
        assert!(output.status.success(), "the cluster starts: {output:?}");
        dev.wait_until_settled();
        dev
    }

    /// Starts `nodes` nodes with further options of `quorate dev`, and waits until they are ready.
    pub fn with_options(nodes: u16, options: &[&str]) -> Self {
        let dev = Self::unstarted();
        let mut up = dev.dev_command(&["--detach", "--nodes", &nodes.to_string()]);
        up.args(options).stdin(dev.watchdog.as_ref().unwrap().keep_alive_stdin());
        let output = up.output().unwrap();
        assert!(output.status.success(), "the cluster starts: {output:?}");
        // On a busy machine, a node may report ready before it has made contact with its peers.
        for number in 1..=nodes {
            wait_until("the nodes have formed a cluster", || {
                let status = HttpClient::new(&dev, number).get("/v1/status", &[]).json();
                let mut rows = status["nodes"].as_array().into_iter().flatten();
                let is_formed = status["cluster"]["epoch"].as_u64() >= Some(2)
                    && rows.all(|row| row["state"] == "up");
                is_formed.then_some(()).ok_or(status)
            });
        }
        dev
    }

    /// Reserves a directory and ports, but starts nothing.
    pub fn unstarted() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { watchdog: Some(Watchdog::start(dir.path())), dir, ports: Ports::reserve() }
    }

    /// Returns the command `quorate dev` with this cluster's ports and these further arguments.
    pub fn dev_command(&self, args: &[&str]) -> Command {
        let quic = self.ports.quic(1).port();
        let http = self.ports.http(1).port();
        let mut command =
            self.text_command(&words(&format!("dev --base-port {quic} --base-http {http}")));
        command.args(args);
        command
    }

    /// Starts the nodes in the background, whether or not they have run before.
    pub fn start_nodes(&self) -> CliResult {
        parse_output(&self.dev_command(&["--detach", "--output", "json"]).output().unwrap())
    }

    /// Applies `start`, `stop`, `kill`, `pause` or `resume` to a node.
    pub fn node(&self, action: &str, number: u16) {
        self.ok(&["dev", "node", action, &number.to_string()]);
    }

    /// Changes or removes a text setting at the top level of a node's `node.toml`.
    pub fn set_config(&self, number: u16, key: &str, value: Option<&str>) {
        self.set_config_to_toml(number, key, value.map(|text| format!("{text:?}")));
    }

    /// Changes the setting `shards` of a node, and gives it the memory for them.
    pub fn set_shards(&self, number: u16, shards: u8) {
        self.set_config(number, "memory", Some(&format!("{}MiB", 512 * u32::from(shards))));
        self.set_config_to_toml(number, "shards", Some(shards.to_string()));
    }

    fn set_config_to_toml(&self, number: u16, key: &str, value: Option<String>) {
        let path = self.path(&format!("node{number}/node.toml"));
        let old = fs::read_to_string(&path).unwrap();
        let start = format!("{key} = ");
        let mut new = value.map_or_else(String::new, |value| format!("{start}{value}\n"));
        new.extend(old.split_inclusive('\n').filter(|line| !line.starts_with(&start)));
        fs::write(path, new).unwrap();
    }

    /// Returns the storage engine that `cluster status` shows for a node.
    pub fn engine(&self, number: u16) -> String {
        wait_until("the node reports its engine", || {
            let status = self.run(&["cluster", "status"]).json;
            let engine = status["nodes"][usize::from(number) - 1]["engine"].as_str()?;
            (!engine.is_empty()).then(|| engine.to_owned())
        })
    }

    /// Returns the QUIC address of a node, for `--node`.
    pub fn address(&self, number: u16) -> String {
        self.ports.quic(number).to_string()
    }

    /// Returns the path of one of the cluster's files, such as `node1/node.toml`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("quorate-dev").join(name)
    }

    /// Returns the log of a node.
    pub fn log(&self, number: u16) -> String {
        fs::read_to_string(self.path(&format!("node{number}/node.log"))).unwrap()
    }

    /// Returns the admin token for HTTP and Redis clients.
    pub fn token(&self) -> String {
        let token = fs::read_to_string(self.path("http.token")).unwrap();
        token.trim().to_owned()
    }

    /// Returns the process id of a node, or `None` if the node does not run.
    pub fn pid(&self, number: u16) -> Option<u32> {
        let pid = fs::read_to_string(self.path(&format!("node{number}/node.pid"))).ok()?;
        let pid = pid.trim().parse().ok()?;
        // A zombie still has a directory in /proc, but no command line.
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        (!line.is_empty()).then_some(pid)
    }

    /// Returns whether the process of a node runs.
    pub fn is_running(&self, number: u16) -> bool {
        self.pid(number).is_some()
    }

    /// Returns the resident memory of a node, in bytes.
    pub fn memory(&self, number: u16) -> usize {
        self.proc_status_bytes(number, "VmRSS:")
    }

    /// Returns a node's peak resident memory since it started, in bytes.
    pub fn peak_memory(&self, number: u16) -> usize {
        self.proc_status_bytes(number, "VmHWM:")
    }

    fn proc_status_bytes(&self, number: u16, label: &str) -> usize {
        let status = self.proc_file(number, "status");
        let line = status.lines().find_map(|line| line.strip_prefix(label));
        let kib = line.unwrap().trim().strip_suffix(" kB").unwrap();
        kib.parse::<usize>().unwrap() << 10
    }

    fn proc_file(&self, number: u16, name: &str) -> String {
        let pid = self.pid(number).expect("the node runs");
        fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap()
    }
}

/// Runs a command that must succeed. Its default timeout is [`WAIT_MAX`], so that the result does not
/// depend on the speed of the machine.
#[track_caller]
pub(crate) fn successful_output(mut command: Command) -> Output {
    command.env("QUORATE_TIMEOUT", format!("{}s", WAIT_MAX.as_secs()));
    let output = command.output().unwrap();
    assert!(output.status.success(), "{:?}: {output:?}", command.get_args().collect::<Vec<_>>());
    output
}

/// Running `quorate` commands.
impl DevCluster {
    /// Returns a command with text output, as a person would type it.
    pub fn text_command(&self, args: &[&str]) -> Command {
        assert!(
            self.watchdog.is_some() || !args.contains(&"dev"),
            "a test with faults needs its own cluster"
        );
        let mut command = quorate_in(self.dir.path());
        command.args(args);
        command
    }

    /// Returns a command with JSON output.
    pub fn command(&self, args: &[&str]) -> Command {
        self.text_command(&[&["--output", "json"], args].concat())
    }

    /// Runs a command with JSON output, and returns its raw output.
    pub fn output(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Runs a command with JSON output and `input` on its stdin, and returns its raw output.
    pub fn run_with_stdin(&self, args: &[&str], input: &[u8]) -> Output {
        let mut command = self.command(args);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input).unwrap();
        child.wait_with_output().unwrap()
    }

    /// Runs a command, and parses its JSON output.
    pub fn run(&self, args: &[&str]) -> CliResult {
        parse_output(&self.output(args))
    }

    /// Runs a command that sends all its requests to node `number`, and parses its JSON response.
    pub fn run_on(&self, number: u16, args: &[&str]) -> CliResult {
        self.run(&[&["--pin", "--node", &self.address(number)], args].concat())
    }

    /// Runs a command that must succeed, and parses its JSON output.
    #[track_caller]
    pub fn ok(&self, args: &[&str]) -> CliResult {
        parse_output(&successful_output(self.command(args)))
    }

    /// Runs a command that must fail with this exit code and error code, and with a message. A command that
    /// keeps running instead, as `serve` would, is stopped after twice [`WAIT_MAX`].
    #[track_caller]
    pub fn fails(&self, exit: i32, code: &str, args: &[&str]) -> CliResult {
        let mut command = self.command(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let child = command.spawn().unwrap();
        let (pid, (ended, has_ended)) = (child.id(), mpsc::channel::<()>());
        thread::spawn(move || {
            if has_ended.recv_timeout(2 * WAIT_MAX) == Err(mpsc::RecvTimeoutError::Timeout) {
                signal(pid, "KILL");
            }
        });
        let result = parse_output(&child.wait_with_output().unwrap());
        drop(ended);
        let json = &result.json;
        assert_eq!((result.exit, result.code()), (exit, code), "{args:?}: {json}");
        let message = json["error"]["message"].as_str();
        assert!(message.is_some_and(|text| text.len() > 10), "{json}");
        result
    }

    /// Repeats a command until it succeeds, and returns its response.
    #[track_caller]
    pub fn retry(&self, args: &[&str]) -> Value {
        wait_until(&format!("{args:?} succeeds"), || self.run(args).result())
    }

    /// Waits until n1 reports a condition of this kind. Returns the arguments of the command that it advises.
    #[must_use]
    pub fn status_advice(&self, kind: &str) -> String {
        wait_until(&format!("the status reports {kind}"), || {
            let status = self.run_on(1, &["cluster", "status"]).json;
            let conditions = status["health"]["conditions"].as_array()?;
            let found = conditions.iter().find(|found| found["kind"] == kind)?;
            Some(found["command"].as_str()?.strip_prefix("quorate ")?.to_owned())
        })
    }

    /// Plans the staged ring change, and returns the result of committing that plan.
    #[track_caller]
    pub fn commit_ring(&self) -> CliResult {
        let plan = self.ok(&["ring", "plan"]).json;
        self.run(&["ring", "commit", plan["digest"].as_str().unwrap()])
    }

    /// Stages one ring change, commits it, and waits until the ring is stable.
    #[track_caller]
    pub fn change_ring(&self, change: &[&str]) {
        // The node that responds may not have heard yet of a member that has just started or stopped.
        self.retry(&[&["ring", "stage"], change].concat());
        self.commit_ring().result().unwrap();
        self.ok(&["ring", "wait", "--timeout", "4m"]);
    }

    /// Waits until the members know each other's data directories, and all replicas agree.
    pub fn wait_until_settled(&self) {
        // Wait for epoch 2: the first ring change of a new cluster records the ids of the members' data
        // directories.
        wait_until("the ring names the data directories", || {
            self.run(&["ring", "show"]).json["epoch"].as_u64() >= Some(2)
        });
        self.ok(&["cluster", "wait-converged", "--timeout", "2m"]);
    }

    /// Sleeps until a copy of a data directory is old enough for the cluster to recognise it as stale.
    ///
    /// A node that writes increments its directory's incarnation number within two seconds, and announces it
    /// within two more. The guarantee under test depends on that age, so this sleeps instead of polling.
    pub fn sleep_until_copy_is_stale(&self) {
        thread::sleep(Duration::from_secs(5));
    }

    /// Sleeps until all earlier writes are old enough for `restore --replace` to replace them.
    ///
    /// A restore keeps values written after it started, and a delayed response makes its estimate of that
    /// start time too early.
    pub fn sleep_past_restore_margin(&self) {
        thread::sleep(Duration::from_secs(1));
    }
}

/// Clients of the library, and the load generator.
impl DevCluster {
    /// Returns the admin profile that `quorate dev` has written.
    pub fn profile(&self) -> Profile {
        Profile::load(self.path("client.toml")).unwrap()
    }

    /// Connects a client.
    pub async fn client(&self) -> Client {
        let connect = async || Client::connect(&self.profile()).await;
        wait_until_async("the client has connected", connect).await
    }

    /// Connects a client that sends all requests to one node.
    pub async fn pinned_client(&self, number: u16) -> Client {
        let builder = || Client::builder(&self.profile()).pin(self.address(number));
        wait_until_async("the client has connected", async || builder().connect().await).await
    }

    /// Returns a command that runs any program, such as an example, in the working directory.
    pub fn program(&self, path: &Path) -> Command {
        isolated_command(path, self.dir.path())
    }

    /// Runs `quorate-bench`.
    pub fn bench(&self, args: &[&str]) -> Output {
        self.program(quorate_bench()).args(args).output().unwrap()
    }

    /// Runs `quorate-bench` with the space-separated arguments in `line`, followed by `more`. Returns its
    /// JSON report and its stderr. Panics if the run fails.
    pub fn bench_report(&self, line: &str, more: &[&str]) -> (Value, String) {
        let output = self.bench(&[&words(line)[..], more, &["--json", "-"]].concat());
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(0), "{text}");
        (serde_json::from_slice(&output.stdout).unwrap(), text)
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        if thread::panicking() {
            let logs = (1..).map(|number| self.path(&format!("node{number}/node.log")));
            logs.take_while(|log| log.exists()).for_each(|log| print_log_tail(&log));
        }
        if self.watchdog.is_some() && self.path("client.toml").exists() {
            let stopped = self.output(&["dev", "stop"]);
            assert!(
                stopped.status.success() || thread::panicking(),
                "the cluster stops: {stopped:?}"
            );
        }
    }
}

/// Prints the last lines of a node's log.
pub fn print_log_tail(log: &Path) {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    let tail = lines[lines.len().saturating_sub(15)..].join("\n");
    eprintln!("--- {}\n{tail}", log.display());
}
