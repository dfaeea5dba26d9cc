//! Submits the requests of HTTP and Redis connections through the inbox, and cancels abandoned ones.

use std::{
    collections::BTreeSet,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use quorate_runtime::message::Principal;
use quorate_view::text_formats::hex;
use quorate_wire::{Request, Response};
use tokio::{sync::oneshot, task::yield_now};

use super::{
    Host, ResponseRecipient,
    op_ids::PendingOpId,
    request_inbox::{ResponseSender, SubmittedRequest},
};
use crate::{
    memory::pool::ByteLease,
    observe::{audit, metrics::Op, traces},
};

/// The future response to a request from an HTTP or Redis task. Dropping it cancels the request.
pub struct PendingResponse {
    host: Arc<Host>,
    id: u64,
    receiver: oneshot::Receiver<(Response, Option<ByteLease>)>,
    write: Option<PendingOpId>,
}

impl PendingResponse {
    /// Returns the operation id of a pending write, as 32 hex digits.
    pub(crate) fn op_id(&self) -> Option<String> {
        Some(hex(&self.write.as_ref()?.id.to_be_bytes()))
    }
}

impl Future for PendingResponse {
    /// An error means that the node stopped before it responded.
    type Output = Result<Response, oneshot::error::RecvError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let (response, _lease) = std::task::ready!(Pin::new(&mut self.receiver).poll(context))?;
        if let Some(write) = self.write.take() {
            write.release_writer_id(&response);
        }
        Poll::Ready(Ok(response))
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if !self.receiver.is_terminated() {
            // The request may still be in the inbox.
            self.receiver.close();
            self.host.cancel(self.id);
        }
    }
}

impl Host {
    /// Passes a request that did not come over QUIC to the local shard that suits it. A write without an
    /// operation id gets one.
    pub fn submit_request(self: &Arc<Self>, request: Request, from: &Principal) -> PendingResponse {
        self.submit_with_metric_label(Op::for_request(&request), request, from)
    }

    /// Like [`submit_request`](Self::submit_request), but the metrics count the request as `op`.
    pub(crate) fn submit_with_metric_label(
        self: &Arc<Self>,
        op: Op,
        mut request: Request,
        from: &Principal,
    ) -> PendingResponse {
        let write = self.op_ids.assign_op_id(&mut request, || self.cluster_time_ms());
        let host = self.shard_for_request(&request);
        let id = host.new_request_id();
        let (channel, receiver) = oneshot::channel();
        let submission = SubmittedRequest {
            id,
            request,
            from: from.clone(),
            op,
            address: audit::remote_address(),
            trace_parent: traces::current_parent_span(),
            channel,
        };
        let mut queue = host.inbox.lock_queue();
        if queue.is_closed {
            drop(queue);
            host.start_submitted_requests(vec![submission]);
        } else {
            queue.submissions.push(submission);
            let is_first = queue.submissions.len() == 1;
            drop(queue);
            if is_first {
                host.inbox.not_empty.notify_one();
            }
        }
        PendingResponse { host, id, receiver, write }
    }

    /// Passes the submitted requests to the node. Never returns.
    pub(crate) async fn run_inbox(self: Arc<Self>) {
        loop {
            self.inbox.not_empty.notified().await;
            yield_now().await;
            self.drain_inbox();
        }
    }

    /// Starts the submitted requests, and makes later ones start immediately.
    pub(super) fn close_and_drain_inbox(&self) {
        self.inbox.lock_queue().is_closed = true;
        self.drain_inbox();
    }

    fn drain_inbox(&self) {
        let submissions = mem::take(&mut self.inbox.lock_queue().submissions);
        self.start_submitted_requests(submissions);
    }

    fn start_submitted_requests(&self, submissions: Vec<SubmittedRequest>) {
        self.apply_inputs_in_batches(submissions, |inner, now, submission| {
            let SubmittedRequest { id, request, from, op, address, trace_parent, channel } =
                submission;
            // Checked under the node's lock, so a later cancellation finds the request open.
            if channel.is_closed() {
                return;
            }
            if let Some(trace_parent) = trace_parent {
                inner.node.trace_next_request(trace_parent);
            }
            audit::with_remote_address_sync(address, || {
                inner.start_request(
                    now,
                    id,
                    op,
                    ResponseRecipient::Task(ResponseSender { channel, user: from.name.clone() }),
                    &from,
                    request,
                );
            });
        });
    }

    /// Cancels a request because no task waits for its response.
    fn cancel(&self, id: u64) {
        self.apply_inputs_and_send_outputs(|inner, now| {
            if let Some(id) = inner.open_requests.cancel(id) {
                self.metrics.cancels.inc();
                inner.node.handle_cancel(now, &BTreeSet::from([id]));
            }
        });
    }
}
