//! Hello: the first frame in each direction of a connection's first stream.
//!
//! It contains the supported protocols, the id of the cluster and the epoch of the ring. The
//! identity of a peer comes from its certificate only; the names here are for logs.

use bytes::Bytes;
use quorate_ring::NodeUuid;
use serde::{Deserialize, Serialize};

/// The oldest version of the wire protocol in a handshake. A version that is too old is rejected only
/// afterwards, so that the error can say what to do.
pub const PROTOCOL_MIN: u16 = 1;
/// The newest version of the wire protocol that this release supports. Protocol versions have the numbers of
/// the [cluster versions](quorate_ring::ClusterVersion) that introduced them.
pub const PROTOCOL_MAX: u16 = quorate_ring::ClusterVersion::NEWEST.get();

/// The first message on a connection, sent by the side that opened it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Oldest protocol version that the dialling side supports.
    pub proto_min: u16,
    /// Newest protocol version that the dialling side supports.
    pub proto_max: u16,
    /// Cluster id: 16 bytes, big-endian.
    pub cluster: Bytes,
    /// Name of the dialling side, for logs.
    pub name: String,
    /// The ring epoch that the dialling side knows; zero if it has no ring.
    pub ring_epoch: u64,
    /// True if a node opens this connection only to ask to join the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "joins")]
    pub is_join_request: bool,
    /// Sent only by nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<PeerHello>,
}

/// The identity that a node sends to a peer in the handshake, to detect cloned and replaced machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHello {
    /// A random number that the dialling process has chosen at its start.
    pub process: u64,
    /// The address that the dialling node advertises.
    pub address: String,
    /// The data directory id that the dialling node expects the *accepting* node to have. `None` unless both
    /// are voting members in the dialling node's configuration.
    pub expected_directory: Option<NodeUuid>,
    /// The data directory and boot counter by which gossip identifies the dialling process.
    #[serde(rename = "life")]
    pub process_identity: (NodeUuid, u64),
}

/// The accepting side's response to a hello. That side may instead send an error and close the connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HelloReply {
    /// The protocol version that both sides will use on this connection.
    pub proto: u16,
    /// Cluster id: 16 bytes, big-endian.
    pub cluster: Bytes,
    /// Name of the accepting node.
    pub node: String,
    /// The site of the accepting node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub site: String,
    /// The ring epoch that the accepting node knows.
    pub ring_epoch: u64,
    /// The accepting node's [`PeerHello::process`], if the hello had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<u64>,
    /// True if the node exports traces, and so accepts requests with a [trace context](crate::trace).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub traces: bool,
}

/// Why two sides cannot communicate.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The two sides support no common protocol version.
    #[error(
        "incompatible protocols: the peer supports versions {min} to {max}, this side \
             {PROTOCOL_MIN} to {PROTOCOL_MAX}"
    )]
    Protocol {
        /// The oldest protocol version that the other side supports.
        min: u16,
        /// The newest protocol version that the other side supports.
        max: u16,
    },
    /// The other side belongs to another cluster.
    #[error("the peer belongs to another cluster")]
    Cluster,
}

impl Hello {
    /// Returns a hello that offers the protocol versions of this release.
    #[must_use]
    pub fn new(cluster: u128, name: impl Into<String>, ring_epoch: u64) -> Self {
        Self {
            proto_min: PROTOCOL_MIN,
            proto_max: PROTOCOL_MAX,
            cluster: Bytes::copy_from_slice(&cluster.to_be_bytes()),
            name: name.into(),
            ring_epoch,
            is_join_request: false,
            peer: None,
        }
    }

    /// Checks that the cluster id matches, and returns the newest protocol that both sides support.
    pub fn negotiate_protocol(&self, cluster: u128) -> Result<u16, HelloError> {
        if self.cluster[..] != cluster.to_be_bytes() {
            return Err(HelloError::Cluster);
        }
        let newest = self.proto_max.min(PROTOCOL_MAX);
        if newest < self.proto_min.max(PROTOCOL_MIN) {
            return Err(HelloError::Protocol { min: self.proto_min, max: self.proto_max });
        }
        Ok(newest)
    }
}

impl HelloReply {
    /// Returns the reply with which a node accepts a connection with protocol version `proto`.
    #[must_use]
    pub fn new(proto: u16, cluster: u128, node: impl Into<String>, ring_epoch: u64) -> Self {
        Self {
            proto,
            cluster: Bytes::copy_from_slice(&cluster.to_be_bytes()),
            node: node.into(),
            site: String::new(),
            ring_epoch,
            process: None,
            traces: false,
        }
    }

    /// Checks that the reply comes from this cluster, and names a supported protocol version.
    pub fn check_cluster_and_protocol(&self, cluster: u128) -> Result<(), HelloError> {
        if self.cluster[..] != cluster.to_be_bytes() {
            return Err(HelloError::Cluster);
        }
        if !(PROTOCOL_MIN..=PROTOCOL_MAX).contains(&self.proto) {
            return Err(HelloError::Protocol { min: self.proto, max: self.proto });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_picks_newest_common_protocol() {
        let mut hello = Hello::new(7, "n1", 3);
        assert_eq!(hello.negotiate_protocol(7), Ok(PROTOCOL_MAX));
        hello.proto_max = u16::MAX;
        assert_eq!(hello.negotiate_protocol(7), Ok(PROTOCOL_MAX));
    }

    #[test]
    fn handshake_fails_without_common_protocol() {
        let mut hello = Hello::new(7, "n1", 3);
        hello.proto_min = PROTOCOL_MAX + 1;
        hello.proto_max = PROTOCOL_MAX + 2;
        assert!(matches!(hello.negotiate_protocol(7), Err(HelloError::Protocol { .. })));
        let reply = HelloReply::new(PROTOCOL_MAX + 1, 7, "n2", 3);
        assert!(matches!(reply.check_cluster_and_protocol(7), Err(HelloError::Protocol { .. })));
    }

    #[test]
    fn handshake_rejects_other_cluster_on_both_sides() {
        assert_eq!(Hello::new(7, "n1", 3).negotiate_protocol(8), Err(HelloError::Cluster));
        let reply = HelloReply::new(1, 7, "n2", 3);
        assert_eq!(reply.check_cluster_and_protocol(8), Err(HelloError::Cluster));
        assert_eq!(reply.check_cluster_and_protocol(7), Ok(()));
    }
}
