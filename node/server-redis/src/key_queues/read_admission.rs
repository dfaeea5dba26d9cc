//! Decides how the read of a key's queue proceeds while the response pool is full.
//!
//! Replies are sent in order, so a pipeline's later replies can fill the pool while an earlier command still
//! has to read. That command may overdraw the pool, and the commands behind it wait for their turn.

use std::{sync::Arc, time::Duration};

use quorate_server::front_end::{
    ALWAYS_GRANTED_LEASE_BYTES, BUDGET_EXEMPT_RESPONSE_BYTES, count_and_build_overload_error,
};
use quorate_wire::{ErrorBody, Limit, Request, Response};
use tokio::time::{Instant, sleep, timeout};

use super::{
    BucketAndKey, KeyQueues, MULTI_KEY_MEMORY_WAIT, ReplySender, hash_key, node_response_to_result,
};

/// The pause before a read checks again for memory.
const MEMORY_RETRY_BACKOFF: Duration = Duration::from_millis(50);

impl ReplySender {
    /// True if later replies cannot free their memory until this one is sent, and the pool holds less than
    /// 2.5 times its size. That is between the hard limits for one user and for all users.
    pub(super) fn may_overdraw(&self) -> bool {
        self.caller.pipeline.blocks_later_replies(self.position)
            && self.response_pool.used() < self.response_pool.max() / 2 * 5
    }

    fn is_behind_other_replies(&self) -> bool {
        self.caller.pipeline.has_unwritten_replies_before(self.position)
    }

    /// Waits until the connection writes a reply, but at most for [`MEMORY_RETRY_BACKOFF`].
    async fn wait_for_pipeline_progress(&self) {
        let written = self.caller.pipeline.reply_written.notified();
        let _ = timeout(MEMORY_RETRY_BACKOFF, written).await;
    }
}

impl KeyQueues {
    /// Sends the read of a queue whose oldest submission is `first`. A pipelined command or a step of a
    /// multi-key command retries after a lack of memory.
    pub(super) async fn send_read(
        &self,
        queue_key: &BucketAndKey,
        first: &ReplySender,
        is_shared: bool,
        request: &Request,
    ) -> Result<Response, ErrorBody> {
        let deadline =
            first.memory_deadline.unwrap_or_else(|| Instant::now() + MULTI_KEY_MEMORY_WAIT);
        let may_wait = || {
            Instant::now() < deadline
                && !first.sender.is_closed()
                && !first.caller.disconnected.is_cancelled()
        };
        let delays_nobody = || {
            !is_shared
                && self.all_new_submissions(queue_key, |later| {
                    Arc::ptr_eq(&later.caller, &first.caller)
                })
        };
        loop {
            let was_behind = first.is_behind_other_replies();
            let response = if self.lacks_memory_to_read(first, request) {
                let may_postpone = || may_wait() && delays_nobody();
                Box::pin(self.read_with_full_pool(first, request, may_postpone)).await
            } else {
                self.send_request(&first.caller, request.clone()).await
            };
            let retries = response
                .as_ref()
                .is_err_and(|error| error.limit == Some(Limit::AnswerBytes))
                && (first.memory_deadline.is_some() || was_behind || first.may_overdraw())
                && may_wait()
                && self
                    .all_new_submissions(queue_key, |later| later.caller.user == first.caller.user);
            if !retries {
                return response.map(|response| self.charge_values(&first.caller.user, response));
            }
            sleep(MEMORY_RETRY_BACKOFF).await;
        }
    }

    /// Charges the large values of a read until the queue and all replies that share them are done.
    fn charge_values(&self, user: &str, mut response: Response) -> Response {
        if let Response::Got(reply) = &mut response {
            for sibling in &mut reply.siblings {
                let bytes = sibling.value_bytes();
                if let Some(value) = sibling.value.take_if(|_| BUDGET_EXEMPT_RESPONSE_BYTES < bytes)
                {
                    let lease = self.host.buffers.charge_response(user, bytes);
                    sibling.value = Some(lease.attach_to_bytes(value));
                }
            }
        }
        response
    }

    /// True if `predicate` holds for all submissions that the key's queue has not taken yet.
    fn all_new_submissions(
        &self,
        queue_key: &BucketAndKey,
        predicate: impl Fn(&ReplySender) -> bool,
    ) -> bool {
        let submissions =
            self.tables.for_key(hash_key(&queue_key.0, &queue_key.1)).lock_submissions();
        let mut later = submissions.get(queue_key).into_iter().flatten();
        later.all(|job| predicate(&job.waiter))
    }

    /// True if the read would have to wait for the response pool.
    fn lacks_memory_to_read(&self, first: &ReplySender, request: &Request) -> bool {
        let buffers = &self.host.buffers;
        if buffers.responses.used() < buffers.responses.max() {
            return false;
        }
        let share = buffers.responses.sub_pool_for_user(&first.caller.user);
        let is_large = ALWAYS_GRANTED_LEASE_BYTES < buffers.response_sizes.estimate(request);
        share.is_over_hard_limit() || (is_large && share.is_full())
    }

    /// Reads as soon as the pool has memory, or the command may overdraw it.
    async fn read_with_full_pool(
        &self,
        first: &ReplySender,
        request: &Request,
        may_postpone: impl Fn() -> bool + Send + Sync,
    ) -> Result<Response, ErrorBody> {
        let caller = &first.caller;
        let lacks_memory = || self.lacks_memory_to_read(first, request);
        let ordinary_read = async {
            // Stay out of the pool's queue if possible, as a waiter there gets slow readers disconnected.
            while first.is_behind_other_replies() && lacks_memory() && may_postpone() {
                first.wait_for_pipeline_progress().await;
            }
            self.send_request(caller, request.clone()).await
        };
        let permission = async {
            while !(first.may_overdraw() && lacks_memory()) {
                first.wait_for_pipeline_progress().await;
            }
            self.overdraw_permits.acquire(&caller.user).await
        };
        // Dropping the ordinary read cancels it.
        let _permit = tokio::select! {
            biased;
            permit = permission => permit,
            response = ordinary_read => return response,
        };
        let pending = self.host.submit_request(request.clone(), &caller.principal());
        let response = node_response_to_result(pending.await.ok())?;
        if !first.may_overdraw() {
            return Err(count_and_build_overload_error(Limit::AnswerBytes, &self.host.metrics));
        }
        Ok(response)
    }
}
