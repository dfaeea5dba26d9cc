//! The state of a member, and the rule by which one update replaces another.
//!
//! As in SWIM (Das, Gupta, Motivala 2002, section 4.2), the higher incarnation wins; at equal
//! incarnations the worse state wins. Only a member raises its own incarnation, so an update that
//! it has refuted cannot return.

use quorate_ring::{MemberId, NodeUuid};
use serde::{Deserialize, Serialize};

/// The state of a member. Ordered: at equal incarnations the greater one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MemberState {
    /// The member responds to probes, or no probe has failed yet.
    Up = 1,
    /// The member has missed probes, but may still refute the suspicion.
    Suspect = 2,
    /// The member did not refute the suspicion in time. This changes routing, never ring ownership.
    Down = 3,
}

/// What a gossip message says about one member: one row of the membership table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WireMemberUpdate", into = "WireMemberUpdate")]
pub struct MemberUpdate {
    /// The member.
    pub node: MemberId,
    /// Uuid of the member's data directory; zero until a message from the member has arrived.
    pub uuid: NodeUuid,
    /// The member's boot counter, which distinguishes successive processes on one data directory.
    pub boot: u64,
    /// The SWIM incarnation number. The member raises it to refute a report that it is suspect or down.
    pub incarnation: u64,
    /// Whether the member is up, suspected or down.
    pub state: MemberState,
}

/// The wire form of a [`MemberUpdate`]. It omits field names, so that a full probe fits in one datagram.
#[derive(Serialize, Deserialize)]
struct WireMemberUpdate(MemberId, NodeUuid, u64, u64, MemberState);

impl From<MemberUpdate> for WireMemberUpdate {
    fn from(update: MemberUpdate) -> Self {
        let MemberUpdate { node, uuid, boot, incarnation, state } = update;
        Self(node, uuid, boot, incarnation, state)
    }
}

impl From<WireMemberUpdate> for MemberUpdate {
    fn from(WireMemberUpdate(node, uuid, boot, incarnation, state): WireMemberUpdate) -> Self {
        Self { node, uuid, boot, incarnation, state }
    }
}

impl MemberUpdate {
    /// True if this update supersedes `other`.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        (other.incarnation, other.state) < (self.incarnation, self.state)
    }
}
