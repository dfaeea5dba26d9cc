//! The progress of a node's long-running background jobs.

use serde::{Deserialize, Serialize};

use super::string_enum::string_enum;

string_enum! {
    /// A long-running job that covers all buckets of a node.
    pub enum JobKind {
        /// The node fetches its data again, after it has lost its directory.
        Rebuild = "rebuild",
        /// The node fetches the records of a corrupt block again.
        Refill = "refill",
        /// The node fetches the data that a ring change moves to it.
        Transfer = "transfer",
        /// The node hands off the records that it no longer owns.
        Cleanup = "cleanup",
        /// The node checks its stored records.
        Scrub = "scrub",
    }
}

/// A job that runs on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeJob {
    /// The type of the job.
    pub kind: JobKind,
    /// The progress of the job.
    pub progress: JobProgress,
}

/// The progress of a rebuild, ring change, index build or scrub on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct JobProgress {
    /// The bytes of the records that the job has received or read.
    pub bytes: u64,
    /// The part of the job that is done, in millionths.
    pub millionths: u32,
    /// The job's recent throughput.
    pub bytes_per_second: u64,
    /// The time left at the recent rate. Unknown while the job does not advance.
    pub seconds_left: Option<u64>,
}
