//! Quorate's values and formats: plain data and functions, independent of any node.
//!
//! [`versions`] has the version vectors and the rules that merge concurrent writes, [`quorum`] counts
//! responses, and [`storage`] defines what a node stores. The protocols that use them are in `quorate-dynamo`
//! and `quorate-core`.
//!
//! # Example
//!
//! Two replicas accept concurrent writes to one key. Merging keeps both values as siblings, until a
//! write whose context covers both replaces them.
//!
//! ```
//! use quorate_model::versions::{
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
//! #       watermark_ms: 1,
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
//! on_a.merge(&on_b);
//! assert_eq!(on_a.siblings().len(), 2);
//!
//! let resolved = put(&mut a, &on_a, 3, "milk, eggs");
//! on_b.merge(&resolved);
//! assert_eq!(on_b.siblings().len(), 1);
//! ```

pub mod bucket_rules;
pub mod cursor;
pub mod format_gate;
pub mod gc_epoch;
pub mod indexed_queue;
pub mod json;
pub mod key;
pub mod limits;
pub mod node_map;
pub mod quorum;
mod sorted_set;
pub mod storage;
pub mod transfer_time_share;
pub mod versions;
