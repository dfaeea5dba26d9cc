//! Batches: many gets or writes that share packets, messages between nodes, and disk syncs.
//!
//! The operations start together, so all requests for one node are sent in one stream write. The node batches
//! requests that arrive together. Each key still has its own frame, so a slow key delays no other response,
//! and retries and cancellation work as for single requests.

use std::collections::BTreeSet;

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use quorate_wire::UpdateKind;
use tokio::task::coop::unconstrained;

use super::{
    get::{Get, Got},
    write::{Write, Written},
};
use crate::error::{Error, Result};

const DEFAULT_CONCURRENCY: usize = 256;

/// Gets or writes that share messages and syncs. A batch is neither atomic nor ordered: each operation
/// is routed and retried on its own, and has its own result and timeout.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(bucket: Bucket) {
/// let puts = (0..10_000).map(|n| bucket.put(format!("user/{n}"), "new").if_absent().w(3));
/// let results = puts.collect::<Batch<_>>().send().await;
/// println!("{} failed", results.iter().filter(|result| result.is_err()).count());
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing happens until it is sent"]
pub struct Batch<O> {
    operations: Vec<O>,
    concurrency: usize,
}

/// An operation that a [`Batch`] can hold.
pub trait Operation {
    /// What the operation returns if it succeeds.
    type Output;

    /// Sends the operation.
    fn send(self) -> impl Future<Output = Result<Self::Output>> + Send;

    /// Returns bucket, key and sort key of the value that the operation replaces, patches or deletes, if any.
    fn replaces(&self) -> Option<(&str, &[u8], &[u8])> {
        None
    }
}

impl Operation for Get {
    type Output = Got;

    fn send(self) -> impl Future<Output = Result<Got>> + Send {
        Self::send(self)
    }
}

impl<Kind: Send> Operation for Write<Kind> {
    type Output = Written;

    fn replaces(&self) -> Option<(&str, &[u8], &[u8])> {
        let write = &self.request;
        matches!(write.update, UpdateKind::Set | UpdateKind::Patch).then_some((
            write.bucket.as_str(),
            &write.key[..],
            &write.sort[..],
        ))
    }

    fn send(self) -> impl Future<Output = Result<Written>> + Send {
        Self::send(self)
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

    /// Sends all operations, and returns their results in the same order. Dropping the future cancels the
    /// running operations, and does not start the others.
    ///
    /// A batch must not put, patch or delete the same key twice, because their order would be undefined. If
    /// it does, nothing is sent, and every result is [`InvalidArgument`](crate::ErrorCode::InvalidArgument).
    #[must_use = "each operation can fail"]
    pub async fn send(self) -> Vec<Result<O::Output>> {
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
        send_concurrently(self.operations, self.concurrency, O::send).await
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
