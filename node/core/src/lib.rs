//! Every protocol between the nodes of a cluster, as state machines without IO.
//!
//! A [`node::Node`] is a synchronous state machine. Its inputs are requests, messages, completions
//! of its store and the time. Its outputs are messages, replies, commands for its store and events.
//! The server runs it on sockets and a disk; the simulator runs the same code on a simulated
//! network.
//!
//! # Invariants
//!
//! 1. Nothing here does IO, reads a clock, starts a thread or awaits.
//! 2. The behaviour of a node is a function of its inputs and its seed.
//! 3. No iteration order of a hash map reaches an output.
//! 4. Every queue, map and retry has a configured maximum.
//! 5. A write is acknowledged after a completed sync on that replica (with `durability = "sync"`).
//! 6. Messages may be lost, duplicated, delayed or reordered without harm.
//! 7. Formats on the wire and on disk carry a version and have golden tests.
//! 8. An assertion stands where going on would damage data, and the server aborts if one fails. It checks
//!    only the node's own state: bad input from a client, a peer or the disk is an error. Costly checks are
//!    `debug_assert!`.

pub mod cluster;
pub mod effect;
pub mod maintain;
pub mod message;
pub mod model;
pub mod node;
mod replica;
pub mod runtime;
pub mod serve;
pub mod storage;

pub use serve::put::timing::date_in_id;
pub use serve::range::{
    cursor::{CursorScope, cursor_position},
    listing::listing_cursor,
};
