//! Runs one operation: which node to ask next, how long to wait, and what the attempts mean
//! together.
//!
//! For writes: once an attempt may have reached a node and its outcome is unknown, no later refusal
//! can turn the result into *not applied*.
//!
//! A slow replica is the coordinator's problem, which hedges. The client only leaves a coordinator that
//! has stalled: a read that takes much longer than usual for its node is retried on another one. The
//! first answer wins, and the other request is cancelled. Dropping an operation cancels its requests.

use std::{sync::Arc, time::Duration};

use smallvec::SmallVec;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::Span;

use crate::{
    lane::{Lane, SendError, Waiting},
    link::{InFlight, Link},
    pool::{Pool, cost_kib},
    retry::{Backoff, Verdict},
    routing::Preference,
    table::Route,
};
use quorate_wire::{ErrorBody, ErrorCode, Frame, Limit, Request, Response};

/// Most attempts after errors that may affect a single node only.
const FEW: u32 = 3;
/// The node's deadline is at most this much earlier than the client's, so that its answer can arrive.
const MARGIN_MAX: Duration = Duration::from_millis(100);

/// What happens if an operation is sent twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// No effect, because it only reads. While one node is slow, another may be asked.
    Read,
    /// No effect: the operation id, or the request itself, makes it idempotent.
    Idempotent,
    /// It might be applied twice.
    Once,
}

/// The error for an answer of the wrong kind. After a write, the outcome is unknown.
pub(crate) fn unexpected(response: &Response) -> ErrorBody {
    let message = format!("the node answered with message kind {}", response.kind());
    ErrorBody::new(ErrorCode::UnknownOutcome, message)
}

/// The result of one attempt.
enum Try {
    /// A node answered.
    Answer(Response),
    /// Nothing was sent.
    NotSent(String),
    /// Nothing was sent, because too many requests to this node are unfinished.
    Full(Limit, String),
    /// There is no answer yet. The request stays open while another node is asked too.
    Slow,
    /// The request was sent, and its outcome is unknown.
    Lost(String),
    /// The request can never be sent.
    Impossible(String),
}

/// An attempt in progress.
struct Flight {
    waiting: Waiting,
    link: Arc<Link>,
    started: Instant,
    /// Present if the latency of this request says how fast the node is.
    counted: Option<InFlight>,
}

/// The state of an operation between attempts.
struct Call<'a> {
    pool: &'a Arc<Pool>,
    request: Request,
    effect: Effect,
    deadline: Instant,
    /// The last tenth of the timeout. A refused write is not sent again in that time: if the deadline cut
    /// the attempt short, a certain refusal would become an unknown outcome.
    reserve: Duration,
    /// Nodes asked since the last pause.
    tried: SmallVec<[Arc<Link>; 2]>,
    /// A slow read that is still open while another node is asked.
    slow: Option<Flight>,
    backoff: Option<Backoff>,
    /// True if an earlier attempt may have been applied.
    ambiguous: bool,
    tries: u32,
    /// Errors with [`Verdict::Few`] so far.
    few: u32,
    /// The last error that a node returned.
    answer: Option<ErrorBody>,
    /// Why the last attempt without an answer failed.
    trouble: Option<ErrorBody>,
}

/// Runs an operation until it succeeds, fails for good, or runs out of time.
pub(crate) async fn run(
    pool: &Arc<Pool>,
    request: Request,
    effect: Effect,
    timeout: Duration,
) -> Result<Response, ErrorBody> {
    if pool.stop.is_cancelled() {
        let message = "this client was closed; nothing was applied. Connect again";
        return Err(ErrorBody::new(ErrorCode::InvalidArgument, message));
    }
    let deadline = Instant::now() + timeout;
    let cost = cost_kib(bytes_of(&request));
    let room = match pool.operations.try_acquire_many(cost) {
        Ok(room) => Ok(Ok(room)),
        Err(_) => Box::pin(timeout_at(deadline, pool.operations.acquire_many(cost))).await,
    };
    // The semaphore is never closed, and its total covers the cost of any operation.
    let Ok(Ok(_room)) = room else {
        let message = "this client has too many unfinished operations";
        return Err(ErrorBody::overloaded(Limit::ClientOperations, message));
    };
    let mut call = Call {
        pool,
        request,
        effect,
        deadline,
        reserve: timeout / 10,
        tried: SmallVec::new(),
        slow: None,
        backoff: None,
        ambiguous: false,
        tries: 0,
        few: 0,
        answer: None,
        trouble: None,
    };
    let answer = call.run().await;
    Span::current().record("tries", call.tries);
    if let Err(error) = &answer {
        tracing::debug!(code = error.code.as_str(), "failed");
    }
    answer
}

impl Call<'_> {
    async fn run(&mut self) -> Result<Response, ErrorBody> {
        loop {
            let outcome = match (self.next_link(), self.slow.take()) {
                (Some(link), slow) => {
                    self.slow = slow;
                    self.tried.push(link.clone());
                    self.attempt(&link).await
                }
                (None, Some(slow)) => self.wait_until(slow, self.deadline).await,
                (None, None) => {
                    self.tried.clear();
                    if !self.pause().await {
                        return Err(self.conclude());
                    }
                    continue;
                }
            };
            match outcome {
                Try::Answer(Response::Error(body)) if self.is_sent_away(&body) => {
                    self.answer = Some(body);
                }
                Try::Answer(Response::Error(body)) => {
                    if let Some(end) = self.refused(body) {
                        return Err(end);
                    }
                    if !self.pause().await {
                        return Err(self.conclude());
                    }
                }
                Try::Answer(response) => {
                    self.pool.budget.earn();
                    if let Response::Written(reply) = &response {
                        self.pool.clock.heard(reply.time_ms, Instant::now());
                    }
                    return Ok(response);
                }
                Try::NotSent(why) => {
                    self.trouble = Some(ErrorBody::new(ErrorCode::Unavailable, why));
                }
                Try::Full(limit, why) => self.trouble = Some(ErrorBody::overloaded(limit, why)),
                Try::Slow => {}
                Try::Lost(why) => {
                    self.ambiguous |= self.effect != Effect::Read;
                    self.trouble = Some(ErrorBody::new(ErrorCode::Unavailable, why));
                    // A second attempt of an operation with `Effect::Once` could apply it twice.
                    if self.effect == Effect::Once || !self.may_try_again() {
                        return Err(self.conclude());
                    }
                }
                Try::Impossible(why) => {
                    return Err(ErrorBody::new(ErrorCode::InvalidArgument, why));
                }
            }
        }
    }

    fn next_link(&self) -> Option<Arc<Link>> {
        let preference = match self.effect {
            Effect::Read if is_quick(&self.request) => Preference::Batched,
            Effect::Read => Preference::Soonest,
            Effect::Idempotent | Effect::Once => Preference::First,
        };
        self.pool
            .choose(route(&self.request), preference, &self.tried)
    }

    /// True if the node is draining and has done nothing. Another node is asked at once, at no cost
    /// to the retry budget.
    fn is_sent_away(&self, body: &ErrorBody) -> bool {
        let drains = body.limit == Some(Limit::Draining) && !self.pool.is_pinned();
        if let Some(link) = self.tried.last().filter(|_| drains) {
            link.sent_away(Instant::now());
        }
        drains
    }

    /// Handles an error that a node returned: `Some` ends the operation, `None` continues it.
    fn refused(&mut self, body: ErrorBody) -> Option<ErrorBody> {
        let verdict = Verdict::of(body.code);
        let is_unknown = body.code == ErrorCode::UnknownOutcome;
        // A strong key does not remember operations that are so old. That will not change.
        let is_forgotten = is_unknown && body.limit.is_some();
        self.ambiguous |= is_unknown;
        self.few += u32::from(verdict == Verdict::Few);
        self.answer = Some(body);
        let end = verdict == Verdict::Final
            || is_forgotten
            || self.few >= FEW
            || (self.effect == Effect::Once && self.ambiguous)
            || !self.may_try_again();
        end.then(|| self.conclude())
    }

    fn may_try_again(&self) -> bool {
        Instant::now() < self.deadline && self.pool.budget.spend()
    }

    /// Waits before the next attempt; returns false if no time is left.
    async fn pause(&mut self) -> bool {
        let seed = self.pool.seed();
        let pause = self
            .backoff
            .get_or_insert_with(|| Backoff::new(seed))
            .pause();
        let until = Instant::now() + pause;
        let is_refused_write =
            self.effect != Effect::Read && self.answer.is_some() && !self.ambiguous;
        let reserve = if is_refused_write {
            self.reserve
        } else {
            Duration::ZERO
        };
        if until + reserve >= self.deadline {
            return false;
        }
        sleep_until(until).await;
        true
    }

    /// Returns the error of the whole operation. Its outcome is unknown if that of any attempt was.
    fn conclude(&mut self) -> ErrorBody {
        // A node's answer says more than a failed attempt to ask another node.
        let last = self.answer.take().or_else(|| self.trouble.take());
        let last = last.unwrap_or_else(|| {
            ErrorBody::new(ErrorCode::Unavailable, "no node could be asked in time")
        });
        if !self.ambiguous || last.code == ErrorCode::UnknownOutcome {
            return last;
        }
        // The node's *nothing was applied* covers its own attempt only, not the earlier ones.
        let why = last.message.replace("; nothing was applied", "");
        ErrorBody {
            code: ErrorCode::UnknownOutcome,
            message: format!(
                "the write may or may not have been applied: it was sent, and then: {why}"
            ),
            ..last
        }
    }

    /// Sends the request to one node, and waits until there is an answer or another node should be
    /// asked.
    async fn attempt(&mut self, link: &Arc<Link>) -> Try {
        let lane = match link.lane() {
            Some(lane) => lane,
            // Boxed: the state of a handshake would make the future of every operation large.
            None => match Box::pin(self.dial(link)).await {
                Ok(lane) => lane,
                Err(ended) => return ended,
            },
        };
        self.tries += 1;
        tracing::trace!(node = link.label(), "asked");
        let started = Instant::now();
        let left = self.deadline.saturating_duration_since(started);
        // The node should give up and answer before the client's own timeout.
        let budget = left.saturating_sub((left / 20).min(MARGIN_MAX));
        let now_ms = self.pool.clock.time_ms(started);
        stamp(&mut self.request, budget, self.ambiguous, now_ms);
        let waiting = match lane.send(&self.request) {
            Ok(waiting) => waiting,
            Err(SendError::Closed) => {
                return Try::NotSent(format!("{}: the connection is gone", link.label()));
            }
            Err(SendError::Full(limit)) => {
                let node = link.label();
                let why = format!("limit {limit} is reached: {node} does not keep up");
                return Try::Full(limit, why);
            }
            Err(SendError::Encode(error)) => return Try::Impossible(error.to_string()),
        };
        let flight = Flight {
            waiting,
            link: link.clone(),
            started,
            counted: is_quick(&self.request).then(|| link.begin(started)),
        };
        self.wait(flight).await
    }

    /// Connects to a node. If the slow read is answered first, its answer ends both.
    async fn dial(&mut self, link: &Arc<Link>) -> Result<Arc<Lane>, Try> {
        let dialling = timeout_at(self.deadline, self.pool.dial(link));
        tokio::pin!(dialling);
        let mut slow = self.slow.take();
        let dialled = match &mut slow {
            None => dialling.await,
            // Biased: an answer is more useful than a connection.
            Some(flight) => tokio::select! {
                biased;
                frame = flight.waiting.answer() => match (frame, slow.take()) {
                    (Some(frame), Some(flight)) => return Err(Self::received(frame, &flight)),
                    // The slow request was lost, so this node must be asked.
                    _ => dialling.await,
                },
                dialled = &mut dialling => dialled,
            },
        };
        self.slow = slow;
        match dialled {
            Ok(Ok(lane)) => Ok(lane),
            Ok(Err(why)) => Err(Try::NotSent(format!("{}: {why}", link.label()))),
            Err(_) => {
                let why = format!("{}: no connection in time", link.label());
                Err(Try::NotSent(why))
            }
        }
    }

    /// Waits for an attempt until another node should be asked too.
    async fn wait(&mut self, flight: Flight) -> Try {
        // A listing is slow by nature, and a second one would read the same disks.
        let may_repeat = self.effect == Effect::Read && !matches!(self.request, Request::Keys(_));
        let alone = !may_repeat || self.pool.is_pinned() || self.slow.is_some();
        if alone {
            return self.wait_until(flight, self.deadline).await;
        }
        let stalled_at = flight.started + flight.link.limit();
        let outcome = self.wait_until(flight, stalled_at.min(self.deadline)).await;
        // Without another node or a budget for retries, only the deadline remains.
        if matches!(outcome, Try::Slow)
            && !(self.next_link().is_some() && self.may_try_again())
            && let Some(slow) = self.slow.take()
        {
            return self.wait_until(slow, self.deadline).await;
        }
        outcome
    }

    /// Waits for an attempt, and for the slow one if there is one.
    async fn wait_until(&mut self, mut flight: Flight, until: Instant) -> Try {
        let slow = self.slow.take();
        let (frame, flight) = match either(&mut flight, slow, until).await {
            Ended::This(frame) => (frame, flight),
            Ended::Slow(frame, slow) => (frame, slow),
            Ended::Time if self.deadline <= until => {
                let why = format!("{} did not answer in time", flight.link.label());
                return Try::Lost(why);
            }
            Ended::Time => {
                self.slow = Some(flight);
                return Try::Slow;
            }
        };
        let Some(frame) = frame else {
            return Try::Lost(format!("{}: the connection was lost", flight.link.label()));
        };
        Self::received(frame, &flight)
    }

    /// Decodes an answer, and records its latency.
    fn received(frame: Frame, flight: &Flight) -> Try {
        if flight.counted.is_some() {
            let now = Instant::now();
            let took = now - flight.started;
            flight.link.answered(took, now);
        }
        match Response::decode(frame.kind, &frame.body) {
            Ok(response) => Try::Answer(response),
            Err(error) => Try::Lost(format!("{}: {error}", flight.link.label())),
        }
    }
}

/// The result of waiting.
enum Ended {
    This(Option<Frame>),
    Slow(Option<Frame>, Flight),
    Time,
}

/// Waits for an attempt, for an older one of the same read if there is one, and for the time.
async fn either(this: &mut Flight, slow: Option<Flight>, until: Instant) -> Ended {
    let both = async {
        let Some(mut slow) = slow else {
            return Ended::This(this.waiting.answer().await);
        };
        // Biased: the older request comes first. If one of them is lost, the other continues.
        tokio::select! {
            biased;
            Some(frame) = slow.waiting.answer() => Ended::Slow(Some(frame), slow),
            Some(frame) = this.waiting.answer() => Ended::This(Some(frame)),
            else => Ended::This(None),
        }
    };
    timeout_at(until, both).await.unwrap_or(Ended::Time)
}

/// True if the latency says how fast the node is. Requests that involve all nodes wait for the
/// slowest.
const fn is_quick(request: &Request) -> bool {
    matches!(
        request,
        Request::Get(_) | Request::Put(_) | Request::Delete(_)
    )
}

fn route(request: &Request) -> Route<'_> {
    match request {
        Request::Get(get) => Route::Key(&get.bucket, &get.key),
        Request::Put(write) | Request::Delete(write) => Route::Key(&write.bucket, &write.key),
        Request::Explain(explain) => Route::Key(&explain.bucket, &explain.key),
        Request::Keys(_)
        | Request::Bucket(_)
        | Request::Ring
        | Request::Status
        | Request::Maintenance(_)
        | Request::RingChange(_) => Route::Any,
    }
}

fn bytes_of(request: &Request) -> usize {
    match request {
        Request::Put(write) | Request::Delete(write) => {
            write.key.len() + write.value.as_ref().map_or(0, bytes::Bytes::len)
        }
        Request::Get(_)
        | Request::Keys(_)
        | Request::Explain(_)
        | Request::Bucket(_)
        | Request::Ring
        | Request::Status
        | Request::Maintenance(_)
        | Request::RingChange(_) => 0,
    }
}

/// Sets the remaining time, whether this may be a retry, and the time of the first attempt.
fn stamp(request: &mut Request, left: Duration, again: bool, now_ms: u64) {
    let left = u32::try_from(left.as_millis()).unwrap_or(u32::MAX).max(1);
    match request {
        Request::Get(get) => get.timeout_ms = left,
        Request::Put(write) | Request::Delete(write) => {
            write.timeout_ms = left;
            write.retry |= again;
            if write.issued_ms == 0 && !write.retry {
                write.issued_ms = now_ms;
            }
        }
        Request::Keys(keys) => keys.timeout_ms = left,
        Request::Explain(explain) => explain.timeout_ms = left,
        Request::Bucket(bucket) => bucket.timeout_ms = left,
        Request::Maintenance(request) => request.timeout_ms = left,
        Request::RingChange(change) => change.timeout_ms = left,
        Request::Ring | Request::Status => {}
    }
}
