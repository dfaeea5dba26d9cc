//! Tests the tests: runs them against changes of the core that a program has chosen.
//!
//! All changes are in one build. First every *judge* runs without a change: each unit test of the
//! core, each scenario, and some seeds. That shows which changes would make a difference to it. Then
//! each change is switched on, and those judges run until one fails.

use std::{
    collections::BTreeSet,
    fmt, io,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    time::{Duration, Instant},
};

use super::{
    StrengthError,
    change::{self, Change, REACHED},
    mutant::SWITCH,
    scratch::Scratch,
};

/// A change may cause an endless loop. A judge fails if it takes so many times as long as without
/// the change, plus `SLACK`, or if it takes so much memory.
const SLOWDOWN_MAX: u32 = 3;
const SLACK: Duration = Duration::from_secs(5);
const MEMORY_KIB_MAX: u64 = 4 << 20;
/// The longest time of a judge without a change.
const TIME_MAX: Duration = Duration::from_mins(5);

/// Which changes to make, and how long to look for them.
#[derive(Clone, Debug)]
pub struct Mechanical {
    /// The workspace whose sources are copied.
    pub source: PathBuf,
    /// Directory for the copy and its build. It is kept, so that the next time is faster.
    pub scratch: PathBuf,
    /// Chooses the changes.
    pub seed: u64,
    /// The number of changes.
    pub changes: usize,
    /// Seeds of the simulator before a change survives.
    pub seeds: u64,
}

/// The kinds of judges, in the order in which they are asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A unit test of the core.
    UnitTest,
    /// A scenario.
    Scenario,
    /// A seed of the simulator.
    Seed,
}

/// What became of one change.
#[derive(Clone, Debug)]
pub struct Fate {
    /// The change.
    pub change: Change,
    /// The number of judges to which it makes a difference.
    pub judges: usize,
    /// The first one that failed; none if the change survives.
    pub found_by: Option<(Kind, String)>,
}

#[derive(Debug)]
struct Judge {
    kind: Kind,
    /// The name of the test, or the seed.
    name: String,
    program: PathBuf,
    /// How long it takes without a change.
    takes: Duration,
    /// The names of the changes that make a difference to it.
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
    let mut judges = Vec::new();
    for (kind, target) in [
        (Kind::UnitTest, "test --no-run -p quorate-core --lib"),
        (
            Kind::Scenario,
            "test --no-run -p quorate-sim --test scenarios",
        ),
        // With the same features as the scenarios, so that nothing is built twice.
        (
            Kind::Seed,
            "build -p quorate-sim --bin quorate-sim --test scenarios",
        ),
    ] {
        let program = scratch.build(target)?;
        let names = match kind {
            Kind::UnitTest | Kind::Scenario => tests(&program)?,
            Kind::Seed => (1..=options.seeds).map(|seed| seed.to_string()).collect(),
        };
        say(&format!("running {} {kind}s without a change", names.len()));
        for name in names {
            judges.push(Judge::new(kind, name, program.clone())?);
        }
    }
    judges.sort_by_key(|judge| (judge.kind, judge.takes));
    let mut fates = Vec::new();
    for change in changes {
        let fate = Fate::of(change, &judges)?;
        say(&fate.to_string());
        fates.push(fate);
    }
    Ok(fates)
}

/// The names of the tests in a program.
fn tests(program: &Path) -> io::Result<Vec<String>> {
    let listed = Command::new(program).arg("--list").output()?;
    let listed = String::from_utf8_lossy(&listed.stdout);
    let names = listed.lines().filter_map(|it| it.strip_suffix(": test"));
    Ok(names.map(str::to_owned).collect())
}

impl Judge {
    /// Runs a judge without a change.
    fn new(kind: Kind, name: String, program: PathBuf) -> Result<Self, StrengthError> {
        let mut judge = Self {
            kind,
            name,
            program,
            takes: Duration::ZERO,
            reaches: BTreeSet::new(),
        };
        let started = Instant::now();
        let output = judge.run("", TIME_MAX)?;
        if !output.status.success() {
            return Err(StrengthError::Unsound(format!("{kind} {}", judge.name)));
        }
        judge.takes = started.elapsed();
        let said = String::from_utf8_lossy(&output.stderr);
        let reached = said.lines().filter_map(|line| line.strip_prefix(REACHED));
        judge.reaches = reached.map(str::to_owned).collect();
        Ok(judge)
    }

    /// The limit is one of processor time, so a busy machine does not make a judge fail.
    fn run(&self, change: &str, limit: Duration) -> io::Result<Output> {
        let arguments: &[&str] = match self.kind {
            Kind::UnitTest | Kind::Scenario => &["--exact"],
            Kind::Seed => &["run", "--no-encode", "--seed"],
        };
        let seconds = limit.as_secs();
        let limits = format!("ulimit -c 0; ulimit -t {seconds}; ulimit -v {MEMORY_KIB_MAX}");
        Command::new("sh")
            .args(["-c", &format!("{limits}; exec \"$0\" \"$@\"")])
            .arg(&self.program)
            .args(arguments)
            .arg(&self.name)
            .env(SWITCH, change)
            .env("RUST_BACKTRACE", "0")
            .env("PROPTEST_MAX_SHRINK_ITERS", "0")
            .env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1")
            .stdin(Stdio::null())
            .output()
    }
}

impl Fate {
    fn of(change: Change, judges: &[Judge]) -> io::Result<Self> {
        let is_concerned = |judge: &&Judge| judge.reaches.contains(&change.name);
        let judges: Vec<&Judge> = judges.iter().filter(is_concerned).collect();
        let mut found_by = None;
        for judge in &judges {
            let limit = judge.takes * SLOWDOWN_MAX + SLACK;
            if !judge.run(&change.name, limit)?.status.success() {
                found_by = Some((judge.kind, judge.name.clone()));
                break;
            }
        }
        Ok(Self {
            change,
            judges: judges.len(),
            found_by,
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnitTest => "unit test",
            Self::Scenario => "scenario",
            Self::Seed => "seed",
        })
    }
}

impl fmt::Display for Fate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let change = &self.change;
        match (&self.found_by, self.judges) {
            (Some((kind, name)), _) => write!(f, "{change}: found by {kind} {name}"),
            (None, 0) => write!(f, "{change}: SURVIVES, no judge gets there"),
            (None, judges) => write!(f, "{change}: SURVIVES {judges} judges"),
        }
    }
}
