//! The threads that read and write the store, so that the node never waits for the disk.

pub(crate) mod corruption_leftovers;
pub(crate) mod reader_threads;
pub(crate) mod store_pause_schedule;
pub(crate) mod store_thread;
pub(crate) mod watchdog;
