//! A lane is one open connection to one node: a long stream with many frames in each direction.
//!
//! Callers encode requests into the lane's outgoing buffer, and wait for their answers. One task
//! writes all buffered requests at once; another reads answers and delivers them by request id.
//!
//! The buffer and the number of unanswered requests are limited. A node that stops reading is
//! therefore sent no more requests, and cannot use up the client's memory: callers choose another
//! node.
//!
//! Dropping a request cancels it, and the node skips it if it has not started. A lane does not
//! reconnect: when it closes, all waiting requests end.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream};
use tokio::{
    sync::{Notify, Semaphore, oneshot},
    task::yield_now,
    time::{Instant, timeout},
};
use tokio_util::task::TaskTracker;

use crate::{pending::Pending, routing::FAR_MIN, transport::close};
use quorate_wire::{
    EncodeError, Frame, FrameReader, Limit, Request,
    frame::{append_cancel, kind},
};

/// The outgoing buffer refuses requests once it holds this many bytes. Below that, it accepts a
/// request of any size.
const WAITING_BYTES_MAX: usize = 8 << 20;
/// The maximum number of unanswered requests on one connection. It exceeds what a node accepts from
/// all its clients together.
const REQUESTS_MAX: usize = 16_384;
/// Long polls start in groups of this size, and at most two groups are unread by the node. Otherwise a plain
/// request could wait behind thousands of them.
const POLL_GROUP: u16 = 64;

/// The maximum number of chunks that one read takes from the QUIC stream.
const READ_CHUNKS: usize = 32;
/// How many answers to gets the reading task delivers before it yields, so that callers can send new
/// requests. Otherwise client and nodes would take turns instead of working at the same time.
const GROUP_GETS: usize = 32;
/// The maximum number of groups in which the answers from one stream read are delivered. The task
/// yields between groups, and in a busy program each yield adds delay.
const GROUPS_MAX: usize = 4;
/// If a node owes answers and is silent for this time, the client probes it with a small request.
const QUIET: Duration = Duration::from_millis(200);
/// A node that sends nothing for this long counts as dead. Even a busy node acknowledges the client's
/// probe request within a few milliseconds, at the QUIC level.
const DEAD: Duration = Duration::from_millis(700);
/// The first pause before a node that seems distant is measured again. Each further pause is 50 % longer.
const REMEASURE_AFTER: Duration = Duration::from_millis(100);

/// Why a request was not sent.
#[derive(Debug)]
pub(crate) enum SendError {
    /// The connection is closed.
    Closed,
    /// Too many requests are unanswered, or too many bytes unsent. Contains the name of the limit.
    Full(Limit),
    /// The request cannot be encoded.
    Encode(EncodeError),
}

#[derive(Debug)]
struct Shared {
    out: BytesMut,
    /// The number of requests in the outgoing buffer `out`.
    unsent: usize,
    pending: Pending<oneshot::Sender<Frame>>,
    closed: bool,
    heard: Heard,
}

/// When the last datagram from the node arrived, and whether the client has probed the node since.
#[derive(Debug)]
struct Heard {
    datagrams: u64,
    at: Instant,
    asked: bool,
}

/// An open QUIC connection to one node, with its unsent and unanswered requests.
#[derive(Debug)]
pub(crate) struct Lane {
    connection: Connection,
    node: String,
    /// The protocol version of the connection.
    protocol: u16,
    shared: Mutex<Shared>,
    outgoing: Notify,
    /// A permit for each long poll that may start.
    polls_allowed: Semaphore,
    /// A permit for each long poll that the node may not have read yet.
    polls_unread: Semaphore,
}

impl Lane {
    /// Spawns the connection's reading and writing tasks in `tracker`, after the exchange of Hello.
    /// `reader` may already contain bytes that followed the node's Hello. The callback `told_ring`
    /// gets the node's name and every ring that the node sends unasked.
    pub(crate) fn start(
        connection: Connection,
        hello: &quorate_wire::HelloReply,
        send: SendStream,
        receive: RecvStream,
        reader: FrameReader,
        tracker: &TaskTracker,
        told_ring: impl Fn(&str, &[u8]) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let lane = Arc::new(Self {
            connection,
            node: hello.node.clone(),
            protocol: hello.proto,
            shared: Mutex::new(Shared {
                out: BytesMut::new(),
                unsent: 0,
                pending: Pending::new(),
                closed: false,
                heard: Heard {
                    datagrams: 0,
                    at: Instant::now(),
                    asked: false,
                },
            }),
            outgoing: Notify::new(),
            polls_allowed: Semaphore::new(usize::from(2 * POLL_GROUP)),
            polls_unread: Semaphore::new(0),
        });
        tracker.spawn(lane.clone().pace_polls());
        tracker.spawn(lane.clone().remeasure_distance());
        tracker.spawn(lane.clone().write(send));
        tracker.spawn(lane.clone().read(receive, reader, told_ring));
        lane
    }

    /// The node's name, from its Hello message.
    pub(crate) fn node(&self) -> &str {
        &self.node
    }

    /// The shortest round-trip time that QUIC has measured on this connection.
    pub(crate) fn min_rtt(&self) -> Duration {
        self.connection.min_rtt()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lock().closed
    }

    /// The number of requests in the outgoing buffer; `None` if the connection is closed.
    pub(crate) fn unsent(&self) -> Option<usize> {
        let shared = self.lock();
        (!shared.closed).then_some(shared.unsent)
    }

    /// Appends a request to the outgoing buffer. The writing task sends it unless the connection is lost.
    pub(crate) fn send(self: &Arc<Self>, request: &Request) -> Result<Waiting, SendError> {
        let request = request.for_protocol(self.protocol);
        let (sender, receiver) = oneshot::channel();
        let (id, first) = {
            let mut shared = self.lock();
            if shared.closed {
                return Err(SendError::Closed);
            }
            if shared.out.len() > WAITING_BYTES_MAX {
                return Err(SendError::Full(Limit::LaneBytes));
            }
            if shared.pending.len() >= REQUESTS_MAX {
                return Err(SendError::Full(Limit::LaneRequests));
            }
            let first = shared.out.is_empty();
            let id = shared.pending.insert(sender);
            if let Err(error) = request.append_to(&mut shared.out, id) {
                shared.pending.take(id);
                return Err(SendError::Encode(error));
            }
            shared.unsent += 1;
            (id, first)
        };
        if first {
            self.outgoing.notify_one();
        }
        Ok(Waiting {
            lane: self.clone(),
            id,
            receiver,
            answered: false,
        })
    }

    /// Waits until a long poll may be sent, or the connection is closed. Cancel-safe.
    pub(crate) async fn admit_poll(&self) {
        if let Ok(permit) = self.polls_allowed.acquire().await {
            permit.forget();
            self.polls_unread.add_permits(1);
        }
    }

    /// Admits another group of long polls whenever the node has read one. They have no early answer, but the
    /// node reads in order, so the answer to a later request shows that.
    async fn pace_polls(self: Arc<Self>) {
        while let Ok(group) = self.polls_unread.acquire_many(POLL_GROUP.into()).await {
            group.forget();
            if let Ok(mut probe) = self.send(&Request::Ring) {
                probe.answer().await;
            }
            self.polls_allowed.add_permits(POLL_GROUP.into());
        }
    }

    /// Probes a node that seems distant, in case it was only busy during the handshake. Routing avoids such a
    /// node, so no request would correct the estimate. Nor do keep-alives, whose acknowledgements are
    /// delayed.
    async fn remeasure_distance(self: Arc<Self>) {
        let mut pause = REMEASURE_AFTER;
        while timeout(pause, self.connection.closed()).await.is_err() && self.min_rtt() > FAR_MIN {
            if let Ok(mut probe) = self.send(&Request::Ring) {
                probe.answer().await;
            }
            pause += pause / 2;
        }
    }

    /// Cancels a request whose answer is no longer needed: frees its slot and tells the node.
    fn cancel(&self, id: u64) {
        let mut shared = self.lock();
        let waited = shared.pending.take(id).is_some();
        if waited && !shared.closed {
            let first = shared.out.is_empty();
            append_cancel(&mut shared.out, id);
            drop(shared);
            if first {
                self.outgoing.notify_one();
            }
        }
    }

    /// Closes the connection and ends all waiting requests.
    pub(crate) fn close(&self, code: u32) {
        let waiting = {
            let mut shared = self.lock();
            shared.closed = true;
            shared.out = BytesMut::new();
            shared.pending.drain()
        };
        self.connection.close(code.into(), b"");
        self.outgoing.notify_one();
        self.polls_allowed.close();
        self.polls_unread.close();
        // Dropping the answer channels tells every waiting caller that the connection is lost.
        drop(waiting);
    }

    /// Closes the connection if the node owes answers and sends no datagrams. Call this often: a
    /// killed node sends nothing, and QUIC alone would notice only after half a minute.
    pub(crate) fn watch(self: &Arc<Self>, now: Instant) {
        let datagrams = self.connection.stats().udp_rx.datagrams;
        let silence = {
            let mut shared = self.lock();
            if shared.closed {
                return;
            }
            let idle = shared.pending.is_empty();
            let heard = &mut shared.heard;
            if idle || datagrams != heard.datagrams {
                *heard = Heard {
                    datagrams,
                    at: now,
                    asked: false,
                };
                return;
            }
            if !heard.asked && now.duration_since(heard.at) > QUIET {
                // This process may have been paused. The node still gets its full time to answer the probe.
                heard.at = now - QUIET;
            }
            let silence = now.duration_since(heard.at);
            if silence < QUIET || (heard.asked && silence < DEAD) {
                return;
            }
            heard.asked = true;
            silence
        };
        if silence >= DEAD {
            tracing::debug!(
                node = self.node,
                ?silence,
                "closing the connection to an unresponsive node"
            );
            self.close(close::REPLACED);
        } else if let Err(error) = self.send(&Request::Ring) {
            // The probe only has to provoke a QUIC acknowledgement, so ignore its answer and any failure.
            tracing::trace!(node = self.node, ?error, "cannot send a liveness probe");
        }
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn write(self: Arc<Self>, mut send: SendStream) {
        loop {
            self.outgoing.notified().await;
            let out = {
                let mut shared = self.lock();
                if shared.closed {
                    return;
                }
                shared.unsent = 0;
                shared.out.split().freeze()
            };
            if let Err(error) = send.write_chunk(out).await {
                tracing::debug!(node = self.node, %error, "cannot write to the node");
                self.close(close::SHUTDOWN);
                return;
            }
        }
    }

    async fn read(
        self: Arc<Self>,
        mut receive: RecvStream,
        mut reader: FrameReader,
        told_ring: impl Fn(&str, &[u8]) + Send + Sync,
    ) {
        let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
        let mut frames = Vec::new();
        let code = loop {
            loop {
                match reader.next_frame() {
                    Ok(Some(frame)) => frames.push(frame),
                    Ok(None) => break,
                    Err(error) => {
                        tracing::warn!(node = self.node, %error, "the node sent an invalid frame");
                        self.close(close::PROTOCOL);
                        return;
                    }
                }
            }
            dispatch(self.match_answers(&mut frames, &told_ring)).await;
            match receive.read_chunks(&mut chunks).await {
                Ok(Some(count)) => {
                    let full = chunks.iter_mut().take(count);
                    full.for_each(|chunk| reader.feed(std::mem::take(chunk)));
                }
                Ok(None) => break close::SHUTDOWN,
                Err(error) => {
                    tracing::debug!(node = self.node, %error, "the connection is closed");
                    break close::SHUTDOWN;
                }
            }
        };
        self.close(code);
    }

    /// Pairs each answer frame with the caller that waits for it. Passes rings that the node sent
    /// unasked to `told_ring`.
    fn match_answers(
        &self,
        frames: &mut Vec<Frame>,
        told_ring: impl Fn(&str, &[u8]),
    ) -> Vec<Answer> {
        // Frames with id zero answer no request: the node sends them unasked.
        let told = frames.extract_if(.., |frame| frame.id == 0);
        for frame in told.filter(|frame| frame.kind == kind::RING_IS) {
            told_ring(&self.node, &frame.body);
        }
        let mut shared = self.lock();
        frames
            .drain(..)
            .filter_map(|frame| Some((shared.pending.take(frame.id)?, frame)))
            .collect()
    }
}

/// An answer, and the caller that waits for it.
type Answer = (oneshot::Sender<Frame>, Frame);

/// Passes each answer to its caller. Yields after each group of gets, so that their callers can send
/// new requests, and the nodes work meanwhile. Writes would gain nothing, since they wait for disks.
async fn dispatch(answers: Vec<Answer>) {
    let group = GROUP_GETS.max(answers.len().div_ceil(GROUPS_MAX));
    let mut gets = 0;
    for (taker, frame) in answers {
        if gets == group {
            yield_now().await;
            gets = 0;
        }
        gets += usize::from(frame.kind == kind::GOT);
        // Ignore a send error: the caller may just have stopped waiting for this answer.
        drop(taker.send(frame));
    }
}

/// A request that has been sent. Dropping this cancels it.
#[derive(Debug)]
pub(crate) struct Waiting {
    lane: Arc<Lane>,
    id: u64,
    receiver: oneshot::Receiver<Frame>,
    answered: bool,
}

impl Waiting {
    /// Waits for the answer; `None` if the connection was lost first. Cancel-safe.
    pub(crate) async fn answer(&mut self) -> Option<Frame> {
        let answer = (&mut self.receiver).await.ok();
        self.answered = true;
        answer
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if !self.answered {
            self.lane.cancel(self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    /// Returns the sizes of the groups in which `hand_out` delivers `count` answers of this kind.
    fn groups(kind: u16, count: usize) -> Vec<usize> {
        let frame = Frame {
            kind,
            flags: 0,
            id: 1,
            body: Bytes::new(),
        };
        let (takers, mut callers): (Vec<_>, Vec<_>) =
            (0..count).map(|_| oneshot::channel()).unzip();
        let answers = takers.into_iter().map(|taker| (taker, frame.clone()));
        let mut handing = pin!(dispatch(answers.collect()));
        let mut groups = Vec::new();
        loop {
            let state = handing
                .as_mut()
                .poll(&mut Context::from_waker(Waker::noop()));
            let answered = callers.extract_if(.., |caller| caller.try_recv().is_ok());
            groups.push(answered.count());
            if state.is_ready() {
                return groups;
            }
        }
    }

    #[test]
    fn answers_to_gets_are_handed_out_in_a_few_groups() {
        assert_eq!(groups(kind::GOT, GROUP_GETS), [GROUP_GETS]);
        assert_eq!(groups(kind::GOT, GROUP_GETS + 1), [GROUP_GETS, 1]);
        assert_eq!(groups(kind::GOT, 1_000), [250; GROUPS_MAX]);
        assert_eq!(groups(kind::WRITTEN, 1_000), [1_000]);
    }
}
