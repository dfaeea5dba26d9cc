//! The storage engines behind [`quorate_core::storage::Command`] and its completions.
//!
//! An engine is an ordered map with atomic batches. Every engine guarantees:
//!
//! - a batch is applied completely or not at all;
//! - a completion marked `durable` follows a completed sync;
//! - damage is reported, and never read as absence;
//! - after a failed sync, nothing more is acknowledged.
//!
//! `quorate-core` defines what a value means, and checks the checksum of every record.
//!
//! [`Worker`] turns commands into commits. [`FjallEngine`] stores on disk; [`MemoryEngine`] is the
//! disk of the simulator. The tests in `conformance` run against both.

mod commit_loop;
#[cfg(test)]
mod conformance;
mod directory;

pub mod engine;
pub mod fjall;
mod journal;
mod mark;
pub mod memory;
mod probe;
pub mod worker;

pub use self::{
    commit_loop::run,
    directory::{FORMAT, OpenError},
    engine::{Bounds, CommitError, Engine, LostWrites, Opened, Page, Persist, Refused, Trimmed},
    fjall::{FjallEngine, FjallOptions, FjallReader},
    memory::MemoryEngine,
    probe::fdatasync_probe,
    worker::{Durability, Worker},
};
