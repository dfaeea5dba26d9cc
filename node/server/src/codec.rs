//! Turns frames into the node's inputs, and its answers into frames.

use std::{collections::BTreeMap, sync::Arc};

use quorate_core::message::{Message, wire};
use quorate_wire::{ErrorBody, ErrorCode, Frame, Request, Response, frame::kind};

use super::{
    lane::{Lane, PushError},
    metrics::Metrics,
    pool::ByteLease,
};

/// Requests of one client that start together. Each holds a reference until it is answered.
pub(super) struct ClientBatch {
    pub(super) lane: Arc<Lane>,
    /// The memory for the requests, and for their answers.
    pub(super) _leases: Option<[ByteLease; 2]>,
}

/// For each request that is cancelled in this batch of frames: the position of its cancel frame.
pub(super) fn cancelled(frames: &[Frame]) -> BTreeMap<u64, usize> {
    let cancels = (0_usize..)
        .zip(frames)
        .filter(|(_, frame)| frame.kind == kind::CANCEL);
    cancels.map(|(at, frame)| (frame.id, at)).collect()
}

/// Removes the requests that a later frame cancels. They are neither started nor answered.
pub(super) fn remove_cancelled(frames: &mut Vec<Frame>) {
    let (cancelled, mut at) = (cancelled(frames), 0);
    frames.retain(|frame| {
        at += 1;
        cancelled.get(&frame.id).is_none_or(|last| *last < at)
    });
}

/// Sends a response to a client. If the response is too large for a frame, sends an error instead.
pub(super) fn answer(lane: &Lane, frame: u64, response: &Response) {
    match lane.push(|buffer| response.append_to(buffer, frame)) {
        // The client has disconnected.
        Ok(()) | Err(PushError::Closed | PushError::Full) => {}
        Err(PushError::Encode(error)) => {
            let text = format!("the answer does not fit into a frame: {error}");
            let error = Response::Error(ErrorBody::new(ErrorCode::Internal, text));
            let _ = lane.push(|buffer| error.append_to(buffer, frame));
        }
    }
}

/// Decodes a client's request. If it is invalid, sends the client an error and returns `None`.
pub(super) fn decode_request(frame: &Frame, lane: &Lane) -> Option<Request> {
    let refuse = |error| {
        let text = format!("the request cannot be read: {error}");
        let error = ErrorBody::new(ErrorCode::InvalidArgument, text);
        answer(lane, frame.id, &Response::Error(error));
    };
    Request::decode(frame.kind, &frame.body)
        .map_err(refuse)
        .ok()
}

/// Decodes a peer's message. If it is invalid, counts it in the metrics and returns `None`.
pub(super) fn decode_message(frame: &Frame, metrics: &Metrics) -> Option<Message> {
    match wire::decode_frame(frame) {
        Ok(message) => Some(message),
        Err(error) => {
            metrics.undecodable.inc();
            tracing::debug!(kind = frame.kind, %error, "a message cannot be decoded");
            None
        }
    }
}
