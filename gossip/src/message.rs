//! Messages between failure detectors.
//!
//! Probes and their responses fit in a datagram. A membership table sync is bounded, but may be too large for
//! a datagram, so the transport must send it another way. Every message may be lost, duplicated, delayed or
//! reordered.

use quorate_ring::MemberId;
use serde::{Deserialize, Serialize};

use crate::member::MemberUpdate;

/// The maximum number of membership updates piggybacked on a probe or its response.
pub const PIGGYBACKED_UPDATES_MAX: usize = 16;
/// The maximum number of rows (one per member) in a membership table sync.
pub const SYNC_UPDATES_MAX: usize = 64;

/// A gossip message. Each contains the sender's update about itself, which shows that it is alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The type of the message, such as a ping or an ack.
    pub kind: MessageKind,
    /// The sender's own row of the membership table.
    pub me: MemberUpdate,
    /// Updates about other members, at most [`MessageKind::updates_max`].
    pub updates: Vec<MemberUpdate>,
}

/// The kinds of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageKind {
    /// Requests an ack with this sequence number.
    Ping(u64),
    /// The response to a ping.
    Ack(u64),
    /// Asks the receiver to ping another member, and to forward its ack.
    PingRequest {
        /// The sequence number that the forwarded ack must carry.
        number: u64,
        /// The member to ping.
        target: MemberId,
    },
    /// The response to `PingRequest` if the target sent no ack. It proves that the requester's own network
    /// works.
    Nack(u64),
    /// A range of the sender's membership table, from member `first` to `last`; requests newer rows.
    Push {
        /// The first member of the range.
        first: MemberId,
        /// The last member of the range, inclusive.
        last: MemberId,
    },
    /// The response to `Push`: the rows for which the responding node has newer information.
    Pull,
}

impl MessageKind {
    /// The maximum number of updates in a message of this kind; the receiver ignores the rest.
    #[must_use]
    pub const fn updates_max(&self) -> usize {
        match self {
            Self::Ping(_) | Self::Ack(_) | Self::PingRequest { .. } | Self::Nack(_) => {
                PIGGYBACKED_UPDATES_MAX
            }
            Self::Push { .. } | Self::Pull => SYNC_UPDATES_MAX,
        }
    }
}
