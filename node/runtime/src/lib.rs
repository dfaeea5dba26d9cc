//! The parts of a node that all of Quorate's protocols share. Nothing here does IO or reads a clock.
//!
//! A protocol is a state machine. With each input it receives a [`context::Cx`], through which it reaches:
//!
//! - the [`cluster`]: the ring, the buckets, and which members are reachable;
//! - the local [`replica`], which runs the jobs on each record one at a time;
//! - the state of the [`local_copies`], which decides whether they may count;
//! - the outbox, which queues each [`effect`]: a [`message`] to a peer, a response or a store command.
//!
//! A request in progress is an operation in the [`operation_table`]. The other modules are building blocks
//! for operations and for background work.

pub mod background_throttle;
pub mod cluster;
pub mod context;
pub mod derived_tables;
pub mod effect;
pub mod fixtures;
pub mod local_copies;
pub(crate) mod long_poll_permits;
pub mod message;
mod operation_inputs;
pub mod operation_table;
pub mod poll_nodes;
pub mod progress_meter;
pub mod read_repair;
pub mod replica;
mod request_origin;
pub mod resend_timer;
pub mod scatter_gather;
