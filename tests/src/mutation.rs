//! Mutation testing: plants bugs in a copy of the sources, and checks that the tests find them.
//!
//! [`strength`] plants the bugs that people have written down in `tests/mutants` (see [`mutant`] for
//! their form). [`mechanical`] plants bugs that a program chooses. Both build all their bugs into one
//! copy ([`scratch`]), switch on one bug at a time, and run a [`judge`]. The product has no switches
//! for this.

pub mod change;
pub mod judge;
pub mod mechanical;
pub mod mutant;
pub mod scratch;
pub mod strength;
mod table;

/// Why mutation testing (planting bugs, and checking that tests find them) could not run.
#[derive(Debug, thiserror::Error)]
pub enum StrengthError {
    /// The sources or the copy cannot be read or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The source lines that a planted bug replaces no longer exist.
    #[error("{0}")]
    Mutant(#[from] mutant::MutantError),
    /// The copy of the sources with the planted bugs does not compile.
    #[error("a planted bug does not compile:\n{0}")]
    Build(String),
    /// A test or simulator seed fails even without a planted bug, so its failures prove nothing.
    #[error("{0} fails without a planted bug")]
    Unsound(String),
    /// The caller named a bug that does not exist.
    #[error("there is no planted bug named {0}")]
    Unknown(String),
}
