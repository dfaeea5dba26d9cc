//! What every protocol runs on: the shared context, the table of operations, retries, and the pacing of
//! background work.

pub(crate) mod context;
pub mod governor;
pub(crate) mod operation;
pub(crate) mod read_repair;
pub(crate) mod resend;
pub(crate) mod wakeups;
