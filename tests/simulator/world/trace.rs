//! The hash of a run, and its printed trace.
//!
//! Every event is added to one running hash, so that two runs of a seed can be compared by a
//! number. With tracing on, each event is also printed with its simulated time. The hash depends on
//! the contents of messages and not on their encoding, so runs with and without encoding must
//! agree.

use std::{fmt, io::Write as _};

use bytes::Bytes;
use quorate_runtime::message::{
    DataDirAnnounceResponse, Message, ReplicaKeyState, RpcId,
    fetch_record::{Fetch, FetchReply},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The running hash of all events of a run, and whether they are printed.
#[derive(Debug)]
pub struct Trace {
    hash: u64,
    events: u64,
    print: bool,
}

impl Trace {
    /// Returns an empty trace.
    #[must_use]
    pub fn new(print: bool) -> Self {
        Self { hash: 0x9e37_79b9_7f4a_7c15, events: 0, print }
    }

    /// Returns whether lines are printed. Callers check this first, because formatting takes time.
    #[must_use]
    pub const fn prints(&self) -> bool {
        self.print
    }

    /// Adds one event to the hash.
    pub fn hash_event(&mut self, time: u64, node: u64, content: u64) {
        self.events += 1;
        let mut hash = self.hash ^ time;
        hash = hash.wrapping_mul(0xff51_afd7_ed55_8ccd).rotate_left(29) ^ node;
        hash = hash.wrapping_mul(0xc4ce_b9fe_1a85_ec53).rotate_left(31) ^ content;
        self.hash = hash.wrapping_mul(0x9fb2_1c65_1e98_df25);
    }

    /// Prints a line if tracing is on.
    pub fn log(&self, time: u64, line: fmt::Arguments<'_>) {
        if self.print {
            let seconds = time / 1_000_000_000;
            let nanos = time % 1_000_000_000;
            // Ignore write errors: they only mean that stdout was closed, for example by `head`.
            let _ = writeln!(std::io::stdout(), "{seconds:4}.{nanos:09} {line}");
        }
    }

    /// Returns the hash so far.
    #[must_use]
    pub const fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the number of events so far.
    #[must_use]
    pub const fn events(&self) -> u64 {
        self.events
    }
}

/// Returns a hash of a message's contents that does not depend on its encoding.
#[must_use]
pub fn fingerprint(message: &Message) -> u64 {
    match message {
        Message::Forward(forward) => hash_parts(1, forward.id, &forward.write.op_id),
        Message::Forwarded { id, .. } => hash_parts(2, *id, &[]),
        Message::Replicate { id, record, .. } => hash_parts(3, *id, record),
        Message::Handoff { id, request, .. } => {
            hash_parts(60, *id, request.records.first().map_or(&[][..], |sent| &sent.record))
        }
        Message::FindAbsent { id, .. } => hash_parts(70, *id, &[]),
        Message::FoundAbsent { id, .. } => hash_parts(71, *id, &[]),
        Message::Receipt { id, .. } => hash_parts(61, *id, &[]),
        Message::Replicated { id, .. } => hash_parts(4, *id, &[]),
        Message::BaseMissing { id, key } => hash_parts(34, *id, &key.key),
        Message::Fetch { id, request: Fetch { key, .. }, .. } => hash_parts(5, *id, &key.key),
        Message::Fetched { id, reply: FetchReply { state, .. } } => match state {
            ReplicaKeyState::Absent => hash_parts(6, *id, &[]),
            ReplicaKeyState::Present(record) => hash_parts(7, *id, record),
            ReplicaKeyState::NotModified => hash_parts(35, *id, &[]),
            ReplicaKeyState::Unreadable => hash_parts(8, *id, &[]),
        },
        Message::ReadRange { id, request, .. } => hash_parts(9, *id, &request.keys.start),
        Message::RangePage { id, page } => hash_parts(10, *id, &head(page)),
        Message::Status { id, .. } => hash_parts(13, *id, &[]),
        Message::StatusReport { id, .. } => hash_parts(14, *id, &[]),
        Message::Tree { id, body } => {
            let weight = body.estimated_size() as u64;
            hash_parts(25, *id, &weight.to_le_bytes())
        }
        Message::Hint { id, body } => {
            let weight = body.estimated_size() as u64;
            hash_parts(27, *id, &weight.to_le_bytes())
        }
        Message::Maintenance { id, body } => {
            let weight = body.estimated_size() as u64;
            hash_parts(28, *id, &weight.to_le_bytes())
        }
        Message::StaleIndexEntries { entries } => hash_parts(36, RpcId(0), &head(entries)),
        Message::Watch { id, request } => hash_parts(37, *id, &head(request)),
        Message::Watching { id } => hash_parts(11, *id, &[]),
        Message::Notify { id } => hash_parts(12, *id, &[]),
        Message::Gc { id, body } => hash_parts(29, *id, &head(body)),
        Message::Strong { id, request, .. } => hash_parts(31, *id, &head(request)),
        Message::StrongVoted { id, vote } => hash_parts(45, *id, &head(vote)),
        Message::Members { members } => hash_parts(26, RpcId(0), members),
        Message::Announce { announcement, .. } => {
            hash_parts(27, RpcId(0), &announcement.incarnations.newest().1.to_le_bytes())
        }
        Message::Announced(DataDirAnnounceResponse { nonce, .. }) => {
            hash_parts(28, RpcId(0), &nonce.to_le_bytes())
        }
        Message::Relay(relay) => hash_parts(39, relay.id, &relay.record),
        Message::Gossip(_) => 15,
        Message::Watermark(_) => 43,
        Message::Redis { note } => hash_parts(38, RpcId(0), note),
        Message::Load(report) => hash_parts(40, RpcId(report.second), &[]),
        Message::Heartbeat { id, .. } => hash_parts(32, *id, &[]),
        Message::HeartbeatResponse { id, .. } => hash_parts(33, *id, &[]),
        Message::Ring { id, .. } => hash_parts(16, *id, &[]),
    }
}

/// Returns a hash of a message's kind, its id, and a prefix of its payload. The prefix is enough, because a
/// record begins with a checksum of all its bytes.
fn hash_parts(kind: u64, id: RpcId, bytes: &[u8]) -> u64 {
    let head = &bytes[..bytes.len().min(HEAD_BYTES)];
    xxh3_64_with_seed(head, id.0.rotate_left(8) ^ kind ^ (bytes.len() as u64) << 32)
}

const HEAD_BYTES: usize = 64;

/// Returns the first bytes of a value's encoding, which unlike its `Debug` output survive a renaming in Rust.
fn head(value: &impl serde::Serialize) -> [u8; HEAD_BYTES] {
    let mut head = [0; HEAD_BYTES];
    // The encoder stops with an error when the buffer is full.
    let _ = rmp_serde::encode::write(&mut head.as_mut_slice(), value);
    head
}

/// Returns the approximate size of a message on a link in bytes, computed without encoding it.
#[must_use]
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all that carries no record is about equally small"
)]
pub fn approx_bytes(message: &Message) -> usize {
    HEAD_BYTES
        + match message {
            Message::Relay(relay) => relay.key.key.len() + relay.record.len(),
            Message::Replicate { key, record, .. } => key.key.len() + record.len(),
            Message::Fetched {
                reply: FetchReply { state: ReplicaKeyState::Present(record), .. },
                ..
            } => record.len(),
            Message::Forward(forward) => {
                let parts = [&forward.write.value, &forward.write.context];
                parts.into_iter().flatten().map(Bytes::len).sum()
            }
            Message::RangePage { page, .. } => {
                page.iter().map(|page| page.size_bytes() + 12 * page.rows.len()).sum()
            }
            Message::Tree { body, .. } => body.estimated_size(),
            Message::Hint { body, .. } => body.estimated_size(),
            Message::Handoff { request, .. } => {
                request.records.iter().map(|sent| sent.key.key.len() + sent.record.len()).sum()
            }
            Message::Receipt { reply, .. } => {
                reply.verdicts.iter().map(|(_, vector)| 26 * vector.len()).sum()
            }
            Message::Maintenance { body, .. } => body.estimated_size(),
            _ => HEAD_BYTES,
        }
}
