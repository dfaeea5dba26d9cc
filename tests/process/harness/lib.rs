//! The harness for tests with real processes.
//!
//! - [`DevCluster`] runs a cluster through `quorate dev`, and commands against it. Most tests need only this.
//! - [`http`] and [`redis`] are small clients for those ports, and [`writers`] checks durability.
//! - [`embedded`] runs nodes on threads of the test, and sends raw frames to them.
//! - [`wait_until`] waits for a state. A test sleeps only where the passing of time is its scenario.
//! - [`quorate`], [`quorate_bench`] and [`example`] return the paths of freshly built programs.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "anything unexpected fails the test"
)]

pub mod cases;
mod command;
mod dev;
pub mod embedded;
mod engines;
pub mod files;
pub mod http;
pub mod output;
mod ports;
mod programs;
pub mod redis;
mod wait;
mod watchdog;
pub mod writers;

pub use command::{
    JsonRepl, CliResult, bash, copy_dir, parse_output, files_containing, quorate_in, run_in, signal, spawn, words,
};
pub use dev::{DevCluster, print_log_tail};
pub use engines::DEFAULT_ENGINE;
pub use ports::Ports;
pub use programs::{example, quorate, quorate_bench, workspace};
pub use wait::{PollResult, WAIT_MAX, wait_for_forks, wait_until, wait_until_async};
