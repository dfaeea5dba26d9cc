//! The state of a peer's pending request for all hints of one key. `fallback_side` sends the response.

use std::collections::BTreeMap;

use quorate_model::gc_epoch::GcEpoch;
use quorate_ring::MemberId;
use quorate_runtime::message::RpcId;

/// Maximum number of peers' requests for hints that this node handles at a time.
pub(crate) const LOOKUPS_MAX: usize = 1_024;

/// A peer's request for all hints of a key.
#[derive(Debug)]
pub(crate) struct HintLookup {
    pub(crate) requester: MemberId,
    pub(crate) id: RpcId,
    pub(crate) pending_reads: usize,
    pub(crate) bytes: usize,
    pub(crate) complete: bool,
    pub(crate) hints: Vec<(MemberId, bytes::Bytes)>,
    pub(crate) gc_epoch: GcEpoch,
}

/// The requests for hints that wait for the local replica.
#[derive(Debug, Default)]
pub(crate) struct HintLookups {
    pub(crate) pending: BTreeMap<u64, HintLookup>,
    pub(crate) last_id: u64,
}

impl HintLookups {
    /// Returns the number of requests for hints in progress, and the limit on that number.
    pub(crate) fn count_and_limit(&self) -> (usize, usize) {
        (self.pending.len(), LOOKUPS_MAX)
    }
}
