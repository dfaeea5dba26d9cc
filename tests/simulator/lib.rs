//! A deterministic simulator that runs a whole cluster in one thread, following the approach of
//! `FoundationDB` (Zhou et al., 2021).
//!
//! The production state machines run in a discrete-event simulation that drops, delays, duplicates and
//! reorders messages, kills nodes between any two inputs, discards unsynced writes, and skews clocks.
//! Simulated clients send requests throughout, and an *oracle* for each guarantee checks the responses.
//! A run is fully determined by its seed, and a failure prints the command that reproduces it.

#![allow(
    clippy::missing_panics_doc,
    reason = "a panic here is a defect of the simulator, or a violated guarantee"
)]

pub mod clients;
pub mod faults;
pub mod model_check;
pub mod mutation;
pub mod options;
pub mod oracle;
pub mod run;
pub mod simulated_node;
pub mod test_cluster;
pub mod world;

pub use options::Options;
pub use run::{Report, run};
