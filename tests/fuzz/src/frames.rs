//! Fuzzes the framing, decoding and handling of client requests and peer messages.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use data_encoding::HEXLOWER;
use quorate_runtime::message::{
    Message, anti_entropy::TreeMessage, hint::HintMessage, strong_paxos::StrongRequest, wire,
};
use quorate_wire::{
    Frame, FrameError, FrameReader, Hello, Request, Response, decode_body,
    frame::{self, HEADER_BYTES, kind},
};
use serde::de::IgnoredAny;

use crate::{
    in_memory_cluster::{InFlightMessage, MemoryCluster},
    record, seed_requests,
};

/// A frame of each kind of message.
const GOLDEN_FRAMES: &str = include_str!("../../../node/runtime/src/message/tests/golden.txt");

/// Checks that framing is independent of read boundaries, and that decoded frames round-trip.
pub(crate) fn fuzz_stream(input: &[u8]) -> Option<()> {
    let whole = split_frames(input, usize::MAX);
    assert_eq!(whole, split_frames(input, 7));
    for Frame { kind, body, .. } in whole.0 {
        match kind {
            kind::HELLO => drop(decode_body::<Hello>(&body).ok()?),
            kind::PEER_MESSAGE => drop(decode_message(&body)?),
            kind::PEER_BATCH => drop(decode_body::<Vec<Message>>(&body).ok()?),
            kind::GET_REPLY.. => drop(encode_response(&Response::decode(kind, &body).ok()?)),
            _ => drop(decode_request(kind, &body)?),
        }
    }
    whole.1.is_none().then_some(())
}

pub(crate) fn stream_seeds() -> Vec<Vec<u8>> {
    let mut hello = BytesMut::new();
    frame::append(&mut hello, kind::HELLO, 0, &Hello::new(1, "fuzz", 0)).unwrap();
    let mut seeds = vec![hello.to_vec()];
    let mut cluster = MemoryCluster::new();
    for request in seed_requests::samples() {
        seeds.push(encode_request(&request));
        seeds.push(encode_response(&cluster.execute(request)));
    }
    seeds.extend(golden_frames());
    seeds
}

/// Checks that each request gets exactly one response. Input: a kind byte and a body for each request.
pub(crate) fn fuzz_client(mut input: &[u8]) -> Option<()> {
    let mut requests = Vec::new();
    while let Some((&kind, rest)) = input.split_first() {
        input = rest;
        rmp_serde::from_read::<_, IgnoredAny>(&mut input).ok()?;
        requests.push(decode_request(kind.into(), &rest[..rest.len() - input.len()])?);
    }
    let mut cluster = MemoryCluster::new();
    for request in requests {
        encode_response(&cluster.execute(request));
    }
    cluster.advance_time(1_000);
    Some(())
}

/// Returns each sample request followed by a write, which runs against the state that the sample left.
pub(crate) fn client_seeds() -> Vec<Vec<u8>> {
    let pack = |request: &Request| {
        let mut bytes = vec![u8::try_from(request.kind()).unwrap()];
        bytes.extend(&encode_request(request)[HEADER_BYTES..]);
        bytes
    };
    let samples = seed_requests::samples();
    samples.iter().map(|request| [pack(request), pack(&samples[1])].concat()).collect()
}

/// Checks that nodes survive a forged peer message during a request. Input: the index of a sample request,
/// the number of genuine messages to deliver first, and the body of the forged message.
pub(crate) fn fuzz_peer(input: &[u8]) -> Option<()> {
    let (&[sample, earlier], body) = input.split_first_chunk()?;
    let mut message = decode_message(body)?;
    repair_checksums(&mut message);
    let request = seed_requests::samples().into_iter().nth(sample.into())?;
    let mut cluster = MemoryCluster::new();
    cluster.start_request(request);
    for _ in 0..earlier {
        cluster.deliver();
    }
    let (from, to) = cluster.network.front().map_or((1, 0), |next| (next.from, next.to));
    cluster.network.push_front(InFlightMessage { from, to, message });
    if let Some(response) = cluster.try_await_response() {
        encode_response(&response);
    }
    cluster.advance_time(1_000);
    Some(())
}

/// Returns golden frames and messages captured from sample requests, whose ids match pending calls.
pub(crate) fn peer_seeds() -> Vec<Vec<u8>> {
    let seed = |head: [u8; 2], frame: &[u8]| [&head, &frame[HEADER_BYTES..]].concat();
    let mut seeds: Vec<_> = golden_frames().map(|frame| seed([0, 0], &frame)).collect();
    let mut sizes = BTreeSet::new();
    for (sample, request) in (0..).zip(seed_requests::samples()) {
        let mut cluster = MemoryCluster::new();
        cluster.start_request(request);
        for earlier in 0..32 {
            let Some(next) = cluster.network.front() else {
                break;
            };
            let frame = wire::encode(&next.message).unwrap();
            // Most messages are near-duplicates. Keep one for each length and prefix of the variant name.
            if sizes.insert((frame.len(), frame.slice(HEADER_BYTES..HEADER_BYTES + 4))) {
                seeds.push(seed([sample, earlier], &frame));
            }
            cluster.deliver();
        }
    }
    seeds
}

fn repair_checksums(message: &mut Message) {
    match message {
        Message::Replicate { key, record, .. }
        | Message::Strong { request: StrongRequest::Accept { key, record, .. }, .. }
        | Message::Hint { body: HintMessage::Store { key, record, .. }, .. } => {
            *record = record::with_checksums(key, record);
        }
        Message::Handoff { request, .. } => {
            for sent in &mut request.records {
                sent.record = record::with_checksums(&sent.key, &sent.record);
            }
        }
        Message::Tree { body: TreeMessage::Push { records, .. }, .. } => {
            for (key, record, _) in records {
                *record = record::with_checksums(key, record);
            }
        }
        _ => {}
    }
}

fn golden_frames() -> impl Iterator<Item = Vec<u8>> {
    GOLDEN_FRAMES.lines().map(|line| HEXLOWER.decode(line.as_bytes()).unwrap())
}

/// Reads a stream in chunks of this size. Returns its frames, and any error that ends it.
fn split_frames(input: &[u8], chunk_bytes: usize) -> (Vec<Frame>, Option<FrameError>) {
    let mut reader = FrameReader::for_requests();
    let mut frames = Vec::new();
    for chunk in input.chunks(chunk_bytes) {
        reader.push_bytes(Bytes::copy_from_slice(chunk));
        while let Some(frame) = reader.next_frame().transpose() {
            match frame {
                Ok(frame) => frames.push(frame),
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

fn decode_message(body: &[u8]) -> Option<Message> {
    let message = decode_body(body).ok()?;
    assert_eq!(wire::decode(&wire::encode(&message).unwrap()).unwrap(), message);
    Some(message)
}

fn decode_request(kind: u16, body: &[u8]) -> Option<Request> {
    let request = Request::decode(kind, body).ok()?;
    assert_eq!(Request::decode(kind, &encode_request(&request)[HEADER_BYTES..]).unwrap(), request);
    Some(request)
}

fn encode_request(request: &Request) -> Vec<u8> {
    let mut out = BytesMut::new();
    request.append_to(&mut out, 1).unwrap();
    out.into()
}

fn encode_response(response: &Response) -> Vec<u8> {
    let mut out = BytesMut::new();
    response.append_to(&mut out, 1).unwrap();
    assert_eq!(&Response::decode(response.kind(), &out[HEADER_BYTES..]).unwrap(), response);
    out.into()
}
