//! The effects that a node's components produce: messages, replies, store commands and events.
//!
//! Components do no I/O. They queue effects in the `outbox`, and the node passes these to the server.

pub mod computation;
pub mod internal_message;
pub mod node_io;
pub mod observability_event;
pub mod outbox;
pub mod request_tracking;
