//! The retry loop of one operation: chooses nodes, backs off, and combines the attempts into one outcome.
//!
//! Once an attempt of a write has an unknown outcome, a later rejection cannot turn the result into *not
//! applied*, unless the node marks that rejection as `definite`.
//!
//! The coordinator hedges against slow replicas, so the client hedges only against a stalled coordinator: an
//! unusually slow read is also sent to a second node. The first response wins, and the other request is
//! cancelled. Dropping an operation cancels its requests.
//!
//! On a slow link, a request may wait long for its own data, and for the data ahead of it. A second attempt
//! would only queue behind the first. So an operation that *outlasts transfers* keeps waiting for a response
//! after its deadline, until the connection has moved no data for a whole timeout.

use std::{mem, pin::pin, sync::Arc, time::Duration};

use smallvec::SmallVec;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::Span;

use crate::{
    connection::{
        node_connection::{NodeConnection, PendingResponse, SendError, Transfers},
        node_state::{DialError, DialErrorKind, InFlightGuard, NodeLink},
    },
    policy::{
        backpressure::AdmissionQueue,
        node_selection::SelectionPolicy,
        retry::{Backoff, RetryDecision},
    },
    routing::{connection_pool::Pool, lost_writes::Loss, routing_table::RoutingTarget},
};
use quorate_wire::{
    Cause, Condition, ErrorBody, ErrorCode, Frame, Limit, Request, Response, RingReply, WriteReply,
};

/// An operation fails after this many errors that may be specific to the node that returned them.
const NODE_SPECIFIC_ERRORS_MAX: u32 = 3;
/// The timeout sent to a node is shorter than the client's by at most this margin, so that the node's
/// response arrives before the client times out.
const NODE_TIMEOUT_MARGIN_MAX: Duration = Duration::from_millis(100);
/// How much longer than a get a query waits before it is hedged to a second node.
const QUERY_HEDGE_DELAY: Duration = Duration::from_millis(250);
/// The extra delay before retrying an `overloaded` error when the retry budget is empty. Failing the request
/// would not reduce the load, because the next queued request would be sent immediately.
const OVERLOAD_PAUSE: Duration = Duration::from_secs(1);
/// Transfers extend a timeout by at most this, so that other traffic cannot hide a lost request for ever.
const TRANSFER_WAIT_MAX: Duration = Duration::from_mins(10);
/// A read is not hedged while a response of this size is arriving, because a second copy would share the link
/// with the first.
const LARGE_RESPONSE_BYTES: usize = 64 << 10;
/// A large response counts as arriving until it has paused for at least this long.
const DOWNLOAD_PAUSE_MIN: Duration = Duration::from_millis(200);

/// What happens if an operation is sent twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idempotency {
    /// Repeating the request is harmless, because it only reads. So a second node may be asked while
    /// the first is slow.
    Read,
    /// Repeating the request is harmless: its operation id, or its nature, makes it idempotent.
    Idempotent,
    /// A repeated request might be applied twice, so it is not sent again once it may have been applied.
    AtMostOnce,
}

/// Returns the error for a response whose type does not match the request. For a write, this error
/// means that the outcome is unknown.
pub(crate) fn unexpected_response_error(response: &Response) -> ErrorBody {
    let message = format!("the node responded with unexpected message kind {}", response.kind());
    ErrorBody::new(ErrorCode::UnknownOutcome, message)
}

/// The result of one attempt.
#[expect(clippy::large_enum_variant, reason = "nearly every attempt has a response")]
enum AttemptResult {
    /// A node responded.
    Response(Response),
    /// Nothing was sent.
    NotSent(String),
    /// Nothing was sent, because the node does not accept the client's certificate.
    Denied(String),
    /// Nothing was sent, because too many requests to this node are unfinished.
    QueueFull(Limit, String),
    /// There is no response yet. The request stays open while another node is asked too.
    Slow,
    /// The request was sent, and its outcome is unknown.
    NoResponse(String),
    /// The request cannot be sent to any node, so a retry is pointless.
    InvalidRequest(String),
}

impl AttemptResult {
    /// True if a feed or long poll should switch to another node.
    fn long_poll_needs_failover(&self) -> bool {
        match self {
            Self::Response(Response::Feed(page)) => page.stalled,
            Self::Response(Response::Error(error)) => {
                RetryDecision::for_error_code(error.code) != RetryDecision::Never
            }
            Self::Response(_) | Self::InvalidRequest(_) => false,
            Self::NotSent(_)
            | Self::Denied(_)
            | Self::QueueFull(..)
            | Self::Slow
            | Self::NoResponse(_) => true,
        }
    }
}

/// An attempt in progress.
struct PendingAttempt {
    pending: PendingResponse,
    link: Arc<NodeLink>,
    started: Instant,
    /// Counts this request in the node's load. Set only for gets, puts and deletes, whose latency
    /// reflects the speed of that node.
    in_flight: Option<InFlightGuard>,
}

/// The state of an operation between attempts.
struct RetryState<'a> {
    pool: &'a Arc<Pool>,
    queue: &'a AdmissionQueue,
    request: &'a mut Request,
    idempotency: Idempotency,
    deadline: Instant,
    timeout: Duration,
    /// The time until which transfers can keep the operation waiting; `None` if they cannot.
    transfer_deadline: Option<Instant>,
    /// The nodes that this operation has tried since its last backoff pause.
    tried: SmallVec<Arc<NodeLink>, 2>,
    /// An earlier attempt of this read that is slow, and stays open while another node is asked.
    slow_attempt: Option<PendingAttempt>,
    backoff: Option<Backoff>,
    /// True if an earlier attempt may have been applied.
    maybe_applied: bool,
    attempts: u32,
    /// The number of errors so far that allow only a few retries on other nodes
    /// ([`RetryDecision::FewNodes`]).
    node_errors: u32,
    /// The last error that a node returned.
    last_node_error: Option<ErrorBody>,
    /// The last failure in which no node responded, such as a lost connection.
    last_transport_error: Option<ErrorBody>,
}

/// Runs an operation until it succeeds, fails permanently or times out.
pub(crate) async fn run_with_retries(
    pool: &Arc<Pool>,
    request: &mut Request,
    idempotency: Idempotency,
    timeout: Duration,
    outlasts_transfers: bool,
) -> Result<Response, ErrorBody> {
    if pool.stop.is_cancelled() {
        let message = "this client was closed";
        return Err(ErrorBody::new(ErrorCode::Closed, message)
            .not_applied()
            .with_advice("Connect again"));
    }
    let loss = pool.lost_writes.as_ref().and_then(|lost| lost.take(request));
    if loss == Some(Loss::Request) {
        count_request(pool, idempotency, 0, Some(ErrorCode::UnknownOutcome));
        return Err(Loss::error());
    }
    let deadline = Instant::now() + timeout;
    let mut call = RetryState {
        pool,
        queue: admission_queue_for(pool, request),
        request,
        idempotency,
        deadline,
        timeout,
        transfer_deadline: outlasts_transfers.then(|| deadline + TRANSFER_WAIT_MAX),
        tried: SmallVec::new(),
        slow_attempt: None,
        backoff: None,
        maybe_applied: false,
        attempts: 0,
        node_errors: 0,
        last_node_error: None,
        last_transport_error: None,
    };
    let mut result = call.run_with_retries().await;
    if loss.is_some() {
        result = Err(Loss::error());
    }
    Span::current().record("tries", call.attempts);
    if let Err(error) = &result {
        tracing::debug!(code = error.code.as_str(), "failed");
    }
    count_request(pool, idempotency, call.attempts, result.as_ref().err().map(|error| error.code));
    result
}

/// Adds a request that has ended to the client's statistics.
fn count_request(pool: &Pool, idempotency: Idempotency, attempts: u32, error: Option<ErrorCode>) {
    let counters = &pool.counters;
    counters.requests.add(1);
    counters.retries.add(attempts.saturating_sub(1));
    if let Some(code) = error {
        counters.errors.add(1);
        let is_unknown = code == ErrorCode::UnknownOutcome;
        if is_unknown && idempotency != Idempotency::Read {
            counters.unknown_outcomes.add(1);
        } else if is_unknown || matches!(code, ErrorCode::Unavailable | ErrorCode::Overloaded) {
            counters.unavailable.add(1);
        }
    }
}

impl RetryState<'_> {
    async fn run_with_retries(&mut self) -> Result<Response, ErrorBody> {
        let mut denial = None;
        let mut has_ring = false;
        loop {
            let outcome = match (self.choose_next_node(), self.slow_attempt.take()) {
                (Some(link), slow) => {
                    self.slow_attempt = slow;
                    self.tried.push(link.clone());
                    let outcome = self.send_attempt(&link).await;
                    if is_long_poll(self.request) && outcome.long_poll_needs_failover() {
                        self.pool.failover.avoid_node(&link);
                    }
                    outcome
                }
                (None, Some(slow)) => self.wait_for_response_until(slow, self.deadline).await,
                // A lazily connected client has no node to choose until its first ring arrives.
                (None, None) if self.tried.is_empty() && !mem::replace(&mut has_ring, true) => {
                    Box::pin(self.pool.wait_for_ring(self.deadline)).await?;
                    continue;
                }
                (None, None) => {
                    // A single node may have a wrong clock or outdated certificates, so a rejection of the
                    // client's certificate is final only if no other node has accepted it.
                    let is_accepted = self.tried.iter().any(|link| link.connection().is_some());
                    if let Some(reason) = denial.take().filter(|_| !is_accepted) {
                        self.last_node_error = Some(ErrorBody::new(ErrorCode::Denied, reason));
                        return Err(self.final_error());
                    }
                    self.tried.clear();
                    if !self.back_off(Duration::ZERO).await {
                        return Err(self.final_error());
                    }
                    continue;
                }
            };
            match outcome {
                AttemptResult::Response(Response::Error(body)) if self.avoid_if_draining(&body) => {
                    self.last_node_error = Some(body);
                }
                AttemptResult::Response(Response::Error(body)) => {
                    if body.limit == Some(Limit::AnswerBytes) {
                        // The node's memory may be full of responses that wait for this client's link.
                        self.extend_deadline(|transfers| transfers.downloaded_at);
                    }
                    let Some(delay) = self.retry_delay_after_error(body) else {
                        return Err(self.final_error());
                    };
                    if !self.back_off(delay).await {
                        return Err(self.final_error());
                    }
                }
                AttemptResult::Response(response) => {
                    self.queue.record_operation_served();
                    return Ok(response);
                }
                AttemptResult::NotSent(reason) => {
                    self.last_transport_error =
                        Some(ErrorBody::new(ErrorCode::Unavailable, reason));
                }
                AttemptResult::Denied(reason) => {
                    self.last_transport_error =
                        Some(ErrorBody::new(ErrorCode::Denied, reason.clone()));
                    denial = Some(reason);
                }
                AttemptResult::QueueFull(limit, reason) => {
                    self.extend_deadline(|transfers| transfers.uploaded_at);
                    self.last_transport_error = Some(ErrorBody::overloaded(limit, reason));
                }
                AttemptResult::Slow => {}
                AttemptResult::NoResponse(reason) => {
                    self.maybe_applied |= self.idempotency != Idempotency::Read;
                    self.last_transport_error =
                        Some(ErrorBody::new(ErrorCode::Unavailable, reason));
                    // The first failover uses no retry budget, so that losing one node fails no request.
                    let is_free = self.attempts == 1 && Instant::now() < self.deadline;
                    // A second attempt of an operation with `Idempotency::AtMostOnce` could apply it twice.
                    if self.idempotency == Idempotency::AtMostOnce
                        || !(is_free || self.try_spend_retry())
                    {
                        return Err(self.final_error());
                    }
                }
                AttemptResult::InvalidRequest(reason) => {
                    return Err(ErrorBody::new(ErrorCode::InvalidArgument, reason));
                }
            }
        }
    }

    /// Returns the time that is one timeout after the last `activity` on the operation's connections. `None`
    /// if that time has passed, or the operation does not outlast transfers.
    fn end_of_transfer_wait(&self, activity: fn(Transfers) -> Option<Instant>) -> Option<Instant> {
        let limit = self.transfer_deadline?;
        let active_at =
            self.tried.iter().filter_map(|link| activity(link.connection()?.transfers()));
        Some(limit.min(active_at.max()? + self.timeout)).filter(|until| Instant::now() < *until)
    }

    /// Allows further attempts after a rejection that transfers on a slow link explain.
    fn extend_deadline(&mut self, activity: fn(Transfers) -> Option<Instant>) {
        if let Some(until) = self.end_of_transfer_wait(activity) {
            self.deadline = self.deadline.max(until);
        }
    }

    fn choose_next_node(&self) -> Option<Arc<NodeLink>> {
        let preference = match self.idempotency {
            Idempotency::Read if is_get_put_or_delete(self.request) => SelectionPolicy::Batched,
            Idempotency::Read => SelectionPolicy::LowestDelay,
            Idempotency::Idempotent | Idempotency::AtMostOnce => write_policy(self.request),
        };
        let choose = |tried: &[Arc<NodeLink>]| {
            self.pool.choose_node(route_for_request(self.request), preference, tried)
        };
        if is_long_poll(self.request) {
            self.pool.failover.choose_node_avoiding_failed(&self.tried, choose)
        } else {
            choose(&self.tried)
        }
    }

    /// True if the node rejected the request because it is draining; the client then avoids that node.
    /// The retry on another node is immediate, and does not use the retry budget.
    fn avoid_if_draining(&self, body: &ErrorBody) -> bool {
        let drains = body.limit == Some(Limit::Draining) && !self.pool.is_pinned_to_node();
        if let Some(link) = self.tried.last().filter(|_| drains) {
            link.mark_draining(Instant::now());
        }
        drains
    }

    /// Handles an error response. Returns the minimum delay before a retry, or `None` if the error is final.
    fn retry_delay_after_error(&mut self, body: ErrorBody) -> Option<Duration> {
        let policy = RetryDecision::for_error_code(body.code);
        if policy == RetryDecision::Never {
            self.queue.record_operation_served();
        }
        // A node that is cut off rejects the reads of a backup at once. It would attract more of them, and
        // they would use up the retry budget.
        if body.cause == Some(Cause::ReadQuorum)
            && (matches!(&*self.request, Request::Get(get) if get.coverage.is_some())
                || matches!(&*self.request, Request::Keys(keys) if keys.coverage.is_some()))
            && let Some(link) = self.tried.last().filter(|_| !self.pool.is_pinned_to_node())
        {
            link.mark_draining(Instant::now());
        }
        let is_overloaded = body.code == ErrorCode::Overloaded;
        let is_unknown = body.code == ErrorCode::UnknownOutcome;
        // An unknown outcome that names a limit means that the key no longer
        // remembers this operation id. No retry can learn the outcome.
        let is_forgotten = is_unknown && body.limit.is_some();
        self.maybe_applied = is_unknown || self.maybe_applied && !body.definite;
        self.node_errors += u32::from(policy == RetryDecision::FewNodes);
        self.last_node_error = Some(body);
        let is_final = policy == RetryDecision::Never
            || is_forgotten
            || self.node_errors >= NODE_SPECIFIC_ERRORS_MAX
            || (self.idempotency == Idempotency::AtMostOnce && self.maybe_applied);
        if is_final {
            None
        } else if self.try_spend_retry() {
            Some(Duration::ZERO)
        } else {
            is_overloaded.then_some(OVERLOAD_PAUSE)
        }
    }

    fn try_spend_retry(&self) -> bool {
        Instant::now() < self.deadline && self.queue.retry_budget.try_spend()
    }

    fn try_spend_hedge(&self) -> bool {
        // For a long poll, this is a failover, which all polls of a stalled node need at once.
        if is_long_poll(self.request) {
            return self.try_spend_retry();
        }
        Instant::now() < self.deadline && self.queue.hedge_budget.try_spend()
    }

    /// Waits for `delay` and the backoff; returns false if no time is left.
    async fn back_off(&mut self, delay: Duration) -> bool {
        let seed = self.pool.next_rng_seed();
        let pause = self.backoff.get_or_insert_with(|| Backoff::new(seed)).next_delay();
        let until = Instant::now() + delay + pause;
        let is_rejected_write = self.idempotency != Idempotency::Read
            && self.last_node_error.is_some()
            && !self.maybe_applied;
        // Do not retry a rejected write in the last tenth of the timeout. If the deadline interrupted
        // the retry, the caller would get "outcome unknown" instead of "not applied".
        let reserve = if is_rejected_write { self.timeout / 10 } else { Duration::ZERO };
        if until + reserve >= self.deadline || self.pool.stop.is_cancelled() {
            return false;
        }
        sleep_until(until).await;
        true
    }

    /// Returns the final error of the operation. If any attempt may have been applied, the error is
    /// `UnknownOutcome`.
    fn final_error(&mut self) -> ErrorBody {
        // Prefer an error that a node returned to a connection failure: it tells the caller more.
        let last = self.last_node_error.take().or_else(|| self.last_transport_error.take());
        let last = last.unwrap_or_else(|| {
            ErrorBody::new(
                ErrorCode::Unavailable,
                "timed out before the request could be sent to any node",
            )
        });
        if !self.maybe_applied || last.code == ErrorCode::UnknownOutcome {
            return last;
        }
        // Replace the last error's "nothing was applied", which may be false for earlier attempts.
        let message = format!(
            "the write may or may not have been applied: the request failed after it was sent: {}",
            last.problem()
        );
        let error = ErrorBody {
            code: ErrorCode::UnknownOutcome,
            message,
            problem: None,
            advice: None,
            ..last
        };
        match last.advice {
            Some(advice) => error.with_advice(&advice),
            None => error,
        }
    }

    /// Sends the request to one node, and waits until there is a response or another node should be
    /// asked.
    async fn send_attempt(&mut self, link: &Arc<NodeLink>) -> AttemptResult {
        let connection = match link.connection() {
            Some(connection) => connection,
            // Boxed: the state of a handshake would make the future of every operation large.
            None => match Box::pin(self.dial(link)).await {
                Ok(connection) => connection,
                Err(ended) => return ended,
            },
        };
        if is_long_poll(self.request)
            && Box::pin(timeout_at(self.deadline, connection.wait_to_send_long_poll()))
                .await
                .is_err()
        {
            return AttemptResult::NotSent(format!(
                "{} is not reading requests",
                link.display_name()
            ));
        }
        self.attempts += 1;
        tracing::trace!(node = link.display_name(), "sending the request");
        let started = Instant::now();
        let left = self.deadline.saturating_duration_since(started);
        if left.is_zero() {
            return AttemptResult::NotSent("timed out before the request was sent".to_owned());
        }
        // Give the node a shorter timeout, so that its error arrives before the client times out.
        let budget = left.saturating_sub((left / 20).min(NODE_TIMEOUT_MARGIN_MAX));
        set_timeout_and_retry_flags(self.request, budget, self.maybe_applied);
        let parent = self.pool.trace_source.as_ref().and_then(|current_span| current_span());
        let pending = match connection.send_traced(self.request, parent) {
            Ok(pending) => pending,
            Err(SendError::Closed) => {
                return AttemptResult::NotSent(format!(
                    "{}: the connection is closed",
                    link.display_name()
                ));
            }
            Err(SendError::Full(limit)) => {
                let node = link.display_name();
                let reason =
                    format!("limit {limit} is reached: {node} is not keeping up with requests");
                return AttemptResult::QueueFull(limit, reason);
            }
            Err(SendError::Encode(error)) => {
                return AttemptResult::InvalidRequest(error.to_string());
            }
        };
        if let Request::Put(write) = &*self.request
            && let Some(value) = &write.value
        {
            link.delay_stall_check_for_upload(value.len(), started);
        }
        let attempt = PendingAttempt {
            pending,
            link: link.clone(),
            started,
            in_flight: is_get_put_or_delete(self.request)
                .then(|| link.track_in_flight_request(started)),
        };
        self.wait_or_hedge(attempt).await
    }

    /// Connects to a node. If an earlier, slow attempt of this read completes meanwhile, stops connecting and
    /// returns that attempt's response as `Err`.
    #[expect(clippy::result_large_err, reason = "the response is moved once, and rarely")]
    async fn dial(&mut self, link: &Arc<NodeLink>) -> Result<Arc<NodeConnection>, AttemptResult> {
        let dialling = timeout_at(self.deadline, self.pool.get_or_dial_connection(link.clone()));
        tokio::pin!(dialling);
        let mut slow = self.slow_attempt.take();
        let dialled = match &mut slow {
            None => dialling.await,
            // Poll the earlier attempt first: its response makes the new connection unnecessary.
            Some(attempt) => tokio::select! {
                biased;
                frame = attempt.pending.wait_for_response() => match (frame, slow.take()) {
                    (Some(frame), Some(attempt)) => return Err(self.decode_response(frame, &attempt)),
                    // The earlier attempt has lost its connection, so keep connecting to the new node.
                    _ => dialling.await,
                },
                dialled = &mut dialling => dialled,
            },
        };
        self.slow_attempt = slow;
        match dialled {
            Ok(Ok(connection)) => Ok(connection),
            Ok(Err(reason)) if reason.cause == DialErrorKind::CertificateRejected => {
                Err(AttemptResult::Denied(format!("{}: {reason}", link.display_name())))
            }
            Ok(Err(reason)) => {
                Err(AttemptResult::NotSent(format!("{}: {reason}", link.display_name())))
            }
            Err(_) => {
                let reason = format!("{}: {}", link.display_name(), DialError::timed_out(link));
                Err(AttemptResult::NotSent(reason))
            }
        }
    }

    /// Waits for the response to an attempt. A read may return `AttemptResult::Slow` early, so that the
    /// caller can ask a second node.
    async fn wait_or_hedge(&mut self, mut attempt: PendingAttempt) -> AttemptResult {
        // Hedge only reads, but not key listings: they are always slow, and a second listing would
        // read the same disks.
        let may_hedge =
            self.idempotency == Idempotency::Read && !matches!(self.request, Request::Keys(_));
        let skips_hedge =
            !may_hedge || self.pool.is_pinned_to_node() || self.slow_attempt.is_some();
        if skips_hedge {
            return self.wait_for_response_until(attempt, self.deadline).await;
        }
        let threshold = attempt.link.slow_response_threshold();
        let mut stalled_at = attempt.started + threshold + extra_hedge_delay(self.request);
        let outcome = loop {
            let outcome =
                self.wait_for_response_until(attempt, stalled_at.min(self.deadline)).await;
            if let Some(slow) = &self.slow_attempt
                && let Some(until) = end_of_large_download(&slow.link, threshold)
                && let Some(slow) = self.slow_attempt.take()
            {
                (attempt, stalled_at) = (slow, until);
            } else {
                break outcome;
            }
        };
        // If no other node or no budget is left, keep waiting for the slow attempt until the deadline.
        if matches!(outcome, AttemptResult::Slow)
            && !(self.choose_next_node().is_some() && self.try_spend_hedge())
            && let Some(slow) = self.slow_attempt.take()
        {
            return self.wait_for_response_until(slow, self.deadline).await;
        }
        outcome
    }

    /// Waits until `until` for the response to this attempt, or to an earlier, slow attempt of the same read.
    async fn wait_for_response_until(
        &mut self,
        mut attempt: PendingAttempt,
        until: Instant,
    ) -> AttemptResult {
        let slow = self.slow_attempt.take();
        let prolong = || {
            let activity =
                |transfers: Transfers| transfers.uploaded_at.max(transfers.downloaded_at);
            self.end_of_transfer_wait(activity).filter(|_| self.deadline <= until)
        };
        let (frame, attempt) = match race_hedged_attempts(&mut attempt, slow, until, prolong).await
        {
            HedgeOutcome::Current(frame) => (frame, attempt),
            HedgeOutcome::Earlier(frame, slow) => (frame, slow),
            HedgeOutcome::TimedOut if self.deadline <= until => {
                let reason = format!("{} did not respond in time", attempt.link.display_name());
                return AttemptResult::NoResponse(reason);
            }
            HedgeOutcome::TimedOut => {
                self.slow_attempt = Some(attempt);
                return AttemptResult::Slow;
            }
        };
        let Some(frame) = frame else {
            return AttemptResult::NoResponse(format!(
                "{}: the connection was lost",
                attempt.link.display_name()
            ));
        };
        self.decode_response(frame, &attempt)
    }

    /// Decodes a response, and records the node's latency, the cluster's time and the bucket's replica count.
    fn decode_response(&self, frame: Frame, attempt: &PendingAttempt) -> AttemptResult {
        let now = Instant::now();
        if attempt.in_flight.is_some() {
            let took = now - attempt.started;
            attempt.link.clear_stall_if_large_response(frame.body.len(), took, now);
            attempt.link.record_response_latency(took, now);
        }
        match Response::decode(frame.kind, &frame.body) {
            Ok(response) => {
                if let Response::Written(WriteReply { time_ms, .. })
                | Response::Ring(RingReply { time_ms, .. }) = response
                {
                    self.pool.clock.record_node_time(time_ms, attempt.started, now);
                }
                if attempt.in_flight.is_some() {
                    let is_unavailable = matches!(&response, Response::Error(error)
                        if error.code == ErrorCode::Unavailable);
                    attempt.link.avoid_again_if_unavailable(is_unavailable, now);
                }
                if let Response::Got(got) = &response
                    && let Some(count) = got.replicas
                    && let Request::Get(get) = &*self.request
                {
                    self.pool.cache_bucket_replica_count(&get.bucket, count);
                }
                AttemptResult::Response(response)
            }
            Err(error) => {
                AttemptResult::NoResponse(format!("{}: {error}", attempt.link.display_name()))
            }
        }
    }
}

/// If a large response is arriving from this node, returns the time at which it would count as stalled.
fn end_of_large_download(link: &NodeLink, threshold: Duration) -> Option<Instant> {
    let transfers = link.connection()?.transfers();
    let until = transfers.downloaded_at? + threshold.max(DOWNLOAD_PAUSE_MIN);
    (LARGE_RESPONSE_BYTES <= transfers.download_bytes && Instant::now() < until).then_some(until)
}

/// What ended a wait: the current attempt, an earlier slow attempt, or the timeout.
enum HedgeOutcome {
    Current(Option<Frame>),
    Earlier(Option<Frame>, PendingAttempt),
    TimedOut,
}

/// Waits for the first response to attempt `current` or to the earlier attempt `slow`, at most until `until`.
/// At that time, `prolong` may return a later one.
async fn race_hedged_attempts(
    current: &mut PendingAttempt,
    slow: Option<PendingAttempt>,
    mut until: Instant,
    prolong: impl Fn() -> Option<Instant>,
) -> HedgeOutcome {
    let both = async {
        let Some(mut slow) = slow else {
            return HedgeOutcome::Current(current.pending.wait_for_response().await);
        };
        // Poll the earlier attempt first. If one attempt loses its connection, keep waiting for the other.
        tokio::select! {
            biased;
            Some(frame) = slow.pending.wait_for_response() => HedgeOutcome::Earlier(Some(frame), slow),
            Some(frame) = current.pending.wait_for_response() => HedgeOutcome::Current(Some(frame)),
            else => HedgeOutcome::Current(None),
        }
    };
    let mut both = pin!(both);
    loop {
        if let Ok(outcome) = timeout_at(until, &mut both).await {
            return outcome;
        }
        let Some(later) = prolong() else {
            return HedgeOutcome::TimedOut;
        };
        until = later;
    }
}

/// True for requests whose latency reflects the speed of the node that was asked. Requests that
/// involve all nodes do not: they wait for the slowest node.
const fn is_get_put_or_delete(request: &Request) -> bool {
    matches!(request, Request::Get(_) | Request::Put(_) | Request::Delete(_))
}

/// Only a key's first replica checks conditions. Others forward such a write, but skip it in a batch.
fn write_policy(request: &Request) -> SelectionPolicy {
    if matches!(request, Request::WriteBatch(_)) {
        SelectionPolicy::FirstReplica
    } else if matches!(request, Request::Delete(_) | Request::Restore(_))
        || matches!(request, Request::Put(put) if put.condition != Condition::None)
    {
        SelectionPolicy::FirstEvenIfBusy
    } else {
        SelectionPolicy::First
    }
}

/// True for the requests that wait for a change, and that their callers repeat.
const fn is_long_poll(request: &Request) -> bool {
    matches!(request, Request::Feed(_) | Request::Wait(_))
}

/// Returns the extra delay before hedging a read that is expected to take longer than a get.
fn extra_hedge_delay(request: &Request) -> Duration {
    if let Request::Wait(wait) = request {
        QUERY_HEDGE_DELAY + Duration::from_millis(wait.wait_ms.into())
    } else if let Request::Feed(feed) = request {
        QUERY_HEDGE_DELAY * 8 + Duration::from_millis(feed.wait_ms.into())
    } else {
        QUERY_HEDGE_DELAY * u32::from(matches!(request, Request::Query(_)))
    }
}

fn route_for_request(request: &Request) -> RoutingTarget<'_> {
    request
        .routing_key()
        .map_or(RoutingTarget::Any, |(bucket, key)| RoutingTarget::Key(bucket, key))
}

/// Returns the queue of a request. Long polls have their own, so that they cannot starve the others.
pub(crate) fn admission_queue_for<'a>(pool: &'a Pool, request: &Request) -> &'a AdmissionQueue {
    if is_long_poll(request) { &pool.long_poll_queue } else { &pool.operation_queue }
}

/// Sets the request's timeout to `left`. In a write, also sets the retry flags.
fn set_timeout_and_retry_flags(request: &mut Request, left: Duration, is_retry: bool) {
    let left = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
    match request {
        Request::Get(get) => get.timeout_ms = left,
        Request::Put(write) | Request::Delete(write) | Request::Restore(write) => {
            write.timeout_ms = left;
            write.retry |= is_retry;
            write.resent |= is_retry;
        }
        Request::WriteBatch(batch) => batch.timeout_ms = left,
        Request::Keys(keys) => keys.timeout_ms = left,
        Request::Query(query) => query.timeout_ms = left,
        Request::Wait(wait) => wait.timeout_ms = left,
        Request::Feed(feed) => feed.timeout_ms = left,
        Request::Explain(explain) => explain.timeout_ms = left,
        Request::Bucket(bucket) => bucket.timeout_ms = left,
        Request::Maintenance(request) => request.timeout_ms = left,
        Request::Access(access) => access.timeout_ms = left,
        Request::RingChange(change) => change.timeout_ms = left,
        Request::Ring | Request::Status => {}
    }
}
