//! Batches: many gets or writes that share packets, messages between nodes, and disk syncs.
//!
//! The operations start together, so all requests for one node are sent in one stream write. The node batches
//! requests that arrive together. Each key still has its own frame, so a slow key delays no other response,
//! and retries and cancellation work as for single requests.

use std::{collections::BTreeMap, fmt};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use quorate_wire::{ErrorBody, UpdateKind, WriteRequest};
use tokio::task::coop::unconstrained;

use super::{
    get::{Get, Got},
    write::{Delete, Put, Write, Written},
};
use crate::error::{Error, Outcome, Result};

const DEFAULT_CONCURRENCY: usize = 256;

/// Gets or writes that share messages and syncs. A batch is neither atomic nor ordered: each operation
/// is routed and retried on its own, and has its own result and timeout.
///
/// Collect operations of one kind into a batch, or mix kinds with [`Batch::new`]. Dropping the future cancels
/// the running operations, and does not start the others. Awaiting it returns the results in the same order:
///
/// - For gets, a `Vec` with a `Result` for each.
/// - For writes or mixed kinds, a `Vec` of their outputs if all have succeeded. Otherwise it returns a
///   [`BatchError`] with every result.
///
/// A batch must not write the same key twice, because the order would be undefined. If it does, nothing is
/// sent, and every result is [`InvalidArgument`](crate::ErrorCode::InvalidArgument). Only increments may
/// share a key, and adds a member.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(bucket: Bucket) -> Result<()> {
/// let puts = (0..10_000).map(|n| bucket.put(format!("user/{n}"), "new").if_absent().w(3));
/// if let Err(batch) = puts.collect::<Batch<_>>().await {
///     println!("{} failed", batch.errors().count());
/// }
///
/// let mixed = Batch::new().with(bucket.put("new", "1")).with(bucket.delete("old")).with(bucket.get("k"));
/// if let [_, _, Reply::Got(got)] = &mixed.await?[..] {
///     println!("{:?}", got.value());
/// }
/// # Ok(())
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

/// The error of a [`Batch`] with writes, in which at least one operation has failed. The others have
/// succeeded, so repeat only those that failed, as their own errors say.
///
/// The operator `?` turns this into an [`Error`] with the code of the first failure, whose `source` is this
/// error. Its [outcome](Error::outcome) is `NotApplied` only if no write can have been applied.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchError<T = Written> {
    /// The result of each operation, in the order of the batch.
    pub results: Vec<Result<T>>,
}

impl<T> BatchError<T> {
    /// Returns the errors of the operations that have failed.
    pub fn errors(&self) -> impl Iterator<Item = &Error> {
        self.results.iter().filter_map(|result| result.as_ref().err())
    }

    fn check(results: Vec<Result<T>>) -> Result<Vec<T>, Self> {
        if results.iter().all(Result::is_ok) {
            Ok(results.into_iter().flatten().collect())
        } else {
            Err(Self { results })
        }
    }
}

impl<T> fmt::Display for BatchError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (failed, all) = (self.errors().count(), self.results.len());
        write!(f, "{failed} of {all} operations in the batch failed")?;
        if failed < all {
            f.write_str(", and the others succeeded")?;
        }
        self.errors().take(1).try_for_each(|first| write!(f, ". The first failure: {first}"))
    }
}

/// Omits the results, of which there may be thousands.
impl<T> fmt::Debug for BatchError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BatchError({self})")
    }
}

impl<T> std::error::Error for BatchError<T> {}

impl<T: Send + Sync + 'static> From<BatchError<T>> for Error {
    fn from(batch: BatchError<T>) -> Self {
        let not_applied = batch.errors().filter(|error| error.outcome() == Outcome::NotApplied);
        let is_partial = not_applied.count() < batch.results.len();
        let code = batch.errors().next().map_or(crate::ErrorCode::Internal, Self::code);
        let error = Self::from(ErrorBody::new(code, batch.to_string()));
        error.partly_applied(is_partial).with_source(batch.into())
    }
}

/// An operation that a [`Batch`] can hold.
pub trait Operation: Send + 'static {
    /// What the operation returns if it succeeds.
    type Output: Send;
    /// What a batch of such operations returns.
    type BatchOutput;

    #[doc(hidden)]
    fn run(self) -> impl Future<Output = Result<Self::Output>> + Send;

    #[doc(hidden)]
    fn batch_output(results: Vec<Result<Self::Output>>) -> Self::BatchOutput;

    #[doc(hidden)]
    fn write_request(&self) -> Option<&WriteRequest> {
        None
    }
}

impl<Out: Send + 'static> Operation for Get<Out> {
    type Output = Out;
    type BatchOutput = Vec<Result<Out>>;

    fn run(self) -> impl Future<Output = Result<Out>> + Send {
        self.send()
    }

    fn batch_output(results: Vec<Result<Out>>) -> Self::BatchOutput {
        results
    }
}

impl<Kind: Send + 'static> Operation for Write<Kind> {
    type Output = Written;
    type BatchOutput = Result<Vec<Written>, BatchError>;

    fn run(self) -> impl Future<Output = Result<Written>> + Send {
        self.send()
    }

    fn batch_output(results: Vec<Result<Written>>) -> Self::BatchOutput {
        BatchError::check(results)
    }

    fn write_request(&self) -> Option<&WriteRequest> {
        Some(&self.request)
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
    type BatchOutput = Result<Vec<Reply>, BatchError<Reply>>;

    async fn run(self) -> Result<Reply> {
        match self {
            Self::Get(get) => get.send().await.map(Reply::Got),
            Self::Put(put) => put.send().await.map(Reply::Written),
            Self::Delete(delete) => delete.send().await.map(Reply::Written),
        }
    }

    fn batch_output(results: Vec<Result<Reply>>) -> Self::BatchOutput {
        BatchError::check(results)
    }

    fn write_request(&self) -> Option<&WriteRequest> {
        match self {
            Self::Get(_) => None,
            Self::Put(put) => put.write_request(),
            Self::Delete(delete) => delete.write_request(),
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
    type Output = O::BatchOutput;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { O::batch_output(self.send().await) })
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
        let mut seen = BTreeMap::new();
        self.operations.iter().filter_map(O::write_request).any(|write| {
            let commutes = matches!(write.update, UpdateKind::Increment | UpdateKind::Add);
            let earlier =
                seen.insert((&write.bucket, &write.key[..], write.sort_key()), write.update);
            earlier.is_some_and(|earlier| !commutes || earlier != write.update)
        })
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
