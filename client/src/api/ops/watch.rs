//! A stream of the states of one key, made of long polls.

use std::{
    fmt,
    pin::Pin,
    task::{self, Poll, ready},
    time::Duration,
};

use futures_util::{Stream, StreamExt as _, future::BoxFuture, stream::FusedStream};
use tokio::time::sleep;

use super::{
    get::{Get, Got},
    long_poll::RETRY_PAUSE,
};
use crate::{
    error::{Result, Retry},
    policy::retry::Backoff,
};

/// A [`Stream`] of a key's states, from [`Bucket::watch`](crate::Bucket::watch) or
/// [`TypedBucket::watch`](crate::TypedBucket::watch).
///
/// The first item is the present state, even if the key does not exist. Another follows whenever a write,
/// delete or expiry has changed the key. The stream compares states, so quick changes may appear as one. Each
/// state is as fresh as a get with the same `r`. A watch belongs to no session.
///
/// While too few nodes are reachable, the stream waits. It yields an error for a state that it cannot decode
/// or merge, and continues. Any other error, such as a dropped bucket or a closed client, ends it. The stream
/// works only while it is polled, and dropping it cancels its request.
///
/// ```no_run
/// # async fn example(limits: quorate_client::TypedBucket<u32>) -> quorate_client::Result<()> {
/// let mut watch = limits.watch("requests-per-second");
/// while let Some(limit) = watch.next().await {
///     println!("the limit is {:?}", limit?.value);
/// }
/// # Ok(())
/// # }
/// ```
#[must_use = "nothing is watched until the stream is polled"]
pub struct Watch<Out = Got> {
    get: Get<Out>,
    state: State,
}

enum State {
    Unstarted,
    Reading(BoxFuture<'static, Result<Got>>),
    Ended,
}

impl<Out> Watch<Out> {
    pub(crate) fn new(mut get: Get<Out>) -> Self {
        get.scope.session = None;
        Self { get, state: State::Unstarted }
    }

    /// Watches the item with this sort key, in a sorted bucket.
    pub fn sort(self, sort: impl AsRef<[u8]>) -> Self {
        Self::new(self.get.sort(sort))
    }

    /// Sets how many nodes must respond to each read, as [`Get::r`] does.
    pub fn r(self, r: u8) -> Self {
        Self::new(self.get.r(r))
    }

    /// Returns the next state, or `None` if an error has ended the stream. Dropping the future loses nothing,
    /// so it can be a branch of `tokio::select!`.
    pub async fn next(&mut self) -> Option<Result<Out>> {
        std::future::poll_fn(|cx| self.poll_next_unpin(cx)).await
    }
}

async fn read_when_available(get: Get) -> Result<Got> {
    let mut backoff = Backoff::new(get.scope.client.pool.next_rng_seed());
    loop {
        match get.clone().await {
            Err(error) if error.retry() == Retry::AfterPause => {
                sleep(RETRY_PAUSE + backoff.next_delay()).await;
            }
            result => return result,
        }
    }
}

impl<Out> Stream for Watch<Out> {
    type Item = Result<Out>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        if matches!(self.state, State::Unstarted) {
            self.state = State::Reading(Box::pin(read_when_available(self.get.untyped())));
        }
        let State::Reading(read) = &mut self.state else {
            return Poll::Ready(None);
        };
        let result = ready!(read.as_mut().poll(cx));
        self.state = State::Ended;
        Poll::Ready(Some(result.and_then(|got| {
            let change = self.get.untyped().unless(&got.context).wait(Duration::MAX);
            self.state = State::Reading(Box::pin(async move {
                loop {
                    if let Some(changed) = change.clone().await? {
                        return Ok(changed);
                    }
                }
            }));
            self.get.decode(got)
        })))
    }
}

impl<Out> FusedStream for Watch<Out> {
    fn is_terminated(&self) -> bool {
        matches!(self.state, State::Ended)
    }
}

impl<Out> fmt::Debug for Watch<Out> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Watch").field(&self.get).finish()
    }
}
