//! Drives etcd over gRPC, with the crate `etcd-client`.
//!
//! Reads are linearizable, which is etcd's default. A write that follows a read is a transaction,
//! and fails if the key has changed since that read. All other writes are plain puts.

use std::{
    fmt,
    sync::atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use etcd_client::{Client, Compare, CompareOp, GetOptions, Txn, TxnOp};
use quorate_wire::{ErrorBody, ErrorCode};

use crate::driver::{Driver, ReadValues};

/// Number of clients that share one HTTP/2 connection. More connections cost etcd more CPU time.
const CLIENTS_PER_CONNECTION: usize = 32;

/// Connections to the members of an etcd cluster. Requests use them round-robin.
pub(crate) struct Etcd {
    connections: Vec<Client>,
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
        let count = clients
            .div_ceil(CLIENTS_PER_CONNECTION)
            .next_multiple_of(addresses.len());
        let mut connections = Vec::with_capacity(count);
        for address in addresses.iter().cycle().take(count) {
            let connect_error = |error: etcd_client::Error| {
                let message = format!("no connection to etcd at {address}: {error}");
                ErrorBody::new(ErrorCode::Unavailable, message)
            };
            let mut client = Client::connect([address], None)
                .await
                .map_err(connect_error)?;
            // The crate connects lazily. A read shows that the member is there, and has a leader.
            client.get("probe", None).await.map_err(connect_error)?;
            connections.push(client);
        }
        Ok(Self {
            connections,
            next_index: AtomicUsize::new(0),
        })
    }

    /// Returns the index of the leader among the addresses that were given to [`connect`](Self::connect).
    pub(crate) async fn leader(mut self) -> Result<usize, ErrorBody> {
        for (index, connection) in self.connections.iter_mut().enumerate() {
            let status = connection.status().await.map_err(unknown_outcome)?;
            if status
                .header()
                .is_some_and(|own| own.member_id() == status.leader())
            {
                return Ok(index);
            }
        }
        Err(ErrorBody::new(ErrorCode::Unavailable, "etcd has no leader"))
    }

    fn next_connection(&self) -> etcd_client::KvClient {
        let next_index = self.next_index.fetch_add(1, Ordering::Relaxed);
        self.connections[next_index % self.connections.len()].kv_client()
    }
}

fn unknown_outcome(error: etcd_client::Error) -> ErrorBody {
    ErrorBody::new(ErrorCode::UnknownOutcome, format!("etcd: {error}"))
}

impl Driver for Etcd {
    /// The revision of the key's last change, as a read saw it; 0 if the key was absent.
    type Context = i64;

    async fn read(&self, key: &str) -> Result<ReadValues<i64>, ErrorBody> {
        let response = self.next_connection().get(key, None).await;
        let entry = response.map_err(unknown_outcome)?.take_kvs().pop();
        let revision = entry
            .as_ref()
            .map_or(0, etcd_client::KeyValue::mod_revision);
        let value = entry.map(|entry| Bytes::from(entry.into_key_value().1));
        Ok(ReadValues {
            values: value.into_iter().collect(),
            context: Some(revision),
        })
    }

    async fn write(
        &self,
        key: &str,
        value: Bytes,
        context: Option<&i64>,
    ) -> Result<Option<i64>, ErrorBody> {
        let mut connection = self.next_connection();
        let Some(&revision) = context else {
            connection
                .put(key, value, None)
                .await
                .map_err(unknown_outcome)?;
            return Ok(None);
        };
        let put_if_unchanged = Txn::new()
            .when([Compare::mod_revision(key, CompareOp::Equal, revision)])
            .and_then([TxnOp::put(key, value, None)]);
        let response = connection.txn(put_if_unchanged).await;
        if response.map_err(unknown_outcome)?.succeeded() {
            Ok(None)
        } else {
            let message = format!("{key} has changed since revision {revision}");
            Err(ErrorBody::new(ErrorCode::Conflict, message))
        }
    }

    async fn scan(&self, key: &str, count: u8) -> Result<Vec<Bytes>, ErrorBody> {
        let range = GetOptions::new().with_from_key().with_limit(count.into());
        let response = self.next_connection().get(key, Some(range)).await;
        let first = response
            .map_err(unknown_outcome)?
            .take_kvs()
            .into_iter()
            .next();
        Ok(first
            .map(|entry| entry.into_key_value().1.into())
            .into_iter()
            .collect())
    }

    async fn close(&self) {}
}
