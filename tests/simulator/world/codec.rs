//! Passes requests and responses through the product's codec, so that the simulator finds its bugs too.

use bytes::BytesMut;
use quorate_wire::{
    Request, Response,
    frame::{Frame, FrameReader},
};

pub(super) const MUST_ROUND_TRIP: &str =
    "the codec takes every message of the product, and reads what it wrote";

/// Encodes and decodes a request with the product's codec, as the network does.
pub(super) fn reencode_request(request: &Request) -> Request {
    let mut out = BytesMut::new();
    request.append_to(&mut out, 1).expect(MUST_ROUND_TRIP);
    let frame = one_frame(out);
    Request::decode(frame.kind, &frame.body).expect(MUST_ROUND_TRIP)
}

/// Encodes and decodes a response with the product's codec, as the network does.
pub(super) fn reencode_response(response: &Response) -> Response {
    let mut out = BytesMut::new();
    response.append_to(&mut out, 1).expect(MUST_ROUND_TRIP);
    let frame = one_frame(out);
    Response::decode(frame.kind, &frame.body).expect(MUST_ROUND_TRIP)
}

fn one_frame(bytes: BytesMut) -> Frame {
    let mut reader = FrameReader::new();
    reader.push_bytes(bytes.freeze());
    let frame = reader.next_frame().expect(MUST_ROUND_TRIP);
    frame.expect(MUST_ROUND_TRIP)
}
