//! The `quorate` command, and the chapters of the documentation.
//!
//! `quorate serve` runs `quorate-server`. Every other command is a client.

pub mod cli;
pub mod docs;
