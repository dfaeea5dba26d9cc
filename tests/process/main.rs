//! The tests that start real processes. They cover what the simulator cannot: sockets, files,
//! signals, and the programs that users run.

#![allow(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "anything unexpected fails the test"
)]

mod cli;
mod cluster;
mod conformance;
mod grants;
mod http;
mod load;
mod packaging;
mod revocation;
mod serve;
