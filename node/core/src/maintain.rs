//! Background work: hinted handoff, anti-entropy, expiry, garbage collection and configuration changes.

pub(crate) mod agreement;
pub mod anti_entropy;
pub(crate) mod expiry;
pub(crate) mod gc;
pub(crate) mod handoff;
pub(crate) mod hints;
pub(crate) mod lifecycle;
pub(crate) mod progress_reports;
pub(crate) mod rebalance;
pub(crate) mod record_recovery;
pub(crate) mod transfer;
