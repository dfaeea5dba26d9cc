//! Infrastructure for all protocols: the shared context, the operation table, retries, and the throttling of
//! background work.

pub(crate) mod context;
pub(crate) mod derived_tables;
pub mod governor;
pub(crate) mod operation;
mod operation_step;
pub(crate) mod poll_nodes;
pub(crate) mod progress_meter;
pub(crate) mod read_repair;
mod request_origin;
pub(crate) mod resend;
pub(crate) mod scatter_gather;
pub(crate) mod wake_permits;
