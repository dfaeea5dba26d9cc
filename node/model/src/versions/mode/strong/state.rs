//! The state of a strong key: its ballot, its version number, and the outcomes of its recent operations.

use std::sync::Arc;

use bytes::{BufMut as _, BytesMut};
use quorate_ring::RingEpoch;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::versions::{
    dot::{Actor, OpHash},
    hlc_timestamp::HlcTimestamp,
    last_op_per_writer::{self, TimestampedOp},
};

/// A strong key remembers at least this many of its latest operations, with their outcomes, for retries.
pub const RECENT_OPS_MIN: usize = 64;

/// Recent operations are evicted in groups of this size. Between evictions, the older part of the list is
/// unchanged and need not be rewritten to disk.
pub const OPS_PER_EVICTION: usize = 16;

/// A Paxos round: a series of proposals by one proposer for one key. A replica that has promised a
/// round rejects lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Round {
    /// The round's number: the ring epoch in the upper 32 bits, and a counter below. It is not a
    /// timestamp, although it has that type.
    #[serde(rename = "stamp")]
    pub sequence: HlcTimestamp,
    /// Identifies the proposer. A proposer takes a new id for each round, so no two rounds are equal.
    pub actor: Actor,
}

impl Round {
    /// The ring epoch in which the round began.
    #[must_use]
    pub const fn epoch(self) -> RingEpoch {
        RingEpoch::new(self.sequence.get() >> 32)
    }

    /// The round's number within its ring epoch.
    #[must_use]
    pub const fn round_number(self) -> u64 {
        self.sequence.get() & u32::MAX as u64
    }

    /// Returns a lower bound of all Paxos rounds whose `sequence` field has this value.
    #[must_use]
    pub const fn lowest_with_sequence(sequence: u64) -> Self {
        Self {
            sequence: HlcTimestamp::new(sequence),
            actor: Actor { uuid: quorate_ring::NodeUuid::new(0), epoch: 0 },
        }
    }
}

/// Identifies one Paxos proposal for a key. The state with the highest ballot is the newest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ballot {
    /// The round of the proposal.
    pub round: Round,
    /// Counts the proposals of the round, from one.
    pub n: u64,
}

impl Ballot {
    /// Returns a 64-bit hash of the ballot. A key stores it with each of its recent operations, to identify
    /// the proposal that contained the operation.
    pub(super) fn short_hash(self) -> u64 {
        let mut out = BytesMut::with_capacity(40);
        out.put_u64_le(self.round.sequence.get());
        out.put_u128_le(self.round.actor.uuid.get());
        out.put_u64_le(self.round.actor.epoch);
        out.put_u64_le(self.n);
        xxh3_64(&out)
    }
}

/// The part of a strong key's state that other keys do not have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StrongState {
    /// The version number that clients compare. It rises by one with each write.
    pub version: u64,
    /// The key's latest operations with their outcomes, oldest first. They are kept to respond to retries.
    pub ops: Vec<RecordedOp>,
    /// The last operation of each recent writer, among the operations evicted from `ops`.
    pub writer_table: Arc<[RecordedOp]>,
    /// The time of the newest operation evicted from `writer_table`, in Unix milliseconds; zero if none was.
    /// Retries of operations up to this time may not be recognised.
    pub dedup_horizon_ms: u64,
    /// When the state last changed, in Unix milliseconds. Only decides when a tombstone may be purged.
    pub modified_ms: u64,
}

impl StrongState {
    /// Appends a proposal's operations to `ops`. Moves older ones to `writer_table` in groups of
    /// [`OPS_PER_EVICTION`], leaving at least [`RECENT_OPS_MIN`]. Acceptors replay this to complete a delta.
    pub(super) fn append_recent_ops(&mut self, proposed: &[RecordedOp]) {
        let older = self.ops.len();
        self.ops.extend_from_slice(proposed);
        let excess = self.ops.len().saturating_sub(RECENT_OPS_MIN).min(older) / OPS_PER_EVICTION
            * OPS_PER_EVICTION;
        if excess == 0 {
            return;
        }
        // The writer table skips operations, so it cannot support a `NotARetryEvidence` and needs no ballot
        // hashes.
        let leaving =
            self.ops.drain(..excess).map(|recorded| RecordedOp { ballot_hash: 0, ..recorded });
        let unlisted = self.writer_table.iter().copied().chain(leaving).collect();
        let since_ms = self.ops.iter().map(|recorded| recorded.sent_ms).min();
        let since_ms = since_ms.unwrap_or(0);
        self.writer_table = last_op_per_writer::retain_last_op_per_writer(
            unlisted,
            RecordedOp::timestamped_op,
            since_ms,
            &mut self.dedup_horizon_ms,
        )
        .into();
    }

    /// Returns the suffix of `ops` that the proposal with this ballot added.
    pub(super) fn ops_added_by_ballot(&self, ballot: Ballot) -> &[RecordedOp] {
        let ballot_hash = ballot.short_hash();
        let older = self.ops.iter().rposition(|recorded| recorded.ballot_hash != ballot_hash);
        &self.ops[older.map_or(0, |at| at + 1)..]
    }
}

/// An operation that a strong key remembers, with its outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedOp {
    /// Hash of the operation's id.
    pub op: OpHash,
    /// 32 bits of the hash of its request, to distinguish a retry from a reused id.
    pub request_hash: u32,
    /// The operation's outcome, which a retry gets as its response.
    pub outcome: OpOutcome,
    /// Hash of the ballot of the Paxos proposal that contained this operation. It tells this entry apart from
    /// an entry for the same operation in another proposal, which may never have been chosen.
    pub ballot_hash: u64,
    /// The later of the operation's proposal time and its client's send time, in Unix milliseconds.
    pub sent_ms: u64,
}

impl RecordedOp {
    pub(super) const fn timestamped_op(&self) -> TimestampedOp {
        TimestampedOp { at_ms: self.sent_ms, op: self.op }
    }
}

/// Whether an operation on a strong key was applied or rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpOutcome {
    /// The operation was applied.
    Applied {
        /// The key's version after the operation.
        version: u64,
        /// For an increment, the key's new numeric value.
        number: Option<i64>,
    },
    /// The operation was rejected, and changed nothing.
    Rejected(OpRejection),
}

/// Why an operation was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum OpRejection {
    /// The operation's condition does not hold.
    ConditionFailed = 1,
    /// The operation is an increment, but the stored value is not an integer.
    NotInteger = 2,
    /// The result of an increment does not fit 64 bits.
    Overflow = 3,
    /// The new value would exceed the bucket's maximum value size.
    TooLarge = 4,
    /// The operation is a renewal, but the key has no value.
    NoValue = 5,
    /// The operation is a patch, but the stored value is not a JSON object within the limits of a document.
    NotJsonObject = 6,
    /// The result of a patch would have too many fields.
    TooManyFields = 7,
}

impl OpRejection {
    /// All reasons for rejecting an operation.
    pub const ALL: [Self; 7] = [
        Self::ConditionFailed,
        Self::NotInteger,
        Self::Overflow,
        Self::TooLarge,
        Self::NoValue,
        Self::NotJsonObject,
        Self::TooManyFields,
    ];
}
