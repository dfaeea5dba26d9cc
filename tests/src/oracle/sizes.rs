//! Sizes (P7): no write is acknowledged that adds a sibling beyond the limit of bytes for a key.
//!
//! Merges may exceed the limit, because they must not lose a value. So this oracle needs answers that
//! list the state in which the coordinator created the version.

use super::{Broken, Listing, Ruling};
use crate::history::{History, OpIndex};

/// A node has acknowledged a write with these siblings.
pub fn acknowledged(
    history: &History,
    (node, index): (usize, OpIndex),
    listing: &Listing,
    bytes_max: usize,
) -> Ruling {
    let op = history.op(index);
    // A retry is answered with a later state, and a node that forwards may retry.
    let is_first = op.attempts == 1 && op.coordinator == Some(node);
    // A write with a context may replace as much as it adds.
    if !is_first || op.seen.is_some() || op.delete {
        return Ok(());
    }
    let values = listing
        .ops
        .iter()
        .map(|&other| history.op(other))
        .filter(|other| !other.delete);
    let bytes: usize = values.map(|other| other.value_bytes).sum();
    if bytes <= bytes_max {
        return Ok(());
    }
    let detail = format!(
        "{index:?} brings the siblings of key {} to {bytes} bytes, above {bytes_max}",
        op.key
    );
    Err(Broken::new("sizes (P7)", listing.at, detail))
}
