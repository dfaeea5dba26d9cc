//! The line that repeats a run.
//!
//! It contains the seed, the changes from the command line, and a hash of the options. If a later
//! build draws other options from the seed, the replay reports that, and does not pass silently.

use std::fmt;

use crate::{
    options::{Extras, Options},
    run::without::Without,
};

/// Everything that determines a run, except the build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// Zero for the seed's own run. Any other number keeps the seed's options, and changes all random
    /// choices during the run.
    pub variant: u64,
    /// Simulated seconds with faults, if the caller overrides the default duration.
    pub seconds: Option<u64>,
    /// Whether messages are serialised and parsed in transit, as on a real network.
    pub encode: bool,
    /// The faults that are switched off to make a failing run simpler.
    pub without: Without,
    /// Faults of whole data directories, as requested by the caller.
    pub extras: Extras,
}

/// Why a line cannot be replayed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// The line has no `seed=`, or a malformed value.
    #[error("not a replay line: {0}")]
    NotALine(String),
    /// This build draws other options from the seed.
    #[error("this build draws other options from seed {seed}: {found:016x}, not {wanted:016x}")]
    OtherOptions {
        /// The seed.
        seed: u64,
        /// Hash of the options in the line.
        wanted: u64,
        /// Hash of the options in this build.
        found: u64,
    },
}

impl Plan {
    /// Returns the plan that runs a seed with its own options, without overrides.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            variant: 0,
            seconds: None,
            encode: true,
            without: Without::NOTHING,
            extras: Extras::NONE,
        }
    }

    /// Returns the options of this plan.
    #[must_use]
    pub fn options(&self) -> Options {
        let mut options = Options::from_seed(self.seed).with_extras(self.extras);
        options.seed ^= self.variant.rotate_right(16);
        self.without.apply(&mut options);
        options.encode = self.encode;
        if let Some(seconds) = self.seconds {
            options.duration = seconds * 1_000_000_000;
        }
        options
    }

    /// Parses a line written by [`Display`](fmt::Display). Unknown words are skipped.
    ///
    /// # Errors
    ///
    /// If the line has no seed, or the seed has other options in this build.
    pub fn from_line(line: &str) -> Result<Self, ReplayError> {
        let mut plan = Self::new(0);
        let mut seed = None;
        let mut wanted = None;
        let number = |text: &str| {
            text.parse::<u64>()
                .map_err(|_| ReplayError::NotALine(text.to_owned()))
        };
        for word in line.split(|c: char| c.is_whitespace() || c == '\'' || c == '"') {
            match word.split_once('=') {
                Some(("seed", value)) => seed = Some(number(value)?),
                Some(("seconds", value)) => plan.seconds = Some(number(value)?),
                Some(("encode", value)) => plan.encode = value != "no",
                Some(("variant", value)) => plan.variant = number(value)?,
                Some(("without", value)) => {
                    let set = Without::parse(value);
                    plan.without = set.ok_or_else(|| ReplayError::NotALine(value.to_owned()))?;
                }
                Some(("extras", value)) => {
                    let set = Extras::parse(value);
                    plan.extras = set.ok_or_else(|| ReplayError::NotALine(value.to_owned()))?;
                }
                Some(("options", value)) => {
                    let parsed = u64::from_str_radix(value, 16);
                    wanted = Some(parsed.map_err(|_| ReplayError::NotALine(value.to_owned()))?);
                }
                Some(_) | None => {}
            }
        }
        plan.seed = seed.ok_or_else(|| ReplayError::NotALine(line.to_owned()))?;
        let found = plan.options().hash();
        match wanted {
            Some(wanted) if wanted != found => Err(ReplayError::OtherOptions {
                seed: plan.seed,
                wanted,
                found,
            }),
            Some(_) | None => Ok(plan),
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "quorate-sim replay 'seed={}", self.seed)?;
        if let Some(seconds) = self.seconds {
            write!(f, " seconds={seconds}")?;
        }
        if !self.encode {
            write!(f, " encode=no")?;
        }
        if self.variant > 0 {
            write!(f, " variant={}", self.variant)?;
        }
        if !self.without.is_empty() {
            write!(f, " without={}", self.without)?;
        }
        if self.extras != Extras::NONE {
            write!(f, " extras={}", self.extras.names())?;
        }
        write!(f, " options={:016x}'", self.options().hash())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_plays_the_run_that_wrote_it() {
        let plan = Plan {
            seconds: Some(7),
            encode: false,
            variant: 2,
            without: Without::parse("crash,loss").expect("they exist"),
            extras: Extras::parse("wipe").expect("it exists"),
            ..Plan::new(77)
        };
        assert_eq!(Plan::from_line(&plan.to_string()), Ok(plan));
    }

    #[test]
    fn a_variant_keeps_the_options_and_changes_the_random_choices() {
        let plan = Plan::new(77);
        let mut options = Plan { variant: 1, ..plan }.options();
        assert_ne!(options.seed, 77);
        options.seed = 77;
        assert_eq!(options, plan.options());
    }

    #[test]
    fn other_options_are_noticed() {
        let line = "quorate-sim replay 'seed=3 options=0000000000000001'";
        let error = Plan::from_line(line).expect_err("those are not its options");
        assert!(matches!(error, ReplayError::OtherOptions { seed: 3, .. }));
        assert!(Plan::from_line("no line at all").is_err());
    }
}
