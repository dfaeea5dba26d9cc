//! The harness for tests with real processes.
//!
//! - [`DevCluster`] runs a cluster through `quorate dev`, and commands against it. Most tests need only this.
//! - [`http`] and [`redis`] are small clients for those ports, and [`checked_writers`] checks durability.
//! - [`embedded_cluster`] runs nodes on threads of the test, and sends raw frames to them.
//! - [`slow_link`] puts a slow or distant link between a client and a node.
//! - [`wait_until`] polls for a state. Tests sleep only when the behaviour under test depends on time.
//! - [`quorate`], [`quorate_bench`] and [`example`] return the paths of freshly built programs.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "anything unexpected fails the test"
)]

mod binaries;
pub mod checked_writers;
pub mod cli_output;
mod command;
pub mod conformance_cases;
mod dev_cluster;
pub mod embedded_cluster;
pub mod engine_files;
mod engines;
pub mod http;
mod orphan_cleanup;
mod ports;
pub mod redis;
pub mod slow_link;
mod wait;

pub use binaries::{example, quorate, quorate_bench, workspace};
pub use command::{
    CliResult, JsonRepl, bash, copy_dir, files_containing, parse_output, quorate_in, run_in,
    signal, spawn, words,
};
pub use dev_cluster::{DevCluster, print_log_tail};
pub use engines::DEFAULT_ENGINE;
pub use ports::Ports;
pub use wait::{PollResult, WAIT_MAX, wait_for_forks, wait_until, wait_until_async};
