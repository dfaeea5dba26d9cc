//! The simulator: a whole cluster in one thread, driven by one seed.
//!
//! It runs the product's own state machines, never a mock of them, in a discrete-event world. That
//! world loses, delays, duplicates and reorders messages, kills nodes between any two inputs,
//! discards writes that were not synced, and sets clocks wrong. Clients outside the cluster work
//! throughout, and one oracle for each promise checks every answer. A run is a function of its
//! seed: a failure prints one line, and that line repeats the run.

#![allow(
    clippy::missing_panics_doc,
    reason = "a panic here is a defect of the simulator, or a broken promise of the product"
)]

pub mod clients;
pub mod faults;
pub mod mutation;
pub mod options;
pub mod oracle;
pub mod process;
pub mod run;
pub mod search;
pub mod story;
pub mod world;

pub use options::Options;
pub use run::{Report, run};
