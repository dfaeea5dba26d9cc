//! Quorate's replication core: the protocols of "Dynamo: Amazon's Highly Available Key-value Store"
//! (2007), as state machines without IO. This crate implements sections 4.1 and 4.5 to 4.7 of the paper.
//!
//! This page is a tour for readers who know the paper. It follows a put and a get while one replica is down.
//! Names such as `put::replicate` are modules, in this case the file `put/replicate.rs`.
//!
//! # Contents
//!
//! | section of the paper | where |
//! |---|---|
//! | 4.1 System interface | [`interface`] |
//! | 4.2 Partitioning, 4.3 Replication | [`quorate_ring`] has the ring and the preference lists |
//! | 4.4 Data versioning | [`quorate_model::versions`] has version vectors and siblings |
//! | 4.5 Execution of get and put | [`put`] and [`get`] coordinate, and [`replica_side`] responds |
//! | 4.6 Hinted handoff | `put::replicate::fallback` chooses the node, and [`hinted_handoff`] runs on it |
//! | 4.7 Replica synchronization | [`anti_entropy`] |
//! | 4.8 Membership and failure detection | [`quorate_gossip`] |
//! | 4.9 Adding and removing nodes | `ring_changes` in `quorate-core` |
//! | 5 Read repair | `get::repair` |
//!
//! `quorate-core` assembles these protocols into a node, and adds what the paper lacks, such as strong keys
//! and change feeds. This crate cannot import their protocols, although it validates their requests, forwards
//! their writes and reads on their behalf. Its tests with a whole node are in `node/core/src/tests`, and
//! those with a whole cluster in `tests/scenarios`.
//!
//! # Terms
//!
//! - A **bucket** is a set of keys with common settings: N, the default quorums, whether these are sloppy,
//!   and the **mode**, which decides how concurrent writes merge. A key's **token** is its position on the
//!   ring.
//! - A key's **owners**, or primaries, are the first N nodes of its preference list, and the nodes after them
//!   are its **fallbacks**. A **replica** is an owner in its role of storing a copy. `cx.replica` is this
//!   node's storage, whatever keys it owns.
//! - A **voter** is an owner whose response counts towards a [`Quorum`]. Voters and owners differ only during
//!   a ring change, when the old and the new owners both vote, and in a cluster of several sites. **PR** and
//!   **PW**, the primary quorums, are the parts of R and W that fallbacks cannot supply.
//! - A **record** is what a node stores for a key. Its [`VersionSet`] holds a version vector and the
//!   concurrent versions, or **siblings**. Each version has a **dot**, the vector entry that its write
//!   created. A client's **context** is the vector that it has read.
//!
//! On a first reading, skip whatever mentions the following. None of it affects the example.
//!
//! - *Sites* are data centres, and *zones* are the failure domains within one.
//! - A *GC epoch* fences off copies that were read before a tombstone was purged.
//! - A node is *registered* once its peers have accepted its data directory. If that is outdated, its records
//!   are *quarantined*.
//! - The *governor* throttles background work.
//! - Retries and the [`retry_watermark`], deltas, strong keys, and the *notifiers* of feeds.
//!
//! # How the code runs
//!
//! No function here waits. A request in progress is an [`Operation`], whose `step` method receives one input
//! at a time: a peer's response (`Input::Reply`), the result of local work (`Input::Notice`), a timeout, or a
//! change of the ring. Through [`Cx`], always called `cx`, the operation reads the cluster's state and queues
//! messages. To read or change a local record, it submits a **job** to the
//! [local replica](quorate_runtime::replica), which runs the jobs of each key in order.
//!
//! The callers of this crate are in `quorate-core`: `dispatch.rs` for requests, `node/message_routing.rs` for
//! messages, and `node/internal_queues.rs` for finished jobs. They connect the nodes as follows.
//!
//! | message | handled by | response, sent when the job has ended |
//! |---|---|---|
//! | `Forward` | [`put::start::coordinate_or_forward`] | `Forwarded`, when the write has ended |
//! | `Replicate` | [`replica_side::merge_from_peer`] | `Replicated`, by [`replica_side::send_write_ack`] |
//! | `Hint` | `hinted_handoff::fallback_side::store_hint` | `Replicated`, by the same function |
//! | `Fetch` | [`replica_side::on_fetch`] | `Fetched`, by [`replica_side::respond_to_fetch`] |
//! | `Handoff` | [`hinted_handoff::handoff::receive`] | `Receipt` |
//!
//! # A put with one replica down
//!
//! Let N = 3 and R = W = 2, with sloppy quorums and the mode that keeps siblings. The key's preference list
//! is A, B, C, D, and C is down.
//!
//! 1. Any node accepts the put, and checks it ([`interface::validate`]). If that node is an owner, say A, it
//!    coordinates the write. Otherwise it forwards the put to an owner ([`put::start`](mod@put::start)).
//! 2. A's [`put::WriteOp`] submits a job (`put::apply_locally`), which drops the siblings that the client's
//!    context covers, keeps the others, and adds the value under a new dot ([`apply_client_write`]).
//! 3. While its own disk syncs, A sends the record to B and C (`put::replicate`). A knows that C is
//!    unreachable, so it also sends the record to D, as a **hint** for C (`put::replicate::fallback`).
//! 4. B merges the record into its own, and acknowledges it once it is on disk, or earlier if B is configured
//!    with `durability = "interval"`. D does the same with the hint, which it keeps apart from its own
//!    records.
//! 5. A responds to the client when any two of A, B and D have acknowledged. In a bucket with strict quorums,
//!    D receives nothing and both A and B must acknowledge.
//!
//! If C has failed so recently that A still considers it reachable, A and B usually complete the write
//! without a hint. C then depends on read repair or anti-entropy.
//!
//! # A get with one replica down
//!
//! 1. Any node coordinates the get ([`get::start`], [`get::ReadOp`]). The paper asks all N replicas, whereas
//!    this coordinator asks only R that are reachable, here A and B (`get::fetch`). If one is slow, it asks a
//!    further replica (`get::hedge`). If fewer than R owners are reachable, it asks fallbacks for their hints
//!    (`get::fallback`).
//! 2. The coordinator merges the records (`get::gather`, [`VersionSet::merge`]). A version is dropped only if
//!    another record's vector covers its dot and that record no longer holds it. All others remain as
//!    siblings.
//! 3. A replica that responded with a stale record receives the merged one. If R is a majority, as here, the
//!    coordinator normally waits for this repair, so that a later get cannot return older data. `get::repair`
//!    lists the exceptions for sloppy quorums.
//! 4. The client receives the siblings and a context (`get::finish`). A put with that context replaces them.
//!
//! # When the replica returns
//!
//! Once C is reachable again, D sends it the hints in batches, and deletes each one that C has stored
//! ([`hinted_handoff`]). Whatever C has missed without a hint is found by [`anti_entropy`]: each pair of
//! replicas periodically compares Merkle trees, and exchanges the records that differ.
//!
//! Replication, hints, read repair and anti-entropy all end in the same merge, which is commutative,
//! associative and idempotent. That is why their messages may be lost, repeated or reordered.
//!
//! [`Quorum`]: quorate_model::quorum::Quorum
//! [`VersionSet`]: quorate_model::versions::VersionSet
//! [`VersionSet::merge`]: quorate_model::versions::VersionSet::merge
//! [`apply_client_write`]: quorate_model::versions::apply_client_write
//! [`Operation`]: quorate_runtime::operation_table::Operation
//! [`Cx`]: quorate_runtime::context::Cx

pub mod anti_entropy;
pub mod get;
pub mod hinted_handoff;
pub mod interface;
pub mod put;
pub mod replica_side;
pub mod retry_watermark;
