//! Messages that agree on ring changes and carry them out.
//!
//! Cluster configurations and staged changes are encoded in their own formats, and records in that
//! of `storage::format`.

use bytes::Bytes;
use quorate_ring::RingEpoch;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::fields::{empty, halves, is_default, slice, unknown};
use crate::{
    rebalance::paxos::{Ballot, Vote},
    storage::RecordKey,
};

/// A node's progress with the current ring change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The epoch that it has adopted durably.
    #[serde(skip)]
    pub epoch: u64,
    /// The UUID of its data directory.
    #[serde(flatten, with = "uuid")]
    pub uuid: u128,
    /// Hash of the staged changes it knows.
    pub staged: u64,
    /// Transfers completed.
    pub done: u32,
    /// Transfers to make in total.
    pub total: u32,
    /// Bytes received.
    pub bytes: u64,
    /// Bytes that its store uses on disk.
    #[serde(rename = "disk")]
    pub disk_bytes: u64,
    /// Free bytes on that disk; zero if unknown.
    #[serde(rename = "free", default, skip_serializing_if = "is_default")]
    pub disk_free: u64,
    /// True if it holds no records that it does not own.
    pub clean: bool,
    /// True while it is draining.
    #[serde(default)]
    pub draining: bool,
    /// The newest format of configurations that it reads; zero from releases before 0.1.2.
    #[serde(rename = "format", default, skip_serializing_if = "is_default")]
    pub config_format: u16,
}

/// A record that is being transferred to a new owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// The record's key.
    #[serde(rename = "k")]
    pub key: RecordKey,
    /// In the format of `storage::format`.
    #[serde(rename = "r", with = "slice")]
    pub record: Bytes,
    /// The sender's write generation when it began to read the record.
    #[serde(rename = "g", default, skip_serializing_if = "is_default")]
    pub generation: u64,
}

/// A message about the ring.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RingMessage {
    /// Paxos phase 1: asks a voter to promise to ignore lower ballots, and to return what it
    /// accepted.
    #[serde(rename = "270")]
    Prepare {
        /// The epoch to decide on.
        #[serde(default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// The ballot.
        #[serde(default, with = "BallotFields")]
        ballot: Ballot,
    },
    /// Paxos phase 2: asks a voter to accept a configuration.
    #[serde(rename = "271")]
    Propose {
        /// The epoch to decide on.
        #[serde(default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// The ballot.
        #[serde(default, with = "BallotFields")]
        ballot: Ballot,
        /// The cluster configuration.
        #[serde(default, skip_serializing_if = "is_default", with = "slice")]
        value: Bytes,
    },
    /// A voter's answer to either phase, sent once it is durable.
    #[serde(rename = "272")]
    Voted {
        /// The epoch.
        #[serde(default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// The ballot that it answers.
        #[serde(default, with = "BallotFields")]
        ballot: Ballot,
        /// The vote.
        #[serde(flatten, with = "vote")]
        vote: Vote,
    },
    /// Announces the cluster configuration that was chosen.
    #[serde(rename = "273")]
    ClusterConfig(#[serde(with = "value")] Bytes),
    /// Refuses a request that belongs to another epoch, and returns the sender's configuration. The
    /// request was not carried out, or its result does not count.
    #[serde(rename = "274")]
    Stale(#[serde(with = "value")] Bytes),
    /// Asks for the receiver's cluster configuration.
    #[serde(rename = "275", with = "empty")]
    Want,
    /// Reports the sender's progress.
    #[serde(rename = "276")]
    Beat(#[serde(with = "beat")] Progress),
    /// Asks the receiver to merge these staged changes and to confirm.
    #[serde(rename = "277")]
    Staged(#[serde(with = "value")] Bytes),
    /// Confirms that staged changes are merged and durable, with the hash of the result.
    #[serde(rename = "278")]
    StagedIs(#[serde(with = "code")] u64),
    /// Asks for one page of the receiver's records in a range of tokens.
    #[serde(rename = "279")]
    Pull {
        /// The epoch of the transfer.
        #[serde(default, skip_serializing_if = "is_default")]
        epoch: RingEpoch,
        /// Where the previous page ended; empty for the first page.
        #[serde(
            rename = "value",
            default,
            skip_serializing_if = "is_default",
            with = "slice"
        )]
        after: Bytes,
        /// First token of the range.
        #[serde(default, skip_serializing_if = "is_default")]
        first: u64,
        /// Last token of the range, included.
        #[serde(default, skip_serializing_if = "is_default")]
        last: u64,
        /// Hashes of records that the sender already holds. The receiver leaves them out.
        #[serde(default, skip_serializing_if = "is_default")]
        held: Vec<u64>,
    },
    /// The answer to `Pull`.
    #[serde(rename = "280")]
    Page {
        /// From [`RingMessage::Pull`].
        #[serde(
            rename = "value",
            default,
            skip_serializing_if = "is_default",
            with = "slice"
        )]
        after: Bytes,
        /// Where this page ends; empty if it is the last one.
        #[serde(default, skip_serializing_if = "is_default", with = "slice")]
        next: Bytes,
        /// In the order of store keys.
        #[serde(default, skip_serializing_if = "is_default")]
        items: Vec<Item>,
        /// The reason, if there is no page.
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<String>,
        /// The share of time that the sender grants to background work, in thousandths. The
        /// receiver paces its transfers accordingly. Zero if unknown.
        #[serde(default, skip_serializing_if = "is_default")]
        share: u32,
        /// The sender's write generations in the range, by slot, unless they are zero.
        #[serde(default, skip_serializing_if = "is_default")]
        generations: Vec<(u8, u64)>,
    },
}

halves!(uuid { high, low });

#[derive(Serialize, Deserialize)]
#[serde(remote = "Ballot")]
struct BallotFields {
    round: u64,
    #[serde(flatten, with = "uuid")]
    uuid: u128,
    boot: u64,
}

/// Declares a module for a message that has only this field.
macro_rules! only {
    ($field:ident: $type:ty $(, $attribute:ident = $value:literal)?) => {
        mod $field {
            use super::*;

            #[derive(Serialize, Deserialize)]
            struct Fields {
                #[serde(default, skip_serializing_if = "is_default" $(, $attribute = $value)?)]
                $field: $type,
            }

            pub(super) fn serialize<S: Serializer>(
                $field: &$type,
                serializer: S,
            ) -> Result<S::Ok, S::Error> {
                let $field = $field.clone();
                Fields { $field }.serialize(serializer)
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(
                deserializer: D,
            ) -> Result<$type, D::Error> {
                Fields::deserialize(deserializer).map(|fields| fields.$field)
            }
        }
    };
}
only!(value: Bytes, with = "slice");
only!(code: u64);

/// A node's progress, with the epoch beside it.
mod beat {
    use super::{Deserialize, Deserializer, Progress, Serialize, Serializer, is_default};

    #[derive(Serialize, Deserialize)]
    struct Fields {
        #[serde(default, skip_serializing_if = "is_default")]
        epoch: u64,
        #[serde(default)]
        progress: Progress,
    }

    pub(super) fn serialize<S: Serializer>(
        progress: &Progress,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let (epoch, progress) = (progress.epoch, *progress);
        Fields { epoch, progress }.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Progress, D::Error> {
        let Fields { epoch, progress } = Fields::deserialize(deserializer)?;
        Ok(Progress { epoch, ..progress })
    }
}

/// A vote as a code, and the ballot and value that belong to it.
mod vote {
    use super::{
        Ballot, BallotFields, Bytes, Deserialize, Deserializer, Serialize, Serializer, Vote,
        is_default, slice, unknown,
    };

    #[derive(Serialize, Deserialize)]
    struct Other(#[serde(with = "BallotFields")] Ballot);

    #[derive(Serialize, Deserialize)]
    struct Fields {
        #[serde(skip_serializing_if = "Option::is_none")]
        other: Option<Other>,
        code: u8,
        #[serde(default, skip_serializing_if = "is_default", with = "slice")]
        value: Bytes,
    }

    pub(super) fn serialize<S: Serializer>(vote: &Vote, serializer: S) -> Result<S::Ok, S::Error> {
        let (code, other, value) = match vote {
            Vote::Promise(None) => (1, None, Bytes::new()),
            Vote::Promise(Some((ballot, value))) => (1, Some(*ballot), value.clone()),
            Vote::Accepted => (2, None, Bytes::new()),
            Vote::Refused(ballot) => (3, Some(*ballot), Bytes::new()),
        };
        let other = other.map(Other);
        Fields { other, code, value }.serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vote, D::Error> {
        let Fields { other, code, value } = Fields::deserialize(deserializer)?;
        let other = other.map(|Other(ballot)| ballot);
        Ok(match code {
            1 => Vote::Promise(other.map(|ballot| (ballot, value))),
            2 => Vote::Accepted,
            3 => Vote::Refused(other.unwrap_or_default()),
            code => return Err(unknown("vote", code)),
        })
    }
}

#[cfg(test)]
mod tests;
