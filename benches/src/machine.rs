//! Measures the machine, and the resources that the processes under load use.
//!
//! Nodes are found by the `node.pid` files beside the profile, which `quorate dev` writes.
//! Processes of other stores are given by their ids. Processes on other machines are not
//! measured. The usage of a restarted node is added to that of its previous process.

use std::{
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{driver::without_password, traffic::Traffic};

/// Kernel clock ticks per second; the same on every common Linux.
const TICKS_PER_SECOND: u64 = 100;
/// The number of disk syncs over which [`fdatasync_p50`] takes the median.
const SYNCS: usize = 200;

/// Returns the median time to append 4 KiB to a file in `dir` and sync it.
pub(crate) fn fdatasync_p50(dir: &Path) -> io::Result<Duration> {
    let mut file = tempfile::tempfile_in(dir)?;
    let block = [0x51; 4096];
    let mut times = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        let started = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times[SYNCS / 2])
}

/// Describes the machine: CPU, memory, kernel and load.
pub(crate) fn environment() -> Value {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let field = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    };
    json!({
        "cpu": field(&read("/proc/cpuinfo"), "model name"),
        "cores": thread::available_parallelism().ok(),
        "memory": field(&read("/proc/meminfo"), "MemTotal"),
        "kernel": read("/proc/sys/kernel/osrelease").trim(),
        "load_before": load(),
        "version": env!("CARGO_PKG_VERSION"),
    })
}

/// Returns the load average of the last minute.
pub(crate) fn load() -> Option<f64> {
    let text = fs::read_to_string("/proc/loadavg").ok()?;
    text.split(' ').next()?.parse().ok()
}

/// The resources that a process used during an interval, and its memory at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ProcessUsage {
    pub(crate) cpu: Duration,
    /// Resident memory in bytes; `None` if the process is not running.
    pub(crate) resident: Option<u64>,
    /// Bytes written to the disk.
    pub(crate) written: u64,
}

/// Where a process id comes from: a `node.pid` file, which a restart rewrites, or the command line.
#[derive(Debug)]
enum PidSource {
    File(PathBuf),
    Fixed(u32),
}

/// A process to measure.
#[derive(Debug)]
struct WatchedProcess {
    name: String,
    source: PidSource,
    pid: Option<u32>,
    ticks: u64,
    written: u64,
}

/// The processes of a store.
#[derive(Debug, Default)]
pub(crate) struct Processes(Vec<WatchedProcess>);

impl Processes {
    /// Finds the nodes in a directory that `quorate dev` created.
    pub(crate) fn beside(dir: &Path) -> Self {
        let node = |number: u32| {
            let path = dir.join(format!("node{number}/node.pid"));
            let is_there = path.exists();
            is_there.then(|| WatchedProcess::new(format!("n{number}"), PidSource::File(path)))
        };
        Self((1..).map_while(node).collect())
    }

    /// Measures the processes with these ids.
    pub(crate) fn of(pids: &[u32]) -> Self {
        let watched = pids
            .iter()
            .map(|pid| WatchedProcess::new(format!("pid {pid}"), PidSource::Fixed(*pid)));
        Self(watched.collect())
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.iter().map(|watched| watched.name.clone()).collect()
    }

    /// Returns how many messages and disk syncs all nodes have made since their start. Returns `None`
    /// if this is not a `quorate dev` cluster, or if a node does not answer.
    pub(crate) fn traffic(&self) -> Option<Traffic> {
        let nodes = self.0.iter().map(|watched| match &watched.source {
            PidSource::Fixed(_) => None,
            PidSource::File(path) => Traffic::of_node(&path.with_file_name("node.toml")),
        });
        let nodes: Vec<_> = nodes.collect::<Option<_>>()?;
        nodes.into_iter().reduce(Traffic::and)
    }

    /// Returns the usage of each process since the last call.
    pub(crate) fn usage(&mut self) -> Vec<ProcessUsage> {
        self.0.iter_mut().map(WatchedProcess::usage).collect()
    }
}

impl WatchedProcess {
    fn new(name: String, source: PidSource) -> Self {
        let mut watched = Self {
            name,
            source,
            pid: None,
            ticks: 0,
            written: 0,
        };
        // Take a first reading, so that later ones exclude what the process has used so far.
        watched.pid = watched.current();
        watched.usage();
        watched
    }

    fn current(&self) -> Option<u32> {
        match &self.source {
            PidSource::Fixed(pid) => Some(*pid),
            PidSource::File(path) => fs::read_to_string(path).ok()?.trim().parse().ok(),
        }
    }

    fn usage(&mut self) -> ProcessUsage {
        let pid = self.current();
        if pid != self.pid {
            self.pid = pid;
            self.ticks = 0;
            self.written = 0;
        }
        let Some(dir) = pid.map(|pid| PathBuf::from(format!("/proc/{pid}"))) else {
            return ProcessUsage::default();
        };
        let ticks = ticks(&dir).unwrap_or(self.ticks);
        let written = written(&dir).unwrap_or(self.written);
        let more = ticks.saturating_sub(self.ticks);
        let usage = ProcessUsage {
            cpu: Duration::from_millis(more * 1_000 / TICKS_PER_SECOND),
            resident: resident(&dir),
            written: written.saturating_sub(self.written),
        };
        self.ticks = ticks;
        self.written = written;
        usage
    }
}

/// Returns the CPU time of this process.
pub(crate) fn own_cpu() -> Duration {
    let ticks = ticks(Path::new("/proc/self")).unwrap_or(0);
    Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND)
}

fn ticks(dir: &Path) -> Option<u64> {
    let stat = fs::read_to_string(dir.join("stat")).ok()?;
    // Skip the process name, which may contain spaces. After it, user time is the 12th field and
    // system time the 13th.
    let (_, rest) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = rest.split(' ').collect();
    let user: u64 = fields.get(11)?.parse().ok()?;
    let system: u64 = fields.get(12)?.parse().ok()?;
    Some(user + system)
}

fn resident(dir: &Path) -> Option<u64> {
    let status = fs::read_to_string(dir.join("status")).ok()?;
    let kib: u64 = line(&status, "VmRSS:")?
        .trim_end_matches(" kB")
        .parse()
        .ok()?;
    Some(kib * 1024)
}

fn written(dir: &Path) -> Option<u64> {
    let text = fs::read_to_string(dir.join("io")).ok()?;
    line(&text, "write_bytes:")?.parse().ok()
}

fn line<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let found = text.lines().find_map(|line| line.strip_prefix(name));
    found.map(str::trim)
}

/// Returns true if the process runs. A zombie does not.
pub(crate) fn is_running(pid: u32) -> bool {
    resident(Path::new(&format!("/proc/{pid}"))).is_some()
}

/// Returns the path of the `quorate` binary beside this one, or else the one in `PATH`.
pub(crate) fn quorate() -> PathBuf {
    let beside = env::current_exe().map(|own| own.with_file_name("quorate"));
    match beside {
        Ok(path) if path.exists() => path,
        _ => PathBuf::from("quorate"),
    }
}

/// Returns the command line of this process without its passwords, quoted for a shell.
pub(crate) fn command_line() -> String {
    let words: Vec<String> = env::args().map(|word| without_password(&word)).collect();
    // Quoting fails only for a NUL byte, which no argument can contain.
    shlex::try_join(words.iter().map(String::as_str)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_has_memory_and_takes_time() {
        let mut own = Processes::of(&[std::process::id()]);
        let usage = own.usage()[0];
        assert!(usage.resident > Some(1 << 20));
        assert!(
            usage.cpu < Duration::from_secs(10),
            "only since it was made"
        );
        assert_eq!(own.names().len(), 1);
    }

    #[test]
    fn a_restarted_node_is_still_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let node = dir.path().join("node1");
        fs::create_dir(&node).unwrap();
        fs::write(node.join("node.pid"), "0").unwrap();
        let mut nodes = Processes::beside(dir.path());
        assert_eq!(nodes.names(), ["n1"]);
        assert_eq!(nodes.usage()[0].resident, None, "no such process");
        fs::write(node.join("node.pid"), std::process::id().to_string()).unwrap();
        assert!(nodes.usage()[0].resident.is_some());
    }

    #[test]
    fn a_profile_without_nodes_beside_it_has_no_processes() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Processes::beside(dir.path()).names().is_empty());
        assert!(fdatasync_p50(dir.path()).unwrap() < Duration::from_secs(10));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_environment_is_named() {
        let environment = environment();
        assert!(environment["cores"].as_u64() > Some(0), "{environment}");
        assert!(
            environment["kernel"]
                .as_str()
                .is_some_and(|name| !name.is_empty())
        );
    }
}
