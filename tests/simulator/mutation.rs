//! Mutation testing: inserts mutants in a copy of the sources, and checks that the tests find them.
//!
//! [`runner`] builds all mutants in `tests/mutants` (see [`mutant`] for their format) into one copy of the
//! sources ([`source_copy`]), enables one mutant at a time, and runs the [`detecting_tests`]. The run-time
//! switches exist only in that copy.

pub mod detecting_tests;
pub mod mutant;
mod results_table;
pub mod runner;
pub mod source_copy;

/// Why mutation testing could not run.
#[derive(Debug, thiserror::Error)]
pub enum MutationError {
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
    FailsWithoutMutant(String),
    /// The caller named a mutant that does not exist.
    #[error("there is no mutant named {0}")]
    UnknownMutant(String),
}
