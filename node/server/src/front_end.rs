//! Everything that the Redis front end, which is the crate `quorate-server-redis`, may use of the server.
//!
//! Only the methods and fields that the front end needs are public. The server does not depend on that
//! crate: whoever starts a node passes a [`StartRedis`].

use std::sync::Arc;

use tokio::{net::TcpListener, sync::watch};

pub use crate::{
    access::{
        ConnectionHandle, ConnectionRegistry, PortKind,
        plaintext_policy::{PlaintextPolicy, TLS_ADVICE, TLS_REQUIRED_MESSAGE, TransportSecurity},
        user::BadCredential,
    },
    config::{MultiKeyTransactionPolicy, PipelineOrdering, REDIS_DATABASES, files::FrontendTls},
    host::{
        Host, Process,
        service_status::{LifecycleStage, ServiceStatus},
        submit_request::PendingResponse,
    },
    memory::{
        budget::MemoryBudget,
        pool::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease, BytePool, FairSemaphore, Permit},
        response_size_estimates::ResponseSizeEstimates,
    },
    net::{
        advertised_address::ClientFacingAddress,
        buffer_pools::{
            BUDGET_EXEMPT_RESPONSE_BYTES, BufferPools, MEMORY_WAIT_TIMEOUT,
            count_and_build_overload_error, reserve_with_default_timeout,
        },
        frames::{LARGE_FRAME_TIMEOUT, STALL_TIMEOUT},
        listener::{BACKLOG, HANDSHAKE_TIMEOUT, TLS_HANDSHAKE_BYTE, accept},
    },
    observe::{
        audit::{PendingAuditEntry, log_rejection},
        metrics::Metrics,
    },
    os::{
        clock::Clock,
        process_stats::{cpu_times, resident_memory, thread_cpu_time},
    },
};

/// Starts the Redis front end. It is called only if `node.toml` sets `redis`.
pub type StartRedis = fn(RedisPort);

/// The Redis port of a running node.
pub struct RedisPort {
    /// The node.
    pub process: Arc<Process>,
    /// The bound socket.
    pub listener: TcpListener,
    /// How to serve it.
    pub settings: RedisSettings,
}

/// The settings of the Redis port.
pub struct RedisSettings {
    /// The TLS acceptor for Redis clients. A reload of the certificates replaces it.
    pub tls: watch::Receiver<FrontendTls>,
    /// The name of the bucket behind each Redis database.
    pub buckets: Vec<String>,
    /// The seed of all random choices.
    pub seed: u64,
    /// Who may send a token without TLS.
    pub plaintext: PlaintextPolicy,
    /// How to handle a transaction on several keys.
    pub multi: MultiKeyTransactionPolicy,
    /// Whether pipelined writes may overtake each other.
    pub pipeline: PipelineOrdering,
    /// False if the node rejects all scripts.
    pub scripts: bool,
    /// Where clients reach the port.
    pub address: ClientFacingAddress,
}
