//! The memory budget, and the pools that enforce it by backpressure.

pub(crate) mod budget;
#[cfg(debug_assertions)]
pub mod charged_bytes;
pub(crate) mod pool;
pub(crate) mod response_size_estimates;
