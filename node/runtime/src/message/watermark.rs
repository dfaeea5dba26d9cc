//! Messages by which nodes agree on the retry watermark.

use serde::{Deserialize, Serialize};

/// A message about the retry watermark. Times are in Unix milliseconds, and zero if unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatermarkMessage {
    /// The sender's own watermark, for the member that collects them.
    Own(u64),
    /// The response to `Own`: the lowest watermark of all members.
    Lowest(u64),
}
