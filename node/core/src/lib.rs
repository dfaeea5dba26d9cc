//! A Quorate node as one state machine without IO, and the protocols that extend Dynamo.
//!
//! A [`node::Node`] consumes client requests, peer messages, storage completions and the current time.
//! It produces responses, messages, storage commands and events. The server connects it to real sockets
//! and disks, and the simulator runs the same code against simulated ones.
//!
//! `node` routes each input, and `dispatch` chooses the protocol for each request. Quorum reads and writes,
//! hinted handoff and anti-entropy are in [`quorate_dynamo`], which is the place to start reading. This crate
//! has one module for each of the other features:
//!
//! | module | feature |
//! |---|---|
//! | `agreement` | agreement on the cluster configuration, by Paxos (Lamport, 1998) |
//! | `ring_changes` | joins and leaves: planning them, and moving the data |
//! | `strong` | linearizable keys, each with a Paxos of its own (Rystsov, 2018) |
//! | `queries` | listings, range queries and secondary indexes |
//! | `feeds` | change feeds, and waiting for a change |
//! | `page_server` | the replica's side of queries, feeds and transfers |
//! | `write_batch` | batches of new keys, for bulk loads |
//! | `expiry` | removal of expired values, and the schedule of other cleanup |
//! | `gc` | garbage collection of tombstones |
//! | `recovery` | lost, outdated and corrupt copies: detecting them, and fetching them again |
//! | `admin` | status, verification and other requests of operators |
//!
//! # Invariants
//!
//! These also hold for `quorate-model`, `quorate-runtime` and `quorate-dynamo`.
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

mod admin;
mod agreement;
mod dispatch;
mod expiry;
mod feeds;
mod gc;
pub mod node;
mod page_server;
mod queries;
mod read;
mod recovery;
mod ring_changes;
mod strong;
#[cfg(test)]
mod tests;
mod write_batch;
