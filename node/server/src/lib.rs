//! The server process: connects a node to sockets, files, clocks, threads and signals.
//!
//! All replication logic is in [`Node`](quorate_core::node::Node), a state machine in the "sans-IO"
//! style. The server supplies its inputs and executes its outputs. A pool of threads, sized by the
//! `threads` setting, handles QUIC (RFC 9000), TLS, HTTP, Redis and encoding; only one of them accesses
//! the node at a time. A dedicated thread writes to the store, and a separate pool reads from it.
//!
//! The folders are layers. Each imports only from those that are listed before it.
//!
//! | folder | role |
//! |---|---|
//! | `config` | `node.toml`, and the files that it names |
//! | `os` | the clock, random bytes, the process |
//! | `simulated_network` | injected network faults |
//! | `memory` | the memory budget and its pools |
//! | `access` | users, tokens, admission of connections |
//! | `observe` | metrics, logs, events |
//! | `net` | frames, send queues, links to peers |
//! | `disk` | the threads that read and write the store |
//! | `host` | owns the node, and carries out its outputs |
//! | `quic` | the front end for peers and native clients |
//! | `http` | the HTTP front end |
//! | `front_end` | what the Redis front end, a crate of its own, may use |
//! | `boot` | starts and stops all of these |
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "only the server does IO and reads clocks"
)]

pub mod access;
mod boot;
pub mod config;
mod disk;
pub mod front_end;
mod host;
mod http;
mod memory;
mod net;
pub mod observe;
mod os;
mod quic;
pub mod simulated_network;

#[cfg(debug_assertions)]
#[doc(hidden)]
pub use self::memory::charged_bytes;
pub use self::{
    boot::run::{ExitReason, Sockets, StopHandle, serve_embedded, serve_standalone},
    config::{
        error::ServeError,
        files::{ConfigFileError, read_config},
    },
};
