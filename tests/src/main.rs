//! `quorate-sim`: runs one seed or many, and reports broken promises.
//!
//! Exit codes: 0 for success, 1 for a broken promise (the last line repeats the run), 2 for wrong
//! usage.

use std::{
    env,
    io::{Write as _, stderr, stdout},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use clap::{Parser, Subcommand};
use quorate_sim::{
    mutation::{
        Strength, Verdict,
        mechanical::{Kind, Mechanical, mechanical},
        strength, table,
    },
    options::{Extras, Generation},
    run::{
        Report,
        replay::Plan,
        shrink,
        soak::{Soak, Summary, hashes, soak},
    },
    search,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Simulates whole clusters from a seed, and checks what they promise.
#[derive(Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Run one seed.
    Run {
        #[command(flatten)]
        run: Which,
        /// Print everything that happens.
        #[arg(long)]
        trace: bool,
        /// If it fails, look for a smaller run that fails as well.
        #[arg(long)]
        shrink: bool,
    },
    /// Run seed after seed.
    Soak {
        /// How long, by the wall clock.
        #[arg(long, required_unless_present = "seeds")]
        minutes: Option<u64>,
        /// How many seeds.
        #[arg(long)]
        seeds: Option<u64>,
        /// Threads.
        #[arg(long, default_value_t = 1)]
        jobs: usize,
        /// First seed; from the clock if absent.
        #[arg(long)]
        seed: Option<u64>,
        /// Draw faults from an earlier generation of classes, such as `eighth`.
        #[arg(long, value_parser = generation)]
        classes: Option<Generation>,
        /// Leave a failing run as it is.
        #[arg(long)]
        no_shrink: bool,
    },
    /// Run one seed twice and compare.
    Meta {
        #[command(flatten)]
        run: Which,
    },
    /// Repeat a failure from the line that it printed.
    Replay {
        /// The line, whole or from `seed=` on.
        line: Vec<String>,
        /// Print everything that happens.
        #[arg(long)]
        trace: bool,
    },
    /// Print the hash of each run. Equal hashes before and after a change of the sources show that
    /// the nodes behave the same. `.ci/same-runs` compares two commits.
    Hashes {
        /// How many seeds.
        #[arg(long, default_value_t = 1000)]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// Threads.
        #[arg(long, default_value_t = 1)]
        jobs: usize,
    },
    /// Search small models of the protocol exhaustively.
    Search {
        /// How many steps deep.
        #[arg(long, default_value_t = 9)]
        depth: usize,
    },
    /// Plant bugs in a copy of the sources, one after the other, and check that each is found.
    Strength {
        /// Only these.
        names: Vec<String>,
        /// Seeds before a bug counts as missed.
        #[arg(long, default_value_t = 500)]
        seeds: u64,
        /// Threads.
        #[arg(long, default_value_t = 1)]
        jobs: usize,
        /// Directory for the copy and its builds.
        #[arg(long)]
        scratch: Option<PathBuf>,
        /// The workspace.
        #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/.."))]
        source: PathBuf,
        /// Write the results into the table of this Markdown file.
        #[arg(long, value_name = "FILE")]
        table: Option<PathBuf>,
    },
    /// Flip comparisons and drop conditions in a copy of the core, and check that each change is found.
    Mechanical {
        /// Chooses the changes.
        #[arg(long, default_value_t = 1)]
        seed: u64,
        /// How many changes.
        #[arg(long, default_value_t = 100)]
        changes: usize,
        /// Seeds of the simulator before a change survives.
        #[arg(long, default_value_t = 12)]
        seeds: u64,
        /// Directory for the copy and its build.
        #[arg(long)]
        scratch: Option<PathBuf>,
        /// The workspace.
        #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/.."))]
        source: PathBuf,
    },
}

#[derive(clap::Args)]
struct Which {
    /// The source of all random choices.
    #[arg(long)]
    seed: u64,
    /// Simulated seconds with faults, instead of the usual ones.
    #[arg(long, conflicts_with = "minutes")]
    seconds: Option<u64>,
    /// Simulated minutes with faults.
    #[arg(long)]
    minutes: Option<u64>,
    /// Do not encode messages.
    #[arg(long)]
    no_encode: bool,
    /// Faults that no seed draws by itself, separated by commas.
    #[arg(long, default_value = "")]
    extras: String,
}

impl Which {
    fn plan(&self) -> Option<Plan> {
        Some(Plan {
            seconds: self
                .seconds
                .or_else(|| self.minutes.map(|minutes| minutes * 60)),
            encode: !self.no_encode,
            extras: Extras::parse(&self.extras)?,
            ..Plan::new(self.seed)
        })
    }
}

fn main() -> ExitCode {
    match Cli::parse().verb {
        Verb::Run { run, trace, shrink } => match run.plan() {
            Some(plan) => run_once(plan, trace, shrink),
            None => unknown_extras(),
        },
        Verb::Soak {
            minutes,
            seeds,
            jobs,
            seed,
            classes,
            no_shrink,
        } => {
            let generation = classes.unwrap_or(Generation::Newest);
            conclude(
                &run_many(minutes, seeds, jobs, (seed, generation)),
                !no_shrink,
            )
        }
        Verb::Meta { run } => run.plan().map_or_else(unknown_extras, run_twice),
        Verb::Replay { line, trace } => match Plan::from_line(&line.join(" ")) {
            Ok(plan) => run_once(plan, trace, false),
            Err(error) => {
                say_error(&error.to_string());
                ExitCode::from(2)
            }
        },
        Verb::Hashes { seeds, seed, jobs } => {
            for (seed, hash) in hashes(seed..seed + seeds, jobs.max(1)) {
                say(&format!("{seed} {hash:016x}"));
            }
            ExitCode::SUCCESS
        }
        Verb::Search { depth } => search_models(depth),
        Verb::Strength {
            names,
            seeds,
            jobs,
            scratch,
            source,
            table,
        } => {
            let options = Strength {
                source,
                scratch: scratch.unwrap_or_else(|| env::temp_dir().join("quorate-strength")),
                only: names,
                seeds,
                jobs: jobs.max(1),
            };
            plant_bugs(&options, table.as_deref())
        }
        Verb::Mechanical {
            seed,
            changes,
            seeds,
            scratch,
            source,
        } => change_mechanically(&Mechanical {
            source,
            scratch: scratch.unwrap_or_else(|| env::temp_dir().join("quorate-mechanical")),
            seed,
            changes,
            seeds,
        }),
    }
}

fn unknown_extras() -> ExitCode {
    say_error("the extra classes are wipe, restore, lying_disk, damaged_journal and clone");
    ExitCode::from(2)
}

fn run_once(plan: Plan, trace: bool, shrink: bool) -> ExitCode {
    let started = Instant::now();
    let mut summary = Summary::default();
    let report = summary.run(plan, trace);
    if plan.encode && !trace {
        summary.run_plain(plan, &report);
    }
    summary.wall = started.elapsed();
    conclude(&summary, shrink)
}

fn generation(name: &str) -> Result<Generation, String> {
    Generation::parse(name).ok_or_else(|| "there is no such generation".to_owned())
}

fn run_many(
    minutes: Option<u64>,
    seeds: Option<u64>,
    jobs: usize,
    (seed, generation): (Option<u64>, Generation),
) -> Summary {
    let first = seed.unwrap_or_else(|| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        since.map_or(0, |since| since.as_secs() * 1_000_000)
    });
    say_error(&format!("first seed {first}"));
    let runs = AtomicU64::new(0);
    let simulated = AtomicU64::new(0);
    let options = Soak {
        time: minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(minutes * 60)),
        seeds: seeds.unwrap_or(u64::MAX),
        jobs: jobs.max(1),
        first,
        generation,
    };
    soak(options, |report| {
        let runs = runs.fetch_add(1, Ordering::Relaxed) + 1;
        let seconds = report.simulated / 1_000_000_000;
        let simulated = simulated.fetch_add(seconds, Ordering::Relaxed) + seconds;
        if runs.is_multiple_of(100) {
            say_error(&format!(
                "{runs} runs, {simulated} simulated s, no promise broken"
            ));
        }
    })
}

fn run_twice(plan: Plan) -> ExitCode {
    let mut summary = Summary::default();
    let first = summary.run(plan, false);
    let second = summary.run(plan, false);
    say(&format!(
        "seed {}: {:016x} after {} events, then {:016x} after {}",
        plan.seed, first.hash, first.events, second.hash, second.events
    ));
    if first.hash == second.hash && first.events == second.events {
        return ExitCode::SUCCESS;
    }
    say("determinism (W18) broken: two runs of one seed differ");
    say(&plan.to_string());
    ExitCode::from(1)
}

fn plant_bugs(options: &Strength, table: Option<&Path>) -> ExitCode {
    let record = |verdict: Option<&Verdict>| {
        table.map_or(Ok(()), |file| table::record(file, &options.source, verdict))
    };
    // Checks the table before an hour of runs, not after it.
    if let Err(error) = record(None) {
        say_error(&error.to_string());
        return ExitCode::from(2);
    }
    let verdicts = strength(options, |verdict| {
        say(&verdict.to_string());
        if let Err(error) = record(Some(verdict)) {
            say_error(&error.to_string());
        }
    });
    let verdicts = match verdicts {
        Ok(verdicts) => verdicts,
        Err(error) => {
            say_error(&error.to_string());
            return ExitCode::from(1);
        }
    };
    let caught = verdicts.iter().filter(|verdict| verdict.ran.caught).count();
    say(&format!(
        "caught {caught} of {} planted bugs within {} seeds each",
        verdicts.len(),
        options.seeds
    ));
    let by_tests = verdicts
        .iter()
        .filter(|verdict| verdict.test.is_some())
        .count();
    say(&format!("unit tests caught {by_tests} of the others"));
    if caught + by_tests == verdicts.len() {
        ExitCode::SUCCESS
    } else {
        ExitCode::from(1)
    }
}

fn change_mechanically(options: &Mechanical) -> ExitCode {
    let fates = match mechanical(options, say) {
        Ok(fates) => fates,
        Err(error) => {
            say_error(&error.to_string());
            return ExitCode::from(1);
        }
    };
    let count = |kind: Option<Kind>| {
        let kinds = fates
            .iter()
            .map(|fate| fate.found_by.as_ref().map(|by| by.0));
        kinds.filter(|found| *found == kind).count()
    };
    let [tests, scenarios, seeds] = [Kind::UnitTest, Kind::Scenario, Kind::Seed]
        .map(Some)
        .map(count);
    let survivors = count(None);
    say(&format!(
        "of {} changes, unit tests found {tests}, scenarios {scenarios}, seeds {seeds}; {survivors} survive",
        fates.len()
    ));
    ExitCode::from(u8::from(survivors > 0))
}

fn search_models(depth: usize) -> ExitCode {
    for (question, reports) in [
        ("minting dots", search::minting(depth, &[])),
        ("repeating requests", search::retries(depth)),
    ] {
        say(&format!("{question}, depth {depth}\n{reports}"));
        if let Some(finding) = reports.broken() {
            say(&finding.to_string());
            say(&format!("quorate-sim search --depth {depth}"));
            return ExitCode::from(1);
        }
    }
    say("changing the owners of a key, to the end");
    for outcome in search::transition::transitions(None) {
        say(&outcome.to_string());
        if outcome.broken.is_some() {
            say(&format!("quorate-sim search --depth {depth}"));
            return ExitCode::from(1);
        }
    }
    say("deleting and collecting a key, to the end; then without each rule");
    let outcome = search::gc::gc(3, None);
    say(&outcome.to_string());
    if outcome.broken.is_some() {
        return ExitCode::from(1);
    }
    for need in search::gc::Need::ALL {
        say(&search::gc::gc(3, Some(need)).to_string());
    }
    ExitCode::SUCCESS
}

fn conclude(summary: &Summary, shrink: bool) -> ExitCode {
    say(&summary.excuses.to_string());
    for (_, broken) in &summary.broken {
        say(&broken.to_string());
    }
    say(&summary.to_string());
    let Some((plan, broken)) = summary.broken.first() else {
        return ExitCode::SUCCESS;
    };
    say(&plan.to_string());
    if shrink {
        let report = Report {
            broken: Some(broken.clone()),
            ..Report::default()
        };
        let (smaller, report) = shrink::shrink(*plan, report, SHRINK_MAX);
        if smaller != *plan
            && let Some(broken) = &report.broken
        {
            say(&format!("smaller: {broken}"));
            say(&smaller.to_string());
        }
    }
    ExitCode::from(1)
}

const SHRINK_MAX: Duration = Duration::from_mins(1);

fn say(line: &str) {
    // An error means that nobody reads the output, which is no reason to fail.
    let _ = writeln!(stdout(), "{line}");
}

fn say_error(line: &str) {
    let _ = writeln!(stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Cli::command().debug_assert();
    }
}
