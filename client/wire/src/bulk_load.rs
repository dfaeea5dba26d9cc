//! Bulk loads, which fill a new generation of a bucket's data and then swap it in atomically.

use serde::{Deserialize, Serialize};

/// Returns the name `BUCKET@ID` of a bucket generation. Requests accept it in place of a bucket name.
#[must_use]
pub fn generation_name(bucket: &str, id: u64) -> String {
    format!("{bucket}@{id:x}")
}

/// Splits a generation name `BUCKET@ID` into its parts. Returns `None` for any other name.
#[must_use]
pub fn split_generation_name(name: &str) -> Option<(&str, u64)> {
    let (bucket, id) = name.split_once('@').filter(|(_, id)| id.len() <= 16)?;
    Some((bucket, u64::from_str_radix(id, 16).ok()?))
}

/// A step of a bulk load, or an operation on an earlier bucket generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BulkLoadChange {
    /// Starts a bulk load, and blocks client writes. Takes over from any bulk load in progress.
    Begin {
        /// Identifies the input, in at most 64 bytes. An open bulk load with the same source is resumed.
        source: String,
        /// The bulk load is cancelled after this many milliseconds without a renewal; at most one day.
        lease_ms: u32,
    },
    /// Renews the lease of the bulk load with this ticket.
    Renew(u64),
    /// Starts serving the generation that the bulk load with this ticket has filled. Idempotent.
    Swap(u64),
    /// Cancels the bulk load with this ticket, and deletes its data.
    Cancel(u64),
    /// Reverts to the named generation, by default the one from before the last swap.
    Rollback(Option<String>),
    /// Deletes the named earlier generation.
    Free(String),
}

/// The generations of a bucket's data other than the one being served.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BulkLoads {
    /// The bulk load in progress, during which the bucket rejects writes.
    pub open: Option<BulkLoad>,
    /// The retained earlier generations, newest first.
    pub kept: Vec<KeptContents>,
}

/// A bulk load in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BulkLoad {
    /// The name (`BUCKET@ID`) of the generation being filled.
    pub contents: String,
    /// Identifies the input data, so that an interrupted bulk load can be resumed.
    pub source: String,
    /// Identifies the client that last started or resumed the bulk load.
    pub ticket: u64,
    /// The bulk load is cancelled after this many milliseconds without a renewal.
    pub lease_ms: u32,
    /// The number of times that the lease has been renewed.
    pub renewals: u64,
    /// True if every node confirmed, when the bulk load began, that it rejects writes to the bucket.
    pub confirmed: bool,
}

/// An earlier generation of a bucket's data, retained for rollback.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KeptContents {
    /// The name (`BUCKET@ID`) under which the generation can be read.
    pub contents: String,
    /// True if this generation is the default target of a rollback.
    pub previous: bool,
    /// True if a node that missed the bulk load or rollback may have acknowledged writes to this generation.
    /// Later swaps do not delete such a generation.
    pub may_have_late_writes: bool,
}
