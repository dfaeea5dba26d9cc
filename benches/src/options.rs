//! The command line, and checks of its options.

use std::{
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use bytesize::ByteSize;
use clap::{Args, Parser, Subcommand, ValueEnum, builder::ArgPredicate, value_parser};
use quorate_wire::{ErrorBody, ErrorCode, frame::VALUE_BYTES_MAX};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Notify;

use crate::{
    driver::TargetStore,
    fault::FaultSchedule,
    key_value_generator::VALUE_BYTES_MIN,
    units::{self, parse_duration},
};

/// How long `--verify` waits for a missing write. It may still be in an undelivered hint.
const LOST_AFTER: Duration = Duration::from_secs(30);
const RUN_EXAMPLES: &str = "\
Examples:
  quorate-bench run --workload a --report run.html
  quorate-bench run --workload a --max-p99 10ms --report search.html
  quorate-bench run --workload a --shared-keys --verify --fault \"cut n3 @10s, heal @20s\"";

/// Generate load on a cluster, and measure throughput and latency.
#[derive(Debug, Parser)]
#[command(name = "quorate-bench", version, max_term_width = 100)]
pub(crate) struct BenchCli {
    #[command(subcommand)]
    pub(crate) verb: BenchCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Run one workload.
    ///
    /// Exits with status 1 if a value is lost, duplicated or resurrected, the run cannot be verified,
    /// all gets or all puts fail, a fault fails, no rate meets --max-p99, a file cannot be written, an
    /// internal error occurs, or the run is interrupted. A request that the store rejects as invalid ends the
    /// run with status 2, and a store that does not respond at the start with status 4.
    #[command(after_help = RUN_EXAMPLES)]
    Run(Box<RunOptions>),
    /// Merge simultaneous runs on several machines into one report.
    ///
    /// The runs need the same workload and store, and clocks that agree. Throughput and latency come
    /// from the seconds in which all of them ran. Exits with status 1 if one of the runs has failed.
    Merge(MergeOptions),
    /// Compare two runs, and show whether the differences are statistically significant.
    Compare(CompareOptions),
    /// Start Quorate, etcd and Valkey in turn, run the same workload on each, and print a
    /// comparison.
    ///
    /// Requires `etcd` and `valkey-server` in PATH, and `quorate` in PATH or in the same directory
    /// as this program. Runs YCSB A, B and C on a million records of 1 kB, in three rounds. That
    /// takes 75 minutes plus the time to load each store. `--quick` takes about five minutes.
    Peers(PeersOptions),
    /// Measure the cost of thousands of HTTP connections and long-poll requests on a `quorate dev`
    /// node.
    Connections(ConnectionsOptions),
    /// Measure latency and stale reads for every combination of R and W.
    ///
    /// Creates a scratch bucket, which requires the admin role, and drops it afterwards. Exits with
    /// status 1 if strict quorums with R + W > N return a stale read, no read succeeds, a fault cannot
    /// be injected, a file cannot be written, the run is interrupted, or an internal error occurs. Other
    /// errors have the same exit statuses as in `quorate`.
    Quorums(QuorumsOptions),
}

/// The options of `quorate-bench quorums`.
#[derive(Debug, Parser)]
pub(crate) struct QuorumsOptions {
    /// Client profile: addresses and certificates.
    #[arg(long, env = "QUORATE_PROFILE")]
    pub(crate) profile: Option<PathBuf>,
    /// Length of the whole measurement; all combinations run at the same time.
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// Writes per second, for all combinations together. Each write is followed by one read.
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u64).range(1..))]
    pub(crate) rate: u64,
    /// Replication factor, 1 to 5; by default that of a new bucket. With fewer nodes than that, N is the
    /// number of nodes.
    #[arg(long)]
    pub(crate) n: Option<u8>,
    /// Measure sloppy quorums instead of strict ones.
    #[arg(long)]
    pub(crate) sloppy: bool,
    /// Faults to inject into a `quorate dev` cluster, for example "kill n2 @10s, start n2 @20s":
    /// kill, start, stop, pause, resume, cut or heal. Remaining faults are reverted at the end.
    #[arg(long)]
    pub(crate) fault: Option<FaultSchedule>,
    /// Directory of the `quorate dev` cluster; by default the profile's directory.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) outputs: Outputs,
}

impl QuorumsOptions {
    /// Fails if the options contradict each other, or if an output path is invalid.
    pub(crate) fn check(&self) -> Result<(), ErrorBody> {
        self.outputs.check()?;
        check_duration(self.duration, self.fault.as_ref())
    }
}

/// The options of `quorate-bench merge`.
#[derive(Debug, Args)]
pub(crate) struct MergeOptions {
    /// The files that `run --json` has written.
    #[arg(num_args = 2.., required = true)]
    pub(crate) files: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) outputs: Outputs,
}

/// The files for the results of a command.
#[derive(Clone, Debug, Args)]
pub(crate) struct Outputs {
    /// Where to write the HTML report, one self-contained file.
    #[arg(long)]
    pub(crate) report: Option<PathBuf>,
    /// Where to write the results as JSON, `-` for stdout.
    #[arg(long)]
    pub(crate) json: Option<PathBuf>,
}

impl Outputs {
    /// Fails if a path is invalid.
    pub(crate) fn check(&self) -> Result<(), ErrorBody> {
        let (json, report) = (self.json.as_deref(), self.report.as_deref());
        let mut paths = json.into_iter().chain(report);
        let misplaced = paths.find(|path| {
            path.is_dir()
                || path.to_string_lossy().ends_with('/')
                || !path.with_file_name(".").is_dir()
        });
        let [json_file, report_file] = [json, report].map(|path| std::path::absolute(path?).ok());
        let message = if let Some(path) = misplaced {
            format!("cannot write {}: specify a file in an existing directory", path.display())
        } else if report == Some(Path::new("-")) {
            "--report requires a file name; only --json accepts `-` for stdout".to_owned()
        } else if json_file.is_some() && json_file == report_file {
            "--json and --report must name different files".to_owned()
        } else {
            return Ok(());
        };
        Err(ErrorBody::new(ErrorCode::InvalidArgument, message))
    }
}

fn check_duration(duration: Duration, faults: Option<&FaultSchedule>) -> Result<(), ErrorBody> {
    let message = if duration.is_zero() {
        "--duration must be greater than zero"
    } else if faults.and_then(FaultSchedule::last_fault_at) >= Some(duration) {
        "every --fault must be scheduled before the end of --duration"
    } else {
        return Ok(());
    };
    Err(ErrorBody::new(ErrorCode::InvalidArgument, message))
}

/// The options of `connections`.
#[derive(Debug, Args)]
pub(crate) struct ConnectionsOptions {
    /// The directory of a freshly started `quorate dev` cluster.
    #[arg(long, default_value = "quorate-dev")]
    pub(crate) dir: PathBuf,
    /// The HTTP address of the cluster's first node.
    #[arg(long, default_value = "127.0.0.1:8400")]
    pub(crate) http: String,
    /// The number of idle connections, and of long-poll requests (waiters).
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..))]
    pub(crate) connections: u32,
    /// How long to measure the long-poll requests. Each throughput measurement takes a twelfth of
    /// this time.
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    pub(crate) duration: Duration,
    /// Instead, flood the node using this token, which needs the write role, and measure the
    /// throughput that remains for another user.
    #[arg(long, value_name = "TOKEN")]
    pub(crate) flood: Option<String>,
}

/// The mix of operations. The letters are those of YCSB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OpMix {
    /// Half gets, half puts.
    A,
    /// 95 % gets, 5 % puts.
    B,
    /// Gets only; the same as get.
    C,
    /// 95 % gets of the newest records, 5 % new records.
    D,
    /// 95 % range scans of 1 to 100 records (reported as gets), 5 % new records.
    E,
    /// Half gets, half read-modify-write operations.
    F,
    /// Puts only.
    Put,
    /// Gets only.
    Get,
    /// Increments of counters that all clients share; they count as puts.
    Counter,
    /// Patches of one field in documents of 20 fields; they count as puts.
    Patch,
}

impl OpMix {
    /// Returns the name of the workload, as on the command line.
    pub(crate) fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The distribution from which clients draw records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KeyDist {
    /// Few records get most of the requests: YCSB's scrambled Zipfian, exponent 0.99.
    Zipf,
    /// Every record is equally likely.
    Uniform,
    /// The newest records get most of the requests: YCSB's skewed latest.
    Latest,
}

/// An inclusive range of value sizes, in bytes. Each put draws its size uniformly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Value", try_from = "Value")]
pub(crate) struct SizeRange {
    pub(crate) min: usize,
    pub(crate) max: usize,
}

impl FromStr for SizeRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |part: &str| {
            let size = part.parse::<ByteSize>().ok();
            size.and_then(|size| usize::try_from(size.as_u64()).ok())
                .ok_or_else(|| format!("{text:?} is not a size like 100, 4KiB or 100..4KiB"))
        };
        let (min, max) = match text.split_once("..") {
            Some((min, max)) => (number(min)?, number(max)?),
            None => (number(text)?, number(text)?),
        };
        if max < min {
            return Err(format!("invalid range {text:?}: the minimum is greater than the maximum"));
        }
        Ok(Self { min, max })
    }
}

impl From<SizeRange> for Value {
    fn from(SizeRange { min, max }: SizeRange) -> Self {
        if min == max { min.into() } else { format!("{min}..{max}").into() }
    }
}

impl TryFrom<Value> for SizeRange {
    type Error = String;

    fn try_from(json: Value) -> Result<Self, String> {
        json.to_string().trim_matches('"').parse()
    }
}

impl std::fmt::Display for SizeRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [min, max] = [self.min, self.max].map(|bytes| units::size(bytes as u64));
        if self.min == self.max { write!(f, "{min}") } else { write!(f, "{min} to {max}") }
    }
}

/// The options that define the load, as a report states them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct LoadSettings {
    pub(crate) workload: OpMix,
    pub(crate) shared_keys: bool,
    pub(crate) key_dist: KeyDist,
    pub(crate) records: usize,
    pub(crate) value_bytes: SizeRange,
    pub(crate) clients: usize,
    pub(crate) rate: Option<u64>,
    pub(crate) r: Option<u8>,
    pub(crate) w: Option<u8>,
    pub(crate) sites: Option<quorate_client::Sites>,
}

impl LoadSettings {
    /// Describes the load in one line.
    pub(crate) fn describe(&self) -> String {
        let pacing = self.rate.map_or_else(
            || "closed loop".to_owned(),
            |rate| format!("open loop of {} op/s", units::count(rate)),
        );
        format!(
            "workload {} · {pacing} · {} clients · {} {}records of {}",
            self.workload.name(),
            units::count(self.clients as u64),
            units::count(self.records as u64),
            if self.shared_keys { "shared " } else { "" },
            self.value_bytes,
        )
    }
}

/// The options of `quorate-bench run`.
#[derive(Clone, Debug, Args)]
pub(crate) struct RunOptions {
    /// Client profile: addresses and certificates.
    #[arg(long, env = "QUORATE_PROFILE")]
    pub(crate) profile: Option<PathBuf>,
    /// The mix of operations.
    #[arg(long, value_enum)]
    pub(crate) workload: OpMix,
    /// Bucket to use. With `--target quorate`, it is created if it does not exist; with `http://`, it must
    /// exist. In a sorted bucket, the records are one collection. The default is bench-sorted for workload e,
    /// bench-counter for counter, bench-document for patch, and otherwise bench.
    #[arg(long)]
    pub(crate) bucket: Option<String>,
    /// Number of records; those that are missing or have another size are written first.
    #[arg(long, default_value_t = 10_000)]
    pub(crate) records: usize,
    /// Maximum number of records that workloads d and e may insert; each uses 8 bytes of the load
    /// generator's memory.
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) inserts_max: usize,
    /// Size of each value, 16 bytes or more; with a range like 100..4KiB, each put picks a random
    /// size. Values compress about twofold, as typical JSON does.
    #[arg(long, default_value = "100")]
    pub(crate) value_bytes: SizeRange,
    /// Distribution of requests over records; by default latest for workload d and zipf for the others.
    #[arg(long, value_enum)]
    pub(crate) key_dist: Option<KeyDist>,
    /// Let all clients write the same records. Each put then reads its record first, and is repeated
    /// after a conflict. By default, a record has one writer, which remembers its context.
    #[arg(long)]
    pub(crate) shared_keys: bool,
    /// Number of clients; each has at most one operation in progress.
    #[arg(long, default_value_t = 64)]
    pub(crate) clients: usize,
    /// Start this many operations per second, regardless of response times (open loop). Latency is
    /// measured from each operation's scheduled start.
    #[arg(long)]
    pub(crate) rate: Option<u64>,
    /// Find the highest rate at which p99 stays below this limit, for example 10ms, and plot latency
    /// against load. Takes about ten measurements, and changes the default of --duration to 10s.
    #[arg(long, value_name = "LATENCY", value_parser = parse_duration)]
    #[arg(conflicts_with_all = ["rate", "fault", "also"])]
    pub(crate) max_p99: Option<Duration>,
    /// Length of the measurement, for example 30s or 2m.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    #[arg(default_value_if("max_p99", ArgPredicate::IsPresent, "10s"))]
    pub(crate) duration: Duration,
    /// How long the same load runs before the measurement starts.
    #[arg(long, default_value = "0s", value_parser = parse_duration)]
    pub(crate) warm_up: Duration,
    /// Read quorum of the native protocol; defaults to the bucket's r.
    #[arg(long)]
    pub(crate) r: Option<u8>,
    /// Write quorum of the native protocol; defaults to the bucket's w.
    #[arg(long)]
    pub(crate) w: Option<u8>,
    /// Number of sites that must each reach the write quorum, or `all`; only for the native protocol.
    /// Defaults to 1.
    #[arg(long)]
    pub(crate) sites: Option<quorate_client::Sites>,
    /// Read every record at the end, and count lost, stale, duplicated and resurrected values.
    #[arg(long)]
    pub(crate) verify: bool,
    /// Faults to inject into a `quorate dev` cluster, for example "kill n2 @10s, start n2 @20s" or
    /// "cut n1,n2 @10s, heal @20s". A node can also stop, pause or resume. A remaining cut is healed at
    /// the end, before --verify, but nodes stay down or paused. Needs `--target quorate`.
    #[arg(long)]
    pub(crate) fault: Option<FaultSchedule>,
    /// Directory of the `quorate dev` cluster; by default the profile's directory.
    #[arg(long)]
    pub(crate) dir: Option<PathBuf>,
    /// Store to measure: quorate (the native protocol), `http://:TOKEN@HOST:PORT,...`,
    /// `redis://[:PASSWORD@]HOST:PORT,...` or `etcd://HOST:PORT,...`. With `redis://...?waitaof=1`, each
    /// write waits for the disk of one replica. A token or password for another machine needs
    /// `?plaintext=true`, because it is sent unencrypted.
    #[arg(long, default_value = "quorate")]
    pub(crate) target: TargetStore,
    /// Another store to measure afterwards with the same load, and to compare; repeatable. Append
    /// `?pid=P,...` to measure the CPU time of its processes.
    #[arg(long)]
    pub(crate) also: Vec<TargetStore>,
    #[command(flatten)]
    pub(crate) outputs: Outputs,
    /// Whether the etcd driver retries gets and puts on other members.
    #[arg(skip)]
    #[cfg_attr(not(feature = "etcd"), allow(dead_code, reason = "only for etcd"))]
    pub(crate) retries_etcd_requests: bool,
    /// How long a missing write has to appear before it counts as lost.
    #[arg(skip = LOST_AFTER)]
    pub(crate) lost_after: Duration,
    /// Notified when the records exist and the warm-up begins.
    #[arg(skip)]
    pub(crate) load_started: Arc<Notify>,
}

/// The options of `quorate-bench peers`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PeersOptions {
    /// Instead of throughput, compare the latency of Quorate and etcd while one server is killed or
    /// paused. Changes the defaults to 12s and 1000 records of 100 bytes. Does not require Valkey.
    #[arg(long)]
    pub(crate) failover: bool,
    /// Measure only puts and gets, on data that fits in the caches. Changes the defaults to 5 rounds, 2s
    /// and 10000 records of 100 bytes.
    #[arg(long, conflicts_with = "failover")]
    pub(crate) quick: bool,
    /// Where to write an HTML report. It plots p99 and p99.9 against offered load, which takes further
    /// measurements; or with --failover, latency over time.
    #[arg(long)]
    pub(crate) report: Option<PathBuf>,
    /// How many times each store is started and measured; the table shows the medians and ranges.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..))]
    #[arg(default_value_if("quick", "true", "5"))]
    pub(crate) rounds: u32,
    /// Duration of each measurement.
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    #[arg(default_value_ifs = [("failover", "true", "12s"), ("quick", "true", "2s")])]
    pub(crate) duration: Duration,
    /// How long the same load runs before each measurement.
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    #[arg(default_value_ifs = [("failover", "true", "500ms"), ("quick", "true", "500ms")])]
    pub(crate) warm_up: Duration,
    /// Number of clients; each has at most one operation in progress.
    #[arg(long, default_value_t = 64)]
    pub(crate) clients: usize,
    /// Number of records; they are written before the measurements start.
    #[arg(long, default_value_t = 1_000_000)]
    #[arg(default_value_ifs = [("failover", "true", "1000"), ("quick", "true", "10000")])]
    pub(crate) records: usize,
    /// Size of each value, 16 bytes or more; with a range like 100..4KiB, each put picks a random
    /// size.
    #[arg(long, default_value = "1000")]
    #[arg(default_value_ifs = [("failover", "true", "100"), ("quick", "true", "100")])]
    pub(crate) value_bytes: SizeRange,
    /// Quorate's storage engine; by default that of `quorate dev`.
    #[arg(long, value_parser = ["fjall", "rocksdb"])]
    pub(crate) engine: Option<String>,
    /// Stores to leave out, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',')]
    pub(crate) without: Vec<StoreProduct>,
    /// Directory on the disk to measure. The stores' data is kept below it, and deleted afterwards.
    #[arg(long, default_value = ".")]
    pub(crate) dir: PathBuf,
    /// The first of nine ports on 127.0.0.1 for the stores.
    #[arg(long, default_value_t = 9400, value_parser = value_parser!(u16).range(1..=65_000))]
    pub(crate) base_port: u16,
}

/// A store that `quorate-bench peers` can start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreProduct {
    Quorate,
    Etcd,
    Valkey,
}

impl StoreProduct {
    /// Returns the store's display name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Quorate => "Quorate",
            Self::Etcd => "etcd",
            Self::Valkey => "Valkey",
        }
    }
}

impl PeersOptions {
    /// Returns the options of one measurement, or an error if they are out of range.
    pub(crate) fn run_options(&self, workload: OpMix) -> Result<RunOptions, ErrorBody> {
        let run = RunOptions {
            profile: None,
            workload,
            bucket: None,
            records: self.records,
            inserts_max: 0,
            value_bytes: self.value_bytes,
            key_dist: None,
            clients: self.clients,
            shared_keys: false,
            rate: None,
            max_p99: None,
            duration: self.duration,
            warm_up: self.warm_up,
            r: None,
            w: None,
            sites: None,
            verify: false,
            fault: None,
            dir: None,
            target: TargetStore::Quorate,
            also: Vec::new(),
            outputs: Outputs { report: self.report.clone(), json: None },
            lost_after: LOST_AFTER,
            retries_etcd_requests: false,
            load_started: Arc::default(),
        };
        run.validated()
    }
}

/// The options of `quorate-bench compare`.
#[derive(Clone, Debug, Args)]
pub(crate) struct CompareOptions {
    /// JSON file of the baseline run; or several files, separated by commas.
    #[arg(value_delimiter = ',', num_args = 1, required = true)]
    pub(crate) a: Vec<PathBuf>,
    /// JSON file of the run to compare with the baseline; or several files.
    #[arg(value_delimiter = ',', num_args = 1, required = true)]
    pub(crate) b: Vec<PathBuf>,
    /// Format of the output.
    #[arg(long, value_enum, default_value_t = CompareFormat::Table, env = "QUORATE_OUTPUT")]
    pub(crate) output: CompareFormat,
}

/// The format of a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CompareFormat {
    /// A human-readable table.
    Table,
    /// JSON for programs.
    Json,
}

impl RunOptions {
    /// Returns the options unchanged, or an error if they are out of range or contradict each other.
    pub(crate) fn validated(self) -> Result<Self, ErrorBody> {
        let needs_records = format!(
            "each client needs its own record: --records must be at least {}, or use --shared-keys",
            self.clients
        );
        let too_small = format!(
            "--value-bytes must be at least {VALUE_BYTES_MIN}, so that every value is unique"
        );
        check_duration(self.duration, self.fault.as_ref())?;
        self.outputs.check()?;
        let stores = || self.also.iter().chain([&self.target]);
        let problems = [
            (self.clients == 0, "--clients must be at least 1"),
            (
                self.records < self.clients && self.workload != OpMix::Counter && !self.shared_keys,
                &*needs_records,
            ),
            (
                self.shared_keys
                    && !matches!(self.workload, OpMix::A | OpMix::B | OpMix::F | OpMix::Put),
                "--shared-keys needs a workload that overwrites records: a, b, f or put",
            ),
            (self.max_p99 == Some(Duration::ZERO), "--max-p99 must be greater than zero"),
            (
                matches!(self.workload, OpMix::Patch | OpMix::Counter)
                    && (self.target != TargetStore::Quorate || !self.also.is_empty()),
                "the workloads patch and counter need the native protocol: omit --target and --also",
            ),
            (self.records == 0, "--records must be at least 1"),
            (self.records > 1_000_000_000, "--records must be at most a billion"),
            (self.value_bytes.max > VALUE_BYTES_MAX, "--value-bytes must be at most 4MiB"),
            (self.value_bytes.min < VALUE_BYTES_MIN, &*too_small),
            (self.rate == Some(0), "--rate must be greater than zero"),
            (
                self.fault.is_some() && self.target != TargetStore::Quorate,
                "--fault needs the native protocol: omit --target, or cause the faults yourself",
            ),
            (
                (self.r.is_some() || self.w.is_some() || self.sites.is_some())
                    && !stores().any(|store| *store == TargetStore::Quorate),
                "--r, --w and --sites need the native protocol: omit them, or omit --target",
            ),
            (
                self.bucket.is_some()
                    && !stores()
                        .any(|store| matches!(store, TargetStore::Quorate | TargetStore::Http(_))),
                "--bucket has no effect on redis:// and etcd://, so omit it",
            ),
        ];
        match problems.into_iter().find(|(applies, _)| *applies) {
            Some((_, message)) => {
                Err(ErrorBody::new(ErrorCode::InvalidArgument, message.to_owned()))
            }
            None => Ok(self),
        }
    }

    /// Returns the name of `--bucket`, or the workload's default.
    pub(crate) fn bucket(&self) -> &str {
        self.bucket.as_deref().unwrap_or(match self.workload {
            OpMix::E => "bench-sorted",
            OpMix::Counter => "bench-counter",
            OpMix::Patch => "bench-document",
            OpMix::A | OpMix::B | OpMix::C | OpMix::D | OpMix::F | OpMix::Put | OpMix::Get => {
                "bench"
            }
        })
    }

    pub(crate) fn load(&self) -> LoadSettings {
        let Self {
            workload, shared_keys, records, value_bytes, clients, rate, r, w, sites, ..
        } = *self;
        let key_dist = self.distribution();
        LoadSettings {
            workload,
            shared_keys,
            key_dist,
            records,
            value_bytes,
            clients,
            rate,
            r,
            w,
            sites,
        }
    }

    /// Returns the distribution of `--key-dist`, or the workload's default.
    pub(crate) fn distribution(&self) -> KeyDist {
        let default = match self.workload {
            OpMix::D => KeyDist::Latest,
            OpMix::A
            | OpMix::B
            | OpMix::C
            | OpMix::E
            | OpMix::F
            | OpMix::Put
            | OpMix::Get
            | OpMix::Patch
            | OpMix::Counter => KeyDist::Zipf,
        };
        self.key_dist.unwrap_or(default)
    }
}

/// Parses and checks the arguments of `quorate-bench run`.
#[cfg(test)]
pub(crate) fn parse_run(line: &str) -> Result<RunOptions, ErrorBody> {
    let words = shlex::split(&format!("quorate-bench run {line}")).unwrap();
    let BenchCommand::Run(run) = BenchCli::try_parse_from(words).unwrap().verb else {
        panic!("a run was asked for");
    };
    run.validated()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(args: &[&str]) -> Result<RunOptions, ErrorBody> {
        parse_run(&shlex::try_join(args.iter().copied()).unwrap())
    }

    #[test]
    fn key_distribution_defaults_by_workload() {
        assert_eq!(run(&["--workload", "d"]).unwrap().distribution(), KeyDist::Latest);
        assert_eq!(run(&["--workload", "a"]).unwrap().distribution(), KeyDist::Zipf);
        let explicit = run(&["--workload", "d", "--key-dist", "uniform"]).unwrap();
        assert_eq!(explicit.distribution(), KeyDist::Uniform);
    }

    #[test]
    fn invalid_run_options_are_rejected() {
        for args in [
            &["--clients", "0"][..],
            &["--clients", "9", "--records", "8"],
            &["--value-bytes", "15"],
            &["--duration", "0s"],
            &["--rate", "0"],
            &["--max-p99", "0s"],
            &["--duration", "5s", "--fault", "kill n1 @5s"],
            &["--target", "redis://a:1", "--r", "1"],
            &["--target", "redis://a:1", "--bucket", "strong"],
            &["--target", "http://:t@a:1", "--w", "1"],
            &["--target", "etcd://a:1", "--sites", "all"],
        ] {
            let args = [&["--workload", "put"], args].concat();
            assert_eq!(run(&args).unwrap_err().code, ErrorCode::InvalidArgument);
        }
    }

    #[test]
    fn option_is_accepted_if_one_of_the_stores_uses_it() {
        parse_run("--workload a --r 1 --bucket b --also redis://a:1").unwrap();
        parse_run("--workload a --bucket b --target redis://a:1 --also http://:t@a:1").unwrap();
    }

    #[test]
    fn json_and_report_need_distinct_valid_paths() {
        for (args, is_valid) in [
            (["--json=-", "--report=x"], true),
            (["--json=x", "--report=-"], false),
            (["--json=x", "--report=./x"], false),
            (["--json=x", "--report=missing/x"], false),
        ] {
            let [json, report] = args;
            let quorums = QuorumsOptions::parse_from(["quorums", json, report]);
            assert_eq!(quorums.check().is_ok(), is_valid, "{args:?}");
            assert_eq!(run(&["--workload=a", json, report]).is_ok(), is_valid, "{args:?}");
        }
    }

    #[test]
    fn value_size_parses_as_number_or_range() {
        assert_eq!("100".parse(), Ok(SizeRange { min: 100, max: 100 }));
        assert_eq!("16..4KiB".parse(), Ok(SizeRange { min: 16, max: 4096 }));
        assert!("64..16".parse::<SizeRange>().is_err());
        assert!("big".parse::<SizeRange>().is_err());
    }

    #[test]
    fn compare_accepts_multiple_files_per_side() {
        let args = ["quorate-bench", "compare", "a.json,b.json", "c.json"];
        let BenchCommand::Compare(compare) = BenchCli::try_parse_from(args).unwrap().verb else {
            panic!("a comparison was asked for");
        };
        assert_eq!((compare.a.len(), compare.b.len()), (2, 1));
    }
}
