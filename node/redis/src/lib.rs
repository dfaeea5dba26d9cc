//! Redis compatibility: translates Redis commands into operations on the keys of a bucket.
//!
//! [`resp`] implements versions 2 and 3 of the Redis serialization protocol, and [`command`] holds the
//! command table. Commands run under optimistic concurrency control (Kung and Robinson, 1981): a
//! [`KeyQueue`](key_queue::KeyQueue) reads a key from the cluster, applies all commands that are waiting
//! for it, and writes the result on condition that the key has not changed. A [`script`] or an attempt
//! at a blocking pop goes through the same queue.
//!
//! In a sorted bucket, each hash field and set member is a separate item with its own queue, and
//! [`command_plan`] splits a command into steps on those items. In a document bucket, each document appears
//! as a hash. [`rdb`] reads Redis and Valkey snapshots for `quorate import`.
//!
//! This crate does no IO and reads no clock; `quorate-server` handles the connections.
//!
//! # Example
//!
//! ```
//! use quorate_redis::{command, resp::Parser};
//!
//! let mut parser = Parser::default();
//! parser.buffer().extend_from_slice(b"*2\r\n$4\r\nINCR\r\n$6\r\nvisits\r\n");
//! let argv = parser.next_command()?.expect("the command is complete");
//!
//! let incr = command::lookup_and_check_arity(&argv).expect("INCR is supported");
//! assert!(incr.may_write());
//! assert_eq!(incr.sole_key(&argv), Some(&"visits".into()));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod command;
pub mod command_plan;
mod commands;
mod document_as_hash;
pub mod glob;
pub mod key_queue;
pub mod rdb;
pub mod resp;
pub mod script;
pub mod value;

pub use self::commands::{CommandEnv, ExecutionDeadline, ScanOptions, clock_unsynced_error};
