//! Checks the manual against the code: wire bytes, tokens, ring encoding and metric names.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "tests may panic, and documentation tests read files"
)]

use std::{
    fs,
    path::{Path, PathBuf},
};

use bytes::{Bytes, BytesMut};
use quorate_ring::{Member, MemberId, Partition, PartitionCount, Placement, Ring, Token};
use quorate_runtime::message::wire;
use quorate_wire::{
    Frame, FrameReader, Hello, HelloReply, Request, Response, decode_body, frame, frame::kind,
};

const PROTOCOL_DOCS: &str = concat!(
    include_str!("../docs/reference/protocol.md"),
    include_str!("../docs/internals/formats.md"),
);
const OPERATIONS_DOCS: &str = concat!(
    include_str!("../docs/recover.md"),
    include_str!("../docs/how-to/monitor.md"),
    include_str!("../docs/how-to/size.md"),
);
const REFERENCE_DOCS: &str = concat!(
    include_str!("../docs/reference/metrics.md"),
    include_str!("../docs/reference/errors.md"),
);
const GOLDEN: [&str; 3] = [
    include_str!("../../client/wire/tests/wire/main.rs"),
    include_str!("../../client/wire/tests/feed.rs"),
    include_str!("../runtime/src/message/tests/golden.txt"),
];

/// The contents of all code blocks of one kind.
fn code_blocks<'a>(text: &'a str, fence: &str) -> Vec<&'a str> {
    let parts = text.split(fence).skip(1);
    parts.map(|part| part.split("\n```").next().unwrap()).collect()
}

/// The bytes of a hex dump with comments after semicolons; `None` for other blocks.
fn parse_hex_dump(block: &str) -> Option<Vec<u8>> {
    let lines = block.lines().map(|line| line.split(';').next().unwrap());
    let text: String = lines.flat_map(str::chars).filter(|c| !c.is_whitespace()).collect();
    if text.len() < 16 || !text.chars().all(|c| c.is_ascii_hexdigit()) {
        return None;
    }
    let byte = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    Some((0..text.len()).step_by(2).map(byte).collect())
}

fn hex(bytes: &[u8]) -> String {
    let digits = |byte: &u8| [byte >> 4, byte & 15];
    let digits = bytes.iter().flat_map(digits);
    digits.map(|digit| char::from_digit(digit.into(), 16).unwrap()).collect()
}

fn documented_frames() -> Vec<Vec<u8>> {
    let blocks = code_blocks(PROTOCOL_DOCS, "```text\n");
    let bytes = blocks.into_iter().filter_map(parse_hex_dump);
    bytes.filter(|bytes| !bytes.starts_with(b"QRNG")).collect()
}

/// Decodes the message in a frame and encodes it again.
fn reencode(frame: &Frame) -> Bytes {
    let mut out = BytesMut::new();
    match frame.kind {
        kind::HELLO => {
            let hello: Hello = decode_body(&frame.body).unwrap();
            frame::append(&mut out, frame.kind, frame.id, &hello).unwrap();
        }
        kind::HELLO_REPLY => {
            let reply: HelloReply = decode_body(&frame.body).unwrap();
            frame::append(&mut out, frame.kind, frame.id, &reply).unwrap();
        }
        kind::CANCEL => frame::append_cancel(&mut out, frame.id),
        kind::PEER_MESSAGE => {
            let message = wire::decode_frame(frame).unwrap();
            wire::append_frame(&message, &mut out).unwrap();
        }
        number => match Request::decode(number, &frame.body) {
            Ok(request) => request.append_to(&mut out, frame.id).unwrap(),
            Err(_) => {
                let response = Response::decode(number, &frame.body).unwrap();
                response.append_to(&mut out, frame.id).unwrap();
            }
        },
    }
    out.freeze()
}

#[test]
fn documented_frames_match_encoder_and_golden_bytes() {
    let golden: String = GOLDEN.concat();
    let golden: String = golden.split("\\\n").map(str::trim_start).collect();
    let vectors = documented_frames();
    let mut kinds = Vec::new();
    for bytes in &vectors {
        let mut reader = FrameReader::new();
        reader.push_bytes(Bytes::copy_from_slice(bytes));
        let frame = reader.next_frame().unwrap();
        let frame = frame.unwrap_or_else(|| panic!("not a whole frame: {}", hex(bytes)));
        assert!(reader.is_between_frames(), "kind {}", frame.kind);
        assert_eq!(hex(&reencode(&frame)), hex(bytes), "kind {}", frame.kind);
        assert!(golden.contains(&hex(bytes)), "kind {} is not golden", frame.kind);
        // All peer messages have the same frame kind, so distinguish them by their leading variant name.
        let name =
            if frame.kind == kind::PEER_MESSAGE { 2 + usize::from(frame.body[1] & 31) } else { 0 };
        kinds.push((frame.kind, frame.body.slice(..name)));
    }
    kinds.sort_unstable();
    kinds.dedup();
    assert!(kinds.len() >= 20, "{kinds:?}");
}

/// The rows of the table under a heading.
fn table_rows(heading: &str) -> Vec<Vec<String>> {
    let table = PROTOCOL_DOCS.split(heading).nth(1).unwrap();
    let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    let cells = |row: &str| -> Vec<String> {
        let cells = row.trim_matches('|').split('|');
        cells.map(|cell| cell.trim().replace('`', "")).collect()
    };
    let rows: Vec<Vec<String>> = rows.map(cells).collect();
    assert!(rows.len() >= 3, "{heading}");
    rows
}

#[test]
fn documented_tokens_and_node_ids_match_code() {
    for row in table_rows("| seed | bucket | key | token | of 256 |") {
        let token = Token::for_key(row[0].parse().unwrap(), &row[1], row[2].as_bytes());
        let partition = PartitionCount::new(256).unwrap().partition_of_token(token);
        assert_eq!([&row[3], &row[4]], [&token.to_string(), &partition.0.to_string()]);
    }
    for row in table_rows("| name | id |") {
        assert_eq!(row[1], MemberId::from_name(&row[0]).to_string());
    }
}

#[test]
fn documented_ring_encoding_matches_code() {
    let member =
        |n: u8| Member::new(&format!("n{n}"), &format!("10.0.0.{n}:7400"), "default", 1).unwrap();
    let members = vec![member(1), member(2), member(3)];
    let ring = Ring::initial(members, PartitionCount::new(8).unwrap(), 42, 2).unwrap();
    let documented = code_blocks(PROTOCOL_DOCS, "```text\n").into_iter().filter_map(parse_hex_dump);
    let documented: Vec<_> = documented.filter(|bytes| bytes.starts_with(b"QRNG")).collect();
    assert_eq!(documented.len(), 1);
    assert_eq!(hex(&documented[0]), hex(&ring.to_bytes()));

    // Decode as documented: the preference lists come last, each as two indices into members sorted by id.
    let lists = &documented[0][documented[0].len() - 2 * 8 * 2..];
    let mut members: Vec<_> = (1..=3).map(member).collect();
    members.sort_by_key(|member| member.id);
    for partition in 0..8 {
        let at = |place: usize| usize::from(lists[(partition * 2 + place) * 2]);
        let owners = [members[at(0)].id, members[at(1)].id];
        let number = u32::try_from(partition).unwrap();
        assert_eq!(ring.partition_owners(Partition(number), Placement::new(2))[..], owners);
    }
}

fn sources_under(dir: &Path, found: &mut String) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources_under(&path, found);
        } else {
            found.push_str(&fs::read_to_string(&path).unwrap());
        }
    }
}

#[test]
fn documented_metrics_exist() {
    let mut sources = String::new();
    let shell = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("server/src");
    sources_under(&shell, &mut sources);
    let chapters = [OPERATIONS_DOCS, REFERENCE_DOCS].concat();
    let words = chapters.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let mut metrics: Vec<&str> = words.filter_map(|word| word.strip_prefix("quorate_")).collect();
    metrics.sort_unstable();
    metrics.dedup();
    assert!(metrics.len() >= 20, "{metrics:?}");
    for metric in metrics {
        let series = metric.strip_suffix("_bucket").unwrap_or(metric);
        let known = ["", "_total", "_seconds", "_info"].iter().any(|end| {
            let name = series.strip_suffix(end);
            name.is_some_and(|name| sources.contains(&format!("\"{name}\"")))
        });
        assert!(known, "there is no metric quorate_{metric}");
    }
}
