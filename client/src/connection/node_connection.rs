//! One open connection to a node, which multiplexes requests over a single long-lived QUIC stream.
//!
//! Callers encode requests into the send buffer, and wait for their responses. One task writes all buffered
//! requests together; another reads responses and dispatches them by request id.
//!
//! The buffer and the number of outstanding requests are limited. A node that stops reading is
//! therefore sent no more requests, and cannot use up the client's memory: callers choose another
//! node.
//!
//! Dropping a request cancels it, and the node skips it if it has not started. A closed connection is never
//! reopened, and all its outstanding requests fail.

use std::{
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream};
use slotmap::{DefaultKey, Key as _, KeyData, SlotMap};
use tokio::{
    sync::{Notify, Semaphore, oneshot},
    task::yield_now,
    time::{Instant, timeout},
};
use tokio_util::task::TaskTracker;

use crate::{policy::node_selection::NEARBY_RTT_MARGIN, transport::close};
use quorate_wire::{
    EncodeError, Frame, FrameReader, Limit, Request, TraceParent,
    frame::{append_cancel, kind},
    trace,
};

/// The outgoing buffer rejects requests once it holds this many bytes. Below that, it accepts a
/// request of any size.
const SEND_BUFFER_BYTES_MAX: usize = 8 << 20;
/// The maximum number of outstanding requests on one connection. It exceeds what a node accepts from
/// all its clients together.
const OUTSTANDING_REQUESTS_MAX: usize = 16_384;
/// Long polls are sent in groups of this size, with at most two groups not yet read by the node. Otherwise an
/// ordinary request could queue behind thousands of long polls.
const LONG_POLLS_PER_BATCH: u16 = 64;

/// The maximum number of chunks that one read takes from the QUIC stream.
const QUIC_CHUNKS_PER_READ_MAX: usize = 32;
/// How many responses to gets the reading task delivers before it yields, so that callers can send new
/// requests. Otherwise client and nodes would take turns instead of working at the same time.
const GET_RESPONSES_PER_YIELD: usize = 32;
/// The maximum number of groups in which the responses from one stream read are delivered. The task
/// yields between groups, and in a busy program each yield adds delay.
const YIELDS_PER_STREAM_READ_MAX: usize = 4;
/// If requests are outstanding and nothing arrives for this long, the client probes the node.
const LIVENESS_PROBE_AFTER: Duration = Duration::from_millis(200);
/// A node that sends nothing for this long counts as dead. Even a busy node acknowledges the client's
/// probe request within a few milliseconds, at the QUIC level.
const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(700);
/// A distant node has this many round trips to acknowledge the probe, enough for a retransmission.
const PROBE_ROUND_TRIPS: u32 = 4;
/// A connection that moves this much between two liveness checks is transferring data. It is one full packet.
const TRANSFER_BYTES_MIN: u64 = 1_200;
/// A transfer is long once this many liveness checks have seen it, and no response has completed meanwhile.
const LONG_TRANSFER_CHECKS: u32 = 8;
/// The initial delay before remeasuring a high round-trip time. Each further delay is 50 % longer.
const REMEASURE_RTT_AFTER: Duration = Duration::from_millis(100);

/// Why a request was not sent.
#[derive(Debug)]
pub(crate) enum SendError {
    /// The connection is closed.
    Closed,
    /// Too many requests are outstanding, or too many bytes unsent. Contains the name of the limit.
    Full(Limit),
    /// The request cannot be encoded.
    Encode(EncodeError),
}

#[derive(Debug)]
struct ConnectionState {
    send_buffer: BytesMut,
    /// The number of requests in `send_buffer`.
    unsent: usize,
    /// A request's id is its key, which is never zero. A reused slot gets a new key, so a late response to a
    /// cancelled request reaches nobody.
    pending: SlotMap<DefaultKey, oneshot::Sender<Frame>>,
    closed: bool,
    liveness: LivenessProbeState,
    transfers: Transfers,
}

impl ConnectionState {
    fn take_pending(&mut self, id: u64) -> Option<oneshot::Sender<Frame>> {
        self.pending.remove(KeyData::from_ffi(id).into())
    }
}

/// The latest signs that a connection is busy with moving data, for which requests may have to wait.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Transfers {
    /// When the connection was last seen uploading.
    pub(crate) uploaded_at: Option<Instant>,
    /// When data last arrived that did not complete its response.
    pub(crate) downloaded_at: Option<Instant>,
    /// The size of that response.
    pub(crate) download_bytes: usize,
    /// The bytes that the connection had sent and received at the last liveness check.
    bytes: (u64, u64),
    /// The number of liveness checks that have seen data move since the last complete response.
    busy_checks: u32,
}

impl Transfers {
    /// Notes the connection's totals at a liveness check. Returns true if a long transfer has advanced.
    fn advance(&mut self, sent: u64, received: u64, now: Instant) -> bool {
        let (sent_before, received_before) = std::mem::replace(&mut self.bytes, (sent, received));
        if sent_before + TRANSFER_BYTES_MIN <= sent {
            self.uploaded_at = Some(now);
        } else if received < received_before + TRANSFER_BYTES_MIN {
            return false;
        }
        self.busy_checks = self.busy_checks.saturating_add(1);
        LONG_TRANSFER_CHECKS <= self.busy_checks
    }
}

/// When the last datagram from the node arrived, and whether the client has probed the node since.
#[derive(Debug)]
struct LivenessProbeState {
    datagrams: u64,
    last_received: Instant,
    probe_sent: bool,
}

/// An open QUIC connection to one node, with its unsent and outstanding requests.
#[derive(Debug)]
pub(crate) struct NodeConnection {
    quic: Connection,
    node: String,
    /// True if the node exports traces. Older releases would reject a request with a trace context.
    accepts_traces: bool,
    /// Why the connection was closed.
    close_reason: OnceLock<String>,
    shared: Mutex<ConnectionState>,
    wake_writer: Notify,
    /// A permit for each long poll that may start.
    long_poll_permits: Semaphore,
    /// A permit for each long poll that the node may not have read yet.
    unread_long_polls: Semaphore,
}

impl NodeConnection {
    /// Spawns the connection's reading and writing tasks in `tracker`, after the exchange of Hello.
    /// `reader` may already contain bytes that followed the node's Hello. The callback `on_ring_update`
    /// receives the node's name and every ring update that the node pushes.
    pub(crate) fn spawn_io_tasks(
        quic: Connection,
        hello: &quorate_wire::HelloReply,
        send: SendStream,
        receive: RecvStream,
        reader: FrameReader,
        tracker: &TaskTracker,
        on_ring_update: impl Fn(&str, &[u8]) + Send + Sync + 'static,
    ) -> Arc<Self> {
        let connection = Arc::new(Self {
            quic,
            node: hello.node.clone(),
            accepts_traces: hello.traces,
            close_reason: OnceLock::new(),
            shared: Mutex::new(ConnectionState {
                send_buffer: BytesMut::new(),
                unsent: 0,
                pending: SlotMap::new(),
                closed: false,
                liveness: LivenessProbeState {
                    datagrams: 0,
                    last_received: Instant::now(),
                    probe_sent: false,
                },
                transfers: Transfers::default(),
            }),
            wake_writer: Notify::new(),
            long_poll_permits: Semaphore::new(usize::from(2 * LONG_POLLS_PER_BATCH)),
            unread_long_polls: Semaphore::new(0),
        });
        tracker.spawn(connection.clone().pace_long_polls());
        tracker.spawn(connection.clone().remeasure_rtt());
        tracker.spawn(connection.clone().write_loop(send));
        tracker.spawn(connection.clone().read_loop(receive, reader, on_ring_update));
        connection
    }

    /// The node's name, from its Hello message.
    pub(crate) fn node_name(&self) -> &str {
        &self.node
    }

    /// The shortest round-trip time that QUIC has measured on this connection.
    pub(crate) fn min_rtt(&self) -> Duration {
        self.quic.min_rtt()
    }

    /// The current round-trip time, which includes the queues of the network.
    pub(crate) fn rtt(&self) -> Duration {
        self.quic.rtt()
    }

    pub(crate) fn transfers(&self) -> Transfers {
        self.lock_state().transfers
    }

    /// Updates [`Self::transfers`]; call this at each liveness check. True if a long transfer has advanced.
    pub(crate) fn observe_transfers(&self, now: Instant) -> bool {
        let stats = self.quic.stats();
        self.lock_state().transfers.advance(stats.udp_tx.bytes, stats.udp_rx.bytes, now)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.lock_state().closed
    }

    /// Why the connection was closed; `None` while it is open.
    pub(crate) fn close_reason(&self) -> Option<&str> {
        self.close_reason.get().map(String::as_str)
    }

    /// The number of requests in the outgoing buffer; `None` if the connection is closed.
    pub(crate) fn unsent_request_count(&self) -> Option<usize> {
        let shared = self.lock_state();
        (!shared.closed).then_some(shared.unsent)
    }

    /// Appends a request to the outgoing buffer. The writing task sends it unless the connection is lost.
    pub(crate) fn send(self: &Arc<Self>, request: &Request) -> Result<PendingResponse, SendError> {
        self.send_traced(request, None)
    }

    /// Like [`send`](Self::send), and makes the request a child of `parent` if the node exports traces.
    pub(crate) fn send_traced(
        self: &Arc<Self>,
        request: &Request,
        parent: Option<TraceParent>,
    ) -> Result<PendingResponse, SendError> {
        let (sender, receiver) = oneshot::channel();
        let (id, was_empty) = {
            let mut shared = self.lock_state();
            if shared.closed {
                return Err(SendError::Closed);
            }
            if shared.send_buffer.len() > SEND_BUFFER_BYTES_MAX {
                return Err(SendError::Full(Limit::LaneBytes));
            }
            if shared.pending.len() >= OUTSTANDING_REQUESTS_MAX {
                return Err(SendError::Full(Limit::LaneRequests));
            }
            let start = shared.send_buffer.len();
            let id = shared.pending.insert(sender).data().as_ffi();
            if let Err(error) = request.append_to(&mut shared.send_buffer, id) {
                shared.take_pending(id);
                return Err(SendError::Encode(error));
            }
            if let Some(parent) = parent.filter(|_| self.accepts_traces) {
                trace::append_to_frame(&mut shared.send_buffer, start, parent);
            }
            shared.unsent += 1;
            (id, start == 0)
        };
        if was_empty {
            self.wake_writer.notify_one();
        }
        Ok(PendingResponse { connection: self.clone(), id, receiver, is_complete: false })
    }

    /// Waits until a long poll may be sent, or the connection is closed. Cancel-safe.
    pub(crate) async fn wait_to_send_long_poll(&self) {
        if let Ok(permit) = self.long_poll_permits.acquire().await {
            permit.forget();
            self.unread_long_polls.add_permits(1);
        }
    }

    /// Admits another group of long polls whenever the node has read a group. Long polls are not
    /// acknowledged, but the node reads in order, so the response to a later probe proves that it has read
    /// them.
    async fn pace_long_polls(self: Arc<Self>) {
        while let Ok(group) = self.unread_long_polls.acquire_many(LONG_POLLS_PER_BATCH.into()).await
        {
            group.forget();
            if let Ok(mut probe) = self.send(&Request::Ring) {
                probe.wait_for_response().await;
            }
            self.long_poll_permits.add_permits(LONG_POLLS_PER_BATCH.into());
        }
    }

    /// Probes a node with a high round-trip time, which may only have been busy during the handshake. Nothing
    /// else would correct the estimate: routing avoids the node, and keep-alives are acknowledged late.
    async fn remeasure_rtt(self: Arc<Self>) {
        let mut pause = REMEASURE_RTT_AFTER;
        while timeout(pause, self.quic.closed()).await.is_err()
            && self.min_rtt() > NEARBY_RTT_MARGIN
        {
            if let Ok(mut probe) = self.send(&Request::Ring) {
                probe.wait_for_response().await;
            }
            pause += pause / 2;
        }
    }

    /// Cancels a request whose response is no longer needed: frees its slot and tells the node.
    fn cancel_request(&self, id: u64) {
        let mut shared = self.lock_state();
        let waited = shared.take_pending(id).is_some();
        if waited && !shared.closed {
            let was_empty = shared.send_buffer.is_empty();
            append_cancel(&mut shared.send_buffer, id);
            drop(shared);
            if was_empty {
                self.wake_writer.notify_one();
            }
        }
    }

    /// Closes the connection and ends all waiting requests.
    pub(crate) fn close(&self, code: u32) {
        // Ask QUIC first, because closing the connection replaces its reason.
        self.close_reason.get_or_init(|| match (self.quic.close_reason(), code) {
            (Some(error), _) => format!("the connection was lost: {error}"),
            (None, close::REPLACED) => "the node has stopped responding".to_owned(),
            (None, _) => "the connection was closed".to_owned(),
        });
        let waiting = {
            let mut shared = self.lock_state();
            shared.closed = true;
            shared.send_buffer = BytesMut::new();
            std::mem::take(&mut shared.pending)
        };
        self.quic.close(code.into(), b"");
        self.wake_writer.notify_one();
        self.long_poll_permits.close();
        self.unread_long_polls.close();
        // Dropping the response channels tells every waiting caller that the connection is lost.
        drop(waiting);
    }

    /// Closes the connection if requests are outstanding and no datagrams arrive. Call this often, because
    /// QUIC alone takes half a minute to detect a killed node. `rtt` is the round-trip time to allow for.
    pub(crate) fn probe_or_close_if_unresponsive(self: &Arc<Self>, now: Instant, rtt: Duration) {
        let datagrams = self.quic.stats().udp_rx.datagrams;
        let limit = UNRESPONSIVE_AFTER.max(LIVENESS_PROBE_AFTER + PROBE_ROUND_TRIPS * rtt);
        let unresponsive_for = {
            let mut shared = self.lock_state();
            if shared.closed {
                return;
            }
            let idle = shared.pending.is_empty();
            let liveness = &mut shared.liveness;
            if idle || datagrams != liveness.datagrams {
                *liveness = LivenessProbeState { datagrams, last_received: now, probe_sent: false };
                return;
            }
            if !liveness.probe_sent
                && now.duration_since(liveness.last_received) > LIVENESS_PROBE_AFTER
            {
                // This process may have been paused, so give the node the full time to respond to the probe.
                liveness.last_received = now - LIVENESS_PROBE_AFTER;
            }
            let unresponsive_for = now.duration_since(liveness.last_received);
            if unresponsive_for < LIVENESS_PROBE_AFTER
                || (liveness.probe_sent && unresponsive_for < limit)
            {
                return;
            }
            liveness.probe_sent = true;
            unresponsive_for
        };
        if unresponsive_for >= limit {
            tracing::debug!(
                node = self.node,
                ?unresponsive_for,
                "closing the connection to an unresponsive node"
            );
            self.close(close::REPLACED);
        } else if let Err(error) = self.send(&Request::Ring) {
            // The probe only has to provoke a QUIC acknowledgement, so ignore its response and any failure.
            tracing::trace!(node = self.node, ?error, "cannot send a liveness probe");
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, ConnectionState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn write_loop(self: Arc<Self>, mut send: SendStream) {
        loop {
            self.wake_writer.notified().await;
            let out = {
                let mut shared = self.lock_state();
                if shared.closed {
                    return;
                }
                shared.unsent = 0;
                shared.send_buffer.split().freeze()
            };
            if let Err(error) = send.write_chunk(out).await {
                tracing::debug!(node = self.node, %error, "cannot write to the node");
                self.close(close::SHUTDOWN);
                return;
            }
        }
    }

    async fn read_loop(
        self: Arc<Self>,
        mut receive: RecvStream,
        mut reader: FrameReader,
        on_ring_update: impl Fn(&str, &[u8]) + Send + Sync,
    ) {
        let mut chunks = [const { Bytes::new() }; QUIC_CHUNKS_PER_READ_MAX];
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
            if let Some(bytes) = reader.pending_body_len() {
                let transfers = &mut self.lock_state().transfers;
                transfers.downloaded_at = Some(Instant::now());
                transfers.download_bytes = bytes;
            }
            deliver_responses(self.match_responses_to_callers(&mut frames, &on_ring_update)).await;
            match receive.read_chunks(&mut chunks).await {
                Ok(Some(count)) => {
                    let full = chunks.iter_mut().take(count);
                    full.for_each(|chunk| reader.push_bytes(std::mem::take(chunk)));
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

    /// Pairs each response frame with its waiting caller, and passes pushed rings to `on_ring_update`.
    fn match_responses_to_callers(
        &self,
        frames: &mut Vec<Frame>,
        on_ring_update: impl Fn(&str, &[u8]),
    ) -> Vec<MatchedResponse> {
        // Frames with id zero are pushed by the node, and belong to no request.
        let pushed = frames.extract_if(.., |frame| frame.id == 0);
        for frame in pushed.filter(|frame| frame.kind == kind::RING_REPLY) {
            on_ring_update(&self.node, &frame.body);
        }
        let mut shared = self.lock_state();
        if !frames.is_empty() {
            shared.transfers.busy_checks = 0;
        }
        frames.drain(..).filter_map(|frame| Some((shared.take_pending(frame.id)?, frame))).collect()
    }
}

/// A response, and the caller that waits for it.
type MatchedResponse = (oneshot::Sender<Frame>, Frame);

/// Passes each response to its caller. Yields after each group of gets, so that their callers can send
/// new requests, and the nodes work meanwhile. Writes would gain nothing, since they wait for disks.
async fn deliver_responses(responses: Vec<MatchedResponse>) {
    let group = GET_RESPONSES_PER_YIELD.max(responses.len().div_ceil(YIELDS_PER_STREAM_READ_MAX));
    let mut gets = 0;
    for (sender, frame) in responses {
        if gets == group {
            yield_now().await;
            gets = 0;
        }
        gets += usize::from(frame.kind == kind::GET_REPLY);
        // Ignore a send error: the caller may just have stopped waiting for this response.
        drop(sender.send(frame));
    }
}

/// A request that has been sent. Dropping this cancels it.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    connection: Arc<NodeConnection>,
    id: u64,
    receiver: oneshot::Receiver<Frame>,
    is_complete: bool,
}

impl PendingResponse {
    /// Waits for the response; `None` if the connection was lost first. Cancel-safe.
    pub(crate) async fn wait_for_response(&mut self) -> Option<Frame> {
        let response = (&mut self.receiver).await.ok();
        self.is_complete = true;
        response
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if !self.is_complete {
            self.connection.cancel_request(self.id);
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

    /// Returns the sizes of the groups in which `deliver_responses` delivers `count` responses of this kind.
    fn dispatch_group_sizes(kind: u16, count: usize) -> Vec<usize> {
        let frame = Frame { kind, flags: 0, id: 1, body: Bytes::new() };
        let (senders, mut callers): (Vec<_>, Vec<_>) =
            (0..count).map(|_| oneshot::channel()).unzip();
        let responses = senders.into_iter().map(|sender| (sender, frame.clone()));
        let mut dispatching = pin!(deliver_responses(responses.collect()));
        let mut groups = Vec::new();
        loop {
            let state = dispatching.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let completed = callers.extract_if(.., |caller| caller.try_recv().is_ok());
            groups.push(completed.count());
            if state.is_ready() {
                return groups;
            }
        }
    }

    #[test]
    fn connection_yields_to_other_tasks_between_groups_of_get_responses() {
        assert_eq!(
            dispatch_group_sizes(kind::GET_REPLY, GET_RESPONSES_PER_YIELD),
            [GET_RESPONSES_PER_YIELD]
        );
        assert_eq!(
            dispatch_group_sizes(kind::GET_REPLY, GET_RESPONSES_PER_YIELD + 1),
            [GET_RESPONSES_PER_YIELD, 1]
        );
        assert_eq!(dispatch_group_sizes(kind::GET_REPLY, 1_000), [250; YIELDS_PER_STREAM_READ_MAX]);
        assert_eq!(dispatch_group_sizes(kind::WRITE_REPLY, 1_000), [1_000]);
    }
}
