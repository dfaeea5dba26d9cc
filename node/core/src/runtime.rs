//! What every protocol runs on: the shared context, the table of operations, retries, and the pacing of
//! background work.

pub(crate) mod context;
pub(crate) mod derived;
pub(crate) mod gather;
pub mod governor;
pub(crate) mod meter;
pub(crate) mod operation;
mod origin;
pub(crate) mod read_repair;
pub(crate) mod resend;
mod step;
pub(crate) mod survey;
pub(crate) mod wakeups;
