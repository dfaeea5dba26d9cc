//! The effects that a node's components produce: messages, replies, store commands and events.
//!
//! Components do no I/O. They queue effects in the `outbox`, and the node passes these to the server.

pub mod activity;
pub mod api;
pub mod event;
pub(crate) mod notice;
pub(crate) mod outbox;
