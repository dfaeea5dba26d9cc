//! Batches: many gets or writes that share packets, messages between nodes, and disk syncs.
//!
//! The operations start together, so all requests for one node are sent in one stream write. The node batches
//! requests that arrive together. Each key still has its own frame, so a slow key delays no other response,
//! and retries and cancellation work as for single requests.

use std::{collections::BTreeSet, fmt};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use quorate_wire::UpdateKind;
use tokio::task::coop::unconstrained;

use super::{
    get::{Get, Got},
    write::{Delete, Put, Write, Written},
};
use crate::error::{Error, Result};

const DEFAULT_CONCURRENCY: usize = 256;

/// Gets or writes that share messages and syncs. A batch is neither atomic nor ordered: each operation
/// is routed and retried on its own, and has its own result and timeout.
///
/// Collect operations of one kind into a batch, or mix kinds with [`Batch::new`]. Awaiting the batch returns
/// their results in the same order. Dropping the future cancels the running operations, and does not start
/// the others.
///
/// A batch must not put, patch or delete the same key twice, because their order would be undefined. If it
/// does, nothing is sent, and every result is [`InvalidArgument`](crate::ErrorCode::InvalidArgument).
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(bucket: Bucket) {
/// let puts = (0..10_000).map(|n| bucket.put(format!("user/{n}"), "new").if_absent().w(3));
/// let results = puts.collect::<Batch<_>>().await;
/// println!("{} failed", results.iter().filter(|result| result.is_err()).count());
///
/// let mixed = Batch::new().with(bucket.put("new", "1")).with(bucket.delete("old")).with(bucket.get("k"));
/// if let [Ok(_), Ok(_), Ok(Reply::Got(got))] = &mixed.await[..] {
///     println!("{:?}", got.value());
/// }
/// # }
/// ```
#[derive(Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct Batch<O> {
    operations: Vec<O>,
    concurrency: usize,
}

impl<O> fmt::Debug for Batch<O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Batch({} operations)", self.operations.len())
    }
}

/// An operation that a [`Batch`] can hold.
pub trait Operation: Send + 'static {
    /// What the operation returns if it succeeds.
    type Output: Send;

    #[doc(hidden)]
    fn run(self) -> impl Future<Output = Result<Self::Output>> + Send;

    /// Returns bucket, key and sort key of the value that the operation replaces, patches or deletes, if any.
    #[doc(hidden)]
    fn replaces(&self) -> Option<(&str, &[u8], &[u8])> {
        None
    }
}

impl<Out: Send + 'static> Operation for Get<Out> {
    type Output = Out;

    fn run(self) -> impl Future<Output = Result<Out>> + Send {
        self.send()
    }
}

impl<Kind: Send + 'static> Operation for Write<Kind> {
    type Output = Written;

    fn replaces(&self) -> Option<(&str, &[u8], &[u8])> {
        let write = &self.request;
        matches!(write.update, UpdateKind::Set | UpdateKind::Patch).then_some((
            write.bucket.as_str(),
            &write.key[..],
            write.sort_key(),
        ))
    }

    fn run(self) -> impl Future<Output = Result<Written>> + Send {
        self.send()
    }
}

/// An operation in a [batch of several kinds](Batch::new).
#[derive(Clone, Debug)]
pub enum Mixed {
    /// An untyped get.
    Get(Get),
    /// A put, or another write of a value.
    Put(Put),
    /// A delete.
    Delete(Delete),
}

/// The result of a [`Mixed`] operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The result of a get.
    Got(Got),
    /// The result of a put or a delete.
    Written(Written),
}

impl From<Get> for Mixed {
    fn from(get: Get) -> Self {
        Self::Get(get)
    }
}

impl From<Put> for Mixed {
    fn from(put: Put) -> Self {
        Self::Put(put)
    }
}

impl From<Delete> for Mixed {
    fn from(delete: Delete) -> Self {
        Self::Delete(delete)
    }
}

impl Operation for Mixed {
    type Output = Reply;

    async fn run(self) -> Result<Reply> {
        match self {
            Self::Get(get) => get.send().await.map(Reply::Got),
            Self::Put(put) => put.send().await.map(Reply::Written),
            Self::Delete(delete) => delete.send().await.map(Reply::Written),
        }
    }

    fn replaces(&self) -> Option<(&str, &[u8], &[u8])> {
        match self {
            Self::Get(_) => None,
            Self::Put(put) => put.replaces(),
            Self::Delete(delete) => delete.replaces(),
        }
    }
}

impl Batch<Mixed> {
    /// Returns an empty batch that takes gets, puts and deletes of any buckets.
    pub const fn new() -> Self {
        Self { operations: Vec::new(), concurrency: DEFAULT_CONCURRENCY }
    }

    /// Adds a get, a put or a delete.
    pub fn with(mut self, operation: impl Into<Mixed>) -> Self {
        self.operations.push(operation.into());
        self
    }
}

impl Default for Batch<Mixed> {
    fn default() -> Self {
        Self::new()
    }
}

impl<O: Operation> IntoFuture for Batch<O> {
    type Output = Vec<Result<O::Output>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl<O: Operation> FromIterator<O> for Batch<O> {
    fn from_iter<I: IntoIterator<Item = O>>(operations: I) -> Self {
        Self { operations: operations.into_iter().collect(), concurrency: DEFAULT_CONCURRENCY }
    }
}

impl<O: Operation> Batch<O> {
    /// Sets how many operations run at a time: at least 1, and 256 by default. A higher number raises
    /// throughput until the nodes are saturated; beyond that it only raises latency. The client's
    /// [`max_in_flight`](crate::ClientBuilder::max_in_flight) applies too.
    pub fn concurrency(mut self, concurrency: usize) -> Self {
        self.concurrency = concurrency.max(1);
        self
    }

    async fn send(self) -> Vec<Result<O::Output>> {
        if self.has_duplicate_key() {
            let error =
                Error::invalid_argument("the batch writes one key twice; nothing was applied");
            return self.operations.iter().map(|_| Err(error.clone())).collect();
        }
        self.send_allowing_duplicates().await
    }

    fn has_duplicate_key(&self) -> bool {
        let mut seen = BTreeSet::new();
        self.operations.iter().filter_map(O::replaces).any(|name| !seen.insert(name))
    }

    pub(super) async fn send_allowing_duplicates(self) -> Vec<Result<O::Output>> {
        send_concurrently(self.operations, self.concurrency, O::run).await
    }
}

/// Runs `send` for each operation, `concurrency` at a time, and returns the results in the same order.
pub(crate) async fn send_concurrently<O, F: Future>(
    operations: Vec<O>,
    concurrency: usize,
    send: impl Fn(O) -> F,
) -> Vec<F::Output> {
    let mut results: Vec<_> = operations.iter().map(|_| None).collect();
    let mut waiting = operations.into_iter().enumerate();
    // Let the operations complete in any order, so that a slow one does not keep others from starting.
    let mut running = FuturesUnordered::new();
    loop {
        while running.len() < concurrency
            && let Some((number, operation)) = waiting.next()
        {
            running.push(send(operation).map(move |result| (number, result)));
        }
        // Disable Tokio's cooperative budget: after 128 responses, all further polls would return `Pending`.
        let Some((number, result)) = unconstrained(running.next()).await else {
            return results.into_iter().flatten().collect();
        };
        results[number] = Some(result);
    }
}
