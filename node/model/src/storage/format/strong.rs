//! Encodes the parts of a record that only strongly consistent keys have: the outcomes of recent
//! operations, and the replica's Paxos vote.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};

use crate::versions::{
    Actor, HlcTimestamp, OpHash,
    codec::{self, Malformed, Reader},
    strong::{OPS_PER_EVICTION, OpOutcome, OpRejection, RecordedOp, Round, StrongState},
};

/// Minimum and typical encoded size, in bytes, of a recent operation in a strong key's record.
const RECORDED_OP_BYTES_MIN: usize = OpHash::BYTES + 4 + 1 + 1;
const RECORDED_OP_BYTES_TYPICAL: usize = RECORDED_OP_BYTES_MIN + 8 + 2;
const VOTE_BYTES: usize = 1 + 8 + 16 + 3;
/// The byte that encodes the outcome of a successful operation. Lower values are `OpRejection` codes.
const OUTCOME_APPLIED: u8 = 0x80;
/// The byte that encodes the outcome of a successful increment. The encoded operation then ends with
/// the resulting number.
const OUTCOME_INCREMENTED: u8 = 0x81;
/// Flag in an encoded operation's outcome byte: its ballot hash is omitted, because it equals the
/// previous operation's.
const FLAG_SAME_BALLOT_AS_PREVIOUS: u8 = 0x40;

/// A replica's Paxos acceptor state for a strong key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AcceptorState {
    /// The highest Paxos round that the replica has promised. It ignores all lower rounds.
    pub promised: Round,
    /// True if the replica has accepted the record's state in Paxos. Otherwise the state is only a copy
    /// from repair or transfer, and does not count towards a majority.
    pub accepted: bool,
}

/// Returns the approximate size in bytes of a strong key's encoded state and Paxos vote.
pub(super) fn estimated_size(strong: &StrongState) -> usize {
    48 + RECORDED_OP_BYTES_TYPICAL * (strong.ops.len() + strong.writer_table.len()) + VOTE_BYTES
}

/// Returns how many of a key's oldest operations go into its separately stored segment. The segment changes
/// only every [`OPS_PER_EVICTION`] operations.
const fn older_ops_segment_len(ops: usize) -> usize {
    if ops < 2 * OPS_PER_EVICTION { 0 } else { ops / OPS_PER_EVICTION * OPS_PER_EVICTION }
}

/// Encodes a strong key's older operations and writer table, preceded by the version and time to which they
/// are relative. Empty if the key has too few operations.
pub(super) fn encode_older_ops_segment(strong: &StrongState) -> Bytes {
    let ops = &strong.ops[..older_ops_segment_len(strong.ops.len())];
    let Some(sent_ms) = ops.iter().map(|recorded| recorded.sent_ms).max() else {
        return Bytes::new();
    };
    let version = ops.iter().rev().find_map(|recorded| match recorded.outcome {
        OpOutcome::Applied { version, .. } => Some(version),
        OpOutcome::Rejected(_) => None,
    });
    let mut out = BytesMut::with_capacity(
        16 + RECORDED_OP_BYTES_TYPICAL * (ops.len() + strong.writer_table.len()),
    );
    codec::put_varint(&mut out, version.unwrap_or(0));
    codec::put_varint(&mut out, sent_ms);
    put_recorded_ops(&mut out, ops, version.unwrap_or(0), sent_ms);
    put_recorded_ops(&mut out, &strong.writer_table, version.unwrap_or(0), sent_ms);
    out.freeze()
}

/// Encodes a strong key's state, except for the part that [`encode_older_ops_segment`] covers.
pub(super) fn put_strong_state(out: &mut BytesMut, strong: &StrongState) {
    codec::put_varint(out, strong.version);
    codec::put_varint(out, strong.modified_ms);
    codec::put_varint(out, strong.dedup_horizon_ms);
    let tail = &strong.ops[older_ops_segment_len(strong.ops.len())..];
    put_recorded_ops(out, tail, strong.version, strong.modified_ms);
}

fn put_recorded_ops(out: &mut BytesMut, ops: &[RecordedOp], newest_version: u64, newest_ms: u64) {
    codec::put_count(out, ops.len());
    let mut before = None;
    for recorded in ops {
        let outcome = match recorded.outcome {
            OpOutcome::Rejected(why) => why as u8,
            OpOutcome::Applied { number: None, .. } => OUTCOME_APPLIED,
            OpOutcome::Applied { .. } => OUTCOME_INCREMENTED,
        };
        let same = before.replace(recorded.ballot_hash) == Some(recorded.ballot_hash);
        out.put_u8(outcome | if same { FLAG_SAME_BALLOT_AS_PREVIOUS } else { 0 });
        if !same {
            out.put_u64_le(recorded.ballot_hash);
        }
        out.put_slice(&recorded.op.to_bytes());
        out.put_u32_le(recorded.request_hash);
        // Store the time and version as differences from the newest ones, which keeps the
        // varints short. Wrapping subtraction keeps negative differences decodable.
        codec::put_varint(out, newest_ms.wrapping_sub(recorded.sent_ms));
        if let OpOutcome::Applied { version, number } = recorded.outcome {
            codec::put_varint(out, newest_version.wrapping_sub(version));
            if let Some(number) = number {
                out.put_i64_le(number);
            }
        }
    }
}

pub(super) fn read_strong_state(
    reader: &mut Reader<'_>,
    segment: &[u8],
) -> Result<StrongState, Malformed> {
    let version = reader.read_varint()?;
    let modified_ms = reader.read_varint()?;
    let dedup_horizon_ms = reader.read_varint()?;
    let mut ops = Vec::new();
    let mut writer_table = Arc::default();
    if !segment.is_empty() {
        let mut segment = Reader::new(segment);
        let version = segment.read_varint()?;
        let sent_ms = segment.read_varint()?;
        ops = read_recorded_ops(&mut segment, version, sent_ms)?;
        writer_table = read_recorded_ops(&mut segment, version, sent_ms)?.into();
        segment.expect_end()?;
    }
    let older = ops.len();
    ops.append(&mut read_recorded_ops(reader, version, modified_ms)?);
    if older != older_ops_segment_len(ops.len()) {
        return Err(Malformed);
    }
    Ok(StrongState { version, ops, writer_table, dedup_horizon_ms, modified_ms })
}

fn read_recorded_ops(
    reader: &mut Reader<'_>,
    newest_version: u64,
    newest_ms: u64,
) -> Result<Vec<RecordedOp>, Malformed> {
    let count = reader.read_count(RECORDED_OP_BYTES_MIN)?;
    let mut ops: Vec<RecordedOp> = Vec::with_capacity(count);
    for _ in 0..count {
        let code = reader.read_byte()?;
        let before = ops.last().map(|recorded| recorded.ballot_hash);
        let ballot_hash = if code & FLAG_SAME_BALLOT_AS_PREVIOUS != 0 {
            before.ok_or(Malformed)?
        } else {
            let ballot_hash = u64::from_le_bytes(reader.read_array()?);
            (before != Some(ballot_hash)).then_some(ballot_hash).ok_or(Malformed)?
        };
        let op = OpHash::from_bytes(reader.read_array()?);
        let request_hash = u32::from_le_bytes(reader.read_array()?);
        let sent_ms = newest_ms.wrapping_sub(reader.read_varint()?);
        let outcome = match code & !FLAG_SAME_BALLOT_AS_PREVIOUS {
            code @ (OUTCOME_APPLIED | OUTCOME_INCREMENTED) => OpOutcome::Applied {
                version: newest_version.wrapping_sub(reader.read_varint()?),
                number: if code == OUTCOME_INCREMENTED {
                    Some(i64::from_le_bytes(reader.read_array()?))
                } else {
                    None
                },
            },
            code => {
                let mut reasons = OpRejection::ALL.into_iter();
                OpOutcome::Rejected(reasons.find(|why| *why as u8 == code).ok_or(Malformed)?)
            }
        };
        ops.push(RecordedOp { op, request_hash, outcome, ballot_hash, sent_ms });
    }
    Ok(ops)
}

pub(super) fn put_vote(out: &mut BytesMut, vote: AcceptorState) {
    out.put_u8(u8::from(vote.accepted));
    out.put_u64_le(vote.promised.sequence.get());
    out.put_u128_le(vote.promised.actor.uuid.get());
    codec::put_varint(out, vote.promised.actor.epoch);
}

pub(super) fn read_vote(reader: &mut Reader<'_>) -> Result<AcceptorState, Malformed> {
    Ok(AcceptorState {
        accepted: read_bool(reader)?,
        promised: Round {
            sequence: HlcTimestamp::new(u64::from_le_bytes(reader.read_array()?)),
            actor: Actor {
                uuid: quorate_ring::NodeUuid::new(u128::from_le_bytes(reader.read_array()?)),
                epoch: reader.read_varint()?,
            },
        },
    })
}

fn read_bool(reader: &mut Reader<'_>) -> Result<bool, Malformed> {
    match reader.read_byte()? {
        0 => Ok(false),
        1 => Ok(true),
        _ => Err(Malformed),
    }
}
