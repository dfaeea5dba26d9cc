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

use procfs_core::{
    CpuInfo, FromRead as _, Meminfo, VmStat,
    process::{Io, MemoryMaps, Stat, Status},
};
use serde_json::{Value, json};

use crate::{
    driver::without_password, load_threads::Cores, message_and_sync_counts::TrafficCounters,
};

/// Kernel clock ticks per second; the same on every common Linux.
const TICKS_PER_SECOND: u64 = 100;
/// The number of disk syncs over which [`fdatasync_p50`] takes the median.
const SYNC_SAMPLES: usize = 200;

/// Returns the median time to append 4 KiB to a file in `dir` and sync it.
pub(crate) fn fdatasync_p50(dir: &Path) -> io::Result<Duration> {
    let mut file = tempfile::tempfile_in(dir)?;
    let block = [0x51; 4096];
    let mut times = Vec::with_capacity(SYNC_SAMPLES);
    for _ in 0..SYNC_SAMPLES {
        let started = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times[SYNC_SAMPLES / 2])
}

/// Describes the machine: CPU, memory, kernel and load.
pub(crate) fn environment() -> Value {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let cpus = CpuInfo::from_file("/proc/cpuinfo").ok();
    let memory = Meminfo::from_file("/proc/meminfo").ok();
    json!({
        "host": read("/proc/sys/kernel/hostname").trim(),
        "cpu": cpus.as_ref().and_then(|cpus| cpus.model_name(0)),
        "cores": thread::available_parallelism().ok(),
        "memory": memory.map(|memory| format!("{} kB", memory.mem_total >> 10)),
        "kernel": read("/proc/sys/kernel/osrelease").trim(),
        "load_before": load_average(),
        "version": env!("CARGO_PKG_VERSION"),
    })
}

pub(crate) fn cores() -> Cores {
    Cores {
        installed: CpuInfo::from_file("/proc/cpuinfo").map_or(0, |cpus| cpus.num_cores()),
        usable: thread::available_parallelism().map_or(1, usize::from),
    }
}

/// Counts the bytes that are written to a block device.
#[derive(Debug)]
pub(crate) struct Device {
    statistics: PathBuf,
    page_bytes: u64,
    totals: DiskWrites,
}

/// The bytes written during an interval, by all processes of this machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskWrites {
    /// To one device, including the file system's journal.
    pub(crate) device_bytes: u64,
    /// From the page cache to any device, counted in the same way as [`ProcessUsage::written_bytes`].
    pub(crate) cache_bytes: u64,
}

impl Device {
    /// Finds the device that holds `dir`. Returns `None` for a file system without a single device, such as
    /// tmpfs, an overlay, Btrfs or ZFS.
    pub(crate) fn of_dir(dir: &Path) -> Option<Self> {
        let id = rustix::fs::stat(dir).ok()?.st_dev;
        let (major, minor) = (rustix::fs::major(id), rustix::fs::minor(id));
        Self::open(format!("/sys/dev/block/{major}:{minor}/stat").into())
    }

    fn open(statistics: PathBuf) -> Option<Self> {
        let maps = MemoryMaps::from_file("/proc/self/smaps").ok()?;
        let page_bytes = *maps.iter().next()?.extension.map.get("KernelPageSize")?;
        let mut device = Self { statistics, page_bytes, totals: DiskWrites::default() };
        device.new_writes().map(|_| device)
    }

    /// Returns the writes since the last call.
    pub(crate) fn new_writes(&mut self) -> Option<DiskWrites> {
        let device = fs::read_to_string(&self.statistics).ok()?;
        // The seventh field counts written sectors, of 512 bytes on every device.
        let sectors: u64 = device.split_whitespace().nth(6)?.parse().ok()?;
        let pages = VmStat::from_file("/proc/vmstat").ok()?.0.get("nr_written")?.cast_unsigned();
        let now = DiskWrites { device_bytes: sectors * 512, cache_bytes: pages * self.page_bytes };
        let before = std::mem::replace(&mut self.totals, now);
        Some(DiskWrites {
            device_bytes: now.device_bytes.checked_sub(before.device_bytes)?,
            cache_bytes: now.cache_bytes.checked_sub(before.cache_bytes)?,
        })
    }
}

/// Returns the load average of the last minute.
pub(crate) fn load_average() -> Option<f64> {
    let text = fs::read_to_string("/proc/loadavg").ok()?;
    text.split(' ').next()?.parse().ok()
}

/// The resources that a process used during an interval, and its memory at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ProcessUsage {
    pub(crate) cpu: Duration,
    /// Resident memory in bytes; `None` if the process is not running.
    pub(crate) resident_bytes: Option<u64>,
    /// Bytes of the page cache that the process has dirtied. This is no measure of disk writes: it counts a
    /// whole folio, of up to 2 MiB, for one changed block, and omits the file system's journal.
    pub(crate) written_bytes: u64,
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
    cpu_ticks: u64,
    written_bytes: u64,
}

/// The processes of a store.
#[derive(Debug, Default)]
pub(crate) struct Processes(Vec<WatchedProcess>);

impl Processes {
    /// Finds the nodes in a directory that `quorate dev` created.
    pub(crate) fn in_dev_dir(dir: &Path) -> Self {
        let node = |number: u32| {
            let path = dir.join(format!("node{number}/node.pid"));
            let exists = path.exists();
            exists.then(|| WatchedProcess::new(format!("n{number}"), PidSource::File(path)))
        };
        Self((1..).map_while(node).collect())
    }

    /// Measures the processes with these ids.
    pub(crate) fn from_pids(pids: &[u32]) -> Self {
        let watched = pids
            .iter()
            .map(|pid| WatchedProcess::new(format!("pid {pid}"), PidSource::Fixed(*pid)));
        Self(watched.collect())
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.iter().map(|watched| watched.name.clone()).collect()
    }

    /// Returns how many messages and disk syncs all nodes have made since their start. Returns `None`
    /// if this is not a `quorate dev` cluster, or if a node does not respond.
    pub(crate) fn traffic(&self) -> Option<TrafficCounters> {
        let nodes = self.0.iter().map(|watched| match &watched.source {
            PidSource::Fixed(_) => None,
            PidSource::File(path) => {
                TrafficCounters::scrape_node(&path.with_file_name("node.toml"))
            }
        });
        let nodes: Vec<_> = nodes.collect::<Option<_>>()?;
        nodes.into_iter().reduce(TrafficCounters::plus)
    }

    /// Returns the usage of each process since the last call.
    pub(crate) fn usage(&mut self) -> Vec<ProcessUsage> {
        self.0.iter_mut().map(WatchedProcess::usage).collect()
    }
}

impl WatchedProcess {
    fn new(name: String, source: PidSource) -> Self {
        let mut watched = Self { name, source, pid: None, cpu_ticks: 0, written_bytes: 0 };
        // Take a first reading, so that later ones exclude what the process has used so far.
        watched.pid = watched.current_pid();
        watched.usage();
        watched
    }

    fn current_pid(&self) -> Option<u32> {
        match &self.source {
            PidSource::Fixed(pid) => Some(*pid),
            PidSource::File(path) => fs::read_to_string(path).ok()?.trim().parse().ok(),
        }
    }

    fn usage(&mut self) -> ProcessUsage {
        let pid = self.current_pid();
        if pid != self.pid {
            self.pid = pid;
            self.cpu_ticks = 0;
            self.written_bytes = 0;
        }
        let Some(dir) = pid.map(|pid| PathBuf::from(format!("/proc/{pid}"))) else {
            return ProcessUsage::default();
        };
        let ticks = cpu_ticks(&dir).unwrap_or(self.cpu_ticks);
        let written = Io::from_file(dir.join("io")).map_or(self.written_bytes, |io| io.write_bytes);
        let more = ticks.saturating_sub(self.cpu_ticks);
        let usage = ProcessUsage {
            cpu: Duration::from_millis(more * 1_000 / TICKS_PER_SECOND),
            resident_bytes: Status::from_file(dir.join("status"))
                .ok()
                .and_then(|status| Some(status.vmrss? << 10)),
            written_bytes: written.saturating_sub(self.written_bytes),
        };
        self.cpu_ticks = ticks;
        self.written_bytes = written;
        usage
    }
}

/// Returns the CPU time of this process.
pub(crate) fn own_cpu() -> Duration {
    let ticks = cpu_ticks(Path::new("/proc/self")).unwrap_or(0);
    Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND)
}

fn cpu_ticks(dir: &Path) -> Option<u64> {
    Stat::from_file(dir.join("stat")).ok().map(|stat| stat.utime + stat.stime)
}

/// Returns true if the process exists and is not a zombie.
pub(crate) fn is_running(pid: u32) -> bool {
    Stat::from_file(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.state != 'Z')
}

/// Returns the path of the `quorate` binary in this program's directory, or else the one in `PATH`.
pub(crate) fn quorate_binary() -> PathBuf {
    let sibling_binary = env::current_exe().map(|own| own.with_file_name("quorate"));
    match sibling_binary {
        Ok(path) if path.exists() => path,
        _ => PathBuf::from("quorate"),
    }
}

/// Returns the command line of this process without its passwords, quoted for a shell.
pub(crate) fn command_line() -> String {
    let arguments: Vec<String> = env::args().map(|argument| without_password(&argument)).collect();
    // Quoting fails only for a NUL byte, which no argument can contain.
    shlex::try_join(arguments.iter().map(String::as_str)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_usage_reports_memory_and_cpu_time() {
        let mut own = Processes::from_pids(&[std::process::id()]);
        let usage = own.usage()[0];
        assert!(usage.resident_bytes > Some(1 << 20));
        assert!(usage.cpu < Duration::from_secs(10), "usage counts from the first reading");
        assert_eq!(own.names().len(), 1);
    }

    #[test]
    fn process_usage_follows_new_pid_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let node = dir.path().join("node1");
        fs::create_dir(&node).unwrap();
        fs::write(node.join("node.pid"), "0").unwrap();
        let mut nodes = Processes::in_dev_dir(dir.path());
        assert_eq!(nodes.names(), ["n1"]);
        assert_eq!(nodes.usage()[0].resident_bytes, None, "no such process");
        fs::write(node.join("node.pid"), std::process::id().to_string()).unwrap();
        assert!(nodes.usage()[0].resident_bytes.is_some());
    }

    #[test]
    fn empty_directory_has_no_processes_and_sync_probe_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Processes::in_dev_dir(dir.path()).names().is_empty());
        assert!(fdatasync_p50(dir.path()).unwrap() < Duration::from_secs(10));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn device_counts_written_sectors_since_the_last_reading() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("stat");
        fs::write(&path, "  1 2 3 4   5 6 1000 8 9 10 11").unwrap();
        let mut device = Device::open(path.clone()).unwrap();
        fs::write(&path, "  9 9 9 9   9 9 1008 9 9 99 99").unwrap();
        assert_eq!(device.new_writes().unwrap().device_bytes, 4_096);
        assert_eq!(device.new_writes().unwrap().device_bytes, 0);
        assert!(Device::of_dir(Path::new("/proc")).is_none());
    }

    #[test]
    fn environment_reports_cores_and_kernel() {
        let environment = environment();
        assert!(environment["cores"].as_u64() > Some(0), "{environment}");
        assert!(environment["kernel"].as_str().is_some_and(|name| !name.is_empty()));
    }
}
