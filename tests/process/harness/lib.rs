//! The harness for tests with real processes.
//!
//! - [`DevCluster`] runs a cluster through `quorate dev`, and commands against it. Most tests need only this.
//! - [`http`] and [`redis`] are small clients for those ports, and [`checked_writers`] checks durability.
//! - [`embedded_cluster`] runs nodes on threads of the test, and sends raw frames to them.
//! - [`wait_until`] waits for a state. A test sleeps only where the passing of time is its scenario.
//! - [`quorate`], [`quorate_bench`] and [`example`] return the paths of freshly built programs.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "anything unexpected fails the test"
)]

pub mod conformance_cases;
mod command;
mod dev_cluster;
pub mod embedded_cluster;
mod engines;
pub mod engine_files;
pub mod http;
pub mod cli_output;
mod ports;
mod binaries;
pub mod redis;
mod wait;
mod watchdog;
pub mod checked_writers;

pub use command::{
    JsonRepl, CliResult, bash, copy_dir, parse_output, files_containing, quorate_in, run_in, signal, spawn, words,
};
pub use dev_cluster::{DevCluster, print_log_tail};
pub use engines::DEFAULT_ENGINE;
pub use ports::Ports;
pub use binaries::{example, quorate, quorate_bench, workspace};
pub use wait::{PollResult, WAIT_MAX, wait_for_forks, wait_until, wait_until_async};
