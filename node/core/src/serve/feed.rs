//! The change feed of a bucket, and waiting for a change.
//!
//! A log holds no values. Each node logs the *names* of the records that change on its disk. The node that
//! serves a consumer reads the logs of all members, reads each name from a majority, and hands out that
//! answer. So keys never go back, strong keys show only decided states, and a node that is down causes no
//! rewind. Nodes keep nothing about consumers.
//!
//! A consumer misses nothing, for three reasons. Whoever passes an entry has a state at least as new as that
//! of the entry's node. Each owner has logged its last state, or was listed. And each owner has logged a
//! tombstone before it was collected; if too many of those logs may be gone, the consumer must resync.
//!
//! | file | what it does |
//! |---|---|
//! | `log.rs` | adds entries to this node's logs, and trims them |
//! | `watchers.rs` | who wants to hear of the next change on this node |
//! | `log_page.rs` | reads the next entries of a log, for the server of pages |
//! | `cursor.rs` | where a consumer is in each log, and when it must resync |
//! | `page.rs` | the coordinator of a page |
//! | `names.rs` | the names that one round of a page reads, and how far that takes each log |
//! | `wait.rs` | waits for a key or a range of items, on any bucket, without a log |

mod changed_keys;
pub(crate) mod cursor;
pub(crate) mod log;
pub(crate) mod log_page;
pub(crate) mod page;
pub(crate) mod wait;
pub(crate) mod watchers;
