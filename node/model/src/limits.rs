//! Defines every limit of a node.
//!
//! A rejection reports the name of the exceeded limit, given here in parentheses, so that an operator can
//! look it up. The server derives the memory limits from the setting `memory`.

use std::time::Duration;

use quorate_wire::frame::VALUE_BYTES_MAX;

/// Allowance for metadata: a record may exceed [`Limits::total_sibling_bytes_max`] by this much
/// (`record_bytes`).
pub const RECORD_METADATA_BYTES: usize = 1 << 20;

/// The limits on one key in a restore or an import. They replace those of the bucket, which merges can
/// exceed, and keep a small file from making a record that takes seconds to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoreLimits {
    /// The siblings of a key (`restored_siblings`).
    pub siblings: usize,
    /// The fields of a document (`document_fields`), and the fields on the paths to its conflicts.
    pub fields: usize,
    /// The losing values in all fields of a document (`restored_conflicts`).
    pub conflicts: usize,
}

impl RestoreLimits {
    /// The limits of the most permissive bucket.
    pub const HIGHEST: Self = Self::with_siblings_max(1_000);

    /// Returns the limits for a bucket with this `siblings_max`, by which an operator can raise them.
    #[must_use]
    pub const fn with_siblings_max(siblings_max: u32) -> Self {
        let scale = if siblings_max < 200 { 200 } else { siblings_max as usize };
        Self { siblings: 100 * scale, fields: 100 * scale, conflicts: 1_000 * scale }
    }
}

/// Limits and timeouts of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Client requests in progress (`requests_in_flight`). Beyond a few thousand, more concurrency
    /// only adds latency.
    pub requests_max: usize,
    /// Bytes held by client writes in progress and by large records that gets have read
    /// (`request_bytes_in_flight`). One read may exceed the limit, so that no record is too large to read.
    pub request_bytes_max: usize,
    /// Keys with work in progress at this replica (`replica_keys`). Bounds the memory that peers
    /// can occupy.
    pub replica_keys_max: usize,
    /// Bytes sent to the store and not yet completed (`store_queue_bytes`).
    pub store_bytes_max: usize,
    /// Bytes of cached records; zero disables the cache. It should hold the records in frequent
    /// use. The store has its own cache for the rest.
    pub cache_bytes_max: usize,
    /// Keys whose record's hash is remembered, so that a replica need not read the record to confirm or
    /// overwrite it. Only these keys can be cached.
    pub record_hashes_max: usize,
    /// Jobs that may wait for one key (`key_queue`), so that a hot key cannot occupy all memory.
    pub key_queue_max: usize,
    /// In-flight store writes per key; further puts wait and share one write. A full disk may reject any
    /// write, so each new write must handle the failure of all earlier ones. This limit bounds that work.
    pub key_writes_max: usize,
    /// Read repairs in progress (`repairs`). Beyond that, the repair is left to the key's next read.
    pub repairs_max: usize,
    /// Bytes of hints kept for other replicas (`hint_bytes`), counting 256 extra for each. Beyond
    /// that, another node has to act as the fallback.
    pub hint_bytes_max: usize,
    /// Hints kept for other replicas (`hint_bytes`). Each needs about 250 bytes of memory.
    pub hints_max: usize,
    /// Recoveries of corrupt records in progress (`recoveries`).
    pub recoveries_max: usize,
    /// Corrupt records being tracked (`damages`). Beyond that, the oldest is dropped, and found
    /// again when its key is next accessed.
    pub corrupt_records_max: usize,
    /// Concurrent range reads on this node for listings (`scans`), and for transfers (`transfer_reads`).
    pub scans_max: usize,
    /// A transfer page ends once it reaches this many bytes. A node buffers up to 64 pages.
    pub transfer_page_bytes: usize,
    /// Records that a replica reads for one page of a key listing. Reading more would outlast the
    /// coordinator's timeout.
    pub listing_records_max: usize,
    /// Bytes that a replica reads for one response to a listing. A few large values take as long as
    /// many small ones.
    pub listing_bytes_max: usize,
    /// Records that a query examines per page, and deleted or expired keys that a listing skips per page. At
    /// the limit, the request returns a cursor, even if the page is empty.
    pub query_records_max: usize,
    /// Records that a query fetches from an owner in one request.
    pub query_fetch_max: usize,
    /// Concurrent range reads on this node for queries (`queries`), and for feeds (`log_reads`).
    pub queries_max: usize,
    /// Records per subrange. Anti-entropy compares a Merkle leaf with many keys by the hashes of its
    /// subranges. This is also the mean number of items in a section of a collection.
    pub subrange_records: usize,
    /// The numbers of nodes at which the Merkle trees get another level; the same on all nodes. With three
    /// replicas, the default gives each node between 2^16 and 2^20 leaves.
    pub tree_depth_thresholds: [u32; 2],
    /// Number of recent increments that each counter subtotal remembers, to deduplicate retries.
    pub recent_increments: usize,
    /// Subtotals per node in one counter. At the limit, the node rejects increments that need a new subtotal.
    pub counter_subtotals_max: usize,
    /// Requests that wait for a change, or for a page of a feed (`waiters`).
    pub waiters_max: usize,
    /// Waiting requests that may read concurrently. The others are queued.
    pub waiter_reads_max: usize,
    /// Subscriptions to changes of this node's records, from all nodes together.
    pub watchers_max: usize,
    /// Bytes of the logs of all feeds. Beyond that, the largest log loses its oldest entries.
    pub feed_bytes_max: usize,
    /// If a record's values exceed this many bytes, a replica may leave them out of its response to a
    /// digest read. A read of several replicas sends one full read, and digest reads to the others.
    pub digest_threshold: u32,
    /// Total bytes of a key's live versions. A write that would add a sibling beyond that is
    /// rejected. A bucket may allow more: see [`total_sibling_bytes_max`](Self::total_sibling_bytes_max).
    pub siblings_bytes_max: usize,
    /// Bytes of one value's entries in one index. A value with more gets none, and every query reads it.
    pub index_bytes_max: usize,
    /// A cluster is *large* if a member has more peers than this.
    pub small_cluster_peers: usize,
    /// The longest timeout that a client may set for a request.
    pub timeout_max: Duration,
    /// The minimum wait for a replica's response before a read may be hedged.
    pub hedge_min: Duration,
    /// Lower bound of the adaptive timeout for each replica.
    pub replica_timeout_min: Duration,
    /// Upper bound of the adaptive timeout for each replica.
    pub replica_timeout_max: Duration,
    /// A node that has joined but is not in the ring is forgotten once it has been unresponsive for this
    /// long.
    pub pending_member_ttl: Duration,
    /// How long a starting node waits for the other members to accept its data directory before it
    /// serves without them.
    pub registration_wait: Duration,
    /// How long a draining node still serves requests, so that load balancers can notice first that
    /// it is not ready.
    pub drain_grace: Duration,
    /// How long `cluster status` waits for an unresponsive node.
    pub status_wait: Duration,
    /// The approximate time between two comparisons of the same replicas. A difference, or a replica
    /// that comes back, brings the next one forward.
    pub anti_entropy_interval: Duration,
    /// The time over which the scrub spreads a pass, unless an operator requested it.
    pub scrub_period: Duration,
    /// The scrub's pause between two passes, and its longest pause between two pages.
    pub scrub_pause: Duration,
    /// Pause between two searches for the keys that are due for garbage collection.
    pub gc_interval: Duration,
    /// Maximum bytes per second that the scrub reads, unless an operator requested the pass.
    pub scrub_bytes_per_second: u64,
    /// Minimum time between the last write to a key and the garbage collection of its tombstones.
    /// Operation ids of a deleted key are remembered that long. If it is too short, a late retry
    /// may be applied twice, but no value is lost.
    pub tombstone_age: Duration,
    /// Garbage collection compacts a record's version vector once it has this many obsolete entries.
    pub prunable_actors_min: usize,
}

impl Limits {
    /// Returns the size of a *slice*: the jobs that a caller submits to the local replica together. Larger
    /// slices would hold the node's lock for too long, or starve other callers.
    #[must_use]
    pub fn keys_per_replica_job_group(&self) -> usize {
        (self.replica_keys_max / 8).clamp(1, 256)
    }

    /// Returns the limit on the total bytes of a key's live versions, in a bucket with this
    /// `siblings_max`. Above 100 siblings the limit grows in proportion. So an operator can raise
    /// `siblings_max` to restore a key that concurrent writes have pushed beyond the limits.
    #[must_use]
    pub fn total_sibling_bytes_max(&self, siblings_max: u32) -> usize {
        self.siblings_bytes_max * siblings_max.max(100) as usize / 100
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            requests_max: 8_192,
            request_bytes_max: 128 << 20,
            replica_keys_max: 65_536,
            store_bytes_max: 256 << 20,
            cache_bytes_max: 32 << 20,
            record_hashes_max: 1 << 17,
            key_queue_max: 4_096,
            key_writes_max: 64,
            repairs_max: 1_024,
            hint_bytes_max: 1 << 30,
            hints_max: 1 << 22,
            recoveries_max: 64,
            corrupt_records_max: 4_096,
            scans_max: 64,
            transfer_page_bytes: 1 << 20,
            listing_records_max: 50_000,
            listing_bytes_max: 32 << 20,
            query_records_max: 10_000,
            query_fetch_max: 1_000,
            queries_max: 1_024,
            subrange_records: 512,
            tree_depth_thresholds: [48, 768],
            recent_increments: 128,
            counter_subtotals_max: 256,
            waiters_max: 16_384,
            waiter_reads_max: 256,
            watchers_max: 65_536,
            feed_bytes_max: 1 << 30,
            digest_threshold: 4 << 10,
            siblings_bytes_max: 2 * VALUE_BYTES_MAX,
            index_bytes_max: 8 << 20,
            small_cluster_peers: 16,
            timeout_max: Duration::from_mins(10),
            hedge_min: Duration::from_millis(2),
            replica_timeout_min: Duration::from_millis(20),
            replica_timeout_max: Duration::from_secs(1),
            pending_member_ttl: Duration::from_hours(7 * 24),
            registration_wait: Duration::from_secs(1),
            drain_grace: Duration::ZERO,
            status_wait: Duration::from_secs(1),
            anti_entropy_interval: Duration::from_secs(30),
            scrub_period: Duration::from_hours(30 * 24),
            scrub_pause: Duration::from_mins(10),
            gc_interval: Duration::from_mins(5),
            scrub_bytes_per_second: 8 << 20,
            tombstone_age: Duration::from_hours(1),
            prunable_actors_min: 16,
        }
    }
}
