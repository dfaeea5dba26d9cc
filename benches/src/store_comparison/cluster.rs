//! Starts three servers of a store on loopback, and stops them again.
//!
//! A cluster is ready when all three servers take part in writes. Throughput is never measured with a
//! server missing, because that would spare the store a third of its work.

use std::{
    fs::{self, File},
    net::{Ipv4Addr, TcpListener},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use bytes::Bytes;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use quorate_wire::{ErrorBody, ErrorCode};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout_at};

use super::compared_stores::Contender;
#[cfg(feature = "etcd")]
use crate::driver::etcd::Etcd;
use crate::{
    driver::{Driver as _, Servers, TargetStore, redis::Redis},
    errors::internal_error,
    options::{PeersOptions, StoreProduct},
    runner::no_etcd_driver,
    system_stats,
    terminal::print_note,
};

const SERVERS: u16 = 3;
const READY_TIMEOUT: Duration = Duration::from_mins(1);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of lines of a server's log that an error shows.
const LOG_LINES: usize = 5;
/// Raises the default of 2 GiB, which leaves little room for the revisions of a million records.
const ETCD_QUOTA: &str = "--quota-backend-bytes=8589934592";
/// Makes Valkey fsync its log before each response, take no snapshots, detect `WAITAOF` timeouts within 5 ms,
/// and start syncing a new replica immediately.
const VALKEY_SETTINGS: [&str; 10] = [
    "--appendonly",
    "yes",
    "--appendfsync",
    "always",
    "--save",
    "",
    "--hz",
    "200",
    "--repl-diskless-sync-delay",
    "0",
];

/// Returns a store's version and settings, or an error if the store cannot be measured here.
pub(super) fn describe(product: StoreProduct, options: &PeersOptions) -> Result<String, ErrorBody> {
    let name = product.name();
    let (source, settings) = match product {
        StoreProduct::Quorate => (
            "it with `cargo install --locked --path node`",
            format!(
                "3 nodes of `quorate dev` with the {} engine; N = 3, R = W = 2",
                options.engine.as_deref().unwrap_or("default")
            ),
        ),
        StoreProduct::Etcd => (
            "the package etcd-server from Debian, or etcd from conda-forge",
            format!("3 members with `{ETCD_QUOTA}`; linearizable reads")
                + if options.failover { "" } else { ". Ratios are to the faster of its two rows" },
        ),
        StoreProduct::Valkey => (
            "the package valkey-server from Debian or conda-forge",
            format!(
                "a primary and 2 replicas with `{}`; `WAITAOF 1 1` after each `SET`",
                shlex::try_join(VALKEY_SETTINGS).map_err(internal_error)?
            ),
        ),
    };
    let printed = run_command(program(product).arg("--version")).map_err(|error| {
        let without = name.to_lowercase();
        let message =
            format!("{error}. Install {source}, and put it in PATH; or use `--without {without}`");
        ErrorBody::new(ErrorCode::InvalidArgument, message)
    })?;
    if product == StoreProduct::Etcd && !cfg!(feature = "etcd") {
        return Err(no_etcd_driver());
    }
    let mut words = printed.split([' ', '\n', '=']);
    let version = words.find(|word| word.starts_with(|first: char| first.is_ascii_digit()));
    Ok(format!("{name} {}: {settings}.", version.unwrap_or("of an unknown version")))
}

/// The role of the server that a fault affects. Only etcd has a leader and followers.
#[derive(Clone, Copy, Debug)]
pub(super) enum Victim {
    Any,
    Leader,
    Follower,
}

/// The running servers of a contender. Dropping the cluster stops them, and deletes their data.
#[derive(Debug)]
pub(super) struct LocalCluster {
    contender: Contender,
    target: TargetStore,
    base_port: u16,
    /// The process id and the log file of each server.
    servers: Vec<(u32, PathBuf)>,
    /// The servers that are children of this process. Those of `quorate dev` are not.
    children: Vec<Child>,
    /// The server that a fault has paused.
    paused: Option<Pid>,
    dir: TempDir,
}

impl LocalCluster {
    /// Starts the servers on empty directories, and waits until they are ready.
    pub(super) async fn start(
        contender: Contender,
        options: &PeersOptions,
        bucket: &str,
    ) -> Result<Self, ErrorBody> {
        check_ports(options.base_port)?;
        let dir = tempfile::Builder::new().prefix("quorate-peers-").tempdir_in(&options.dir);
        let mut cluster = Self {
            contender,
            target: TargetStore::Quorate,
            base_port: options.base_port,
            servers: Vec::new(),
            children: Vec::new(),
            paused: None,
            dir: dir.map_err(internal_error)?,
        };
        cluster.target = match contender {
            Contender::Siblings | Contender::Strong => {
                let mode = if contender == Contender::Strong { "strong" } else { "siblings" };
                cluster.start_quorate(options, bucket, mode)?;
                TargetStore::Quorate
            }
            Contender::Http => {
                let token = cluster.start_quorate(options, bucket, "siblings")?;
                TargetStore::Http(cluster.servers(PortGroup::Http, Some(token)))
            }
            Contender::RedisPort => {
                let token = cluster.start_quorate(options, "redis", "strong")?;
                TargetStore::Redis {
                    servers: cluster.servers(PortGroup::Redis, Some(token)),
                    waitaof: None,
                }
            }
            Contender::Etcd | Contender::EtcdLeader => cluster.start_etcd().await?,
            Contender::Valkey => cluster.start_valkey().await?,
        };
        Ok(cluster)
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(super) fn target(&self) -> &TargetStore {
        &self.target
    }

    /// Waits, for at most five minutes, until each server uses less than a tenth of a core.
    pub(super) async fn wait_until_idle(&self) {
        let pids: Vec<u32> = self.servers.iter().map(|(pid, _)| *pid).collect();
        let mut processes = system_stats::Processes::from_pids(&pids);
        let interval = Duration::from_secs(3);
        for _ in 0..100 {
            sleep(interval).await;
            if processes.usage().iter().all(|used| used.cpu < interval / 10) {
                return;
            }
        }
    }

    /// Fails if a server has exited. The error includes the end of that server's log.
    pub(super) fn check_alive(&self) -> Result<(), ErrorBody> {
        let Some((_, log)) = self.servers.iter().find(|(pid, _)| !system_stats::is_running(*pid))
        else {
            return Ok(());
        };
        let log = fs::read_to_string(log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
        let name = self.contender.product().name();
        Err(internal_error(format!(
            "one of the {name} servers has exited. Its log ends with:\n{tail}"
        )))
    }

    /// Kills or pauses a server, which [`check_alive`](Self::check_alive) then ignores. Successive rounds
    /// choose different servers where the role allows it.
    pub(super) async fn fail_server(
        &mut self,
        victim: Victim,
        round: usize,
        signal: Signal,
    ) -> Result<(), ErrorBody> {
        // Look up the leader again, because there may have been an election since the start.
        let index = match victim {
            Victim::Any => round,
            Victim::Leader => self.etcd_leader().await?,
            Victim::Follower => self.etcd_leader().await? + 1 + round % 2,
        };
        self.check_alive()?;
        let (pid, _) = self.servers.remove(index % self.servers.len());
        let pid = Pid::from_raw(pid.try_into().map_err(internal_error)?);
        kill(pid, signal).map_err(internal_error)?;
        self.paused = (signal == Signal::SIGSTOP).then_some(pid);
        print_note(&format!("sent {signal} to process {pid}"));
        Ok(())
    }

    /// Starts the nodes, and creates a bucket. Returns a bearer token.
    fn start_quorate(
        &mut self,
        options: &PeersOptions,
        bucket: &str,
        mode: &str,
    ) -> Result<String, ErrorBody> {
        let mut dev = self.dev_command();
        for (flag, group) in [
            ("--base-port", PortGroup::Native),
            ("--base-http", PortGroup::Http),
            ("--base-redis", PortGroup::Redis),
        ] {
            dev.args([flag, &self.port(group, 0).to_string()]);
        }
        if let Some(engine) = &options.engine {
            dev.args(["--engine", engine]);
        }
        run_command(dev.arg("--detach"))?;
        for number in 1..=SERVERS {
            let home = self.dir().join(format!("node{number}"));
            let pid = read_trimmed(&home.join("node.pid"))?.parse().map_err(internal_error)?;
            self.servers.push((pid, home.join("node.log")));
        }
        let mut create = program(StoreProduct::Quorate);
        create.arg("--profile").arg(self.dir().join("client.toml"));
        run_command(create.args(["bucket", "create", bucket, "--mode", mode]))?;
        read_trimmed(&self.dir().join("http.token"))
    }

    async fn start_etcd(&mut self) -> Result<TargetStore, ErrorBody> {
        let url =
            |cluster: &Self, group, index| format!("http://{}", cluster.address(group, index));
        let members =
            (0..SERVERS).map(|index| format!("e{index}={}", url(self, PortGroup::Http, index)));
        let members = members.collect::<Vec<_>>().join(",");
        for index in 0..SERVERS {
            let [clients, peers] =
                [PortGroup::Native, PortGroup::Http].map(|group| url(self, group, index));
            let mut etcd = program(StoreProduct::Etcd);
            etcd.args(["--name", &format!("e{index}"), "--initial-cluster", &members])
                .args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients])
                .args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
            self.spawn(etcd.args([ETCD_QUOTA, "--data-dir"]), index)?;
        }
        let mut servers = self.servers(PortGroup::Native, None);
        let leader = self.etcd_leader().await?;
        if self.contender == Contender::EtcdLeader {
            servers.addresses = vec![servers.addresses.remove(leader)];
        }
        Ok(TargetStore::Etcd(servers))
    }

    /// Waits until all members respond, and returns the index of the leader.
    async fn etcd_leader(&self) -> Result<usize, ErrorBody> {
        #[cfg(feature = "etcd")]
        let find_leader = async || {
            let servers = self.servers(PortGroup::Native, None);
            Etcd::connect(&servers.addresses, 1).await?.leader().await
        };
        #[cfg(not(feature = "etcd"))]
        let find_leader = async || Err(no_etcd_driver());
        self.wait_until_ready(find_leader).await
    }

    async fn start_valkey(&mut self) -> Result<TargetStore, ErrorBody> {
        let primary = self.port(PortGroup::Redis, 0).to_string();
        for index in 0..SERVERS {
            let port = self.port(PortGroup::Redis, index).to_string();
            let mut valkey = program(StoreProduct::Valkey);
            valkey.args(["--bind", "127.0.0.1", "--port", &port]).args(VALKEY_SETTINGS);
            if index > 0 {
                valkey.args(["--replicaof", "127.0.0.1", &primary]);
            }
            self.spawn(valkey.arg("--dir"), index)?;
        }
        // Clients use only the primary: a replica takes no writes, and its reads may be stale.
        let mut servers = self.servers(PortGroup::Redis, None);
        servers.addresses.truncate(1);
        self.wait_until_ready(async || {
            let all_replicas = Redis::connect(&servers, Some(2)).await?;
            all_replicas.write("probe", Bytes::new(), None).await
        })
        .await?;
        Ok(TargetStore::Redis { servers, waitaof: Some(1) })
    }

    /// Starts a server, with a new data directory as its last argument.
    fn spawn(&mut self, server: &mut Command, index: u16) -> Result<(), ErrorBody> {
        let data = self.dir().join(format!("server{index}"));
        let path = data.with_extension("log");
        let child = File::create(&path).and_then(|log| {
            fs::create_dir(&data)?;
            server.arg(&data).stdout(log.try_clone()?).stderr(log).spawn()
        });
        let child = child.map_err(internal_error)?;
        self.servers.push((child.id(), path));
        self.children.push(child);
        Ok(())
    }

    /// Repeats `probe` until it succeeds, and returns its result.
    async fn wait_until_ready<T>(
        &self,
        probe: impl AsyncFn() -> Result<T, ErrorBody>,
    ) -> Result<T, ErrorBody> {
        let deadline = Instant::now() + READY_TIMEOUT;
        let mut cause = "no response".to_owned();
        while Instant::now() < deadline {
            let probed = timeout_at(deadline, probe()).await;
            self.check_alive()?;
            match probed {
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(error)) => cause = error.message,
                Err(_) => break,
            }
            sleep(READY_POLL_INTERVAL).await;
        }
        let label = self.contender.label();
        let within = READY_TIMEOUT.as_secs();
        let message = format!("{label} is not ready after {within} s: {cause}");
        Err(ErrorBody::new(ErrorCode::Unavailable, message))
    }

    fn servers(&self, group: PortGroup, password: Option<String>) -> Servers {
        Servers {
            addresses: (0..SERVERS).map(|index| self.address(group, index)).collect(),
            password,
            plaintext: false,
            pids: self.servers.iter().map(|(pid, _)| *pid).collect(),
        }
    }

    fn port(&self, group: PortGroup, index: u16) -> u16 {
        self.base_port + group as u16 * SERVERS + index
    }

    fn address(&self, group: PortGroup, index: u16) -> String {
        format!("127.0.0.1:{}", self.port(group, index))
    }

    /// Returns the command `quorate dev` for this cluster.
    fn dev_command(&self) -> Command {
        let mut dev = program(StoreProduct::Quorate);
        dev.args(["dev", "--dir"]).arg(self.dir());
        dev
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if let Some(pid) = self.paused {
            // A paused node cannot shut down gracefully.
            let _ = kill(pid, Signal::SIGKILL);
        }
        for child in &mut self.children {
            // An error means that the server has already ended.
            let _ = child.kill().and_then(|()| child.wait());
        }
        if self.dir().join("client.toml").exists()
            && let Err(error) = run_command(self.dev_command().arg("stop"))
        {
            print_note(&format!("the nodes may still be running: {error}"));
        }
    }
}

/// Three consecutive ports, one for each server. The groups follow each other from `--base-port` on.
#[derive(Clone, Copy, Debug)]
enum PortGroup {
    /// QUIC for Quorate, and gRPC for the clients of etcd.
    Native,
    /// HTTP for the clients of Quorate, and between the members of etcd.
    Http,
    Redis,
}

/// Fails if a port is in use, because the benchmark might otherwise write to an unrelated server.
fn check_ports(base_port: u16) -> Result<(), ErrorBody> {
    for port in base_port..base_port + 3 * SERVERS {
        TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
            let message =
                format!("port {port} is not free: {error}. Choose other ports with `--base-port`");
            ErrorBody::new(ErrorCode::InvalidArgument, message)
        })?;
    }
    Ok(())
}

fn program(product: StoreProduct) -> Command {
    let mut command = Command::new(match product {
        StoreProduct::Quorate => system_stats::quorate_binary(),
        StoreProduct::Etcd => PathBuf::from("etcd"),
        StoreProduct::Valkey => PathBuf::from("valkey-server"),
    });
    command.stdin(Stdio::null());
    command
}

/// Runs a command to its end, and returns what it has printed.
fn run_command(command: &mut Command) -> Result<String, ErrorBody> {
    let program = command.get_program().display().to_string();
    // Use a separate process group, so that Ctrl-C cannot interrupt the command.
    let output = command.process_group(0).output();
    let output =
        output.map_err(|error| internal_error(format!("`{program}` cannot be run: {error}")))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(internal_error(format!("`{program}` failed: {}", stderr.trim())));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn read_trimmed(path: &Path) -> Result<String, ErrorBody> {
    let text = fs::read_to_string(path)
        .map_err(|error| internal_error(format!("{}: {error}", path.display())))?;
    Ok(text.trim().to_owned())
}
