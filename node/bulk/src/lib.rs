//! Backs up, restores and imports buckets, as a client of the cluster.
//!
//! An operation is a struct of options, whose `run` returns a report or a [`BulkError`]. Nothing here parses
//! arguments, prints or handles signals: notes and progress go to the caller's [`Environment`]. Messages name
//! an option by its flag on the command line.
//!
//! The modules are layers. Each imports only from the modules that are listed before it.
//!
//! | modules | role |
//! |---|---|
//! | `error`, `files`, `progress_counters`, `environment`, `progress` | what operations report, and to whom |
//! | `retry`, `batcher`, `write_batches` | retries requests, and sends them in batches |
//! | `restore_marker` | remembers unfinished restores and running imports |
//! | [`record`] | a key with all its values: its JSON line, and reading and writing it |
//! | [`backup`] | takes, checks, prunes and restores backups |
//! | [`import`] | loads files and Redis snapshots |

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate is not simulated, so it may read clocks, start threads and create files"
)]

pub mod backup;
mod batcher;
mod environment;
mod error;
pub mod files;
pub mod import;
mod progress;
mod progress_counters;
pub mod record;
mod restore_marker;
mod retry;
mod write_batches;

pub use self::{
    environment::{Environment, Silent},
    error::{BulkError, ErrorKind, QUOTED_BYTES_MAX},
    progress::ProgressDisplayTask,
    progress_counters::{Progress, ProgressCounters},
};
