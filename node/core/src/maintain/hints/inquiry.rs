//! The state of a peer's pending request for all hints of one key. `receive` sends the response.

use std::collections::BTreeMap;

use quorate_ring::NodeId;

use crate::{message::RpcId, model::gc_epoch::GcEpoch};

/// Maximum number of peers' requests for hints that this node handles at once.
pub(crate) const INQUIRIES_MAX: usize = 1_024;

/// A peer's request for all hints of a key.
#[derive(Debug)]
pub(crate) struct Inquiry {
    pub(crate) to: NodeId,
    pub(crate) id: RpcId,
    pub(crate) left: usize,
    pub(crate) bytes: usize,
    pub(crate) complete: bool,
    pub(crate) hints: Vec<(NodeId, bytes::Bytes)>,
    pub(crate) gc_epoch: GcEpoch,
}

/// The requests for hints that wait for the local replica.
#[derive(Debug, Default)]
pub(crate) struct Inquiries {
    pub(crate) open: BTreeMap<u64, Inquiry>,
    pub(crate) next: u64,
}

impl Inquiries {
    /// Returns the number of requests for hints in progress, and the limit on that number.
    pub(crate) fn load(&self) -> (usize, usize) {
        (self.open.len(), INQUIRIES_MAX)
    }
}
