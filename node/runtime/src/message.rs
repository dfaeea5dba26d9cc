//! Declares every message between nodes.
//!
//! Any message may be lost, duplicated, delayed or reordered without harm: each reply carries the id of its
//! request, and each change is an idempotent merge. The types here are plain data.
//!
//! Serde derives the encoding from the declarations, so the serialized names of variants and fields are part
//! of the protocol. A receiver skips unknown fields, and drops a message with an unknown variant. A field
//! that is added after a release needs `#[serde(default)]`. In a [`batch`], the most frequent messages are
//! encoded without field names.

pub mod anti_entropy;
pub mod batch;
pub mod change_feed;
mod common;
pub mod config_paxos;
pub mod fetch_record;
pub mod gc;
pub mod handoff;
pub mod hint;
pub mod maintenance;
pub mod range_read;
mod record_hash;
pub mod ring_change;
pub mod rpc;
pub mod strong_paxos;
#[cfg(test)]
mod tests;
pub mod watermark;
pub mod wire;

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        RecordKey,
        data_dir_identity::member_incarnations::{
            DataDirAnnouncement, DataDirCheckResult, KnownIncarnation,
        },
    },
};
use quorate_ring::{MemberId, NodeUuid, RingEpoch};
use quorate_wire::{NodeStatus, Response, WriteRequest};
use serde::{Deserialize, Serialize};

pub use quorate_wire::CredentialId;

pub use quorate_wire::TraceParent;

pub use self::common::{Principal, ReplicaKeyState, Role, RpcId, TrafficClass, WriteAck};
pub use self::record_hash::{Overwrite, RecordHash};
use self::{
    anti_entropy::TreeMessage,
    change_feed::WatchRequest,
    fetch_record::{Fetch, FetchReply, FindAbsentKeys},
    gc::GcMessage,
    handoff::{Handoff, HandoffReceipt},
    hint::HintMessage,
    maintenance::MaintenanceMessage,
    range_read::{PageRejection, RangePage, ReadRange},
    ring_change::RingMessage,
    strong_paxos::{StrongRequest, StrongVote},
    watermark::WatermarkMessage,
};
pub use quorate_model::storage::BucketId;

/// A protocol that a node serves to clients on a port of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClientProtocol {
    /// HTTP and HTTPS.
    Http,
    /// The protocol of Redis.
    Redis,
}

/// The `HOST:PORT` at which a node serves each protocol.
pub type ClientAddresses = BTreeMap<ClientProtocol, String>;

/// A [`Message::Replicate`] that one owner relays within its site. Each owner responds to the coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayedReplicate {
    /// The node that coordinates the write.
    pub coordinator: MemberId,
    /// The owners to which the receiver passes the message on.
    #[serde(rename = "onward")]
    pub forward_to: Vec<MemberId>,
    /// The request's id, which [`Message::Replicated`] repeats.
    pub id: RpcId,
    /// The epoch of the coordinator's cluster configuration.
    pub epoch: RingEpoch,
    /// The record's key.
    pub key: RecordKey,
    /// The record, or the delta of the write.
    pub record: Bytes,
    /// The coordinator's GC epoch.
    pub gc_epoch: GcEpoch,
    /// As in [`Message::Replicate`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overwrite: Option<Overwrite>,
}

impl RelayedReplicate {
    /// Returns the message that the coordinator would have sent directly.
    #[must_use]
    pub fn into_replicate(self) -> Message {
        let Self { id, epoch, key, record, gc_epoch, overwrite, .. } = self;
        Message::Replicate { id, epoch, key, record, gc_epoch, overwrite }
    }
}

/// A message between nodes. Rare and large variants are boxed, because every message is moved many times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Asks a node of the key's preference list to coordinate a put or delete.
    Forward(Box<ForwardRequest>),
    /// The response to a forwarded request.
    Forwarded {
        /// The id of the [`Message::Forward`] request.
        id: RpcId,
        /// The response for the client.
        response: Box<Response>,
    },
    /// Asks a replica to merge a record and to respond when it is durable.
    Replicate {
        /// The request's id, which [`Message::Replicated`] repeats.
        id: RpcId,
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The record's key.
        key: RecordKey,
        /// The record to merge or the delta of a write, in the format of `storage::format`.
        record: Bytes,
        /// The sender's GC epoch when it read or created the record.
        gc_epoch: GcEpoch,
        /// Names a record that a replica may replace by this one without reading it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        overwrite: Option<Overwrite>,
    },
    /// A `Replicate` for the owners of another site.
    Relay(Box<RelayedReplicate>),
    /// The response to a `Replicate`.
    Replicated {
        /// The id of the [`Message::Replicate`] request.
        id: RpcId,
        /// Whether the record is stored, and how durably.
        verdict: WriteAck,
    },
    /// Rejects the delta in a `Replicate` or an `Accept`, because the replica lacks the state that it builds
    /// on. Nothing was stored, and the coordinator must send the whole record.
    BaseMissing {
        /// The id of the request.
        id: RpcId,
        /// The record's key. The write may have ended when this response arrives.
        key: RecordKey,
    },
    /// Asks a replica for its record of a key.
    Fetch {
        /// The request's id, which [`Message::Fetched`] repeats.
        id: RpcId,
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The key, and the conditions under which the reply may omit the values.
        request: Fetch,
    },
    /// The response to a `Fetch`.
    Fetched {
        /// The id of the [`Message::Fetch`] request.
        id: RpcId,
        /// The replica's record, or its absence.
        reply: FetchReply,
    },
    /// Asks for one page of a range of the receiver's store.
    ReadRange {
        /// The request's id, which [`Message::RangePage`] repeats.
        id: RpcId,
        /// The sender's ring epoch.
        epoch: RingEpoch,
        /// The range, and the kind of rows to return.
        request: Box<ReadRange>,
    },
    /// The response to a `ReadRange`.
    RangePage {
        /// The id of the request.
        id: RpcId,
        /// The page, or why there is none.
        page: Box<Result<RangePage, PageRejection>>,
    },
    /// Reports secondary index entries that a query found not to match their records. Has no response.
    #[serde(rename = "StaleEntries")]
    StaleIndexEntries {
        /// The store keys of the entries.
        entries: Vec<Bytes>,
    },
    /// Subscribes to a single `Notify`, sent when one of the given records next changes.
    Watch {
        /// The request's id, which [`Message::Watching`] and [`Message::Notify`] repeat.
        id: RpcId,
        /// The records to watch.
        request: WatchRequest,
    },
    /// Confirms a `Watch`.
    Watching {
        /// The id of the request.
        id: RpcId,
    },
    /// Says that a watched record may have changed. This ends the watch.
    Notify {
        /// The id of the `Watch` or `ReadRange` that began the watch.
        id: RpcId,
    },
    /// Asks a node for its status.
    Status {
        /// The request's id, which [`Message::StatusReport`] repeats.
        id: RpcId,
    },
    /// The response to a `Status`.
    StatusReport {
        /// The id of the [`Message::Status`] request.
        id: RpcId,
        /// The responding node's status, as one row in the output of the `cluster status` command.
        status: Box<NodeStatus>,
    },
    /// Compares replicas by their Merkle trees.
    Tree {
        /// The request's id, which the response repeats.
        id: RpcId,
        /// The request or response.
        body: TreeMessage,
    },
    /// Stores and delivers hints for replicas that are down.
    Hint {
        /// The request's id, which the response repeats.
        id: RpcId,
        /// The request or response.
        body: HintMessage,
    },
    /// Hands off a batch of records to one of their owners.
    Handoff {
        /// The id of the request.
        id: RpcId,
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The records.
        request: Handoff,
    },
    /// The reply to [`Message::Handoff`].
    Receipt {
        /// The id of the request.
        id: RpcId,
        /// For each record, whether the owner has stored it durably.
        reply: HandoffReceipt,
    },
    /// Controls a node's maintenance: scrub, compaction, quarantine, drain.
    Maintenance {
        /// The request's id, which the response repeats.
        id: RpcId,
        /// The request or response.
        body: MaintenanceMessage,
    },
    /// Agrees on garbage collection of tombstones.
    Gc {
        /// The request's id, which the response repeats; zero if the message needs no response.
        id: RpcId,
        /// The request or response.
        body: GcMessage,
    },
    /// A Paxos request about a key of a strongly consistent bucket.
    Strong {
        /// The request's id, which [`Message::StrongVoted`] repeats.
        id: RpcId,
        /// The epoch of the sender's cluster configuration.
        epoch: RingEpoch,
        /// The request of phase 1 or 2.
        request: StrongRequest,
    },
    /// The response to a `Strong`.
    StrongVoted {
        /// The id of the [`Message::Strong`] request.
        id: RpcId,
        /// The acceptor's vote.
        vote: StrongVote,
    },
    /// Agrees on ring changes and carries them out.
    Ring {
        /// Identifies a request; zero if the message needs no response.
        id: RpcId,
        /// The request or response.
        message: RingMessage,
    },
    /// Lists the pending members that the sender knows: nodes that have joined but are not in the
    /// ring.
    Members {
        /// The nodes that have joined but are not in the ring, encoded by
        /// `cluster::pending_members::records_to_bytes`.
        members: Bytes,
    },
    /// Announces the sender's process and data directory. It is the first message of a process, and
    /// is repeated from time to time.
    Announce {
        /// The sender's data directory and the latest checkpoints of its history, which reveal a rollback.
        #[serde(rename = "who")]
        announcement: DataDirAnnouncement,
        /// A data directory that the process has abandoned because another process used it too.
        #[serde(rename = "left")]
        abandoned_uuid: Option<NodeUuid>,
        /// The latest checkpoints (incarnations) that the sender knows of other nodes' data directories.
        #[serde(rename = "heard")]
        peer_incarnations: Vec<KnownIncarnation>,
    },
    /// The response to an `Announce`, sent once the responding node has stored the announcement durably.
    Announced(DataDirAnnounceResponse),
    /// Probes whether the receiver is reachable from the sender.
    Heartbeat {
        /// The heartbeat's id, which [`Message::HeartbeatResponse`] repeats.
        id: RpcId,
        /// Where the sender serves clients now.
        #[serde(default, skip_serializing_if = "ClientAddresses::is_empty")]
        addresses: ClientAddresses,
    },
    /// The response to a `Heartbeat`.
    #[serde(rename = "HeartbeatAnswer")]
    HeartbeatResponse {
        /// The id of the [`Message::Heartbeat`].
        id: RpcId,
        /// The node's wall clock in Unix milliseconds.
        wall_ms: u64,
        /// Where the sender serves clients now.
        #[serde(default, skip_serializing_if = "ClientAddresses::is_empty")]
        addresses: ClientAddresses,
    },
    /// A SWIM membership message.
    Gossip(quorate_gossip::Message),
    /// A note between the Redis interfaces of two nodes, such as a published message. The server sends
    /// and receives it, at most once; the core ignores it.
    Redis {
        /// The note, in the server's format.
        note: Bytes,
    },
    /// One second of request statistics. The server sends and receives it, at most once; the core ignores it.
    Load(Box<ClientTrafficReport>),
    /// Asks a replica which keys it lacks.
    FindAbsent {
        /// The request's id.
        id: RpcId,
        /// The epoch of the sender's configuration.
        epoch: RingEpoch,
        /// The keys.
        request: FindAbsentKeys,
    },
    /// The reply to [`Message::FindAbsent`].
    FoundAbsent {
        /// The request's id.
        id: RpcId,
        /// For each key, true if it is certainly absent. Empty if the replica cannot take part in a read.
        absent: Vec<bool>,
    },
    /// Spreads the retry watermark.
    Watermark(WatermarkMessage),
}

/// Statistics of the client requests that one node completed in one second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientTrafficReport {
    /// The second, in Unix time by the cluster's clock.
    pub second: u64,
    /// Number of gets.
    pub reads: u32,
    /// Number of puts and deletes.
    pub writes: u32,
    /// Listings, queries, waits, and pages of feeds.
    #[serde(rename = "others")]
    pub other_requests: u32,
    /// Number of requests that failed with a server error.
    pub failed: u32,
    /// Number of requests that were rejected with a client error.
    #[serde(rename = "refused")]
    pub rejected: u32,
    /// Latency histogram of successful reads, as (bin, count) pairs.
    pub read_times: Vec<(u8, u32)>,
    /// Latency histogram of successful writes, as (bin, count) pairs.
    pub write_times: Vec<(u8, u32)>,
    /// True if the sender's dashboard is open, in which case it needs the reports of all nodes.
    #[serde(rename = "is_watching")]
    pub is_dashboard_open: bool,
}

/// A client's write that another node has forwarded for coordination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardRequest {
    /// The request's id, which [`Message::Forwarded`] repeats.
    pub id: RpcId,
    /// The client that sent the request to the forwarding node.
    pub principal: Principal,
    /// Time left until the client's deadline.
    #[serde(rename = "budget")]
    pub time_left: Duration,
    /// The id to which the sender resolved the write's bucket name.
    pub bucket: BucketId,
    /// The write; a delete if it has no value.
    pub write: WriteRequest,
    /// True if the receiver should coordinate as a fallback for a replica that is down or unresponsive.
    pub is_fallback: bool,
    /// The sender's GC epoch. If the receiver's is higher, this write may already have been applied, and its
    /// key deleted and garbage-collected since.
    pub gc_epoch: GcEpoch,
    /// The sender's span, if the request is traced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<Box<TraceParent>>,
}

/// A member's response to an `Announce`: whether the announced process may use its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataDirAnnounceResponse {
    /// The announced data directory.
    pub uuid: NodeUuid,
    /// The sequence number of the data directory's checkpoint (incarnation) that was announced.
    pub number: u64,
    /// The random id of the announced checkpoint of the data directory. It tells diverged copies apart.
    #[serde(rename = "mark")]
    pub nonce: u64,
    /// Whether the process may continue under the data directory's UUID.
    #[serde(rename = "opinion")]
    pub verdict: DataDirCheckResult,
    /// The epoch of the responding node's cluster configuration.
    pub epoch: RingEpoch,
    /// True if the data of the responding node counts towards read quorums.
    #[serde(rename = "counts")]
    pub counts_for_reads: bool,
}
