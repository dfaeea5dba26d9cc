//! Buckets: their settings, and the requests that show or change them.

use quorate_ring::{Placement, PlacementRule};
use serde::{Deserialize, Serialize};

use crate::{
    bulk_load::{
        BulkLoad, BulkLoadChange, BulkLoads, KeptContents, generation_name, split_generation_name,
    },
    value_version::is_zero,
};

use super::string_enum::string_enum;

string_enum! {
    /// How a bucket handles concurrent writes to one key.
    #[derive(Default)]
    pub enum Mode {
        /// All concurrent values are kept, until a write with their context replaces them.
        #[default]
        Siblings = "siblings",
        /// The last write wins: the value with the highest timestamp replaces the others.
        Lww = "lww",
        /// A majority of the replicas agrees on each write, so each key is linearizable.
        Strong = "strong",
        /// Each key is an integer. Concurrent increments add up, without a majority.
        Counter = "counter",
        /// Each key is a JSON object. Concurrent writes merge field by field.
        Document = "document",
    }
}

string_enum! {
    /// Which JSON values an index holds, and how it orders them.
    #[derive(Default)]
    pub enum TermKind {
        /// Strings, ordered by their UTF-8 bytes.
        #[default]
        Text = "text",
        /// Numbers, in numeric order.
        Number = "number",
    }
}

/// A secondary index of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct IndexInfo {
    /// Name of the index, unique in its bucket.
    pub name: String,
    /// The JSON pointer (RFC 6901) to the indexed field, such as `/address/city`.
    pub pointer: String,
    /// The type of the field, or of its elements if it is an array.
    pub kind: TermKind,
    /// The cluster chooses this id when it creates the index, and never uses it again.
    #[serde(default)]
    pub id: u64,
}

/// A request about buckets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BucketRequest {
    /// Lists all buckets.
    List,
    /// Shows one bucket, with its id.
    Show {
        /// Name of the bucket.
        name: String,
    },
    /// Creates, changes or drops a bucket. A majority of the members must agree.
    Change {
        /// Name of the bucket.
        name: String,
        /// What happens to the bucket.
        change: BucketChange,
    },
}

/// A change of one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BucketChange {
    /// Creates the bucket. Fails with `conflict` if it exists.
    Create(BucketOptions),
    /// Changes the given settings.
    Set(BucketOptions),
    /// Drops the bucket and all its keys.
    Drop,
    /// Adds an index, which the nodes then build. Fails with `conflict` if its name is taken.
    CreateIndex(IndexInfo),
    /// Drops the index of this name.
    DropIndex(String),
    /// Performs a step of a bulk load, or restores or deletes an earlier bucket generation.
    #[serde(rename = "load")]
    Load(BulkLoadChange),
}

impl BucketChange {
    /// Returns the request that makes this change to the named bucket.
    #[must_use]
    pub fn for_bucket(self, name: impl Into<String>) -> BucketRequest {
        let name = name.into();
        BucketRequest::Change { name, change: self }
    }

    /// Returns the name of the CLI subcommand that makes this change.
    #[must_use]
    pub const fn cli_command(&self) -> &'static str {
        match self {
            Self::Create(_) => "create",
            Self::Set(_) => "set",
            Self::Drop => "drop",
            Self::CreateIndex(_) => "index create",
            Self::DropIndex(_) => "index drop",
            Self::Load(BulkLoadChange::Begin { .. } | BulkLoadChange::Renew(_)) => "load",
            Self::Load(BulkLoadChange::Swap(_)) => "swap",
            Self::Load(BulkLoadChange::Cancel(_)) => "cancel-load",
            Self::Load(BulkLoadChange::Rollback(_)) => "rollback",
            Self::Load(BulkLoadChange::Free(_)) => "free",
        }
    }
}

/// Settings of a bucket. An absent setting gets its default in `Create`, and is unchanged by `Set`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct BucketOptions {
    /// The number of replicas of each key, while the ring has one site. Only a ring change alters it.
    pub n: Option<u8>,
    /// The name of the placement that says how many replicas each site has. Only a ring change alters it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<String>,
    /// The number of replicas that a read waits for.
    pub r: Option<u8>,
    /// The number of replicas that must have a write on disk before it is acknowledged.
    pub w: Option<u8>,
    /// How many of the `r` responses to a read must come from primaries rather than fallbacks.
    pub pr: Option<u8>,
    /// How many of the `w` acknowledgements of a write must come from primaries rather than fallbacks.
    pub pw: Option<u8>,
    /// Whether fallbacks may replace primaries that are down.
    pub sloppy: Option<bool>,
    /// How concurrent writes are handled; fixed at creation.
    pub mode: Option<Mode>,
    /// Whether each key is a collection of items with sort keys; fixed at creation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sorted: Option<bool>,
    /// For how many milliseconds the feed keeps its log; zero turns the feed off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feed_ms: Option<u64>,
    /// Default time to live in milliseconds; zero means forever.
    pub ttl_ms: Option<u64>,
    /// Largest value in bytes.
    pub value_bytes_max: Option<u32>,
    /// Number of siblings at which a key causes a warning event.
    pub siblings_warn: Option<u32>,
    /// Number of siblings at which nodes reject blind writes (writes without a context) to a key.
    pub siblings_max: Option<u32>,
    /// In a strong (linearizable) bucket: all later writes get a version number above this one. It
    /// never falls.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version_floor: Option<u64>,
}

/// The placement of a bucket, in the ring that serves reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketPlacement {
    /// The placement's id in the ring.
    pub id: Placement,
    /// The placement's name and replica counts. The name is empty for a plain replication factor.
    pub rule: PlacementRule,
}

/// An upper bound on the versions of all strong keys. Backups store it, so that restored versions exceed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionBound {
    /// Distinguishes this cluster from all others, even from one with the same certificates.
    pub incarnation: u64,
    /// Until the next epoch, every version is below the Unix time in microseconds plus this number.
    pub lead: u64,
}

/// The settings of a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BucketInfo {
    /// Name of the bucket.
    pub name: String,
    /// The N of quorums: the replica count of the largest site, or of all sites in a strong bucket.
    pub n: u8,
    /// The replica counts per site. Absent if the bucket still has its original plain replication factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(skip))]
    pub placed: Option<BucketPlacement>,
    /// The number of replicas that a read waits for.
    pub r: u8,
    /// The number of replicas that must have a write on disk before it is acknowledged.
    pub w: u8,
    /// How many of the `r` responses to a read must come from primaries rather than fallbacks.
    pub pr: u8,
    /// How many of the `w` acknowledgements of a write must come from primaries rather than fallbacks.
    pub pw: u8,
    /// Whether fallbacks may replace primaries that are down.
    pub sloppy: bool,
    /// How concurrent writes are handled.
    pub mode: Mode,
    /// Whether each key is a collection of items with sort keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sorted: bool,
    /// The secondary indexes, in the order of their creation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub indexes: Vec<IndexInfo>,
    /// For how many milliseconds the feed keeps its log; zero if the bucket has no feed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub feed_ms: u64,
    /// How many times the feed was enabled or the bucket generation replaced. Either invalidates all cursors.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub feed_starts: u32,
    /// Default time to live in milliseconds; zero means forever.
    pub ttl_ms: u64,
    /// Largest value in bytes.
    pub value_bytes_max: u32,
    /// Number of siblings at which a key causes a warning event.
    pub siblings_warn: u32,
    /// Number of siblings at which nodes reject blind writes (writes without a context) to a key.
    pub siblings_max: u32,
    /// In a strong (linearizable) bucket: all writes get a version number above this one. It rises
    /// wherever earlier versions may be lost: at a restore, after a drop, and when a node loses its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version_floor: Option<u64>,
    /// The bulk load in progress and the retained earlier generations, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loads: Option<Box<BulkLoads>>,
    /// An upper bound on the versions of all strong keys; set only in the response to `Show`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(skip))]
    pub version_bound: Option<VersionBound>,
    /// The id of the bucket; set only in the response to `Show`. A bucket that is dropped and
    /// created again, or swapped, gets another id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
}

impl BucketInfo {
    /// Returns the bulk load in progress.
    #[must_use]
    pub fn open_load(&self) -> Option<&BulkLoad> {
        self.loads.as_ref()?.open.as_ref()
    }

    /// Returns the bucket's retained earlier generations, newest first.
    #[must_use]
    pub fn kept(&self) -> &[KeptContents] {
        self.loads.as_ref().map_or(&[], |loads| &loads.kept)
    }

    /// Returns a copy named after its generation (`BUCKET@ID`), which stays readable after a swap. Needs
    /// `id`.
    #[must_use]
    pub fn pinned(&self) -> Self {
        let id = self.id.filter(|_| split_generation_name(&self.name).is_none());
        let name = id.map_or_else(|| self.name.clone(), |id| generation_name(&self.name, id));
        Self { name, ..self.clone() }
    }

    /// Returns the placement id, which the ring needs to look up the owners of the bucket's keys.
    #[must_use]
    pub fn placement(&self) -> Placement {
        self.placed.as_ref().map_or_else(|| Placement::new(self.n), |placed| placed.id)
    }

    /// Returns the bucket's placement, if it has one with a name.
    #[must_use]
    pub fn named_placement(&self) -> Option<&PlacementRule> {
        self.placed.as_ref().map(|placed| &placed.rule).filter(|rule| !rule.name.is_empty())
    }

    /// Returns in how many sites the bucket has replicas.
    #[must_use]
    pub fn site_count(&self) -> usize {
        self.placed.as_ref().map_or(1, |placed| placed.rule.counts.iter().len())
    }
}
