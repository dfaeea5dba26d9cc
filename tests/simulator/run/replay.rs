//! Formats and parses the replay line, which reproduces a run.
//!
//! It contains the seed, the changes from the command line, and a hash of the options. If a later
//! build draws other options from the seed, the replay reports that, and does not pass silently.

use std::fmt;

use crate::{
    options::{DirFaults, Options},
    run::disabled_faults::DisabledFaults,
};

/// Everything that determines a run, except the build.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunSpec {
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
    pub disabled: DisabledFaults,
    /// Faults of whole data directories, as requested by the caller.
    pub dir_faults: DirFaults,
}

/// Why a line cannot be replayed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// The line has no `seed=`, or a malformed value.
    #[error("not a replay line: {0}")]
    Malformed(String),
    /// This build draws other options from the seed.
    #[error("this build draws other options from seed {seed}: {found:016x}, not {expected:016x}")]
    OptionsMismatch {
        /// The seed.
        seed: u64,
        /// Hash of the options in the line.
        expected: u64,
        /// Hash of the options in this build.
        found: u64,
    },
}

impl RunSpec {
    /// Returns the specification of a seed's run without overrides.
    #[must_use]
    pub const fn new(seed: u64) -> Self {
        Self {
            seed,
            variant: 0,
            seconds: None,
            encode: true,
            disabled: DisabledFaults::NONE,
            dir_faults: DirFaults::NONE,
        }
    }

    /// Draws the seed's options and applies the overrides.
    #[must_use]
    pub fn options(&self) -> Options {
        let mut options = Options::from_seed(self.seed).with_dir_faults(self.dir_faults);
        options.seed ^= self.variant.rotate_right(16);
        self.disabled.apply(&mut options);
        options.encode_messages = self.encode;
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
        let mut spec = Self::new(0);
        let mut seed = None;
        let mut expected = None;
        let number =
            |text: &str| text.parse::<u64>().map_err(|_| ReplayError::Malformed(text.to_owned()));
        for word in line.split(|c: char| c.is_whitespace() || c == '\'' || c == '"') {
            match word.split_once('=') {
                Some(("seed", value)) => seed = Some(number(value)?),
                Some(("seconds", value)) => spec.seconds = Some(number(value)?),
                Some(("encode", value)) => spec.encode = value != "no",
                Some(("variant", value)) => spec.variant = number(value)?,
                Some(("without", value)) => {
                    let set = DisabledFaults::parse(value);
                    spec.disabled = set.ok_or_else(|| ReplayError::Malformed(value.to_owned()))?;
                }
                Some(("extras", value)) => {
                    let set = DirFaults::parse(value);
                    spec.dir_faults =
                        set.ok_or_else(|| ReplayError::Malformed(value.to_owned()))?;
                }
                Some(("options", value)) => {
                    let parsed = u64::from_str_radix(value, 16);
                    expected = Some(parsed.map_err(|_| ReplayError::Malformed(value.to_owned()))?);
                }
                Some(_) | None => {}
            }
        }
        spec.seed = seed.ok_or_else(|| ReplayError::Malformed(line.to_owned()))?;
        let found = spec.options().hash();
        match expected {
            Some(expected) if expected != found => {
                Err(ReplayError::OptionsMismatch { seed: spec.seed, expected, found })
            }
            Some(_) | None => Ok(spec),
        }
    }
}

impl fmt::Display for RunSpec {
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
        if !self.disabled.is_empty() {
            write!(f, " without={}", self.disabled)?;
        }
        if self.dir_faults != DirFaults::NONE {
            write!(f, " extras={}", self.dir_faults.names())?;
        }
        write!(f, " options={:016x}'", self.options().hash())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_line_round_trips() {
        let spec = RunSpec {
            seconds: Some(7),
            encode: false,
            variant: 2,
            disabled: DisabledFaults::parse("crash,loss").expect("they exist"),
            dir_faults: DirFaults::parse("wipe").expect("it exists"),
            ..RunSpec::new(77)
        };
        assert_eq!(RunSpec::from_line(&spec.to_string()), Ok(spec));
    }

    #[test]
    fn replay_variant_changes_rng_seed_but_keeps_options() {
        let spec = RunSpec::new(77);
        let mut options = RunSpec { variant: 1, ..spec }.options();
        assert_ne!(options.seed, 77);
        options.seed = 77;
        assert_eq!(options, spec.options());
    }

    #[test]
    fn replay_rejects_options_mismatch_and_malformed_line() {
        let line = "quorate-sim replay 'seed=3 options=0000000000000001'";
        let error = RunSpec::from_line(line).expect_err("those are not its options");
        assert!(matches!(error, ReplayError::OptionsMismatch { seed: 3, .. }));
        assert!(RunSpec::from_line("no line at all").is_err());
    }
}
