//! One node of a dev cluster, and its process, even if the user started that process by hand.

use std::{
    fs::{self, File, OpenOptions},
    io::Write as _,
    net::{SocketAddr, TcpListener, UdpSocket},
    os::unix::{fs::OpenOptionsExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use procfs_core::{FromRead as _, process::Stat};
use quorate_ring::{DEFAULT_SITE_NAME, ShardCount};
use quorate_server::config::EngineSetting;
use quorate_view::text_formats::parse_duration;
use quorate_wire::{ConditionKind, ErrorCode};

use crate::failure::Failure;

/// The maximum time for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The additional time for each other node that starts on this machine meanwhile. All connect to each other.
const READY_TIMEOUT_PER_NODE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum time for a node to stop, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Environment variables that would override the node's configuration.
const CONFIG_ENV_VARS: [&str; 9] = [
    "QUORATE_CONFIG",
    "QUORATE_DATA_DIR",
    "QUORATE_LISTEN",
    "QUORATE_HTTP",
    "QUORATE_NAME",
    "QUORATE_SITE",
    "QUORATE_ZONE",
    "QUORATE_WEIGHT",
    "QUORATE_ADVERTISE",
];

/// Returns each site with its nodes, in the order of their numbers.
pub(super) fn group_by_site(nodes: &[DevNode]) -> Vec<(&str, Vec<&DevNode>)> {
    let mut sites: Vec<(&str, Vec<&DevNode>)> = Vec::new();
    for node in nodes {
        match sites.iter_mut().find(|(site, _)| *site == node.site) {
            Some((_, own)) => own.push(node),
            None => sites.push((&node.site, vec![node])),
        }
    }
    sites
}

/// Returns how many QUIC ports a node has to itself. With the setting `shards`, they suffice for any number.
pub(super) fn quic_ports_per_node(shards: Option<ShardCount>) -> u16 {
    shards.map_or(1, |_| ShardCount::MAX.get().into())
}

/// A node of a dev cluster, as its `node.toml` describes it.
#[derive(Clone, Debug)]
pub(super) struct DevNode {
    pub(super) name: String,
    pub(super) quic: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) redis: SocketAddr,
    pub(super) site: String,
    /// How long the node's packets take to other sites, if they are delayed.
    pub(super) delay: Option<Duration>,
    pub(super) zone: String,
    /// The value of the setting `engine`, if there is one.
    pub(super) engine: Option<EngineSetting>,
    /// The value of the setting `shards`, if there is one.
    pub(super) shards: Option<ShardCount>,
    /// The value of the setting `redis_multi`.
    pub(super) redis_multi: String,
    pub(super) http_origins: Vec<String>,
    /// Whether the node's configuration sets `dev_cut_file`, without which it ignores simulated
    /// network partitions.
    pub(super) can_be_cut: bool,
    /// The node's directory, as an absolute path.
    dir: PathBuf,
}

impl DevNode {
    pub(super) fn read_all_nodes(dir: &Path) -> Result<Vec<Self>, Failure> {
        let mut nodes = Vec::new();
        while let Ok(number) = u16::try_from(nodes.len() + 1)
            && dir.join(format!("node{number}/node.toml")).exists()
        {
            nodes.push(Self::from_config(dir, number)?);
        }
        if nodes.is_empty() {
            let message = format!("there is no dev cluster in {}", dir.display());
            return Err(Failure::usage(message));
        }
        Ok(nodes)
    }

    /// Returns the node with this number, or an error if there is none.
    pub(super) fn by_number(dir: &Path, number: u16) -> Result<Self, Failure> {
        let nodes = Self::read_all_nodes(dir)?;
        let count = u16::try_from(nodes.len()).unwrap_or(u16::MAX);
        if !(1..=count).contains(&number) {
            let dir = dir.display();
            let message =
                format!("there is no node {number} in {dir}: its nodes are numbered 1 to {count}");
            return Err(Failure::usage(message));
        }
        Self::from_config(dir, number)
    }

    pub(super) fn from_config(dir: &Path, number: u16) -> Result<Self, Failure> {
        let home = dir.join(format!("node{number}"));
        let path = home.join("node.toml");
        let problem =
            |why: &dyn std::fmt::Display| Failure::usage(format!("{}: {why}", path.display()));
        let text = fs::read_to_string(&path).map_err(|error| problem(&error))?;
        let table: toml::Table = toml::from_str(&text).map_err(|error| problem(&error))?;
        let field = |name: &str| {
            let text = table.get(name).and_then(toml::Value::as_str);
            text.ok_or_else(|| problem(&format!("there is no {name}")))
        };
        let address = |name: &str| field(name)?.parse().map_err(|error| problem(&error));
        let delay = table.get("dev_delay").and_then(|delay| delay.get("each_way")?.as_str());
        Ok(Self {
            name: field("name")?.to_owned(),
            quic: address("listen")?,
            http: address("http")?,
            redis: address("redis")?,
            site: field("site").unwrap_or(DEFAULT_SITE_NAME).to_owned(),
            delay: delay.map(parse_duration).transpose().map_err(|error| problem(&error))?,
            zone: field("zone")?.to_owned(),
            engine: table.get("engine").and_then(|name| name.clone().try_into().ok()),
            shards: table.get("shards").and_then(|count| count.clone().try_into().ok()),
            redis_multi: table
                .get("redis_multi")
                .and_then(toml::Value::as_str)
                .unwrap_or("refuse")
                .to_owned(),
            http_origins: table
                .get("http_origins")
                .and_then(|origins| origins.clone().try_into().ok())
                .unwrap_or_default(),
            can_be_cut: table.contains_key("dev_cut_file"),
            dir: home.canonicalize()?,
        })
    }

    /// Returns the addresses of all shards that the node may have.
    pub(super) fn shard_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        let ports = (self.quic.port()..=u16::MAX).take(quic_ports_per_node(self.shards).into());
        ports.map(|port| SocketAddr::new(self.quic.ip(), port))
    }

    fn config_path(&self) -> PathBuf {
        self.dir.join("node.toml")
    }

    /// Returns the id of the process that runs this node, even if it was started by hand.
    pub(super) fn pid(&self) -> Option<u32> {
        let noted = fs::read_to_string(self.dir.join("node.pid")).ok();
        let noted = noted.and_then(|text| text.trim().parse().ok());
        if let Some(pid) = noted
            && self.runs_as_pid(pid)
        {
            return Some(pid);
        }
        let processes = fs::read_dir("/proc").ok()?.filter_map(Result::ok);
        let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.find(|pid| self.runs_as_pid(*pid))
    }

    fn runs_as_pid(&self, pid: u32) -> bool {
        // A zombie process has no command line.
        let Ok(line) = fs::read(format!("/proc/{pid}/cmdline")) else {
            return false;
        };
        let words: Vec<String> = line
            .split(|byte| *byte == 0)
            .map(|word| String::from_utf8_lossy(word).into_owned())
            .collect();
        if !words.iter().any(|word| word == "serve") {
            return false;
        }
        let after = words.windows(2).find(|pair| pair[0] == "--config");
        let after = after.map(|pair| pair[1].as_str());
        let joined = || words.iter().find_map(|word| word.strip_prefix("--config="));
        let Some(config) = after.or_else(joined) else {
            return false;
        };
        let at = fs::read_link(format!("/proc/{pid}/cwd")).unwrap_or_default();
        let config = at.join(config).canonicalize();
        config.is_ok_and(|config| config == self.config_path())
    }

    /// Checks that the node's ports are free, to report a conflict before any process starts.
    pub(super) fn check_ports_free(&self) -> Result<(), Failure> {
        let quic = UdpSocket::bind(self.quic).map(drop);
        let http = TcpListener::bind(self.http).map(drop);
        let redis = TcpListener::bind(self.redis).map(drop);
        for (result, address, what, flag) in [
            (quic, self.quic, "QUIC", "--base-port"),
            (http, self.http, "HTTP", "--base-http"),
            (redis, self.redis, "Redis clients", "--base-redis"),
        ] {
            if let Err(error) = result {
                let port = address.port();
                return Err(Failure::new(
                    ErrorCode::Internal,
                    format!(
                        "port {port}, for {what} of {}, cannot be used: {error}. Stop the process \
                         that is listening on it, or choose other ports with {flag}",
                        self.name
                    ),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn spawn(&self) -> Result<(), Failure> {
        let mut log = OpenOptions::new();
        let log = log.create(true).append(true).mode(0o600).open(self.dir.join("node.log"))?;
        let mut serve = Command::new(std::env::current_exe()?);
        for option in CONFIG_ENV_VARS {
            serve.env_remove(option);
        }
        let mut child = serve
            .arg("serve")
            .arg("--config")
            .arg(self.config_path())
            .stdin(Stdio::null())
            .stdout(Stdio::from(log.try_clone()?))
            .stderr(Stdio::from(log))
            // A separate process group: Ctrl-C at the terminal must reach only this program, which
            // then stops the nodes.
            .process_group(0)
            .spawn()?;
        let mut file = File::create(self.dir.join("node.pid"))?;
        writeln!(file, "{}", child.id())?;
        // Wait until `pid` finds the child. It looks at the command line in `/proc`, which is empty
        // just after the start.
        while self.pid().is_none() && child.try_wait()?.is_none() {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    pub(super) async fn wait_ready(&self, other_nodes: usize) -> Result<(), Failure> {
        const PID_LOOKUP_FAILURES_MAX: u32 = 50;
        let mut misses = 0;
        let limit =
            READY_TIMEOUT + READY_TIMEOUT_PER_NODE * u32::try_from(other_nodes).unwrap_or(0);
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if self.is_ready() {
                return Ok(());
            }
            // Tolerate brief misses: a node that re-executes itself for a rebuild is not found during `exec`.
            misses = if self.pid().is_none() { misses + 1 } else { 0 };
            if misses == PID_LOOKUP_FAILURES_MAX {
                return Err(self.exit_error_from_log());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        // If the node is waiting for operator action, its last log line has the reason.
        let text = fs::read_to_string(self.log_path()).unwrap_or_default();
        let error = text.lines().next_back().filter(|line| line.contains("ERROR"));
        let message = format!(
            "{} is not ready after {} s{}; see {}",
            self.name,
            limit.as_secs(),
            error.map_or_default(|line| format!(": {line}")),
            self.log_path()
        );
        Err(Failure::new(ErrorCode::Unavailable, message))
    }

    fn log_path(&self) -> String {
        self.dir.join("node.log").display().to_string()
    }

    fn exit_error_from_log(&self) -> Failure {
        let text = fs::read_to_string(self.dir.join("node.log")).unwrap_or_default();
        let mut last = text.lines().rev();
        let newest = last.clone().next().unwrap_or_default();
        let why = last.find_map(|line| line.strip_prefix("error: "));
        let message = format!(
            "{} has exited: {} (see the full log in {})",
            self.name,
            why.unwrap_or(newest),
            self.log_path()
        );
        Failure::new(ErrorCode::Internal, message)
    }

    fn is_ready(&self) -> bool {
        let request = ureq::get(format!("http://{}/health/ready", self.http)).config().proxy(None);
        let request =
            request.http_status_as_error(false).timeout_global(Some(PROBE_TIMEOUT)).build();
        // A node removed from the ring counts as started, although it is not ready until a staged join.
        let is_removed = |text: String| text.contains(ConditionKind::Removed.summary());
        request.call().is_ok_and(|mut got| {
            got.status() == 200 || got.body_mut().read_to_string().is_ok_and(is_removed)
        })
    }

    pub(super) async fn apply_process_action(&self, action: &str) -> Result<(), Failure> {
        let running = || {
            let gone = || Failure::usage(format!("{} is not running", self.name));
            self.pid().ok_or_else(gone)
        };
        match action {
            "start" => {
                match self.pid() {
                    Some(pid) => send_signal(pid, "CONT")?,
                    None => {
                        self.check_ports_free()?;
                        self.spawn()?;
                    }
                }
                self.wait_ready(0).await
            }
            "stop" => running().and_then(|_| self.terminate("TERM")),
            "kill" => running().and_then(|_| self.terminate("KILL")),
            "pause" => send_signal(running()?, "STOP"),
            "resume" => send_signal(running()?, "CONT"),
            other => Err(Failure::usage(format!(
                "{other:?} is not an action: use kill, start, pause, resume or stop"
            ))),
        }
    }

    /// Asks the node's process to stop, without waiting. Returns false if no process runs.
    pub(super) fn request_stop(&self) -> bool {
        let Some(pid) = self.pid() else {
            return false;
        };
        send_signal(pid, "CONT").and_then(|()| send_signal(pid, "TERM")).is_ok()
    }

    /// Ends the process with the signal `signal_name`, and waits until it is gone. Kills it after a
    /// timeout.
    pub(super) fn terminate(&self, signal_name: &str) -> Result<(), Failure> {
        let Some(pid) = self.pid() else {
            return Ok(());
        };
        send_signal(pid, "CONT")?;
        send_signal(pid, signal_name)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.runs_as_pid(pid) {
            if Instant::now() > deadline {
                send_signal(pid, "KILL")?;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        // Also wait until the process has really ended: its command line vanishes from `/proc` before
        // its ports close.
        while !has_process_exited(pid) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

/// Returns whether the process is gone, or is a zombie without threads.
fn has_process_exited(pid: u32) -> bool {
    // The process state describes only the main thread. The ports stay open until all threads have ended.
    let stat = Stat::from_file(format!("/proc/{pid}/stat")).ok();
    stat.is_none_or(|stat| matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1)
}

/// Sends a signal, such as `KILL`. Succeeds if the process has already exited.
fn send_signal(pid: u32, name: &str) -> Result<(), Failure> {
    let send = |signal: Signal| kill(Pid::from_raw(pid.cast_signed()), signal);
    if matches!(format!("SIG{name}").parse().and_then(send), Ok(()) | Err(Errno::ESRCH)) {
        return Ok(());
    }
    let message = format!("cannot send signal {name} to process {pid}");
    Err(Failure::new(ErrorCode::Internal, message))
}
