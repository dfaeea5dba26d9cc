//! What operators see of a node: metrics, logs, traces, the audit log and recent events.

pub(crate) mod audit;
pub(crate) mod event_log;
pub mod logging;
pub(crate) mod metrics;
pub(crate) mod recent_events;
pub(crate) mod traces;
