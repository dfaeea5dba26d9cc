//! The tests that start real processes. They cover what the simulator cannot: sockets, files,
//! signals, and the programs that users run.
//!
//! This is the first tier, which `cargo test` runs against unoptimised programs. Tests with long faults,
//! heavy load or large data belong in `faults`.

#![allow(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "anything unexpected fails the test"
)]

mod cli;
mod cluster;
/// The conformance suite itself injects faults and waits for leases, so it is in `faults`.
mod conformance {
    mod doc_coverage;
}
mod grants;
mod http;
mod limits;
mod load_generator;
mod packaging;
mod revocation;
mod serve;
mod shards;
mod typed_buckets;
