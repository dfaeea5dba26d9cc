//! Quorate's replication protocols, implemented as state machines without IO.
//!
//! A [`node::Node`] consumes client requests, peer messages, storage completions and the current time.
//! It produces responses, messages, storage commands and events. The server connects it to real sockets
//! and disks, and the simulator runs the same code against simulated ones.
//!
//! The design follows "Dynamo: Amazon's Highly Available Key-value Store" (2007):
//!
//! | mechanism | source | module |
//! |---|---|---|
//! | version vectors and siblings | Dynamo 4.4; Preguiça et al., 2010 | [`model::versions`] |
//! | quorum reads and writes | Dynamo 4.5 | `serve::get`, `serve::put` |
//! | sloppy quorums, hinted handoff | Dynamo 4.6 | `serve::put::replicate`, `maintain::hints` |
//! | Merkle tree anti-entropy | Dynamo 4.7 | [`maintain::anti_entropy`] |
//! | read repair | Dynamo 5 | `serve::get::quorum_read::repair` |
//! | strong buckets, ring changes | Paxos (Lamport, 1998) | `serve::strong`, `maintain::rebalance` |
//!
//! # Example
//!
//! Two replicas accept concurrent writes to one key. Merging keeps both values as siblings, until a
//! write whose context covers both replaces them.
//!
//! ```
//! use quorate_core::model::versions::{
//!     ClientWriteOutcome, DotAllocator, OpId, VersionSet, ClientPutOrDelete, apply_client_write,
//! };
//! use quorate_ring::NodeUuid;
//!
//! /// Writes `value` on behalf of a client that has read `state`.
//! fn put(node: &mut DotAllocator, state: &VersionSet, id: u128, value: &'static str) -> VersionSet {
//!     let write = ClientPutOrDelete {
//!         op: OpId { principal: 1, id },
//!         context: state.context(),
//!         value: Some(value.into()),
//!         // ...
//! #       request_hash: 1, content_type: None, written_at_ms: 1, sent_ms: None,
//! #       expires_at_ms: None, timestamp: None, retry: Default::default(), now_ms: 1,
//!     };
//!     match apply_client_write(Some(state), node, write) {
//!         ClientWriteOutcome::NewVersion { version_set, .. } => version_set,
//!         other => panic!("no version was created: {other:?}"),
//!     }
//! }
//!
//! let [mut a, mut b] = [1, 2].map(|uuid| DotAllocator::new(NodeUuid::new(uuid), 1, 100));
//! let mut on_a = put(&mut a, &VersionSet::new(), 1, "milk");
//! let mut on_b = put(&mut b, &VersionSet::new(), 2, "eggs");
//! on_a.merge(&on_b)?;
//! assert_eq!(on_a.siblings().len(), 2);
//!
//! let resolved = put(&mut a, &on_a, 3, "milk, eggs");
//! on_b.merge(&resolved)?;
//! assert_eq!(on_b.siblings().len(), 1);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Invariants
//!
//! 1. Nothing here does IO, reads a clock, starts a thread or awaits.
//! 2. The behaviour of a node is a function of its inputs and its seed.
//! 3. No iteration order of a hash map reaches an output.
//! 4. Every queue, map and retry has a configured maximum.
//! 5. A write is acknowledged after a completed sync on that replica (with `durability = "sync"`).
//! 6. Messages may be lost, duplicated, delayed or reordered without harm.
//! 7. Formats on the wire and on disk carry a version and have golden tests.
//! 8. Assertions guard the places where continuing would corrupt data, and the server aborts if one fails.
//!    They check only the node's own state: bad input from a client, a peer or the disk returns an error.
//!    Expensive checks use `debug_assert!`.

pub mod cluster;
pub mod effect;
pub mod maintain;
pub mod message;
pub mod model;
pub mod node;
mod replica;
pub mod runtime;
pub mod serve;
pub mod storage;

pub use serve::put::timestamp_and_expiry::send_time_in_op_id;
pub use serve::range_read::{
    cursor::{CursorScope, unverified_cursor_position},
    key_listing::encode_listing_cursor,
};
