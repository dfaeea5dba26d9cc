//! The data model: keys, versions, quorums and limits. Plain values and functions, independent of any node.

pub mod format_gate;
pub mod gc_epoch;
pub(crate) mod indexed_queue;
pub mod json;
pub mod key;
pub mod limits;
pub(crate) mod node_map;
pub mod quorum;
pub mod transfer_time_share;
pub mod versions;
