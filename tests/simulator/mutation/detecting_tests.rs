//! Runs detectors: the scenarios and simulator seeds that may fail because of a mutant.

use std::{
    fmt, io,
    path::PathBuf,
    process::{Command, Output, Stdio},
    time::Duration,
};

use super::{MutationError, mutant::MUTANT_ENV_VAR, source_copy::ScratchWorkspace};

/// The memory limit of one test process, in KiB. It is needed because a mutant may allocate without end.
const MEMORY_KIB_MAX: u64 = 4 << 20;

/// One test that may detect a mutant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Detector {
    /// A scenario, by its path.
    Scenario(String),
    /// A run of the simulator.
    Seed {
        /// The seed, which decides the options of the run.
        seed: u64,
        /// Varies the random choices of the run; see [`crate::run::replay::RunSpec::variant`].
        variant: u64,
    },
}

impl Detector {
    /// Returns the test that runs the simulator with this seed and variant 0, the seed's own run.
    #[must_use]
    pub const fn seed(seed: u64) -> Self {
        Self::Seed { seed, variant: 0 }
    }
}

/// Omits a test's module path, so that recorded results stay valid when the test moves.
impl fmt::Display for Detector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scenario(path) => {
                write!(f, "scenario `{}`", path.rsplit("::").next().unwrap_or(path))
            }
            Self::Seed { seed, variant: 0 } => write!(f, "seed {seed}"),
            Self::Seed { seed, variant } => write!(f, "seed {seed}, variant {variant}"),
        }
    }
}

/// The executables of the scenarios and the simulator, built from the sources with the mutants.
#[derive(Debug)]
pub(super) struct TestBinaries {
    pub(super) scenarios: PathBuf,
    pub(super) simulator: PathBuf,
}

impl TestBinaries {
    pub(super) fn build(scratch: &ScratchWorkspace) -> Result<Self, MutationError> {
        Ok(Self {
            scenarios: scratch.build("test --no-run -p quorate-sim --test scenarios")?,
            // `--test scenarios` makes Cargo use the same features as for the scenarios, so that nothing is
            // built twice.
            simulator: scratch.build("build -p quorate-sim --bin quorate-sim --test scenarios")?,
        })
    }

    /// Returns all scenarios.
    pub(super) fn tests(&self) -> io::Result<Vec<Detector>> {
        let listed = Command::new(&self.scenarios).arg("--list").output()?;
        let listed = String::from_utf8_lossy(&listed.stdout);
        let paths = listed.lines().filter_map(|it| it.strip_suffix(": test"));
        Ok(paths.map(|path| Detector::Scenario(path.to_owned())).collect())
    }

    /// Runs `detector` with the named mutant enabled, or with none if the name is empty. `limit` is CPU time,
    /// so a busy machine does not make the test fail.
    pub(super) fn run(
        &self,
        detector: &Detector,
        mutant_name: &str,
        limit: Duration,
    ) -> io::Result<Output> {
        let (program, arguments) = match detector {
            Detector::Scenario(path) => (&self.scenarios, format!("--exact {path}")),
            Detector::Seed { seed, variant } => {
                (&self.simulator, format!("run --no-encode --seed {seed} --variant {variant}"))
            }
        };
        let seconds = limit.as_secs();
        let limits = format!("ulimit -c 0; ulimit -t {seconds}; ulimit -v {MEMORY_KIB_MAX}");
        Command::new("sh")
            .args(["-c", &format!("{limits}; exec \"$0\" \"$@\"")])
            .arg(program)
            .args(arguments.split(' '))
            .env(MUTANT_ENV_VAR, mutant_name)
            .env("RUST_BACKTRACE", "0")
            .stdin(Stdio::null())
            .output()
    }
}
