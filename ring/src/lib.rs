//! Decides where a key lives: tokens, partitions, placement and preference lists.
//!
//! Pure: no clock, no IO, no async, no randomness. Every function depends on its arguments only,
//! and gives the same result on every node.

mod assign;
mod codec;
mod config;
pub mod ids;
mod member;
mod outcome;
mod partition;
mod placement;
mod plan;
mod ring;
mod staged;
mod table;
mod token;

pub use codec::BadRing;
pub use config::{BUCKETS_BYTES_MAX, ClusterConfig, NOTE_BYTES_MAX, Phase, SiteHistory, Voter};
pub use ids::{NodeId, NodeUuid, RingEpoch};
pub use member::{MAIN_SITE, Member, MemberError, NAME_BYTES_MAX, WEIGHT_MAX};
pub use outcome::{BucketPlacements, PlanError};
pub use partition::{PARTITIONS_MAX, PARTITIONS_MIN, Partition, Partitions};
pub use placement::{BadCounts, DEFAULT_PLACEMENT, Placement, PlacementRule, SiteCounts};
pub use plan::{Move, Plan};
pub use ring::{MEMBERS_MAX, Owners, Ring, RingError, SiteOwners};
pub use staged::{Change, Staged, Target};
pub use token::Token;
