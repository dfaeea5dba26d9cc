//! The stores and interfaces that are compared, and the baseline store for each Quorate interface.

use crate::options::StoreProduct;

/// A store, with the interface through which the clients use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Contender {
    Siblings,
    Strong,
    /// The clients spread over all members.
    Etcd,
    /// All clients use the leader, so the other members forward nothing.
    EtcdLeader,
    Http,
    RedisPort,
    Valkey,
}

impl Contender {
    /// The order of measurement, which keeps each contender close in time to its baseline.
    pub(super) const ALL: [Self; 7] = [
        Self::Siblings,
        Self::Strong,
        Self::Etcd,
        Self::EtcdLeader,
        Self::Http,
        Self::RedisPort,
        Self::Valkey,
    ];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Siblings => "Quorate, QUIC, siblings",
            Self::Strong => "Quorate, QUIC, strong",
            Self::Etcd => "etcd, all members",
            Self::EtcdLeader => "etcd, leader only",
            Self::Http => "Quorate, HTTP, siblings",
            Self::RedisPort => "Quorate, Redis port, strong",
            Self::Valkey => "Valkey",
        }
    }

    pub(super) fn product(self) -> StoreProduct {
        match self {
            Self::Siblings | Self::Strong | Self::Http | Self::RedisPort => StoreProduct::Quorate,
            Self::Etcd | Self::EtcdLeader => StoreProduct::Etcd,
            Self::Valkey => StoreProduct::Valkey,
        }
    }

    /// Returns the store that a user would pick instead of this interface of Quorate.
    pub(super) fn baseline(self) -> Option<StoreProduct> {
        match self {
            Self::Siblings | Self::Strong | Self::Http => Some(StoreProduct::Etcd),
            Self::RedisPort => Some(StoreProduct::Valkey),
            Self::Etcd | Self::EtcdLeader | Self::Valkey => None,
        }
    }
}
