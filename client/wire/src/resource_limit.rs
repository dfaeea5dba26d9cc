//! The resource limits that a node or client library names when it rejects a request.

use super::string_enum::string_enum;

string_enum! {
    /// The limit or temporary condition that caused a request to be rejected.
    #[non_exhaustive]
    pub enum Limit {
        /// The node has its maximum of requests in progress.
        RequestsInFlight = "requests_in_flight",
        /// The values of the requests in progress on the node have reached their limit in bytes.
        RequestBytesInFlight = "request_bytes_in_flight",
        /// The responses that clients have not received yet have reached their limit in bytes.
        AnswerBytes = "answer_bytes",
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
        /// The node has just started, and is still indexing its stored hints.
        HintIndex = "hint_index",
        /// The node has its maximum of tombstone GC requests in progress.
        GcTasks = "gc_tasks",
        /// Too many Merkle tree comparisons wait for this node.
        TreeAnswers = "tree_answers",
        /// The cluster has its maximum of buckets.
        Buckets = "buckets",
        /// The cluster has its maximum of members.
        Members = "members",
        /// The node is stopping, or an operator is draining it. The client can use another node.
        Draining = "draining",
        /// The node has its maximum of waiting long polls and feed requests.
        Waiters = "waiters",
        /// The node is quarantining the records of an outdated data directory, which might resurrect deleted
        /// keys.
        Quarantining = "quarantining",
        /// The node has restarted, and may not acknowledge writes until enough members have recorded
        /// the restart.
        Unregistered = "unregistered",
        /// The key's bucket was dropped.
        BucketDropped = "bucket_dropped",
        /// The sending node read this record before a round of tombstone garbage collection, so the
        /// record might resurrect deleted data. The sender must read it again from its store.
        GcEpoch = "gc_epoch",
        /// The node has used up the numbers that make its dots (version ids) unique, and must reserve
        /// more on disk.
        EpochLease = "epoch_lease",
        /// The node does not trust its clock yet, because it has not compared it with a majority of
        /// the nodes.
        ClocksCompared = "clocks_compared",
        /// The next last-write-wins timestamp would be too far ahead of the cluster's time.
        ClockSkew = "clock_skew",
        /// The node must reserve a further range of timestamps on disk before it can issue one.
        StampLease = "stamp_lease",
        /// The key no longer remembers this operation id, so a retry cannot learn the outcome.
        RememberedOperations = "remembered_operations",
        /// The write's issue time is ahead of the cluster's time.
        FutureDate = "future_date",
        /// A joining node has not reported that it holds no data, so the ring plan cannot be committed yet.
        NotEmpty = "not_empty",
        /// The node has its maximum of QUIC connections.
        Connections = "connections",
        /// The node has its maximum of busy HTTP connections.
        HttpConnections = "http_connections",
        /// The node has its maximum of HTTP clients that stream `/events`.
        HttpEventStreams = "http_event_streams",
        /// An HTTP batch has too many operations.
        BatchOperations = "batch_operations",
        /// The response to an HTTP batch would be too large.
        BatchAnswerBytes = "batch_answer_bytes",
        /// The node has its maximum of Redis connections.
        RedisConnections = "redis_connections",
        /// The subscriptions of one Redis connection, or of all on the node, have reached their memory limit.
        RedisSubscriptions = "redis_subscriptions",
        /// A Redis subscriber has left too many published messages unread, and was disconnected.
        RedisBacklog = "redis_backlog",
        /// Redis clients have pipelined more than the node can buffer, without reading their replies.
        RedisPipeline = "redis_pipeline",
        /// The client library's unfinished operations have reached their memory limit.
        ClientOperations = "client_operations",
        /// Too many bytes wait in the client library to be sent to one node.
        LaneBytes = "lane_bytes",
        /// The client library has too many outstanding requests on its connection to one node.
        LaneRequests = "lane_requests",
        /// A client session has seen more contexts of a key than one get request may carry.
        SessionContexts = "session_contexts",
        /// A limit whose name this release does not know, sent by a newer node.
        #[serde(other)]
        Other = "other",
    }
}
