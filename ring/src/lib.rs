//! Decides where a key lives: tokens, partitions, placement and preference lists.
//!
//! Pure: no clock, no IO, no async, no randomness. Every function depends on its arguments only,
//! and gives the same result on every node.

mod assign;
mod codec;
mod config;
pub mod ids;
mod member;
mod partition;
mod placement;
mod plan;
mod ring;
mod staged;
mod token;

pub use codec::BadRing;
pub use config::{BUCKETS_BYTES_MAX, ClusterConfig, NOTE_BYTES_MAX, Phase, Voter};
pub use ids::{NodeId, NodeUuid, RingEpoch};
pub use member::{Member, MemberError, NAME_BYTES_MAX, WEIGHT_MAX};
pub use partition::{PARTITIONS_MAX, PARTITIONS_MIN, Partition, Partitions};
pub use placement::Placement;
pub use plan::{Move, Plan, PlanError};
pub use ring::{MEMBERS_MAX, Ring, RingError};
pub use staged::{Change, Staged};
pub use token::Token;
