//! Decisions and estimates that need no network: admission, node selection, backoff, latency and time.

pub(crate) mod backpressure;
pub(crate) mod cluster_clock;
pub(crate) mod latency;
pub(crate) mod node_selection;
pub(crate) mod retry;
