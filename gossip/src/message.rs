//! Messages between failure detectors.
//!
//! Probes and answers fit into a datagram. A page of rows may be too large for one, so the
//! transport must send it another way; its size is limited too. Every message may be lost, doubled,
//! delayed or overtaken.

use quorate_ring::NodeId;
use serde::{Deserialize, Serialize};

use crate::member::Update;

/// Most updates in a probe or its answer.
pub const UPDATES_MAX: usize = 16;
/// Most rows in a page.
pub const PAGE_MAX: usize = 64;

/// A message between detectors. Each contains the sender's own row, which shows that it is alive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The question or answer.
    pub kind: Kind,
    /// The sender's own row.
    pub me: Update,
    /// Updates about other members, at most [`Kind::updates_max`].
    pub updates: Vec<Update>,
}

/// The kinds of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Asks for an ack with this number.
    Ping(u64),
    /// The answer to a ping.
    Ack(u64),
    /// Asks the receiver to ping another member, and to forward its ack.
    PingRequest {
        /// The number of the ack.
        number: u64,
        /// The member to ping.
        target: NodeId,
    },
    /// A helper got no ack from the target. This shows at least that the helper can be reached.
    Nack(u64),
    /// The sender's rows of the members from `first` to `last`; asks for newer ones.
    Push {
        /// The first member of the page.
        first: NodeId,
        /// The last member of the page.
        last: NodeId,
    },
    /// The answer to a push: the rows in which the answering node has newer information.
    Pull,
}

impl Kind {
    /// Most updates in a message of this kind; the receiver ignores the rest.
    #[must_use]
    pub const fn updates_max(&self) -> usize {
        match self {
            Self::Ping(_) | Self::Ack(_) | Self::PingRequest { .. } | Self::Nack(_) => UPDATES_MAX,
            Self::Push { .. } | Self::Pull => PAGE_MAX,
        }
    }
}
