//! What writes need to know about the retry watermark, and what they report to it. `retry_watermark` in
//! `quorate-dynamo` explains the watermark, and advances it.

/// How far the watermark may trail cluster time, in milliseconds: a day, and an hour for the repair after it.
/// Otherwise a dead member would keep all ids for ever.
const WATERMARK_LAG_MAX_MS: u64 = 25 * 3_600 * 1_000;

/// The time before which no attempt of a write is still stranded on any node.
#[derive(Debug, Default)]
pub struct RetryWatermark {
    /// The watermark in Unix milliseconds, without the limit on its lag. `None` until the node has heard it.
    pub at_ms: Option<u64>,
    /// Set when this node applies a retry whose first attempt it has not seen.
    pub has_applied_retry: bool,
    /// How many writes had to drop operation ids that a stranded attempt might still need.
    pub early_evictions: u64,
}

impl RetryWatermark {
    /// Returns the time by which a write at cluster time `now_ms` ages the ids of its key.
    pub fn for_write_at(&self, now_ms: u64) -> u64 {
        self.at_ms.unwrap_or(0).max(now_ms.saturating_sub(WATERMARK_LAG_MAX_MS))
    }
}
