//! The inputs and outputs of a node.
//!
//! A node receives requests, messages, completions and the time. It returns
//! [`NodeOutput`]s and the next instant at which it wants to be woken. It never awaits.

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{Command, CompactionProgress};
use quorate_ring::{Member, MemberId};
use quorate_wire::{ConnectCause, CredentialUse, Response};

use crate::{
    effect::{computation::Computation, observability_event::Event},
    message::{Message, TrafficClass},
};

/// The current time, passed in with every input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// Monotonic time, for timeouts and latencies.
    pub mono: Instant,
    /// Wall clock in Unix milliseconds; may jump. For display and expiry, never to order writes.
    pub wall_ms: u64,
}

/// Identifies a client request to this node. Unique within a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An effect that the caller has to carry out.
#[derive(Clone, Debug)]
pub enum NodeOutput {
    /// Send a message. It may be lost, duplicated, delayed or reordered.
    Send {
        /// The receiver.
        to: MemberId,
        /// The traffic class, which selects the send queue.
        class: TrafficClass,
        /// The message.
        message: Message,
    },
    /// Respond to a client. There is exactly one reply per request.
    Reply {
        /// The request.
        id: RequestId,
        /// The response for the client.
        response: Response,
    },
    /// Connect to this node. If it has moved, replace the connection to its old address.
    Connect(Member),
    /// Close the connection to this node, and do not reconnect.
    Disconnect(MemberId),
    /// Work for the store. Exactly one completion follows, unless the process dies.
    Store(Command),
    /// Work to do while the node handles other inputs. Pass the result back, unless the process dies.
    Compute(Computation),
    /// An event for logs, metrics and the simulator's checks. No logic may depend on it.
    Event(Event),
}

// Outputs are moved many times, and `memcpy` needs three times the instructions for more than 256 bytes.
const _: () = assert!(size_of::<NodeOutput>() <= 256);

/// The name, current size and maximum of every bounded structure.
pub type Gauges = Vec<(&'static str, usize, usize)>;

/// Facts that only the server can observe, such as free disk space.
#[derive(Clone, Debug, Default)]
pub struct HostStatus {
    /// The name of the storage engine; `None` in the simulator.
    pub engine: Option<&'static str>,
    /// Size of the store in bytes.
    pub disk_bytes: u64,
    /// Free bytes on the store's disk; zero if unknown.
    pub disk_free: u64,
    /// True if less space is free than `disk_free_min`. Then the node accepts no new values as a
    /// coordinator, and no hints with values. Deletes and replication between owners continue.
    pub disk_low: bool,
    /// The number of corrupt records, files and stores of which the data directory holds evidence.
    pub corruption_findings: u64,
    /// True in an unoptimised build. The version in the node's status then ends with `+debug`.
    pub is_debug_build: bool,
    /// Names of nodes that this one cannot connect to, and why.
    pub unreachable: Vec<(String, ConnectCause, String)>,
    /// When the first of this node's certificates expires, in Unix seconds; zero if unknown.
    pub certificate_expires: u64,
    /// The name of the CA that has signed this node's certificate.
    pub issuer: String,
    /// The names of the CAs that this node trusts, sorted.
    pub trusted_issuers: Vec<String>,
    /// Progress of the store compaction that an operator has requested.
    pub compaction: CompactionProgress,
    /// The credentials that have connections to this node.
    pub credentials: Vec<CredentialUse>,
}

impl HostStatus {
    /// Returns the release that the node reports in its status.
    pub const fn release_version(&self) -> &'static str {
        if self.is_debug_build {
            concat!(env!("CARGO_PKG_VERSION"), "+debug")
        } else {
            env!("CARGO_PKG_VERSION")
        }
    }

    /// Returns the free disk space in bytes, if it is too low to accept new values.
    pub fn free_bytes_if_low(&self) -> Option<u64> {
        self.disk_low.then_some(self.disk_free)
    }
}

/// The members that a process knows when it starts, besides those of the ring.
#[derive(Clone, Debug)]
pub struct MembersKnownAtStartup {
    /// The members that the node's configuration file lists.
    pub configured: Vec<Member>,
    /// The nodes that an earlier process knew, from
    /// `META_MEMBERS_KEY`.
    pub stored: Option<Bytes>,
    /// The table of the members' known data directories that an earlier process stored, to detect rollbacks.
    pub incarnations: Option<Bytes>,
    /// This node with its current address, which it announces to members that know another address.
    pub local_member: Member,
}
