//! Tests the tests: runs them against changes of the core that a program has chosen.
//!
//! All changes are in one build. First every judge runs without a change, and reports which changes
//! would make a difference to it. Then each change is switched on, and the judges that reported it run
//! until one fails.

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

/// A change may cause an endless loop. A judge fails if it takes this many times as long as without
/// the change, plus `SLACK`.
const SLOWDOWN_MAX: u32 = 3;
const SLACK: Duration = Duration::from_secs(5);
/// The time limit of a judge while no change is switched on.
const TIME_MAX: Duration = Duration::from_mins(5);

/// Which changes to make, and how long to look for them.
#[derive(Clone, Debug)]
pub struct Mechanical {
    /// The workspace whose sources are copied.
    pub source: PathBuf,
    /// Directory for the copy and its build. It is kept, so that the next time is faster.
    pub scratch: PathBuf,
    /// The seed that chooses the changes.
    pub seed: u64,
    /// The number of changes.
    pub changes: usize,
    /// The number of seeds to simulate for a change before it counts as undetected.
    pub seeds: u64,
}

/// The result of testing one change.
#[derive(Clone, Debug)]
pub struct Fate {
    /// The change.
    pub change: Change,
    /// The number of judges in whose run the change alters the value of its expression.
    pub judges: usize,
    /// The first judge that failed with the change; none if no judge detected it.
    pub found_by: Option<Judge>,
}

/// What a judge's run without any change has shown.
#[derive(Debug)]
struct Baseline {
    judge: Judge,
    /// How long the judge takes without a change.
    takes: Duration,
    /// The names of the changes that would alter the value of an expression in this judge's run.
    reaches: BTreeSet<String>,
}

/// Plants the changes and runs the judges. `say` is called with each step and each result.
///
/// # Errors
///
/// If the changes cannot be built, or a judge fails without any of them.
pub fn mechanical(options: &Mechanical, say: impl Fn(&str)) -> Result<Vec<Fate>, StrengthError> {
    let (changes, all) = change::choose(&options.source, options.seed, options.changes)?;
    say(&format!("building {} of {all} changes", changes.len()));
    let planted = change::plant(&changes, &options.source)?;
    let scratch = Scratch::new(&options.source, &options.scratch, planted)?;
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
