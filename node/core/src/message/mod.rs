//! Declares every message between nodes.
//!
//! Any message may be lost, duplicated, delayed or reordered without harm: each reply names its
//! request, and each change is a merge. The types here are plain data.
//!
//! Serde derives the bytes from the declarations. The name of a variant in `serde(rename)` is the
//! number of the message, and the body is a map of its fields. Frequent messages have field names
//! of one letter. Every number, name and code is assigned once and never changes its meaning: a
//! reader skips names that it does not know, and uses defaults for those that are missing.

mod basics;
mod bodies;
mod fields;
pub mod gc;
mod gossip;
pub mod hint;
pub mod maintenance;
pub mod ring;
pub mod strong;
pub mod sync;
pub mod wire;

use std::time::Duration;

use bytes::Bytes;
use quorate_ring::{NodeUuid, RingEpoch};
use quorate_wire::{NodeStatus, Response, WriteRequest};
use serde::{Deserialize, Serialize};

pub use self::basics::{Class, Principal, ReplicaState, Role, RpcId, ScannedKey, Verdict};
use self::{
    bodies::{WriteFields, alone, announce, fetched},
    fields::{codes, is_default, nanoseconds, response, slice},
    gc::GcMessage,
    hint::HintMessage,
    maintenance::MaintenanceMessage,
    ring::RingMessage,
    strong::StrongMessage,
    sync::TreeMessage,
};
pub use crate::storage::BucketId;
use crate::{
    identity::table::{Announcement, KnownIncarnation, Opinion},
    storage::RecordKey,
};

codes!(opinion: Opinion { Welcome, Another, Refused });

/// A message between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Asks a node of the key's preference list to coordinate a put or delete.
    #[serde(rename = "201")]
    Forward {
        /// Carried back in [`Message::Forwarded`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The client that sent the request to the forwarding node.
        #[serde(flatten)]
        principal: Principal,
        /// Time left until the client's deadline.
        #[serde(rename = "budget_ns", with = "nanoseconds")]
        budget: Duration,
        /// The write; a delete if it has no value.
        #[serde(flatten, with = "WriteFields")]
        write: WriteRequest,
        /// True if the receiver should coordinate as a fallback for a replica that is down or
        /// silent.
        #[serde(default, skip_serializing_if = "is_default")]
        is_fallback: bool,
        /// The sender's write generation. If the receiver's is later, the write may already have
        /// been applied, deleted and garbage-collected.
        #[serde(default, skip_serializing_if = "is_default")]
        generation: u64,
    },
    /// The answer to a forwarded request.
    #[serde(rename = "202")]
    Forwarded {
        /// From [`Message::Forward`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The response for the client.
        #[serde(with = "response")]
        response: Response,
    },
    /// Asks a replica to merge a record and to answer when it is durable.
    #[serde(rename = "203")]
    Replicate {
        /// Carried back in [`Message::Replicated`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The record's key.
        #[serde(rename = "k")]
        key: RecordKey,
        /// In the format of `storage::format`.
        #[serde(rename = "r", with = "slice")]
        record: Bytes,
        /// The sender's write generation when it read or minted the record.
        #[serde(rename = "g", default, skip_serializing_if = "is_default")]
        generation: u64,
    },
    /// The answer to a `Replicate`.
    #[serde(rename = "204", with = "alone")]
    Replicated {
        /// From [`Message::Replicate`].
        id: RpcId,
        /// Whether the record is stored, and how durably.
        verdict: Verdict,
    },
    /// Asks a replica for its record of a key.
    #[serde(rename = "205")]
    Fetch {
        /// Carried back in [`Message::Fetched`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The record's key.
        #[serde(rename = "k")]
        key: RecordKey,
        /// Bytes of values above which the replica may send a digest. None asks for a full read.
        #[serde(rename = "m", skip_serializing_if = "Option::is_none")]
        full_max: Option<u32>,
    },
    /// The answer to a `Fetch`.
    #[serde(rename = "206", with = "fetched")]
    Fetched {
        /// From [`Message::Fetch`].
        id: RpcId,
        /// The record or its absence.
        state: ReplicaState,
        /// True if this replica may have lost an earlier state of the key. Its answer must not
        /// count towards a read quorum.
        suspect: bool,
        /// True if the record is a digest: each value is present but empty. Sent only if the
        /// request allowed it with `full_max`.
        digest: bool,
        /// The replica's write generation when it read the record.
        generation: u64,
        /// For a strong key: true if this replica has accepted the state, in a round that is still
        /// valid, or if it is certain that the replica has none.
        accepted: bool,
    },
    /// Asks for one page of a bucket's keys whose tokens lie in `first..=last`.
    #[serde(rename = "207")]
    Scan {
        /// Carried back in [`Message::Scanned`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The sender's epoch.
        #[serde(default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// The bucket.
        bucket: BucketId,
        /// First token of the range.
        first: u64,
        /// Last token of the range, included.
        last: u64,
        /// Continue after this key. None starts at the beginning of the range.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<RecordKey>,
        /// Return only keys with this prefix.
        #[serde(with = "slice")]
        prefix: Bytes,
        /// Maximum number of keys to return.
        limit: u32,
    },
    /// One page of keys.
    #[serde(rename = "208")]
    Scanned {
        /// From [`Message::Scan`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// In the order of their keys.
        items: Vec<ScannedKey>,
        /// Where this page ends. None at the end of the range.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        end: Option<RecordKey>,
        /// The reason, if the scan failed.
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<String>,
    },
    /// Asks the receiver to merge these bucket definitions and to answer when they are durable.
    #[serde(rename = "209")]
    Catalogue {
        /// Carried back in [`Message::CatalogueStored`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// In the format of `cluster::buckets::Catalogue`.
        #[serde(with = "slice")]
        catalogue: Bytes,
    },
    /// Confirms that the catalogue is merged and durable.
    #[serde(rename = "210")]
    CatalogueStored {
        /// From [`Message::Catalogue`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// Hash of the receiver's catalogue after the merge.
        hash: u64,
    },
    /// Asks a node for its status.
    #[serde(rename = "211")]
    Status {
        /// Carried back in [`Message::StatusReport`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// Hash of the sender's catalogue. If the receiver's differs, the answer contains the
        /// receiver's catalogue.
        catalogue_hash: u64,
    },
    /// The answer to a `Status`.
    #[serde(rename = "212")]
    StatusReport {
        /// From [`Message::Status`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The node's own row of `cluster status`.
        status: Box<NodeStatus>,
        /// The node's catalogue, if the hashes differed.
        #[serde(skip_serializing_if = "Option::is_none")]
        catalogue: Option<Bytes>,
    },
    /// Compares replicas by their Merkle trees.
    #[serde(skip)]
    Tree {
        /// Carried back in the answer.
        id: RpcId,
        /// The request or answer.
        body: TreeMessage,
    },
    /// Stores and delivers hints for replicas that are down.
    #[serde(skip)]
    Hint {
        /// Carried back in the answer.
        id: RpcId,
        /// The request or answer.
        body: HintMessage,
    },
    /// Controls a node's maintenance: scrub, inspection, quarantine, drain.
    #[serde(skip)]
    Maintenance {
        /// Carried back in the answer.
        id: RpcId,
        /// The request or answer.
        body: MaintenanceMessage,
    },
    /// Agrees on garbage collection of tombstones.
    #[serde(skip)]
    Gc {
        /// Carried back in the answer; zero if the message needs none.
        id: RpcId,
        /// The request or answer.
        body: GcMessage,
    },
    /// Agrees on the states of strong keys.
    #[serde(skip)]
    Strong {
        /// Carried back in the answer.
        id: RpcId,
        /// The request or answer.
        body: StrongMessage,
    },
    /// Agrees on ring changes and carries them out.
    #[serde(skip)]
    Ring {
        /// Identifies a request; zero if the message needs no answer.
        id: RpcId,
        /// The request or answer.
        message: RingMessage,
    },
    /// Lists the pending members that the sender knows: nodes that have joined but are not in the
    /// ring.
    #[serde(rename = "233")]
    Members {
        /// Always zero: there is no answer.
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// In the format of `cluster::pending::records_to_bytes`.
        #[serde(with = "slice")]
        members: Bytes,
    },
    /// Announces the sender's process and data directory. It is the first message of a process, and
    /// is repeated from time to time.
    #[serde(rename = "234", with = "announce")]
    Announce {
        /// Always zero: the answer identifies the incarnation instead.
        id: RpcId,
        /// The sender's data directory and its incarnations.
        who: Announcement,
        /// A data directory that the process has abandoned because another process used it too.
        left: Option<NodeUuid>,
        /// The incarnations of other nodes that the sender knows.
        heard: Vec<KnownIncarnation>,
    },
    /// Answers an announcement, once the receiver has stored it durably.
    #[serde(rename = "235")]
    Announced {
        /// Always zero.
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The announced data directory.
        uuid: NodeUuid,
        /// Number of the announced incarnation.
        number: u64,
        /// Random mark of that incarnation.
        mark: u64,
        /// Whether the process may continue under the directory's name.
        #[serde(with = "opinion")]
        opinion: Opinion,
        /// Epoch of the node that answers.
        epoch: RingEpoch,
        /// True if the data of the node that answers counts towards read quorums.
        #[serde(default, skip_serializing_if = "is_default")]
        counts: bool,
    },
    /// Asks for an answer, to find out whether the sender reaches the receiver.
    #[serde(rename = "236")]
    Heartbeat {
        /// Carried back in [`Message::HeartbeatAnswer`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
    },
    /// The answer to a `Heartbeat`.
    #[serde(rename = "237")]
    HeartbeatAnswer {
        /// From [`Message::Heartbeat`].
        #[serde(skip, default = "RpcId::received")]
        id: RpcId,
        /// The node's wall clock in unix milliseconds.
        wall_ms: u64,
    },
    /// A SWIM membership message.
    #[serde(rename = "230", with = "gossip")]
    Gossip(quorate_gossip::Message),
}

impl Message {
    /// The id in the header of the frame.
    #[must_use]
    pub const fn id(&self) -> RpcId {
        match self {
            Self::Forward { id, .. }
            | Self::Forwarded { id, .. }
            | Self::Replicate { id, .. }
            | Self::Replicated { id, .. }
            | Self::Fetch { id, .. }
            | Self::Fetched { id, .. }
            | Self::Scan { id, .. }
            | Self::Scanned { id, .. }
            | Self::Catalogue { id, .. }
            | Self::CatalogueStored { id, .. }
            | Self::Status { id, .. }
            | Self::StatusReport { id, .. }
            | Self::Tree { id, .. }
            | Self::Hint { id, .. }
            | Self::Maintenance { id, .. }
            | Self::Gc { id, .. }
            | Self::Strong { id, .. }
            | Self::Ring { id, .. }
            | Self::Members { id, .. }
            | Self::Announce { id, .. }
            | Self::Announced { id, .. }
            | Self::Heartbeat { id }
            | Self::HeartbeatAnswer { id, .. } => *id,
            Self::Gossip(_) => RpcId(0),
        }
    }
}
