//! A cluster of real processes in a temporary directory, which stops when the test ends.
//!
//! Everything goes through the binary that users run, with `quorate dev`.

use std::{
    net::{TcpListener, UdpSocket},
    process::{Command, Output},
    sync::{
        atomic::{AtomicU32, Ordering},
    },
};

use quorate_client::{Client, Options, Profile};
use tempfile::TempDir;

/// A running cluster.
pub(crate) struct Dev {
    dir: TempDir,
    nodes: u16,
    base_port: u16,
    /// False if the cluster did not start, so that there is nothing to stop.
    is_up: bool,
}

impl Dev {
    /// Starts three nodes.
    pub(crate) fn start() -> Self {
        Self::of(3)
    }

    pub(crate) fn of(nodes: u16) -> Self {
        // Another test may take the same ports between the check and their use. Then try again.
        for _ in 0..10 {
            let dir = tempfile::tempdir().expect("a directory for the test");
            let base_port = free_ports(nodes);
            let base_http = base_port + 100;
            let mut dev = Self {
                dir,
                nodes,
                base_port,
                is_up: false,
            };
            let (port, http, count) = (base_port.to_string(), base_http.to_string(), nodes);
            let count = count.to_string();
            let args = [
                "dev",
                "--detach",
                "--base-port",
                &port,
                "--base-http",
                &http,
            ];
            let more = ["--nodes", &count, "--dir", dev.path()];
            let output = dev.run(&[&args[..], &more].concat());
            if output.status.success() {
                dev.is_up = true;
                return dev;
            }
            eprintln!("{}", String::from_utf8_lossy(&output.stderr));
        }
        panic!("no cluster could be started");
    }

    pub(crate) fn path(&self) -> &str {
        self.dir.path().to_str().expect("temporary paths are UTF-8")
    }

    /// The address of node `number`.
    pub(crate) fn address(&self, number: u16) -> String {
        format!("127.0.0.1:{}", self.base_port + number - 1)
    }

    /// The address of node `number` for Redis clients.
    pub(crate) fn redis(&self, number: u16) -> String {
        format!("127.0.0.1:{}", self.base_port - 1_000 + number - 1)
    }

    pub(crate) fn profile(&self) -> Profile {
        Profile::load(&self.dir.path().join("client.toml")).expect("dev writes a profile")
    }

    /// Runs `start`, `stop`, `kill`, `pause` or `resume` on node `number`.
    pub(crate) fn node(&self, action: &str, number: u16) {
        let number = number.to_string();
        let output = self.run(&["dev", "node", action, &number, "--dir", self.path()]);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{action} n{number}: {text}");
    }

    /// The memory that node `number` uses, in bytes.
    pub(crate) fn memory(&self, number: u16) -> usize {
        let file = format!("{}/node{number}/node.pid", self.path());
        let pid = std::fs::read_to_string(file).expect("a running node has this file");
        let status = std::fs::read_to_string(format!("/proc/{}/status", pid.trim()));
        let status = status.expect("the node runs");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
        let kib: usize = kib.expect("Linux says so").parse().expect("a number");
        kib << 10
    }

    pub(crate) async fn client(&self) -> Client {
        Client::connect(&self.profile()).await.expect("connects")
    }

    /// A client that sends requests to node `number` only.
    pub(crate) async fn pinned(&self, number: u16) -> Client {
        let options = Options {
            pin: Some(self.address(number)),
            ..Options::default()
        };
        let client = Client::connect_with(&self.profile(), &options).await;
        client.expect("connects")
    }

    /// The command line with this cluster's profile.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(quorate_harness::quorate());
        command
            .env("QUORATE_PROFILE", self.dir.path().join("client.toml"))
            .current_dir(self.dir.path());
        command
    }

    fn run(&self, args: &[&str]) -> Output {
        let output = self.command().args(args).output();
        output.expect("the quorate binary runs")
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        if !self.is_up {
            return;
        }
        let stopped = self.run(&["dev", "stop", "--dir", self.path()]);
        if std::thread::panicking() {
            for number in 1..=self.nodes {
                let log = self.dir.path().join(format!("node{number}/node.log"));
                let text = std::fs::read_to_string(log).unwrap_or_default();
                let last: Vec<_> = text.lines().rev().take(15).collect();
                eprintln!("--- last of n{number}, newest first\n{}", last.join("\n"));
            }
        } else {
            assert!(stopped.status.success(), "the cluster stops");
        }
    }
}

/// The first of `count` free ports in a row. The ports for HTTP and for Redis clients are free too. All
/// are below the range for outgoing connections: one of these could take the port of a killed node.
fn free_ports(count: u16) -> u16 {
    static TRIES: AtomicU32 = AtomicU32::new(0);
    loop {
        let tries = TRIES.fetch_add(1, Ordering::Relaxed);
        let offset = (std::process::id() % 1_000 * 7_919 + tries * 1_613) % 20_000;
        let base = 11_000 + u16::try_from(offset).expect("it is small");
        let quic = |port: u16| UdpSocket::bind(("127.0.0.1", port)).is_ok();
        let tcp = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
        if (base..base + count).all(|port| quic(port) && tcp(port + 100) && tcp(port - 1_000)) {
            return base;
        }
    }
}
