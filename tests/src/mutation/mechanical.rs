//! Mutation testing with generated mutations of the core crate: checks that the tests detect them.
//!
//! All mutations are in one build, each behind a run-time switch. First every test (*judge*) runs without a
//! mutation, and reports which mutations would make a difference to it. Then each mutation is switched on,
//! and the tests that reported it run until one fails.

use std::{
    collections::BTreeSet,
    fmt, io,
    path::PathBuf,
    time::{Duration, Instant},
};

use super::{
    StrengthError,
    change::{self, Change, REACHED},
    judge::{Judge, Programs},
    scratch::Scratch,
};

/// A mutation may cause an endless loop. So a test fails if it takes this many times as long as without the
/// mutation, plus `SLACK`.
const SLOWDOWN_MAX: u32 = 3;
const SLACK: Duration = Duration::from_secs(5);
/// The time limit of one test while no mutation is switched on.
const TIME_MAX: Duration = Duration::from_mins(5);

/// The options of mutation testing: which mutations to make, and how long to try to detect each.
#[derive(Clone, Debug)]
pub struct Mechanical {
    /// The workspace whose sources are copied.
    pub source: PathBuf,
    /// Directory for the copy and its build. It is kept, so that the next time is faster.
    pub scratch: PathBuf,
    /// The seed that selects which of the possible mutations are tested.
    pub seed: u64,
    /// The number of mutations to test.
    pub changes: usize,
    /// The number of seeds to simulate for a mutation before it counts as undetected.
    pub seeds: u64,
}

/// The result of running the tests against one mutation of the source code.
#[derive(Clone, Debug)]
pub struct Fate {
    /// The mutation that was tested.
    pub change: Change,
    /// The number of tests in which the mutation alters the value of the mutated expression.
    pub judges: usize,
    /// The first test that failed with the mutation switched on; `None` if no test detected it.
    pub found_by: Option<Judge>,
}

/// What one test showed when it ran with no mutation switched on.
#[derive(Debug)]
struct Baseline {
    judge: Judge,
    /// How long the test takes with no mutation switched on.
    takes: Duration,
    /// The names of the mutations that would alter the value of an expression during this test.
    reaches: BTreeSet<String>,
}

/// Builds the mutations into a copy of the sources, and runs the tests against each. `say` is called with
/// each step and each result.
///
/// # Errors
///
/// If the mutations cannot be built, or a test fails without any of them.
pub fn mechanical(options: &Mechanical, say: impl Fn(&str)) -> Result<Vec<Fate>, StrengthError> {
    let (changes, all) = change::choose(&options.source, options.seed, options.changes)?;
    say(&format!("building {} of {all} changes", changes.len()));
    let mutated = change::mutate(&changes, &options.source)?;
    let scratch = Scratch::new(&options.source, &options.scratch, mutated)?;
    let programs = Programs::build(&scratch)?;
    let mut judges = programs.tests()?;
    judges.extend((1..=options.seeds).map(Judge::seed));
    say(&format!("running {} judges without a change", judges.len()));
    let mut baselines = Vec::new();
    for judge in judges {
        baselines.push(Baseline::of(judge, &programs)?);
    }
    baselines.sort_by_key(|baseline| baseline.takes);
    let mut fates = Vec::new();
    for change in changes {
        let fate = Fate::of(change, &baselines, &programs)?;
        say(&fate.to_string());
        fates.push(fate);
    }
    Ok(fates)
}

impl Baseline {
    fn of(judge: Judge, programs: &Programs) -> Result<Self, StrengthError> {
        let started = Instant::now();
        let output = programs.run(&judge, "", TIME_MAX)?;
        if !output.status.success() {
            return Err(StrengthError::Unsound(judge.to_string()));
        }
        let said = String::from_utf8_lossy(&output.stderr);
        let reached = said.lines().filter_map(|line| line.strip_prefix(REACHED));
        Ok(Self {
            judge,
            takes: started.elapsed(),
            reaches: reached.map(str::to_owned).collect(),
        })
    }
}

impl Fate {
    fn of(change: Change, baselines: &[Baseline], programs: &Programs) -> io::Result<Self> {
        let is_concerned = |baseline: &&Baseline| baseline.reaches.contains(&change.name);
        let concerned: Vec<&Baseline> = baselines.iter().filter(is_concerned).collect();
        let mut found_by = None;
        for Baseline { judge, takes, .. } in &concerned {
            let limit = *takes * SLOWDOWN_MAX + SLACK;
            if !programs.run(judge, &change.name, limit)?.status.success() {
                found_by = Some(judge.clone());
                break;
            }
        }
        Ok(Self {
            change,
            judges: concerned.len(),
            found_by,
        })
    }
}

impl fmt::Display for Fate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = &self.change;
        match (&self.found_by, self.judges) {
            (Some(judge), _) => write!(f, "{change}: found by {judge}"),
            (None, 0) => write!(f, "{change}: SURVIVES, no judge gets there"),
            (None, judges) => write!(f, "{change}: SURVIVES {judges} judges"),
        }
    }
}
