//! The infrastructure that all components of a node use: inputs and outputs, shared context,
//! operations, limits, and the pacing of background work.

pub mod api;
pub(crate) mod context;
pub mod event;
pub mod governor;
pub mod limits;
pub(crate) mod majorities;
pub(crate) mod notice;
pub(crate) mod operation;
pub(crate) mod outbox;
pub(crate) mod resend;
pub(crate) mod wakeups;
