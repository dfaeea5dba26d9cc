//! Causality tracking: which writes a replica has seen, which are live, and how new versions are numbered.
//!
//! The state of a key is one [`VersionSet`]: the live versions by [`Dot`], and one [`VersionVector`] over
//! everything seen. A merge of two version sets ([`VersionSet::merge`]) drops a version only if the
//! other side has seen it and no longer holds it. Everything rests on one rule: *if a version vector covers
//! (a, n), then the same state has seen every (a, m) with m < n*, either live or superseded.
//! [`new_actor_rules`] decides when a node must stop using an actor, because it can no longer prove that
//! rule. [`apply_client_write`] and [`merge_remote_state`] are the only two functions that change a version
//! set on a replica.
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

mod causal_context;
pub mod codec;
mod comparison_count;
mod digest;
mod dot;
mod dot_allocation;
pub mod fixtures;
mod hlc_timestamp;
mod last_op_per_writer;
pub mod mode;
pub mod new_actor_rules;
mod retry_status;
mod reused_dots;
#[cfg(test)]
pub(crate) mod tests;
mod version_set;
mod version_vector;
mod write_checks;

pub use comparison_count::count_comparisons;
pub use digest::{digest, key_listing_digest};
pub(crate) use version_set::{RecentOps, RetriedOps};
pub use write_checks::{Precondition, Rejection, WriteConstraints};

pub use causal_context::{CONTEXT_OP_IDS_MAX, Context, ContextMacKey, InvalidContextError};
pub use dot::{Actor, Dot, OpHash, OpId};
pub use dot_allocation::{
    ACTOR_EPOCHS_PER_RESERVATION, ActorEpochsExhausted, ClientPutOrDelete, ClientWriteOutcome,
    DotAllocator, MergeOutcome, RemoteMergeError, apply_client_write,
    apply_write_given_actor_reason, merge_given_actor_reason, merge_remote_state,
};
pub use hlc_timestamp::HlcTimestamp;
pub use last_op_per_writer::{StrandedOps, WRITER_RETENTION_MS, WRITERS_MAX, WriterProgress};
pub use mode::{counter, strong};
pub use new_actor_rules::NewActorReason;
pub use retry_status::RetryStatus;
pub use version_set::{
    Delta, IDS_ABOVE_MIN_RETENTION_MS, ModeState, OP_ID_RETENTION_MS, RETAINED_OP_IDS_MAX,
    RETAINED_OP_IDS_MIN, RETRIED_OPS_MAX, RecentOp, Sibling, VersionSet,
};
pub use version_vector::VersionVector;
