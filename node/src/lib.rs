//! The `quorate` command.
//!
//! `quorate serve` runs `quorate-server`. Every other command is a client.

pub mod cli;
