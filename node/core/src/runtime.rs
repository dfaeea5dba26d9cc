//! Infrastructure for all protocols: the shared context, the operation table, retries, and the throttling of
//! background work.

pub mod background_throttle;
pub(crate) mod context;
pub(crate) mod derived_tables;
pub(crate) mod long_poll_permits;
mod operation_inputs;
pub(crate) mod operation_table;
pub(crate) mod poll_nodes;
pub(crate) mod progress_meter;
pub(crate) mod read_repair;
mod request_origin;
pub(crate) mod resend_timer;
pub(crate) mod scatter_gather;
