//! The data exchanged when a node joins a running cluster.
//!
//! The node may send its join request to any member. The response contains the state that it needs to
//! participate: the initial ring, the current cluster configuration, the buckets, and the other pending
//! members. The node owns no data until a new ring contains it.
//!
//! The server checks the node's certificate and transports the messages.

use bytes::Bytes;
use quorate_ring::{DEFAULT_SITE_NAME, Member, MemberError};
use quorate_wire::decode_body;
use serde::{Deserialize, Serialize};

use super::address_book::LastSeen;

/// A node that has joined the cluster but is not in the ring. Of several descriptions of one node,
/// the highest version counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingMember {
    /// The node's description, including its name and address.
    pub member: Member,
    pub(crate) version: u64,
    /// When any node last had contact with this member.
    pub(crate) last_seen: LastSeen,
    /// True if the member has left the ring, and has not asked to return since.
    pub has_left: bool,
    /// True if the cluster knows the node only from its own request to join.
    pub(crate) applicant: bool,
    /// See [`MemberRecord::states_default_weight`].
    pub states_default_weight: bool,
}

impl PendingMember {
    /// Describes an admitted node that has not been in the ring.
    pub(crate) const fn new(member: Member, version: u64, last_seen: LastSeen) -> Self {
        Self {
            member,
            version,
            last_seen,
            has_left: false,
            applicant: false,
            states_default_weight: false,
        }
    }

    /// True if this description of a pending member supersedes `other`. If their versions are
    /// equal, the remaining fields decide, so that all nodes choose the same description.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let rank = |pending: &Self| {
            let Member { address, site, zone, weight, .. } = &pending.member;
            let Self { version, has_left, .. } = pending;
            (
                *version,
                *has_left,
                pending.applicant,
                address.clone(),
                site.clone(),
                zone.clone(),
                *weight,
                pending.states_default_weight,
            )
        };
        rank(other) < rank(self)
    }
}

/// Membership information that nodes store and exchange in addition to the ring: that a node is waiting to
/// enter the ring, has a new address, or was removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct MemberRecord {
    /// The name in the node's certificate.
    pub name: String,
    /// The address at which other nodes reach the node, as host:port.
    pub address: String,
    /// The node's site. Empty for `main`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub site: String,
    /// The node's failure zone.
    pub zone: String,
    /// The node's share of data relative to other nodes.
    pub weight: u32,
    /// True if the node's configuration says `weight = 1`, so that it inherits no other weight as a
    /// replacement.
    #[serde(default, skip_serializing_if = "is_default")]
    pub states_default_weight: bool,
    /// The version of this record. It rises when the node joins with another description, or moves.
    /// The record with the highest version counts.
    #[serde(default)]
    pub version: u64,
    /// Seconds since any node last had contact with this member.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "away_s")]
    pub last_seen_ago_s: u64,
    /// True if an operator removed the node. `last_seen_ago_s` is then the age of the removal.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "gone")]
    pub is_forgotten: bool,
    /// True if the member has left the ring and does not ask to return.
    #[serde(default, skip_serializing_if = "is_default")]
    #[serde(rename = "left")]
    pub has_left: bool,
    /// True if the cluster knows the node only from its own request to join.
    #[serde(default, skip_serializing_if = "is_default")]
    pub applicant: bool,
    /// An epoch at which the node was outside the ring, and held no records or hints.
    #[serde(default, skip_serializing_if = "is_default")]
    pub empty_at_epoch: Option<u64>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl MemberRecord {
    /// Converts the record to a member of a ring.
    ///
    /// # Errors
    ///
    /// If the name, address, zone or weight is invalid.
    pub fn to_ring_member(&self) -> Result<Member, MemberError> {
        let site = if self.site.is_empty() { DEFAULT_SITE_NAME } else { &self.site };
        Member::of_any_shard(&self.name, &self.address, &self.zone, self.weight)?.with_site(site)
    }
}

impl From<&Member> for MemberRecord {
    fn from(member: &Member) -> Self {
        Self {
            name: member.name.clone(),
            address: member.address.clone(),
            site: Some(&member.site)
                .filter(|site| *site != DEFAULT_SITE_NAME)
                .cloned()
                .unwrap_or_default(),
            zone: member.zone.clone(),
            weight: member.weight,
            states_default_weight: false,
            version: 0,
            last_seen_ago_s: 0,
            is_forgotten: false,
            applicant: false,
            has_left: false,
            empty_at_epoch: None,
        }
    }
}

/// The state of the cluster that a joining node receives from the member that admits it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    /// Human-readable name of the cluster.
    pub cluster_name: String,
    /// The ring with which the cluster was bootstrapped, encoded by `Ring::to_bytes`.
    pub ring: Bytes,
    /// The current cluster configuration, encoded by `ClusterConfig::to_bytes`.
    pub config: Bytes,
    /// The nodes that have joined the cluster but are not in the ring, encoded by [`records_to_bytes`].
    pub members: Bytes,
    /// The status of the member's data. It is sent only on request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub report: Option<PeerDataHealthReport>,
}

/// What a member reports about its own data to a node whose store cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerDataHealthReport {
    /// True if the member is registered, and is neither rebuilding nor quarantining.
    pub is_serving: bool,
    /// The ranges in which the member may have lost records.
    pub gaps: Vec<quorate_model::storage::lost_range::LostTokenRange>,
}

/// Encodes member records for disk and network.
///
/// # Panics
///
/// Never: writing to memory cannot fail.
#[must_use]
pub fn records_to_bytes(records: &[MemberRecord]) -> Bytes {
    rmp_serde::to_vec_named(records).expect("writing to memory cannot fail").into()
}

/// Decodes the output of [`records_to_bytes`]. Returns `None` if the bytes are corrupt.
#[must_use]
pub fn records_from_bytes(bytes: &[u8]) -> Option<Vec<MemberRecord>> {
    decode_body(bytes).ok()
}

/// Key of the pending members in [`Table::Meta`](quorate_model::storage::Table::Meta).
pub const META_MEMBERS_KEY: &[u8] = b"members";

#[cfg(test)]
mod tests {
    use quorate_gossip::Instant;

    use super::*;

    fn pending(address: &str, version: u64) -> PendingMember {
        let member = Member::new("n4", address, "z1", 1).unwrap();
        let last_seen = LastSeen::now(Instant::START);
        PendingMember::new(member, version, last_seen)
    }

    #[test]
    fn member_records_round_trip_and_reject_corruption() {
        let records = [MemberRecord::from(&pending("h:1", 3).member)];
        let bytes = records_to_bytes(&records);
        assert_eq!(records_from_bytes(&bytes).unwrap(), records);
        assert_eq!(records_from_bytes(&bytes[1..]), None);
    }

    #[test]
    fn pending_member_versions_are_totally_ordered() {
        let has_left = PendingMember { has_left: true, ..pending("h:1", 1) };
        let records = [pending("h:1", 1), pending("h:2", 1), has_left, pending("h:1", 2)];
        for (at, a) in records.iter().enumerate() {
            assert!(!a.supersedes(a));
            for b in &records[at + 1..] {
                assert!(b.supersedes(a) && !a.supersedes(b));
            }
        }
    }
}
