//! The progress of a node's long jobs.

use serde::{Deserialize, Serialize};

/// How far a rebuild, a ring change, an index build or a scrub has come on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JobProgress {
    /// The bytes of the records that the job has received or read.
    pub bytes: u64,
    /// The part of the job that is done, in millionths.
    pub millionths: u32,
    /// The recent rate.
    pub bytes_per_second: u64,
    /// The time left at the recent rate. Unknown while the job does not advance.
    pub seconds_left: Option<u64>,
}
