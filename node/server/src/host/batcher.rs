//! Collects the requests of the many keys of one Redis command or HTTP request into batches.
//!
//! Each key is a future of its own, with its own permits, memory, retries and outcome. One task polls them
//! all, and then submits together what they have asked for. So no key waits for another, or for a timer.

use std::{
    future::poll_fn,
    mem,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard},
};

use quorate_core::message::Principal;
use quorate_wire::{Request, Response};
use tokio::sync::oneshot;

use super::{Host, PendingResponse};

type Queued = Vec<(Request, oneshot::Sender<PendingResponse>)>;

/// The requests of one user that wait for the end of their task's current poll.
pub(crate) struct Batcher {
    host: Arc<Host>,
    pub(crate) from: Principal,
    queued: Mutex<Queued>,
}

impl Batcher {
    pub(crate) fn new(host: Arc<Host>, from: Principal) -> Self {
        Self {
            host,
            from,
            queued: Mutex::default(),
        }
    }

    fn queued(&self) -> MutexGuard<'_, Queued> {
        self.queued.lock().expect("a panic ends the process")
    }

    /// Runs `work`, and submits its requests whenever it can get no further.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            let queued = mem::take(&mut *self.queued());
            let (requests, senders): (Vec<_>, Vec<_>) = queued.into_iter().unzip();
            let started = self.host.submit_batch(requests, &self.from);
            for (sender, pending) in senders.into_iter().zip(started) {
                // If nobody waits any more, dropping the request cancels it.
                drop(sender.send(pending));
            }
            polled
        })
        .await
    }

    /// Like [`Host::submit_request`]. It completes only within [`run`](Self::run).
    pub(crate) async fn submit(&self, request: Request) -> PendingResponse {
        let (sender, started) = oneshot::channel();
        self.queued().push((request, sender));
        started.await.expect("each queued request is submitted")
    }

    /// Like [`Host::reserve_and_submit`], for a get, put or delete within [`run`](Self::run).
    pub(crate) async fn reserve_and_submit(
        &self,
        request: Request,
    ) -> Result<Response, oneshot::error::RecvError> {
        let buffers = &self.host.buffers;
        let expected = buffers.sizes.estimate(&request);
        let is_read = matches!(request, Request::Get(_));
        let ask = || async move { self.submit(request).await.await };
        if is_read {
            return buffers
                .read_with_reservation(&self.from.name, expected, &self.host.metrics, ask)
                .await;
        }
        ask().await
    }
}
