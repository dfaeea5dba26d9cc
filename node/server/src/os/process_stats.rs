//! Metrics of this process under the names that every Prometheus exporter uses, and its limit of
//! open files.
//!
//! The metrics are read from `/proc` on request. Values that cannot be read are left out.

use std::{ffi::c_long, fmt::Write as _, fs, time::Duration};

use nix::{
    sys::resource::{Resource, getrlimit, setrlimit},
    time::ClockId,
};
use procfs_core::{FromRead as _, process::Stat};

use crate::config::error::ServeError;

/// The lowest acceptable limit of open files, per shard. Below it, the store or HTTP would run out under
/// load.
const OPEN_FILES_MIN: u64 = 1_024;

/// Clock ticks per second, the unit of CPU times in `/proc/self/stat`. The kernel's interface fixes
/// this value.
const TICKS_PER_SECOND: u64 = 100;

/// Raises the limit of open files to its hard limit, and returns one shard's part. Fails if that is too
/// low, because the store cannot continue if it cannot open one of its tables.
pub(crate) fn raise_open_file_limit(shards: u8) -> Result<u64, ServeError> {
    let limits = getrlimit(Resource::RLIMIT_NOFILE);
    let (soft, hard) = limits.map_err(|error| ServeError::Start(error.into()))?;
    let raised = soft < hard && setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok();
    let limit = if raised { hard } else { soft };
    let needed = OPEN_FILES_MIN * u64::from(shards);
    if limit < needed {
        return Err(ServeError::FileLimitTooLow { limit, needed });
    }
    Ok(limit / u64::from(shards))
}

/// The metrics in the text format of Prometheus.
pub(crate) fn metrics_text() -> String {
    let files = fs::read_dir("/proc/self/fd").map(Iterator::count);
    let mut out = String::new();
    if let Some((user, system)) = cpu_times() {
        let value = format!("{:.2}", (user + system).as_secs_f64());
        write_metric(
            &mut out,
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time",
            &value,
        );
    }
    if let Some(bytes) = resident_memory() {
        let value = bytes.to_string();
        write_metric(&mut out, "process_resident_memory_bytes", "gauge", "Resident memory", &value);
    }
    if let Ok(files) = files {
        write_metric(
            &mut out,
            "process_open_fds",
            "gauge",
            "Open file descriptors",
            &files.to_string(),
        );
    }
    out
}

fn write_metric(out: &mut String, name: &str, kind: &str, help: &str, value: &str) {
    let _ = writeln!(out, "# HELP {name} {help}.\n# TYPE {name} {kind}\n{name} {value}");
}

/// Returns this process's user and system CPU time.
pub fn cpu_times() -> Option<(Duration, Duration)> {
    let stat = Stat::from_file("/proc/self/stat").ok()?;
    let time = |ticks| Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND);
    Some((time(stat.utime), time(stat.stime)))
}

/// Returns the time that all cores of the machine have been idle, or have waited for a disk.
pub(crate) fn machine_idle_time() -> Option<Duration> {
    let ticks = parse_idle_ticks(&fs::read_to_string("/proc/stat").ok()?)?;
    Some(Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND))
}

fn parse_idle_ticks(stat: &str) -> Option<u64> {
    let fields = stat.strip_prefix("cpu ")?.split_ascii_whitespace();
    fields.skip(3).take(2).map(|ticks| ticks.parse::<u64>().ok()).sum()
}

/// Returns the CPU time that this thread has used.
pub fn thread_cpu_time() -> Duration {
    let time = ClockId::CLOCK_THREAD_CPUTIME_ID.now();
    time.map_or_default(Duration::from)
}

/// Returns how often this thread has blocked, if the system counts that. Preemptions are not included.
#[cfg(target_os = "linux")]
pub(crate) fn voluntary_context_switches() -> Option<c_long> {
    use nix::sys::resource::{UsageWho, getrusage};

    let usage = getrusage(UsageWho::RUSAGE_THREAD).ok()?;
    Some(usage.voluntary_context_switches())
}

#[cfg(not(target_os = "linux"))]
pub(crate) const fn voluntary_context_switches() -> Option<c_long> {
    None
}

/// The resident memory of this process, in bytes.
pub fn resident_memory() -> Option<usize> {
    parse_resident_bytes(&fs::read_to_string("/proc/self/status").ok()?)
}

/// `procfs_core` rejects this file under gVisor, which omits some of its fields.
fn parse_resident_bytes(status: &str) -> Option<usize> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: usize = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_time_and_resident_memory_are_parsed() {
        assert_eq!(parse_idle_ticks("cpu  1 2 3 400 50 6 7\ncpu0 1 2 3 400 50 6 7\n"), Some(450));
        assert_eq!(parse_resident_bytes("Name:\tx\nVmRSS:\t   12 kB\n"), Some(12_288));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn sleeping_counts_as_voluntary_context_switch() {
        let before = voluntary_context_switches().unwrap();
        for _ in 0..10 {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(voluntary_context_switches().unwrap() > before);
    }

    #[test]
    fn process_metrics_include_cpu_memory_and_open_files() {
        assert_eq!(metrics_text().matches("# TYPE").count(), 3);
    }
}
