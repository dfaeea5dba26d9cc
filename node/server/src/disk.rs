//! The threads that read and write the store, so that the node never waits for the disk.

pub(crate) mod corruption_evidence;
pub(crate) mod pause_schedule;
pub(crate) mod readers;
pub(crate) mod store_thread;
pub(crate) mod watchdog;
