//! Runs many seeds on several threads, and aggregates their results.
//!
//! Runs share nothing, so each thread takes the next seed when it has finished one. Every tenth
//! seed runs a second time without encoding. Both runs must have the same hash, and the difference
//! in speed is the cost of encoding.

use std::{
    collections::BTreeMap,
    fmt, fs,
    ops::Range,
    panic,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{
    oracle::{ExemptionCounts, Violation},
    run::{Report, replay::RunSpec},
};

/// Totals over all runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of runs.
    pub seeds: u64,
    /// The simulated time of all runs together, in nanoseconds.
    pub simulated: u64,
    /// Wall time of all runs together.
    pub wall_time: Duration,
    /// The number of operations that clients started, over all runs.
    pub operations: u64,
    /// Operations that succeeded.
    pub acknowledged: u64,
    /// The number of requests that clients sent again, over all runs.
    pub retries: u64,
    /// The number of injected faults, by the name of their class.
    pub faults: BTreeMap<&'static str, u64>,
    /// The exemptions that oracles granted, over all runs.
    pub exemptions: ExemptionCounts,
    /// The violations, each with the seed and overrides that reproduce it.
    pub violations: Vec<(RunSpec, Violation)>,
    /// The longest time that any run needed after its faults until all replicas agreed, in simulated seconds.
    pub recovery_seconds_max: u64,
    encoded_speed: Speed,
    unencoded_speed: Speed,
}

#[derive(Clone, Copy, Debug, Default)]
struct Speed {
    simulated: u64,
    cpu_time: Duration,
}

impl Speed {
    fn add(&mut self, simulated: u64, busy: Duration) {
        self.simulated += simulated;
        self.cpu_time += busy;
    }

    fn per_second(self) -> u128 {
        u128::from(self.simulated) / self.cpu_time.as_nanos().max(1)
    }
}

impl Summary {
    /// Runs one simulation, and adds its results to this summary.
    pub fn run(&mut self, spec: RunSpec, print: bool) -> Report {
        let before = cpu_time();
        let report = run_catching_panics(spec, print);
        let busy = cpu_time().saturating_sub(before);
        let speed = if spec.encode { &mut self.encoded_speed } else { &mut self.unencoded_speed };
        speed.add(report.simulated_ns, busy);
        self.seeds += 1;
        self.simulated += report.simulated_ns;
        self.operations += report.operations;
        self.acknowledged += report.acknowledged;
        self.retries += report.retries;
        self.recovery_seconds_max = self.recovery_seconds_max.max(report.recovery_seconds);
        for (name, count) in &report.faults {
            *self.faults.entry(name).or_default() += count;
        }
        self.exemptions.add(&report.exemptions);
        if let Some(violation) = &report.violation {
            self.violations.push((spec, violation.clone()));
        }
        report
    }

    /// Repeats a simulation without serialising its messages, and checks that the run's hash stays the same.
    pub fn rerun_unencoded(&mut self, spec: RunSpec, report: &Report) {
        let unencoded = RunSpec { encode: false, ..spec };
        let before = cpu_time();
        let second = run_catching_panics(unencoded, false);
        let busy = cpu_time().saturating_sub(before);
        self.unencoded_speed.add(second.simulated_ns, busy);
        if second.hash != report.hash && report.violation.is_none() {
            let detail = "encoding changes what happens".to_owned();
            let violation = Violation::new("determinism (W18)", second.simulated_ns, detail);
            self.violations.push((spec, violation));
        }
    }

    fn add(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.simulated += other.simulated;
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.retries += other.retries;
        self.recovery_seconds_max = self.recovery_seconds_max.max(other.recovery_seconds_max);
        for (name, count) in other.faults {
            *self.faults.entry(name).or_default() += count;
        }
        self.exemptions.add(&other.exemptions);
        self.violations.extend(other.violations);
        self.encoded_speed.add(other.encoded_speed.simulated, other.encoded_speed.cpu_time);
        self.unencoded_speed.add(other.unencoded_speed.simulated, other.unencoded_speed.cpu_time);
    }
}

/// Runs one simulation. A panic is reported as a violated guarantee; its message goes to stderr.
pub(crate) fn run_catching_panics(spec: RunSpec, print: bool) -> Report {
    panic::catch_unwind(|| super::run(spec.options(), print)).unwrap_or_else(|_| Report {
        seed: spec.seed,
        violation: Some(Violation::new(
            "no panic (P8)",
            0,
            "a node or the simulator panicked".into(),
        )),
        ..Report::default()
    })
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = self.simulated / 1_000_000_000;
        let wall = self.wall_time.as_secs_f64();
        write!(
            f,
            "seeds {}, simulated {seconds} s, wall {wall:.1} s, operations {}, acknowledged {}, \
             retries {}, faults {{",
            self.seeds, self.operations, self.acknowledged, self.retries
        )?;
        for (number, (name, count)) in self.faults.iter().enumerate() {
            let comma = if number == 0 { "" } else { ", " };
            write!(f, "{comma}{name} {count}")?;
        }
        write!(
            f,
            "}}, simulated s per s of a core: {} encoded, {} not, broken promises {}",
            self.encoded_speed.per_second(),
            self.unencoded_speed.per_second(),
            self.violations.len()
        )
    }
}

/// CPU time of this thread so far. Unlike wall time, it does not include other programs. Zero
/// if the system does not report it.
fn cpu_time() -> Duration {
    let text = fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanos = text.split(' ').next().and_then(|nanos| nanos.parse().ok());
    Duration::from_nanos(nanos.unwrap_or(0))
}

/// How many seeds a soak test runs, for how long, and on how many threads.
#[derive(Clone, Copy, Debug)]
pub struct SoakOptions {
    /// The wall time after which no further seed is started.
    pub time: Duration,
    /// The maximum number of seeds to run.
    pub seeds: u64,
    /// The number of threads that run seeds in parallel.
    pub jobs: usize,
    /// First seed.
    pub first_seed: u64,
}

/// Runs seed after seed until the time or the seeds are used up, or a guarantee is violated. `progress`
/// is called after every run.
pub fn soak(soak: SoakOptions, progress: impl Fn(&Report) + Sync) -> Summary {
    let started = Instant::now();
    let next = AtomicU64::new(soak.first_seed);
    let stop = AtomicU64::new(0);
    let total = Mutex::new(Summary::default());
    thread::scope(|scope| {
        for _ in 0..soak.jobs {
            scope.spawn(|| {
                let mut own = Summary::default();
                while started.elapsed() < soak.time && stop.load(Ordering::Relaxed) == 0 {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if soak.seeds <= seed - soak.first_seed {
                        break;
                    }
                    let spec = RunSpec::new(seed);
                    let report = own.run(spec, false);
                    if spec.seed.is_multiple_of(10) {
                        own.rerun_unencoded(spec, &report);
                    }
                    progress(&report);
                    if !own.violations.is_empty() {
                        stop.store(1, Ordering::Relaxed);
                    }
                }
                total.lock().expect("no run panicked").add(own);
            });
        }
    });
    let mut total = total.into_inner().expect("no run panicked");
    total.wall_time = started.elapsed();
    total
}

/// Returns the hash of each seed's run, in order of seeds.
#[must_use]
pub fn hashes(seeds: Range<u64>, jobs: usize) -> BTreeMap<u64, u64> {
    let next = AtomicU64::new(seeds.start);
    let found = Mutex::new(BTreeMap::new());
    thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seeds.end <= seed {
                        break;
                    }
                    let hash = run_catching_panics(RunSpec::new(seed), false).hash;
                    found.lock().expect("no run panicked").insert(seed, hash);
                }
            });
        }
    });
    found.into_inner().expect("no run panicked")
}
