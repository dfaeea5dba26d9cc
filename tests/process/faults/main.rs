//! The second tier of the tests with real processes: long faults, heavy load and large data.
//!
//! These tests expect optimised programs: `cargo test-long`.

#![allow(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "anything unexpected fails the test"
)]

mod cli;
mod cluster;
mod conformance;
mod http;
mod load;
mod pairs;
mod revocation;
