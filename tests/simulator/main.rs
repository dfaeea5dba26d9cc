//! `quorate-sim`: runs one or many seeds, and reports violated guarantees.
//!
//! Exit codes: 0 for success, 1 for a violation (the last line of output reproduces the run), 2 for a usage
//! error.

use std::{
    env,
    io::{Write as _, stderr, stdout},
    path::PathBuf,
    process::ExitCode,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use clap::{Parser, Subcommand};
use quorate_sim::{
    model_check,
    mutation::{
        MutationError,
        runner::{MutationOptions, run_mutants, write_mutated_copy},
    },
    options::{DirFaults, Options},
    run::{
        Report,
        replay::RunSpec,
        shrink,
        soak::{SoakOptions, Summary, hashes, soak},
    },
    test_cluster::{TestCluster, large_clusters::IdleCost},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates whole clusters from a seed, and checks their guarantees.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    verb: SimCommand,
}

#[derive(Subcommand)]
enum SimCommand {
    /// Run one seed.
    Run {
        #[command(flatten)]
        run: RunArguments,
        /// Print a trace of all events.
        #[arg(long)]
        trace: bool,
        /// On failure, search for a smaller run that also fails.
        #[arg(long)]
        shrink: bool,
    },
    /// Run consecutive seeds.
    Soak {
        /// Stop after this many minutes of real time.
        #[arg(long, required_unless_present = "seeds")]
        minutes: Option<u64>,
        /// Stop after this many seeds.
        #[arg(long)]
        seeds: Option<u64>,
        /// Number of threads.
        #[arg(long, default_value_t = 1)]
        jobs: usize,
        /// First seed. Defaults to a value derived from the current time.
        #[arg(long)]
        seed: Option<u64>,
        /// Do not look for a smaller run when a run fails.
        #[arg(long)]
        no_shrink: bool,
    },
    /// Run one seed twice to check that the simulator is deterministic.
    Meta {
        #[command(flatten)]
        run: RunArguments,
    },
    /// Reproduce a failure from the replay line that it printed.
    Replay {
        /// The replay line, either complete or starting at `seed=`.
        line: Vec<String>,
        /// Print a trace of all events.
        #[arg(long)]
        trace: bool,
    },
    /// Print the hash of each run. Equal hashes before and after a change of the sources show that
    /// the nodes behave the same. `.ci/same-runs` compares two commits.
    Hashes {
        /// Number of seeds.
        #[arg(long, default_value_t = 1000)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Number of threads.
        #[arg(long, default_value_t = 1)]
        jobs: usize,
    },
    /// Measure an idle cluster, and replace a tenth of its members under a verified load.
    Scale {
        /// Number of members in the ring.
        #[arg(long, value_parser = clap::value_parser!(u16).range(3..=1_000))]
        nodes: u16,
    },
    /// Search small models of the protocol exhaustively.
    Search {
        /// Maximum number of steps in a history.
        #[arg(long, default_value_t = 9)]
        depth: usize,
    },
    /// Build all mutants into one copy of the sources, and check that each is found.
    /// Writes the results to `tests/mutants/README.md`.
    Strength {
        /// Try only the mutants with these names.
        names: Vec<String>,
        /// Seeds to try for a mutant before the scenarios.
        #[arg(long, default_value_t = 500)]
        seeds: u64,
        /// Number of threads.
        #[arg(long, default_value_t = 1)]
        jobs: usize,
        /// Directory for the mutated copy of the sources and its builds.
        #[arg(long)]
        scratch: Option<PathBuf>,
        /// The root of the workspace whose sources are copied.
        #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/.."))]
        source: PathBuf,
        /// Skip the mutants that the previous run in this scratch directory detected.
        #[arg(long)]
        resume: bool,
        /// Report a mutant as missed after this many seeds and tests.
        #[arg(long)]
        tries: Option<usize>,
        /// Only write the copy with all mutants, to compile it or to try one by hand. Mutants in Python and
        /// JavaScript have no switch, so the copy has only those that are named.
        #[arg(long)]
        write_only: bool,
    },
}

#[derive(clap::Args)]
struct RunArguments {
    /// The source of all random choices.
    #[arg(long)]
    seed: u64,
    /// Keep the options of the seed, but make other random choices during the run.
    #[arg(long, default_value_t = 0)]
    variant: u64,
    /// Inject faults for this many simulated seconds, instead of the seed's default.
    #[arg(long, conflicts_with = "minutes")]
    seconds: Option<u64>,
    /// Inject faults for this many simulated minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// Pass messages between nodes without serializing them.
    #[arg(long)]
    no_encode: bool,
    /// Additional data directory faults, separated by commas.
    #[arg(long, default_value = "")]
    extras: String,
}

impl RunArguments {
    fn spec(&self) -> Option<RunSpec> {
        Some(RunSpec {
            seconds: self.seconds.or_else(|| self.minutes.map(|minutes| minutes * 60)),
            variant: self.variant,
            encode: !self.no_encode,
            dir_faults: DirFaults::parse(&self.extras)?,
            ..RunSpec::new(self.seed)
        })
    }
}

fn main() -> ExitCode {
    match Cli::parse().verb {
        SimCommand::Run { run, trace, shrink } => match run.spec() {
            Some(spec) => run_once(spec, trace, shrink),
            None => unknown_extras(),
        },
        SimCommand::Soak { minutes, seeds, jobs, seed, no_shrink } => {
            print_summary(&run_many(minutes, seeds, jobs, seed), !no_shrink)
        }
        SimCommand::Meta { run } => run.spec().map_or_else(unknown_extras, run_twice),
        SimCommand::Replay { line, trace } => match RunSpec::from_line(&line.join(" ")) {
            Ok(spec) => run_once(spec, trace, false),
            Err(error) => {
                print_error(&error.to_string());
                ExitCode::from(2)
            }
        },
        SimCommand::Hashes { seeds, seed, jobs } => {
            for (seed, hash) in hashes(seed..seed + seeds, jobs.max(1)) {
                print_line(&format!("{seed} {hash:016x}"));
            }
            ExitCode::SUCCESS
        }
        SimCommand::Scale { nodes } => scale(nodes.into()),
        SimCommand::Search { depth } => search_models(depth),
        SimCommand::Strength { names, seeds, jobs, scratch, source, resume, tries, write_only } => {
            let options = MutationOptions {
                source,
                scratch: scratch.unwrap_or_else(|| env::temp_dir().join("quorate-strength")),
                only: names,
                resume,
                tries: tries.unwrap_or(usize::MAX),
                seeds,
                jobs: jobs.max(1),
            };
            let outcome = if write_only {
                write_mutated_copy(&options, &options.only).map(|_| true)
            } else {
                run_mutants(&options, print_line)
            };
            exit_code(outcome)
        }
    }
}

fn scale(nodes: usize) -> ExitCode {
    let spare = nodes / 10;
    let mut cluster = TestCluster::with_options(Options::large(1, nodes, spare));
    print_line(&format!("{nodes} nodes are ready"));
    if spare > 0 {
        let seconds = cluster.replace_members() / 1_000;
        print_line(&format!("{spare} dead nodes were replaced in {seconds} simulated s"));
    }
    let IdleCost { messages, peers } = cluster.idle_cost();
    print_line(&format!("an idle node sends {messages:.1} messages a second, to {peers:.1} peers"));
    cluster.finish();
    print_line("no guarantee is violated");
    ExitCode::SUCCESS
}

fn unknown_extras() -> ExitCode {
    print_error("the extra classes are wipe, restore, lying_disk, damaged_journal and clone");
    ExitCode::from(2)
}

fn run_once(spec: RunSpec, trace: bool, shrink: bool) -> ExitCode {
    let started = Instant::now();
    let mut summary = Summary::default();
    let report = summary.run(spec, trace);
    if spec.encode && !trace {
        summary.rerun_unencoded(spec, &report);
    }
    summary.wall_time = started.elapsed();
    print_summary(&summary, shrink)
}

fn run_many(minutes: Option<u64>, seeds: Option<u64>, jobs: usize, seed: Option<u64>) -> Summary {
    let first = seed.unwrap_or_else(|| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.map_or(0, |since| since.as_secs() * 1_000_000)
    });
    print_error(&format!("first seed {first}"));
    let runs = AtomicU64::new(0);
    let simulated = AtomicU64::new(0);
    let options = SoakOptions {
        time: minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(minutes * 60)),
        seeds: seeds.unwrap_or(u64::MAX),
        jobs: jobs.max(1),
        first_seed: first,
    };
    soak(options, |report| {
        let runs = runs.fetch_add(1, Ordering::Relaxed) + 1;
        let seconds = report.simulated_ns / 1_000_000_000;
        let simulated = simulated.fetch_add(seconds, Ordering::Relaxed) + seconds;
        if runs.is_multiple_of(100) {
            print_error(&format!("{runs} runs, {simulated} simulated s, no violations"));
        }
    })
}

fn run_twice(spec: RunSpec) -> ExitCode {
    let mut summary = Summary::default();
    let first = summary.run(spec, false);
    let second = summary.run(spec, false);
    print_line(&format!(
        "seed {}: {:016x} after {} events, then {:016x} after {}",
        spec.seed, first.hash, first.events, second.hash, second.events
    ));
    if first.hash == second.hash && first.events == second.events {
        return ExitCode::SUCCESS;
    }
    print_line("determinism (W18) broken: two runs of one seed differ");
    print_line(&spec.to_string());
    ExitCode::from(1)
}

fn exit_code(outcome: Result<bool, MutationError>) -> ExitCode {
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            print_error(&error.to_string());
            ExitCode::from(1)
        }
    }
}

fn search_models(depth: usize) -> ExitCode {
    for (question, reports) in [
        ("allocating dots", model_check::dot_allocation(depth, &[])),
        ("repeating requests", model_check::retries(depth)),
    ] {
        print_line(&format!("{question}, depth {depth}\n{reports}"));
        if let Some(finding) = reports.violation() {
            print_line(&finding.to_string());
            print_line(&format!("quorate-sim search --depth {depth}"));
            return ExitCode::from(1);
        }
    }
    print_line("changing the owners of a key, to the end");
    for outcome in model_check::ring_change::transitions(None) {
        print_line(&outcome.to_string());
        if outcome.violation.is_some() {
            print_line(&format!("quorate-sim search --depth {depth}"));
            return ExitCode::from(1);
        }
    }
    print_line("deleting and purging a key, to the end; then without each rule");
    let outcome = model_check::gc::gc(3, None);
    print_line(&outcome.to_string());
    if outcome.violation.is_some() {
        return ExitCode::from(1);
    }
    for need in model_check::gc::GcRule::ALL {
        print_line(&model_check::gc::gc(3, Some(need)).to_string());
    }
    ExitCode::SUCCESS
}

fn print_summary(summary: &Summary, shrink: bool) -> ExitCode {
    print_line(&summary.exemptions.to_string());
    for (_, violation) in &summary.violations {
        print_line(&violation.to_string());
    }
    print_line(&summary.to_string());
    let Some((spec, violation)) = summary.violations.first() else {
        return ExitCode::SUCCESS;
    };
    print_line(&spec.to_string());
    if shrink {
        let report = Report { violation: Some(violation.clone()), ..Report::default() };
        let (smaller, report) = shrink::shrink(*spec, report, SHRINK_TIME_MAX);
        if smaller != *spec
            && let Some(violation) = &report.violation
        {
            print_line(&format!("smaller: {violation}"));
            print_line(&smaller.to_string());
        }
    }
    ExitCode::from(1)
}

const SHRINK_TIME_MAX: Duration = Duration::from_mins(1);

fn print_line(line: &str) {
    // Ignore write errors: they only mean that stdout was closed, for example by `head`.
    let _ = writeln!(stdout(), "{line}");
}

fn print_error(line: &str) {
    let _ = writeln!(stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        Cli::command().debug_assert();
    }
}
