//! Runs many seeds on several threads, and sums up their results.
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
    oracle::{Broken, Excuses},
    run::{Report, replay::Plan},
};

/// Sums over all runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of runs.
    pub seeds: u64,
    /// The simulated time of all runs together, in nanoseconds.
    pub simulated: u64,
    /// Wall time of all runs together.
    pub wall: Duration,
    /// The number of operations that clients started, over all runs.
    pub operations: u64,
    /// Operations that succeeded.
    pub acknowledged: u64,
    /// The number of requests that clients sent again, over all runs.
    pub retries: u64,
    /// The number of injected faults, by the name of their class.
    pub faults: BTreeMap<&'static str, u64>,
    /// Counts of the wrong results that oracles tolerated because a fault may explain them.
    pub excuses: Excuses,
    /// The violated guarantees, each with the plan (seed and overrides) that repeats its run.
    pub broken: Vec<(Plan, Broken)>,
    /// The longest time that any run needed after its faults until all replicas agreed, in simulated seconds.
    pub recovery_rounds_max: u64,
    encoded: Speed,
    plain: Speed,
}

#[derive(Clone, Copy, Debug, Default)]
struct Speed {
    simulated: u64,
    busy: Duration,
}

impl Speed {
    fn add(&mut self, simulated: u64, busy: Duration) {
        self.simulated += simulated;
        self.busy += busy;
    }

    fn per_second(self) -> u128 {
        u128::from(self.simulated) / self.busy.as_nanos().max(1)
    }
}

impl Summary {
    /// Runs one simulation, and adds its results to this summary.
    pub fn run(&mut self, plan: Plan, print: bool) -> Report {
        let before = cpu_time();
        let report = guarded(plan, print);
        let busy = cpu_time().saturating_sub(before);
        let speed = if plan.encode {
            &mut self.encoded
        } else {
            &mut self.plain
        };
        speed.add(report.simulated, busy);
        self.seeds += 1;
        self.simulated += report.simulated;
        self.operations += report.operations;
        self.acknowledged += report.acknowledged;
        self.retries += report.retries;
        self.recovery_rounds_max = self.recovery_rounds_max.max(report.recovery_rounds);
        for (name, count) in &report.faults {
            *self.faults.entry(name).or_default() += count;
        }
        self.excuses.add(&report.excuses);
        if let Some(broken) = &report.broken {
            self.broken.push((plan, broken.clone()));
        }
        report
    }

    /// Repeats a simulation without serialising its messages, and checks that the run's hash stays the same.
    pub fn run_plain(&mut self, plan: Plan, report: &Report) {
        let unencoded = Plan {
            encode: false,
            ..plan
        };
        let before = cpu_time();
        let second = guarded(unencoded, false);
        let busy = cpu_time().saturating_sub(before);
        self.plain.add(second.simulated, busy);
        if second.hash != report.hash && report.broken.is_none() {
            let detail = "encoding changes what happens".to_owned();
            let broken = Broken::new("determinism (W18)", second.simulated, detail);
            self.broken.push((plan, broken));
        }
    }

    fn add(&mut self, other: Self) {
        self.seeds += other.seeds;
        self.simulated += other.simulated;
        self.operations += other.operations;
        self.acknowledged += other.acknowledged;
        self.retries += other.retries;
        self.recovery_rounds_max = self.recovery_rounds_max.max(other.recovery_rounds_max);
        for (name, count) in other.faults {
            *self.faults.entry(name).or_default() += count;
        }
        self.excuses.add(&other.excuses);
        self.broken.extend(other.broken);
        self.encoded
            .add(other.encoded.simulated, other.encoded.busy);
        self.plain.add(other.plain.simulated, other.plain.busy);
    }
}

/// Runs one simulation. A panic is reported as a violated guarantee; its message goes to stderr.
pub(crate) fn guarded(plan: Plan, print: bool) -> Report {
    panic::catch_unwind(|| super::run(plan.options(), print)).unwrap_or_else(|_| Report {
        seed: plan.seed,
        broken: Some(Broken::new(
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
        let wall = self.wall.as_secs_f64();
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
            self.encoded.per_second(),
            self.plain.per_second(),
            self.broken.len()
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
pub struct Soak {
    /// The wall time after which no further seed is started.
    pub time: Duration,
    /// The maximum number of seeds to run.
    pub seeds: u64,
    /// The number of threads that run seeds in parallel.
    pub jobs: usize,
    /// First seed.
    pub first: u64,
}

/// Runs seed after seed until the time or the seeds are used up, or a promise is broken. `progress`
/// is called after every run.
pub fn soak(soak: Soak, progress: impl Fn(&Report) + Sync) -> Summary {
    let started = Instant::now();
    let next = AtomicU64::new(soak.first);
    let stop = AtomicU64::new(0);
    let total = Mutex::new(Summary::default());
    thread::scope(|scope| {
        for _ in 0..soak.jobs {
            scope.spawn(|| {
                let mut own = Summary::default();
                while started.elapsed() < soak.time && stop.load(Ordering::Relaxed) == 0 {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if soak.seeds <= seed - soak.first {
                        break;
                    }
                    let plan = Plan::new(seed);
                    let report = own.run(plan, false);
                    if plan.seed.is_multiple_of(10) {
                        own.run_plain(plan, &report);
                    }
                    progress(&report);
                    if !own.broken.is_empty() {
                        stop.store(1, Ordering::Relaxed);
                    }
                }
                total.lock().expect("no run panicked").add(own);
            });
        }
    });
    let mut total = total.into_inner().expect("no run panicked");
    total.wall = started.elapsed();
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
                    let hash = guarded(Plan::new(seed), false).hash;
                    found.lock().expect("no run panicked").insert(seed, hash);
                }
            });
        }
    });
    found.into_inner().expect("no run panicked")
}
