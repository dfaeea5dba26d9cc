//! Reads the requests of a QUIC client, and passes them to the node as fast as its memory allows.
//!
//! While requests wait for memory, their stream is not read, and QUIC's flow control stops the client.

use std::sync::Arc;

use quinn::{Connection, VarInt};
use quorate_core::message::Principal;
use quorate_wire::{Frame, Limit, Response, frame::kind};
use tokio::time::{Instant, timeout_at};

use super::{
    buffers::{MEMORY_WAIT, no_memory},
    codec::{ClientBatch, answer, remove_cancelled},
    frames::{Arrived, Frames, ReceiveError},
    host::Host,
    lane::Lane,
    pool::{ByteLease, SMALL_BYTES},
};

/// A batch takes no further request once it needs this much memory. A batch keeps all its memory until
/// its last request is answered.
const BATCH_BYTES: usize = 256 << 10;

/// The receiving side of one stream of a client.
pub(super) struct Intake {
    pub(super) host: Arc<Host>,
    pub(super) connection: Connection,
    pub(super) principal: Arc<Principal>,
    pub(super) answers: Arc<Lane>,
}

impl Intake {
    /// Serves the stream until it ends. `window` returns how many bytes the client may send ahead.
    pub(super) async fn run(
        &self,
        mut stream: Frames,
        window: impl Fn() -> usize,
    ) -> Result<(), ReceiveError> {
        let (mut frames, mut granted) = (Vec::new(), 0);
        loop {
            let window = window();
            if std::mem::replace(&mut granted, window) != window {
                set_window(&self.connection, window);
            }
            let mut large = None;
            match stream.receive_up_to(SMALL_BYTES, &mut frames).await? {
                Arrived::End => return Ok(()),
                Arrived::Frames => {}
                Arrived::Header(length) => {
                    large = Some(self.host.buffers.requests.reserve(length).await);
                    stream.receive_body(&mut frames).await?;
                }
            }
            remove_cancelled(&mut frames);
            let deadline = Instant::now() + MEMORY_WAIT;
            while !frames.is_empty() {
                self.start_some(&mut frames, large.take(), deadline).await;
            }
            // An idle connection keeps no large buffer.
            frames.shrink_to(64);
        }
    }

    /// Waits for the memory of the first requests in `frames`, and starts them. Refuses them at the
    /// `deadline`. `large` is the memory of the first frame, if that was reserved before its arrival.
    async fn start_some(
        &self,
        frames: &mut Vec<Frame>,
        large: Option<ByteLease>,
        deadline: Instant,
    ) {
        let (buffers, metrics) = (&self.host.buffers, &self.host.metrics);
        let (mut count, mut written, mut read) = (0, 0, 0);
        for frame in frames.iter() {
            if frame.kind == kind::PUT {
                buffers.observe(frame.body.len());
                written += frame.body.len();
            }
            if needs_memory(frame) {
                read += buffers.estimate();
            }
            count += 1;
            if large.is_some() || BATCH_BYTES <= written + read {
                break;
            }
        }
        let mut batch: Vec<Frame> = frames.drain(..count).collect();
        let mut limit = Limit::RequestBytesInFlight;
        let reserve = async {
            let request = match large {
                Some(lease) => lease,
                None if written <= SMALL_BYTES => buffers.requests.charge(written),
                None => buffers.requests.reserve(written).await,
            };
            limit = Limit::AnswerBytes;
            [request, self.answers.pool.reserve(read).await]
        };
        let leases = timeout_at(deadline, reserve).await.ok();
        if leases.is_none() {
            for frame in batch.extract_if(.., |frame| needs_memory(frame)) {
                let error = no_memory(limit, metrics);
                answer(&self.answers, frame.id, &Response::Error(error));
            }
            // Without this the estimate would stay high, and small answers would wait as well.
            buffers.observe(0);
        }
        let asker = Arc::new(ClientBatch {
            lane: self.answers.clone(),
            _leases: leases,
        });
        self.host.requests(&mut batch, &asker, &self.principal);
    }
}

/// True for requests that read records. Those of operators pass even if there is no memory.
const fn needs_memory(frame: &Frame) -> bool {
    matches!(
        frame.kind,
        kind::GET | kind::PUT | kind::DELETE | kind::KEYS
    )
}

/// Sets how many bytes the other side may send that this node has not read yet.
pub(super) fn set_window(connection: &Connection, bytes: usize) {
    connection.set_receive_window(VarInt::try_from(bytes).unwrap_or(VarInt::MAX));
}
