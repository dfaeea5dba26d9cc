//! Bulk loads: a bucket gets new contents out of sight, and they replace the old ones in one step.

use serde::{Deserialize, Serialize};

/// Returns the name of a bucket's contents with this id. Requests take it in place of the bucket's name.
#[must_use]
pub fn generation_name(bucket: &str, id: u64) -> String {
    format!("{bucket}@{id:x}")
}

/// Returns the bucket and the id in the name of contents. `None` for any other name.
#[must_use]
pub fn split_generation_name(name: &str) -> Option<(&str, u64)> {
    let (bucket, id) = name.split_once('@').filter(|(_, id)| id.len() <= 16)?;
    Some((bucket, u64::from_str_radix(id, 16).ok()?))
}

/// A step of a bulk load, or a change of the contents that a bucket keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BulkLoadChange {
    /// Begins a load, and stops the writes of clients. The owner of an open load loses it.
    Begin {
        /// Identifies the data, in at most 64 bytes. An open load of the same source keeps its contents.
        source: String,
        /// The cluster cancels the load after this many milliseconds without a renewal; at most a day.
        lease_ms: u32,
    },
    /// Renews the lease of the load with this ticket.
    Renew(u64),
    /// Lets the bucket serve the contents of the load with this ticket. Repeating it is harmless.
    Swap(u64),
    /// Ends the load with this ticket, and deletes its contents.
    Cancel(u64),
    /// Lets the bucket serve the kept contents of this name, or else those from before the last swap.
    Rollback(Option<String>),
    /// Deletes the kept contents of this name.
    Free(String),
}

/// The contents that a bucket has besides those that it serves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BulkLoads {
    /// The load in progress. While there is one, the bucket refuses writes.
    pub open: Option<BulkLoad>,
    /// The contents that the bucket has served before, the latest first.
    pub kept: Vec<KeptContents>,
}

/// A bulk load in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BulkLoad {
    /// The name under which the new contents are written.
    pub contents: String,
    /// Identifies the data.
    pub source: String,
    /// Identifies the owner: whoever has begun or resumed the load last.
    pub ticket: u64,
    /// The cluster cancels the load after this many milliseconds without a renewal.
    pub lease_ms: u32,
    /// How often the owner has renewed the lease.
    pub renewals: u64,
    /// True if every node has confirmed at the beginning that it refuses writes.
    pub confirmed: bool,
}

/// Contents that a bucket has served before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KeptContents {
    /// The name under which they can be read.
    pub contents: String,
    /// True if a rollback goes back to these.
    pub previous: bool,
    /// True if a node that had not heard of the load or rollback may have acknowledged writes to them. No
    /// swap deletes such contents.
    pub may_have_late_writes: bool,
}
