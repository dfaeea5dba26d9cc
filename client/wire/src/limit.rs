//! The limits that refusals name.

use super::words::words;

words! {
    /// The limit or passing condition that caused a refusal.
    #[non_exhaustive]
    pub enum Limit {
        /// The node has its maximum of requests in progress.
        RequestsInFlight = "requests_in_flight",
        /// The writes in progress hold the node's maximum of bytes.
        RequestBytesInFlight = "request_bytes_in_flight",
        /// Too many bytes wait to be written to the disk.
        StoreQueueBytes = "store_queue_bytes",
        /// Too many operations wait for one key.
        KeyQueue = "key_queue",
        /// Too many keys have work in progress.
        ReplicaKeys = "replica_keys",
        /// The disk has too little free space for new values.
        DiskFull = "disk_full",
        /// The node stores its maximum of hints.
        HintBytes = "hint_bytes",
        /// The node has just started, and is still reading its hints.
        HintIndex = "hint_index",
        /// The node takes part in its maximum of garbage collections.
        GcTasks = "gc_tasks",
        /// Too many Merkle tree comparisons wait for this node.
        TreeAnswers = "tree_answers",
        /// The cluster has its maximum of buckets.
        Buckets = "buckets",
        /// The cluster has its maximum of members.
        Members = "members",
        /// The node is stopping, or an operator drains it. Another node will take the request.
        Draining = "draining",
        /// The node is moving the records of an outdated data directory into quarantine.
        Quarantining = "quarantining",
        /// Too few members have registered this process, so it may not acknowledge writes yet.
        Unregistered = "unregistered",
        /// The key's bucket was dropped.
        BucketDropped = "bucket_dropped",
        /// The record was read before a garbage collection. The sender must read it again.
        WriteGeneration = "write_generation",
        /// The node must reserve more key epochs on disk before it can create a version.
        EpochLease = "epoch_lease",
        /// No majority of the nodes has confirmed this node's clock yet.
        ClocksCompared = "clocks_compared",
        /// The next timestamp would be too far ahead of the cluster's time.
        ClockSkew = "clock_skew",
        /// The node must reserve more timestamps on disk before it can use one.
        StampLease = "stamp_lease",
        /// A strong key has forgotten the operation id, so a retry cannot learn the outcome.
        RememberedOperations = "remembered_operations",
        /// A joining node has not reported that it is empty, so the plan cannot be committed yet.
        NotEmpty = "not_empty",
        /// The node has its maximum of QUIC connections.
        Connections = "connections",
        /// The node has its maximum of busy HTTP connections.
        HttpConnections = "http_connections",
        /// The HTTP requests in progress hold the maximum of body bytes.
        HttpBodyBytes = "http_body_bytes",
        /// The maximum of clients read `/events`.
        HttpEventStreams = "http_event_streams",
        /// An HTTP batch has too many operations.
        BatchOperations = "batch_operations",
        /// The answer to an HTTP batch would be too large.
        BatchAnswerBytes = "batch_answer_bytes",
        /// The node has its maximum of Redis connections.
        RedisConnections = "redis_connections",
        /// Incomplete Redis commands and transactions hold the maximum of bytes.
        RedisBytes = "redis_bytes",
        /// The client library holds its maximum of bytes in unfinished operations.
        ClientOperations = "client_operations",
        /// Too many bytes wait in the client library to be sent to one node.
        LaneBytes = "lane_bytes",
        /// Too many requests of the client library wait for the answers of one node.
        LaneRequests = "lane_requests",
        /// A session would have to send more contexts than a get may carry.
        SessionContexts = "session_contexts",
        /// A limit that only a later release knows.
        #[serde(other)]
        Other = "other",
    }
}
