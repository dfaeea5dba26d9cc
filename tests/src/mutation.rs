//! Tests the oracles: plants bugs in a copy of the sources, switches one on at a time, and runs seeds
//! until a promise breaks.
//!
//! A planted bug is a file under `tests/mutants/` (see [`mutant`] for its form). The copy, the
//! build and the runs are in [`scratch`]. The product has no switches for this.
//!
//! People plant what they have thought of. In [`mechanical`], a program chooses the bugs.

pub mod change;
pub mod mechanical;
pub mod mutant;
pub mod scratch;
pub mod table;

use std::{fmt, path::PathBuf, time::Duration};

use mutant::Mutant;
use scratch::{Ran, Scratch};

/// What to plant, and how long to look for it.
#[derive(Clone, Debug)]
pub struct Strength {
    /// The workspace whose sources are copied.
    pub source: PathBuf,
    /// Directory for the copy and its builds. It is kept, so that the next time is faster.
    pub scratch: PathBuf,
    /// Names of the bugs to plant; all of them if empty.
    pub only: Vec<String>,
    /// Seeds before a bug counts as missed.
    pub seeds: u64,
    /// Threads.
    pub jobs: usize,
}

/// The result for one planted bug.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The bug.
    pub mutant: Mutant,
    /// The result of its runs.
    pub ran: Ran,
    /// If no seed has found it: a unit test that does.
    pub test: Option<String>,
}

/// Why the bugs could not be tested.
#[derive(Debug, thiserror::Error)]
pub enum StrengthError {
    /// The sources or the copy cannot be read or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The lines that a bug replaces are no longer there.
    #[error("{0}")]
    Mutant(#[from] mutant::MutantError),
    /// The copy does not compile.
    #[error("a planted bug does not compile:\n{0}")]
    Build(String),
    /// A promise breaks without any planted bug.
    #[error("a promise is broken without a planted bug: {0}")]
    Unsound(String),
    /// No bug has one of the names.
    #[error("there is no planted bug named {0}")]
    Unknown(String),
}

/// Plants each bug and runs seeds. `say` is called with each result.
///
/// # Errors
///
/// If a bug cannot be planted or built, or a promise breaks without any bug.
pub fn strength(
    options: &Strength,
    mut say: impl FnMut(&Verdict),
) -> Result<Vec<Verdict>, StrengthError> {
    let mut mutants = mutant::all(&options.source)?;
    for name in &options.only {
        if !mutants.iter().any(|mutant| mutant.name == *name) {
            return Err(StrengthError::Unknown(name.clone()));
        }
    }
    let planted = mutant::plant(&mutants, &options.source)?;
    let scratch = Scratch::new(&options.source, &options.scratch, planted)?;
    scratch.build("build --release -p quorate-sim --bin quorate-sim")?;
    mutants.retain(|mutant| options.only.is_empty() || options.only.contains(&mutant.name));
    if options.only.is_empty() {
        let ran = scratch.run(None, options.seeds, options.jobs, TIME_MAX)?;
        if ran.caught {
            return Err(StrengthError::Unsound(ran.said));
        }
    }
    let mut verdicts = Vec::with_capacity(mutants.len());
    for mutant in mutants {
        let ran = scratch.run(Some(&mutant), options.seeds, options.jobs, TIME_MAX)?;
        let test = if ran.caught {
            None
        } else {
            scratch.failing_test(&mutant)?
        };
        let verdict = Verdict { mutant, ran, test };
        say(&verdict);
        verdicts.push(verdict);
    }
    Ok(verdicts)
}

/// A bug may cause an endless run, which counts as found.
const TIME_MAX: Duration = Duration::from_mins(15);

impl Verdict {
    /// The oracle that found the bug, or the kind of failure.
    fn oracle(&self) -> &str {
        let said = &self.ran.said;
        said.split(" broken at ").next().unwrap_or(said)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ran {
            caught,
            seeds,
            simulated,
            said,
        } = &self.ran;
        let name = &self.mutant.name;
        let caught = if *caught { "caught" } else { "missed" };
        write!(
            f,
            "{name}: {caught}, seeds {seeds}, simulated {simulated} s"
        )?;
        if !said.is_empty() {
            write!(f, ", by {}", self.oracle())?;
        }
        if let Some(test) = &self.test {
            write!(f, ", but the unit test {test} fails")?;
        }
        Ok(())
    }
}
