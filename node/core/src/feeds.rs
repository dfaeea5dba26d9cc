//! The change feed of a bucket, and waiting for a change.
//!
//! Each node logs the keys, but not the values, of the records that change on its disk. The node that serves
//! a consumer reads all members' logs, reads each changed key from a majority, and returns the results. So a
//! key never reverts to an older state, strong keys show only committed states, and a node failure does not
//! rewind the feed. Nodes store no consumer state.
//!
//! A consumer misses no change, for three reasons. Its cursor passes a log entry only after it has received a
//! state at least as new as the logging node's. Each owner's latest state is in its log or in the snapshot.
//! And each owner logs a tombstone before it is purged; if too many logs may be lost, the consumer resyncs.
//!
//! | file | what it does |
//! |---|---|
//! | `log.rs` | adds entries to this node's logs, and trims them |
//! | `watchers.rs` | tracks subscriptions to the next change on this node |
//! | `log_page.rs` | reads the next entries of a log, for the range server |
//! | `cursor.rs` | tracks a consumer's position in each log, and detects when it must resync |
//! | `page_coordinator.rs` | coordinates the request for one page of changes |
//! | `changed_keys.rs` | merges the members' changed keys, and advances the log positions |
//! | `long_poll.rs` | waits for a key or a range of items, on any bucket, without a log |

mod changed_keys;
pub(crate) mod cursor;
pub(crate) mod log;
pub(crate) mod log_page;
pub(crate) mod long_poll;
pub(crate) mod page_coordinator;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod watchers;
