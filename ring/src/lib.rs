//! Consistent hashing with virtual nodes: maps each key to the nodes that store it (Dynamo, sections 4.2
//! and 4.3).
//!
//! A key is hashed to a 64-bit [`Token`], its position on the ring. The ring is divided into a fixed
//! number of equal [`Partition`]s. Each partition has a *preference list*, an ordered list of distinct
//! nodes that is spread across zones. With replication factor N, the first N nodes own the partition's
//! keys, and the other nodes are fallbacks for sloppy quorums. Each site has its own preference lists.
//!
//! # Example
//!
//! A lookup is [`Token::for_key`] (`token.rs`) followed by [`Ring::owners`] (`ring.rs`).
//! `partition_assignment.rs` builds the first preference lists, and `rebalance.rs` adapts them to a change.
//!
//! ```
//! use quorate_ring::{Member, PartitionCount, Placement, Ring, Token};
//!
//! let members = (1..=5)
//!     .map(|n| Member::new(&format!("n{n}"), &format!("10.0.0.{n}:7400"), "a", 1))
//!     .collect::<Result<Vec<_>, _>>()?;
//! let partitions = PartitionCount::new(256).expect("a power of two");
//! let (seed, replicas) = (7, 3);
//! let ring = Ring::initial(members, partitions, seed, replicas)?;
//!
//! // Three nodes own the key, and the other two are its fallbacks.
//! let token = Token::for_key(seed, "carts", b"anna");
//! let placement = Placement::new(replicas);
//! assert_eq!(ring.owners(token, placement).len(), 3);
//! assert_eq!(ring.fallbacks(partitions.partition_of_token(token), placement).count(), 2);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Partitions are virtual nodes
//!
//! Basic consistent hashing (Karger et al., 1997) gives each node one range of the ring, which balances
//! load poorly. Dynamo gives each node many small ranges, called *virtual nodes*. Quorate uses the
//! variant with equal, fixed ranges, as Riak does: strategy 3 in section 6.2 of "Dynamo: Amazon's
//! Highly Available Key-value Store" (2007). Each partition that a node owns is one of its virtual
//! nodes, and a node with a higher weight owns more of them.
//!
//! Partition boundaries never move. A change moves whole partitions: as few as it takes to give each node
//! the share that its weight and zone call for (`fair_shares.rs`). Unlike Dynamo, Quorate stores
//! each preference list explicitly instead of deriving it by walking the ring.
//!
//! # Nodes and shards
//!
//! A node may consist of several members, its [`Shard`]s, each of which holds a different part of the tokens.
//! A [`MemberId`] identifies a member, and a [`NodeId`] the whole node. Rings are built and changed in terms
//! of whole nodes, and [`Ring::by_node`] folds the shards back into them.
//!
//! The crate uses no IO, clocks or randomness, so every node and client computes the same placement
//! from the same inputs.

mod apply_changes;
mod change_plan;
mod cluster_config;
mod cluster_version;
mod codec;
mod fair_shares;
pub mod ids;
mod member;
mod partition;
mod partition_assignment;
mod placement;
mod rebalance;
mod ring;
mod shard;
mod shared_hosts;
mod site_preference_lists;
mod staged_changes;
mod token;

pub use apply_changes::{BucketPlacements, PlanError};
pub use change_plan::{ChangePlan, NodePartitions, RangeOwners, ReplicaMove};
pub use cluster_config::{
    BUCKET_CATALOGUE_BYTES_MAX, CONFIG_NOTE_BYTES_MAX, ClusterConfig, ConfigVoter, Phase,
    SiteRemovalHistory,
};
pub use cluster_version::{ClusterVersion, UpgradeNotFinalized};
pub use codec::RingDecodeError;
pub use ids::{MemberId, NodeId, NodeUuid, RingEpoch};
pub use member::{
    DEFAULT_SITE_NAME, MEMBERS_MAX, Member, MemberError, NAME_BYTES_MAX, WEIGHT_MAX, check_address,
};
pub use partition::{PARTITIONS_MAX, PARTITIONS_MIN, Partition, PartitionCount};
pub use placement::{BadCounts, DEFAULT_PLACEMENT_NAME, Placement, PlacementRule, SiteCounts};
pub use ring::{KeyOwnersInSite, Owners, Ring, RingError};
pub use shard::{BadShardCount, SHARDS_MAX, Shard, ShardCount};
pub use shared_hosts::shared_host_warnings;
pub use staged_changes::{Change, StagedChanges, Target};
pub use token::Token;
