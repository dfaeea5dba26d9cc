//! Turns frames into the node's inputs, and its answers into frames.

use std::collections::BTreeMap;

use quorate_core::message::{Message, wire};
use quorate_wire::{ErrorBody, ErrorCode, Frame, Request, Response, frame::kind};

use super::{
    lane::{Lane, PushError},
    metrics::Metrics,
};

/// For each request that is cancelled in this batch of frames: the position of its cancel frame.
pub(super) fn cancelled(frames: &[Frame]) -> BTreeMap<u64, usize> {
    let cancels = (0_usize..)
        .zip(frames)
        .filter(|(_, frame)| frame.kind == kind::CANCEL);
    cancels.map(|(at, frame)| (frame.id, at)).collect()
}

/// Sends a response to a client. If the response is too large for a frame, sends an error instead.
pub(super) fn answer(lane: &Lane, frame: u64, response: &Response) {
    match lane.push(|buffer| response.append_to(buffer, frame)) {
        // The client has disconnected.
        Ok(()) | Err(PushError::Closed) => {}
        // The client sends requests but does not read the answers. Closing the connection tells it
        // that the outcome of the open requests is unknown.
        Err(PushError::Full) => lane.give_up(),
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
