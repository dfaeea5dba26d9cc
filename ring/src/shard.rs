//! Shards: the members that one node contributes to the ring, so that it can use many cores.
//!
//! Every node of a ring has the same number of shards, and shard i of each node holds only the i-th part of
//! the tokens. A preference list therefore never names two shards of one node.
//!
//! The first shard has the name and the address of its node, so a ring with one shard is a ring of nodes.
//! Shard 3 of `db1` is the member `db1/3`, and listens three ports higher.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{
    partition::{PARTITIONS_MIN, Partition, PartitionCount},
    token::Token,
};

/// The maximum number of shards of a node.
pub const SHARDS_MAX: u8 = 16;

/// The number of a shard within its node, from zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Shard(u8);

impl Shard {
    /// The shard that every node has.
    pub const FIRST: Self = Self(0);

    /// Returns the number of the shard.
    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Returns the name of this shard of a node.
    #[must_use]
    pub fn member_name(self, node: &str) -> String {
        if self == Self::FIRST { node.to_owned() } else { format!("{node}/{}", self.0) }
    }

    /// Reverses [`member_name`](Self::member_name). Any other text is returned whole, as a node's name.
    #[must_use]
    pub fn split_member_name(name: &str) -> (&str, Self) {
        let split = name.split_once('/').and_then(|(node, number)| {
            let shard = number.parse().ok().filter(|shard| *shard < SHARDS_MAX)?;
            (!number.starts_with(['0', '+'])).then_some((node, Self(shard)))
        });
        split.unwrap_or((name, Self::FIRST))
    }
}

/// The number of shards that each node of a ring has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "u8")]
pub struct ShardCount(u8);

/// A number of shards that a node cannot have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the number of shards must be 1, 2, 4, 8 or 16")]
pub struct BadShardCount;

impl ShardCount {
    /// Each node is one member.
    pub const ONE: Self = Self(1);
    /// The most shards that a node can have.
    pub const MAX: Self = Self(SHARDS_MAX);

    /// Returns `count` as a number of shards; `None` unless it is 1, 2, 4, 8 or 16.
    #[must_use]
    pub const fn new(count: u8) -> Option<Self> {
        if count.is_power_of_two() && count <= SHARDS_MAX { Some(Self(count)) } else { None }
    }

    /// Returns the number of shards.
    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Returns the shards of a node, in order.
    pub fn iter(self) -> impl Iterator<Item = Shard> + Clone {
        (0..self.0).map(Shard)
    }

    /// Returns the shard that holds a token.
    #[must_use]
    pub const fn shard_of_token(self, token: Token) -> Shard {
        Shard(token.get().to_be_bytes()[0].unbounded_shr(u8::BITS - self.0.trailing_zeros()))
    }

    pub(crate) fn shard_of_partition(self, all: PartitionCount, partition: Partition) -> Shard {
        self.shard_of_token(Token::new(*all.token_range(partition).start()))
    }

    /// Returns the number of partitions that each shard holds; `None` if that is below [`PARTITIONS_MIN`].
    pub(crate) fn partitions_per_shard(self, all: PartitionCount) -> Option<PartitionCount> {
        PartitionCount::new(all.count() / u32::from(self.0))
    }

    pub(crate) fn partitions_min(self) -> u32 {
        PARTITIONS_MIN * u32::from(self.0)
    }

    /// Returns how many whole nodes this many members amount to.
    #[must_use]
    pub const fn whole_nodes(self, members: usize) -> usize {
        members / self.0 as usize
    }

    /// True if `count` of `all` members amount to a majority of whole nodes. Unlike a majority of members,
    /// this never rests on half a node.
    #[must_use]
    pub const fn is_majority_of_nodes(self, count: usize, all: usize) -> bool {
        self.whole_nodes(all) < 2 * self.whole_nodes(count)
    }
}

impl TryFrom<u8> for ShardCount {
    type Error = BadShardCount;

    fn try_from(count: u8) -> Result<Self, BadShardCount> {
        Self::new(count).ok_or(BadShardCount)
    }
}

impl FromStr for ShardCount {
    type Err = BadShardCount;

    fn from_str(text: &str) -> Result<Self, BadShardCount> {
        text.parse().ok().and_then(Self::new).ok_or(BadShardCount)
    }
}

impl fmt::Display for ShardCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
