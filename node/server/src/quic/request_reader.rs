//! Reads the requests of a QUIC client, and passes them to the node as fast as its memory allows.
//!
//! While requests wait for memory, their stream is not read, and QUIC's flow control stops the client.

use std::{collections::BTreeMap, sync::Arc};

use quinn::{Connection, ConnectionError, VarInt};
use quorate_runtime::message::{Principal, Role};
use quorate_wire::{Frame, Limit, Response, frame::kind, trace};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::{
    host::Host,
    memory::{
        pool::{ALWAYS_GRANTED_LEASE_BYTES, ByteLease, BytePool},
        response_size_estimates::BucketEstimateIndex,
    },
    net::{
        buffer_pools::{
            BUDGET_EXEMPT_RESPONSE_BYTES, MEMORY_WAIT_TIMEOUT, count_and_build_overload_error,
        },
        codec::{
            ClientRequestBatch, decode_request, is_backlogged, positions_of_cancel_frames,
            remove_cancelled_requests, send_response,
        },
        frames::{
            FrameReadOutcome, FrameStream, LARGE_FRAME_TIMEOUT, ReceiveError, UploadDeadline,
        },
        send_queue::SendQueue,
    },
};

/// A batch is closed once it needs this much memory, because it holds all of it until its last response.
const BATCH_BYTES: usize = 256 << 10;
/// The maximum number of frames in a batch, whose small responses and errors are not reserved in advance.
const BATCH_FRAMES_MAX: usize = 256;
/// The same while the user's unread responses have exhausted the response pool.
const BATCH_FRAMES_MAX_WITHOUT_MEMORY: usize = 8;

/// The receiving side of one stream of a client.
pub(crate) struct RequestReader {
    pub(crate) host: Arc<Host>,
    pub(crate) connection: Connection,
    pub(crate) principal: Arc<Principal>,
    pub(crate) send_queue: Arc<SendQueue>,
    /// The user's share of the memory for requests.
    pub(crate) request_pool: Arc<BytePool>,
    /// Limits the partly received large frames on all streams of the connection, so that a slow sender holds
    /// only a part of the request pool.
    pub(crate) partial_frames: Arc<BytePool>,
}

impl RequestReader {
    /// Serves the stream until it ends. `window` returns how many bytes the client may send ahead.
    pub(crate) async fn run(
        &self,
        mut stream: FrameStream,
        window: impl Fn() -> usize,
    ) -> Result<(), ReceiveError> {
        if self.is_admin() {
            stream.allow_restore_frame_size();
        }
        let mut frames = Vec::new();
        let mut granted = 0;
        loop {
            let window = window();
            if std::mem::replace(&mut granted, window) != window {
                set_receive_window(&self.connection, window);
            }
            let arrived =
                stream.receive_frames_up_to_size(ALWAYS_GRANTED_LEASE_BYTES, &mut frames).await?;
            let mut large = None;
            let _turn = match arrived {
                FrameReadOutcome::End => return Ok(()),
                FrameReadOutcome::Frames => None,
                FrameReadOutcome::LargeHeader(length) => {
                    let received = self.receive_large_frame(&mut stream, length, &mut frames);
                    let Some((turn, lease)) = received.await? else {
                        if let Some(id) = stream.skip_body() {
                            self.reject_over_memory_limit(id, Limit::RequestBytesInFlight);
                        }
                        continue;
                    };
                    large = Some(lease);
                    Some(turn)
                }
            };
            remove_cancelled_requests(&mut frames);
            let deadline = Instant::now() + MEMORY_WAIT_TIMEOUT;
            while !frames.is_empty() {
                // Even a rejection takes memory. The writer disconnects a client that never reads.
                while is_backlogged(&self.send_queue) && self.connection.close_reason().is_none() {
                    sleep(MEMORY_WAIT_TIMEOUT / 64).await;
                }
                // Discard the frames that were still buffered when the node closed the connection.
                if self.connection.close_reason() == Some(ConnectionError::LocallyClosed) {
                    return Ok(());
                }
                self.reserve_memory_and_start(&mut frames, large.take(), deadline).await;
            }
            // Release a large buffer, in case the connection now goes idle.
            frames.shrink_to(64);
        }
    }

    fn is_admin(&self) -> bool {
        self.principal.role == Role::Admin && !self.host.access_table().is_confined(&self.principal)
    }

    /// Waits for the memory of the first requests in `frames`, and starts them. Rejects them at the
    /// `deadline`. `large` is the memory of the first frame, if that was reserved during its arrival.
    async fn reserve_memory_and_start(
        &self,
        frames: &mut Vec<Frame>,
        mut large: Option<ByteLease>,
        deadline: Instant,
    ) {
        let buffers = &self.host.buffers;
        let is_exhausted = self.send_queue.pool.is_over_hard_limit();
        let frames_max =
            if is_exhausted { BATCH_FRAMES_MAX_WITHOUT_MEMORY } else { BATCH_FRAMES_MAX };
        let mut requests = Vec::with_capacity(frames.len().min(frames_max));
        let mut count = 0;
        let mut written = 0;
        let mut read = 0;
        let mut traced = BTreeMap::new();
        for frame in frames.iter_mut().take(frames_max) {
            if let Some(parent) = trace::take_from_frame(frame)
                && self.host.tracer.is_some()
            {
                traced.insert(frame.id, parent);
            }
            count += 1;
            if frame.kind == kind::CANCEL {
                continue;
            }
            let is_write = matches!(frame.kind, kind::PUT | kind::RESTORE | kind::WRITE_BATCH);
            let charge = |bytes: usize| match &mut large {
                Some(lease) => lease.grow_to_cover(bytes),
                // Small reads must not wait for the memory that writes hold.
                None if is_write || BUDGET_EXEMPT_RESPONSE_BYTES < bytes => written += bytes,
                None => {}
            };
            let mut is_report = false;
            match decode_request(frame, self.is_admin(), charge) {
                Ok(request) => {
                    is_report = request.is_report();
                    read += buffers.response_sizes.estimate(&request);
                    requests.push((frame.id, request));
                }
                Err(error) => send_response(&self.send_queue, frame.id, Response::Error(error)),
            }
            // A report has no size estimate, so the node builds only one at a time.
            if is_report || large.is_some() || BATCH_BYTES <= written + read {
                break;
            }
        }
        let cancelled = positions_of_cancel_frames(&frames[..count]);
        frames.drain(..count);
        let mut limit = Limit::AnswerBytes;
        let reserve = async {
            // Reserve response memory first, so that a client that stops reading holds no request memory.
            let responses = self.send_queue.pool.reserve(read).await;
            limit = Limit::RequestBytesInFlight;
            let requests = match large {
                Some(lease) => lease,
                None if written == 0
                    || (written <= ALWAYS_GRANTED_LEASE_BYTES
                        && !self.request_pool.is_over_hard_limit()) =>
                {
                    self.request_pool.reserve_without_waiting(written)
                }
                None => self.request_pool.reserve(written).await,
            };
            [responses, requests]
        };
        let leases = timeout_at(deadline, reserve).await.ok();
        if leases.is_none() {
            // Reject only data requests; admin requests must work even when memory is exhausted.
            requests.retain(|(id, request)| {
                let Some(index) = BucketEstimateIndex::for_request(request) else { return true };
                // Without a sample, the estimate would stay too high, and small reads would keep waiting.
                buffers.response_sizes.add_sample(index, 0);
                self.reject_over_memory_limit(*id, limit);
                false
            });
        }
        let send_queue = self.send_queue.clone();
        let batch = Arc::new(ClientRequestBatch { send_queue, leases });
        self.host.on_client_requests(requests, &traced, &cancelled, &batch, &self.principal);
    }

    /// Receives a large frame. Returns its leases from the connection's pool and from the user's pool, or
    /// `None` if one of them takes longer than `MEMORY_WAIT_TIMEOUT`.
    async fn receive_large_frame(
        &self,
        stream: &mut FrameStream,
        length: usize,
        frames: &mut Vec<Frame>,
    ) -> Result<Option<(ByteLease, ByteLease)>, ReceiveError> {
        let Ok(turn) = timeout(MEMORY_WAIT_TIMEOUT, self.partial_frames.reserve(length)).await
        else {
            return Ok(None);
        };
        let mut lease = self.request_pool.reserve_without_waiting(0);
        // An estimate of the bytes that arrived together with the header.
        let mut arrived = ALWAYS_GRANTED_LEASE_BYTES;
        let mut deadline = UploadDeadline::new(LARGE_FRAME_TIMEOUT);
        while frames.is_empty() {
            if timeout(MEMORY_WAIT_TIMEOUT, lease.grow_to_at_least(arrived.min(length), length))
                .await
                .is_err()
            {
                return Ok(None);
            }
            let more = timeout_at(deadline.at, stream.continue_partial_frame(frames)).await;
            let bytes = more.map_err(|_| ReceiveError::Stalled)??;
            deadline.record_arrival(bytes);
            arrived += bytes;
        }
        lease.grow_to_cover(length);
        Ok(Some((turn, lease)))
    }

    fn reject_over_memory_limit(&self, id: u64, limit: Limit) {
        let error = count_and_build_overload_error(limit, &self.host.metrics);
        send_response(&self.send_queue, id, Response::Error(error));
    }
}

/// Sets how many bytes the other side may send that this node has not read yet.
pub(crate) fn set_receive_window(connection: &Connection, bytes: usize) {
    connection.set_receive_window(VarInt::try_from(bytes).unwrap_or(VarInt::MAX));
}
