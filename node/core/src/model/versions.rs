//! Causality tracking: which writes a replica has seen, which are live, and how new versions are numbered.
//!
//! The state of a key is one [`VersionSet`]: the live versions by [`Dot`], and one [`VersionVector`] over
//! everything seen. A merge of two version sets ([`VersionSet::merge`]) drops a version only if the
//! other side has seen it and no longer holds it. Everything rests on one rule: *if a version vector covers
//! (a, n), then the same state has seen every (a, m) with m < n*, either live or superseded.
//! [`actor_rules`] decides when a node must stop using an actor, because it can no longer prove that
//! rule. [`coordinate`] and [`receive`] are the only two functions that change a version set on a
//! replica.
//!
//! An [`Actor`] is the id of an entry in a version vector: a node and an *actor epoch*.
//!
//! What a write and a merge do depends on the bucket's [`mode`].
//!
//! The design follows "Dotted Version Vectors" (Preguiça, Baquero, Almeida, Fonte, Gonçalves) and
//! the epoch actors of Riak.
//!
//! Replica placement, durability, clocks and authorization are handled elsewhere. Time is used for display,
//! for expiry, and to forget old operation ids. It never orders versions, except in last-write-wins buckets
//! ([`HlcTimestamp`]).

pub mod actor_rules;
pub(crate) mod codec;
mod context;
mod digest;
mod dot;
mod dot_allocation;
pub mod mode;
mod retry;
#[cfg(test)]
pub(crate) mod tests;
mod timestamp;
mod version_set;
mod version_vector;
mod write_checks;
mod writer_table;

pub(crate) use digest::digest;
pub use digest::listing_digest;
pub(crate) use version_set::RecentOps;
pub(crate) use write_checks::{Precondition, Rejection, WriteChecks};

pub use actor_rules::NewActorRule;
pub use context::{BadContext, Context, ContextKey, SEEN_OPS_MAX};
pub use dot::{Actor, Dot, OpHash, OpId};
pub use dot_allocation::{
    ApplyOutcome, DotAllocator, EPOCH_LEASE, LeaseExhausted, MergeOutcome, ReceiveError,
    VersionWrite, coordinate, coordinate_with_rule, receive, receive_with_rule,
};
pub use mode::{counter, strong};
pub use retry::RetryStatus;
pub use timestamp::HlcTimestamp;
pub use version_set::{
    Delta, EqualDotsDiffer, ModeState, RECENT_BURST_MS, RECENT_MAX, RECENT_MIN, RECENT_WINDOW_MS,
    RecentOp, Sibling, VersionSet,
};
pub use version_vector::VersionVector;
pub use writer_table::{WRITER_RETENTION_MS, WRITERS_MAX};
