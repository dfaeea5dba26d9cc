//! Searches for small writes that produce a large record or a large response.
//!
//! The first byte of an input selects a bucket. Each further group of eight bytes describes one write to the
//! same key, so that one mutation changes the depth, width or length of a whole document.

use bytes::{Bytes, BytesMut};
use quorate_model::limits::{Limits, RECORD_METADATA_BYTES};
use quorate_runtime::message::Message;
use quorate_wire::{
    ExplainRequest, GetReply, GetRequest, Mode, Request, Response, UpdateKind, WriteRequest,
    value_version::CONFLICT_JSON_POINTER_BYTES_MAX,
};

use crate::{
    in_memory_cluster::MemoryCluster,
    seed_requests::{self, BUCKETS, NOW_MS},
};

/// Far below the default, so that a few writes reach it.
const SIBLINGS_BYTES_MAX: usize = 64 << 10;
const VALUE_BYTES_MAX: usize = 256 << 10;
/// The default limit of a bucket. One document may have this size even if the limit on siblings is lower.
const DOCUMENT_BYTES_MAX: usize = 1 << 20;
const WRITES_MAX: usize = 24;
/// The metadata that one write may add to a record or a response.
const OVERHEAD_BYTES: usize = 1 << 10;
/// The allowed storage amplification. A six-byte JSON field may need a dot and tags for the values it hides.
const RECORD_FACTOR: usize = 32;

// The flags of a write.
const BLIND: u8 = 1;
const WITH_CONTEXT: u8 = 2;
const BACKDATED: u8 = 4;
const ISOLATED: u8 = 8;

/// Returns `4 * width + 1` fields below `depth` objects, whose names repeat one character.
fn document(number: u8, [depth, name, letter, width, length]: [u8; 5]) -> Bytes {
    let letter = ["a", "~", "é", r"\u0001"][usize::from(letter % 4)];
    let opening = format!(r#"{{"{}":"#, letter.repeat(4 * usize::from(name)));
    let count = 4 * usize::from(width) + 1;
    let text = "x".repeat((4 * usize::from(length).pow(2)).min(VALUE_BYTES_MAX / count));
    let fields: Vec<_> = (0..count).map(|field| format!(r#""{field}":"{number}{text}""#)).collect();
    let depth = usize::from(depth % 32);
    format!("{}{{{}}}{}", opening.repeat(depth), fields.join(","), "}".repeat(depth)).into()
}

struct SizeCheck {
    cluster: MemoryCluster,
    mode: Mode,
    template: WriteRequest,
    /// The bytes of all writes so far, with their overhead.
    written_bytes: usize,
    /// Whether replicas may have merged writes that were checked against the size limit separately.
    has_merged: bool,
}

impl SizeCheck {
    fn execute(&mut self, request: Request) -> Response {
        let response = self.cluster.execute(request);
        let mut frame = BytesMut::new();
        response.append_to(&mut frame, 1).unwrap();
        let bytes_max = 2 * self.written_bytes + CONFLICT_JSON_POINTER_BYTES_MAX;
        assert!(frame.len() <= bytes_max, "a response has {} bytes", frame.len());
        response
    }

    fn read(&mut self) -> GetReply {
        let WriteRequest { bucket, key, sort, .. } = self.template.clone();
        let get = GetRequest {
            bucket,
            key,
            sort,
            r: (self.mode != Mode::Strong).then_some(3),
            timeout_ms: 10_000,
            ..GetRequest::default()
        };
        match self.execute(Request::Get(get)) {
            Response::Got(got) => got,
            other => panic!("the key cannot be read: {other:?}"),
        }
    }

    fn write(&mut self, number: u8, [update, flags, node, shape @ ..]: [u8; 8]) {
        let (update, value) = match update % 4 {
            0 => (UpdateKind::Set, document(number, shape)),
            1 => (UpdateKind::Patch, document(number, shape)),
            2 => (UpdateKind::Append, document(number, shape)),
            _ => (UpdateKind::Increment, "1".into()),
        };
        let has = |flag| flags & flag != 0;
        let is_isolated = has(ISOLATED) && self.mode != Mode::Strong;
        self.written_bytes += value.len() + OVERHEAD_BYTES;
        let write = WriteRequest {
            update,
            value: Some(value),
            blind: has(BLIND),
            context: has(WITH_CONTEXT).then(|| self.read()).and_then(|got| got.context),
            retry: has(BACKDATED),
            issued_ms: u64::from(has(BACKDATED)) * (NOW_MS - u64::from(number)),
            w: is_isolated.then_some(1),
            op_id: [[3; 8], [number; 8]].concat().into(),
            ..self.template.clone()
        };
        self.has_merged |= is_isolated;
        self.cluster.isolated = is_isolated.then_some(usize::from(node % 3));
        self.execute(Request::Put(write));
        self.cluster.isolated = None;
    }

    fn check_record(&mut self) {
        let WriteRequest { bucket, key, sort, timeout_ms, .. } = self.template.clone();
        self.cluster.start_request(Request::Explain(ExplainRequest {
            bucket,
            key,
            sort,
            timeout_ms,
        }));
        // Make the replicas send their records with the values.
        for sent in &mut self.cluster.network {
            if let Message::Fetch { request, .. } = &mut sent.message {
                request.digest_threshold = None;
            }
        }
        self.cluster.await_response();
        let bytes = self.cluster.largest_record;
        let values_max =
            if self.mode == Mode::Document { DOCUMENT_BYTES_MAX } else { SIBLINGS_BYTES_MAX };
        let is_admissible = self.has_merged || bytes <= values_max + RECORD_METADATA_BYTES;
        assert!(
            is_admissible && bytes <= RECORD_FACTOR * self.written_bytes,
            "a record has {bytes} bytes"
        );
    }
}

pub(crate) fn run(input: &[u8]) -> Option<()> {
    let (bucket, writes) = input.split_first()?;
    let (bucket, mode) = BUCKETS[usize::from(*bucket) % BUCKETS.len()];
    let limits = Limits { siblings_bytes_max: SIBLINGS_BYTES_MAX, ..Limits::default() };
    let mut run = SizeCheck {
        cluster: MemoryCluster::with_limits(&limits),
        mode,
        template: seed_requests::write(bucket, UpdateKind::Set),
        written_bytes: OVERHEAD_BYTES,
        has_merged: false,
    };
    for (number, write) in (0..).zip(writes.as_chunks().0.iter().take(WRITES_MAX)) {
        run.write(number, *write);
        run.check_record();
    }
    let delete = WriteRequest { value: None, context: run.read().context, ..run.template.clone() };
    let response = run.execute(Request::Delete(delete));
    assert!(matches!(response, Response::Written(_)), "{response:?}");
    (run.cluster.largest_record > 0).then_some(())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    const DOCUMENTS: u8 = 4;
    let input = |bucket, writes: &[[u8; 8]]| [&[bucket], writes.as_flattened()].concat();
    let deep = |flags, node| [1, flags, node, 30, 255, 1, 10, 0];
    let large = |update, flags, node| [update, flags, node, 0, 0, 0, 0, 255];
    vec![
        input(0, &[0, 1, 2].map(|node| large(0, ISOLATED, node))),
        input(1, &[large(0, 0, 0)]),
        input(2, &[large(3, BACKDATED, 0)]),
        input(3, &[large(2, 0, 0); 5]),
        input(DOCUMENTS, &[deep(BLIND, 0); 2]),
        input(DOCUMENTS, &[deep(ISOLATED, 0), deep(ISOLATED, 1)]),
        // Each write is dated before the previous one, so superseded values stay stored although hidden.
        input(DOCUMENTS, &[large(0, BLIND | WITH_CONTEXT | BACKDATED, 0); 6]),
    ]
}
