//! Background work: hinted handoff, anti-entropy, expiry, garbage collection and configuration changes.

pub(crate) mod agreement;
pub mod anti_entropy;
pub(crate) mod corrupt_record_recovery;
pub(crate) mod data_directory;
pub(crate) mod expiry;
pub(crate) mod gc;
pub(crate) mod handoff;
pub(crate) mod hints;
pub(crate) mod rebalance;
pub(crate) mod ring_change_reports;
pub(crate) mod transfer;
