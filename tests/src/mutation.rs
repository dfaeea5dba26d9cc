//! Mutation testing: inserts mutants in a copy of the sources, and checks that the tests find them.
//!
//! [`strength`] inserts the mutants that people have written down in `tests/mutants` (see [`mutant`] for
//! their form). [`mechanical`] inserts mutants that a program chooses. Both build all their mutants into one
//! copy ([`scratch`]), switch on one mutant at a time, and run a [`judge`]. The product has no switches
//! for this.

pub mod change;
pub mod judge;
pub mod mechanical;
pub mod mutant;
pub mod scratch;
pub mod strength;
mod table;

/// Why mutation testing could not run.
#[derive(Debug, thiserror::Error)]
pub enum StrengthError {
    /// The sources or the copy cannot be read or written.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The source lines that a mutant replaces no longer exist.
    #[error("{0}")]
    Mutant(#[from] mutant::MutantError),
    /// The copy of the sources with the mutants does not compile.
    #[error("a mutant does not compile:\n{0}")]
    Build(String),
    /// A test or simulator seed fails even without a mutant, so its failures prove nothing.
    #[error("{0} fails without a mutant")]
    Unsound(String),
    /// The caller named a mutant that does not exist.
    #[error("there is no mutant named {0}")]
    Unknown(String),
}
