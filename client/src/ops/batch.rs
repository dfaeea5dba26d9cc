//! Batches: many gets or writes that are sent concurrently.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use quorate_wire::Update;

use super::{
    get::{Get, Got},
    write::{Write, Written},
};
use crate::error::{Error, Result};

const CONCURRENCY: usize = 64;

/// Gets or writes that are sent concurrently. A batch is neither atomic nor ordered: each operation
/// is routed and retried on its own, and has its own result and timeout.
///
/// ```no_run
/// # use quorate_client::*;
/// # async fn example(bucket: Bucket) {
/// let puts = (0..10_000).map(|n| bucket.put(format!("user/{n}"), "new").if_absent().w(3));
/// let results = puts.collect::<Batch<_>>().concurrency(256).send().await;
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

    /// Returns bucket, key and sort key of the value that the operation replaces or deletes, if any.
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
        (write.update == Update::Set).then_some((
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
        Self {
            operations: operations.into_iter().collect(),
            concurrency: CONCURRENCY,
        }
    }
}

impl<O: Operation> Batch<O> {
    /// Sets how many operations run at a time: at least 1, and 64 by default. A higher number raises
    /// throughput until the nodes are saturated; beyond that it only raises latency.
    pub fn concurrency(mut self, concurrency: usize) -> Self {
        self.concurrency = concurrency.max(1);
        self
    }

    /// Sends all operations, and returns their results in the same order. Dropping the future cancels the
    /// running operations, and does not start the others.
    ///
    /// Two puts or deletes of one key would have no order. Nothing is sent then, and each result is
    /// [`InvalidArgument`](crate::ErrorCode::InvalidArgument).
    #[must_use = "each operation can fail"]
    pub async fn send(self) -> Vec<Result<O::Output>> {
        if self.repeats_a_key() {
            let error = Error::invalid("the batch writes one key twice; nothing was applied");
            return self.operations.iter().map(|_| Err(error.clone())).collect();
        }
        self.send_unchecked().await
    }

    fn repeats_a_key(&self) -> bool {
        let mut seen = BTreeSet::new();
        self.operations
            .iter()
            .filter_map(O::replaces)
            .any(|name| !seen.insert(name))
    }

    pub(super) async fn send_unchecked(self) -> Vec<Result<O::Output>> {
        let numbered = stream::iter(self.operations.into_iter().enumerate());
        // Let the operations complete in any order, so that a slow one does not keep others from starting.
        let sent = numbered
            .map(send_numbered)
            .buffer_unordered(self.concurrency);
        let mut results: Vec<_> = sent.collect().await;
        results.sort_unstable_by_key(|(number, _)| *number);
        results.into_iter().map(|(_, result)| result).collect()
    }
}

async fn send_numbered<O: Operation>(numbered: (usize, O)) -> (usize, Result<O::Output>) {
    (numbered.0, numbered.1.send().await)
}
