//! Counts the operations of the workload, and the client faults among them.

/// Counts of what clients did, for the summary of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct WorkloadCounts {
    /// The number of operations that clients have started.
    pub operations: u64,
    /// The number of client operations that succeeded.
    pub acknowledged: u64,
    /// The number of requests that clients sent again.
    pub retries: u64,
    /// Retries that went to another node than the attempt before.
    pub retries_elsewhere: u64,
    /// Retries that were sent while the first attempt was still pending.
    pub hedged_writes: u64,
    /// Operation ids used again for another write.
    pub reused_ids: u64,
    /// Writes with a precondition.
    pub conditional: u64,
    /// Writes with a forged context.
    pub forged: u64,
    /// Requests with a very short timeout.
    pub short_timeouts: u64,
    /// Writes of values near the size limit.
    pub huge_values: u64,
    /// The number of puts without a context that were sent to fill a key with siblings.
    pub sibling_puts: u64,
    /// The number of gets that carried a causal context, to ask for nothing older than it.
    pub session_reads: u64,
    /// Cancelled requests.
    pub cancelled: u64,
}

impl WorkloadCounts {
    /// Counts of misbehaviour and of special requests, by name.
    #[must_use]
    pub const fn faults(&self) -> [(&'static str, u64); 10] {
        [
            ("elsewhere", self.retries_elsewhere),
            ("cancellations", self.hedged_writes),
            ("reused_id", self.reused_ids),
            ("conditional", self.conditional),
            ("forged", self.forged),
            ("hasty", self.short_timeouts),
            ("huge", self.huge_values),
            ("uploads", self.sibling_puts),
            ("sessions", self.session_reads),
            ("cancelled", self.cancelled),
        ]
    }
}
