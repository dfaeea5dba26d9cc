//! The harness for tests with real processes: builds the programs, and runs clusters of them.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "anything unexpected fails the test"
)]

pub mod cluster;
mod dev;
mod programs;

pub use dev::{Dev, Ended, alone, ended, free_ports};
pub use programs::{example, quorate, quorate_bench, workspace};
