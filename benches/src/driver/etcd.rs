//! Drives etcd over gRPC, with the crate `etcd-client`.
//!
//! Reads are linearizable, which is etcd's default. A write that follows a read is a transaction,
//! and fails if the key has changed since that read. All other writes are plain puts.
//!
//! The crate does not retry. For the failover comparison, the driver does what a careful application would:
//! it retries gets and plain puts, and avoids a member that has failed until that member responds to a probe.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use etcd_client::{Client, Compare, CompareOp, GetOptions, KvClient, Txn, TxnOp};
use quorate_wire::{ErrorBody, ErrorCode};
use tokio::time::{sleep, timeout};

use crate::driver::{Driver, ETCD_ATTEMPT_TIMEOUT, ETCD_REQUEST_TIMEOUT, ReadValues};

/// Number of clients that share one HTTP/2 connection. More connections cost etcd more CPU time.
const CLIENTS_PER_CONNECTION: usize = 32;
/// The pause between probes, and before every retry but the first.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

struct Connection {
    client: Client,
    is_avoided: AtomicBool,
}

impl Connection {
    /// Keeps new requests away until the member serves a linearizable read. A status request would prove
    /// too little, because reads can stay blocked on one member after an election.
    fn avoid(self: &Arc<Self>) {
        if self.is_avoided.swap(true, Ordering::Relaxed) {
            return;
        }
        let weak = Arc::downgrade(self);
        tokio::spawn(async move {
            while let Some(connection) = weak.upgrade() {
                let mut client = connection.client.kv_client();
                if let Ok(Ok(_)) = timeout(ETCD_ATTEMPT_TIMEOUT, client.get("probe", None)).await {
                    connection.is_avoided.store(false, Ordering::Relaxed);
                    return;
                }
                sleep(RETRY_PAUSE).await;
            }
        });
    }
}

/// Connections to the members of an etcd cluster. Requests use them round-robin.
pub(crate) struct Etcd {
    connections: Vec<Arc<Connection>>,
    retries: bool,
    next_index: AtomicUsize,
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Etcd").finish_non_exhaustive()
    }
}

impl Etcd {
    /// Opens enough connections for `clients`, and equally many to every member.
    pub(crate) async fn connect(addresses: &[String], clients: usize) -> Result<Self, ErrorBody> {
        let count = clients.div_ceil(CLIENTS_PER_CONNECTION).next_multiple_of(addresses.len());
        let mut connections = Vec::with_capacity(count);
        for address in addresses.iter().cycle().take(count) {
            let connect_error = |error: etcd_client::Error| {
                let message = format!("no connection to etcd at {address}: {error}");
                ErrorBody::new(ErrorCode::Unavailable, message)
            };
            let mut client = Client::connect([address], None).await.map_err(connect_error)?;
            // The crate connects lazily. A read shows that the member is there, and has a leader.
            client.get("probe", None).await.map_err(connect_error)?;
            connections.push(Arc::new(Connection { client, is_avoided: AtomicBool::new(false) }));
        }
        Ok(Self { connections, retries: false, next_index: AtomicUsize::new(0) })
    }

    pub(crate) fn with_retries(self, retries: bool) -> Self {
        Self { retries, ..self }
    }

    /// Returns the index of the leader among the addresses that were given to [`connect`](Self::connect).
    pub(crate) async fn leader(self) -> Result<usize, ErrorBody> {
        for (index, connection) in self.connections.iter().enumerate() {
            let mut client = connection.client.maintenance_client();
            let status = client.status().await.map_err(unknown_outcome)?;
            if status.header().is_some_and(|own| own.member_id() == status.leader()) {
                return Ok(index);
            }
        }
        Err(ErrorBody::new(ErrorCode::Unavailable, "etcd has no leader"))
    }

    /// Returns the next connection that is not avoided, or any connection if all are.
    fn next_connection(&self) -> &Arc<Connection> {
        let count = self.connections.len();
        let next = || &self.connections[self.next_index.fetch_add(1, Ordering::Relaxed) % count];
        (0..count)
            .map(|_| next())
            .find(|connection| !connection.is_avoided.load(Ordering::Relaxed))
            .unwrap_or_else(next)
    }

    /// Sends a request, and repeats it after an error or a timeout if retries are enabled.
    async fn send<T, F>(&self, request: impl Fn(KvClient) -> F) -> Result<T, ErrorBody>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        if !self.retries {
            let client = self.next_connection().client.kv_client();
            return request(client).await.map_err(unknown_outcome);
        }
        let deadline = Instant::now() + ETCD_REQUEST_TIMEOUT;
        let mut is_retry = false;
        loop {
            let connection = self.next_connection();
            let attempt = request(connection.client.kv_client());
            let error = match timeout(ETCD_ATTEMPT_TIMEOUT, attempt).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => unknown_outcome(error),
                Err(elapsed) => unknown_outcome(elapsed),
            };
            connection.avoid();
            if Instant::now() >= deadline {
                return Err(error);
            }
            if is_retry {
                sleep(RETRY_PAUSE).await;
            }
            is_retry = true;
        }
    }
}

fn unknown_outcome(error: impl fmt::Display) -> ErrorBody {
    ErrorBody::new(ErrorCode::UnknownOutcome, format!("etcd: {error}"))
}

impl Driver for Etcd {
    /// The revision of the key's last change, as a read saw it; 0 if the key was absent.
    type Context = i64;

    async fn read(&self, key: &str) -> Result<ReadValues<i64>, ErrorBody> {
        let get = |mut client: KvClient| async move { client.get(key, None).await };
        let entry = self.send(get).await?.take_kvs().pop();
        let revision = entry.as_ref().map_or(0, etcd_client::KeyValue::mod_revision);
        let value = entry.map(|entry| Bytes::from(entry.into_key_value().1));
        Ok(ReadValues { values: value.into_iter().collect(), context: Some(revision) })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&i64>,
    ) -> Result<Option<i64>, ErrorBody> {
        let Some(&revision) = context else {
            let value = &*value;
            let put = |mut client: KvClient| async move { client.put(key, value, None).await };
            self.send(put).await?;
            return Ok(None);
        };
        let put_if_unchanged = Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, revision)])
            .and_then([TxnOp::put(key, value, None)]);
        // Not retried: if the first attempt was applied, a retry would report a conflict.
        let mut client = self.next_connection().client.kv_client();
        let response = client.txn(put_if_unchanged).await;
        if response.map_err(unknown_outcome)?.succeeded() {
            Ok(None)
        } else {
            let message = format!("{key} has changed since revision {revision}");
            Err(ErrorBody::new(ErrorCode::Conflict, message))
        }
    }

    async fn scan(&self, key: &str, count: u8) -> Result<Vec<Bytes>, ErrorBody> {
        let range = GetOptions::new().with_from_key().with_limit(count.into());
        let mut client = self.next_connection().client.kv_client();
        let response = client.get(key, Some(range)).await;
        let first = response.map_err(unknown_outcome)?.take_kvs().into_iter().next();
        Ok(first.map(|entry| entry.into_key_value().1.into()).into_iter().collect())
    }

    async fn close(&self) {}
}
