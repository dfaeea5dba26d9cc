//! Messages that compare replicas by their Merkle trees and transfer what differs.
//!
//! The node that answers keeps no state between requests. The node that asks keeps all of it, and
//! repeats a request if the answer is lost.

use bytes::Bytes;
use quorate_ring::{NodeId, Placement, RingEpoch};
use serde::{Deserialize, Serialize};

use super::{
    basics::ReplicaState,
    fields::{codes, is_default},
};
use crate::{
    storage::{RecordKey, trie::Prefix},
    versions::Clock,
};

/// Maximum number of prefixes in one request.
pub const ASK_MAX: usize = 64;
/// Maximum number of leaves in one request.
pub const ASK_LEAVES_MAX: usize = 32;
/// Maximum number of keys in one request or batch of records.
pub const PARCEL_KEYS_MAX: usize = 64;
/// Approximate size at which a batch of records is closed, in bytes.
pub const PARCEL_BYTES_MAX: usize = 512 << 10;

/// A prefix of the token space and its sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "(u8, u32, u64)", try_from = "(u8, u32, u64)")]
pub struct Branch {
    /// The prefix.
    pub prefix: Prefix,
    /// The sum at the node that asks.
    pub sum: u64,
}

/// A prefix whose sums differ, with the sums of its children at the node that answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "(u8, u32, Vec<u64>)", try_from = "(u8, u32, Vec<u64>)")]
pub struct Differing {
    /// The prefix.
    pub prefix: Prefix,
    /// In the order of [`Prefix::children`].
    pub sums: Vec<u64>,
}

// Prefixes are many and small, so both are arrays: depth, bits, and the rest.

impl From<Branch> for (u8, u32, u64) {
    fn from(Branch { prefix, sum }: Branch) -> Self {
        (prefix.depth, prefix.bits, sum)
    }
}

impl TryFrom<(u8, u32, u64)> for Branch {
    type Error = &'static str;

    fn try_from((depth, bits, sum): (u8, u32, u64)) -> Result<Self, Self::Error> {
        let prefix = Prefix::new(depth, bits).ok_or(NO_PREFIX)?;
        Ok(Self { prefix, sum })
    }
}

impl From<Differing> for (u8, u32, Vec<u64>) {
    fn from(Differing { prefix, sums }: Differing) -> Self {
        (prefix.depth, prefix.bits, sums)
    }
}

impl TryFrom<(u8, u32, Vec<u64>)> for Differing {
    type Error = &'static str;

    fn try_from((depth, bits, sums): (u8, u32, Vec<u64>)) -> Result<Self, Self::Error> {
        let prefix = Prefix::new(depth, bits).ok_or(NO_PREFIX)?;
        Ok(Self { prefix, sums })
    }
}

const NO_PREFIX: &str = "there is no such prefix";

/// Whether trees can be compared now, or why not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TreeReadiness {
    /// They can.
    Ready = 1,
    /// The tree is still being built.
    Building = 2,
    /// The nodes have different epochs.
    OtherRing = 3,
}

codes!(readiness: TreeReadiness { Ready, Building, OtherRing });

/// A summary of a node's record of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holds {
    /// A readable record.
    Record {
        /// The clock of the record.
        clock: Clock,
        /// Hash of its versions and clock.
        hash: u64,
    },
    /// An unreadable record.
    Unreadable,
}

/// A key in a leaf.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EntryFields", into = "EntryFields")]
pub struct Entry {
    /// The key.
    pub place: RecordKey,
    /// The node's record of it.
    pub holds: Holds,
}

/// An entry as one map. Without a clock, the record is unreadable.
#[derive(Serialize, Deserialize)]
struct EntryFields {
    k: RecordKey,
    #[serde(skip_serializing_if = "Option::is_none")]
    c: Option<Clock>,
    h: u64,
}

impl From<Entry> for EntryFields {
    fn from(Entry { place, holds }: Entry) -> Self {
        let (c, h) = match holds {
            Holds::Record { clock, hash } => (Some(clock), hash),
            Holds::Unreadable => (None, 0),
        };
        Self { k: place, c, h }
    }
}

impl From<EntryFields> for Entry {
    fn from(EntryFields { k, c, h }: EntryFields) -> Self {
        let record = |clock| Holds::Record { clock, hash: h };
        Self {
            place: k,
            holds: c.map_or(Holds::Unreadable, record),
        }
    }
}

/// The state of comparisons with a peer, for one placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairReport {
    /// The peer.
    pub peer: NodeId,
    /// The placement of the compared keys.
    #[serde(rename = "n")]
    pub placement: Placement,
    /// This node's sum over all keys that both nodes own.
    pub root: u64,
    /// True if this node starts the comparisons with this peer.
    pub leads: bool,
    /// The last request for a comparison that was fulfilled. Only meaningful if this node leads.
    pub generation: u64,
    /// Time since both were last known to agree, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agreed_ms_ago: Option<u64>,
    /// Keys found to differ and not repaired yet.
    pub behind_keys: u64,
    /// Records transferred since the node started.
    pub moved_keys: u64,
    /// Bytes sent and received for them.
    pub moved_bytes: u64,
    /// Why the last comparison failed; empty if it succeeded.
    pub trouble: String,
}

/// Requests and answers about Merkle trees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TreeMessage {
    /// Asks a peer to compare sums.
    #[serde(rename = "250")]
    Ask {
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The placement of the compared keys.
        #[serde(rename = "n")]
        placement: Placement,
        /// The prefixes to compare.
        #[serde(rename = "b")]
        branches: Vec<Branch>,
        /// Leaves whose sums differed although their keys agreed. The receiver checks them against
        /// its store.
        #[serde(rename = "d", default, skip_serializing_if = "is_default")]
        doubtful: Vec<u32>,
    },
    /// The answer to `Ask`: the prefixes that differ.
    #[serde(rename = "251")]
    Sums {
        /// Whether the receiver could compare.
        #[serde(rename = "s", with = "readiness")]
        readiness: TreeReadiness,
        /// In the order of the request.
        #[serde(rename = "d")]
        differing: Vec<Differing>,
    },
    /// Asks for the keys of these leaves.
    #[serde(rename = "252")]
    AskLeaves {
        /// The sender's epoch.
        #[serde(rename = "e")]
        epoch: RingEpoch,
        /// The placement of the wanted keys.
        #[serde(rename = "n")]
        placement: Placement,
        /// Ascending.
        #[serde(rename = "l")]
        leaves: Vec<u32>,
        /// Continue after this key.
        #[serde(rename = "a", skip_serializing_if = "Option::is_none")]
        after: Option<RecordKey>,
    },
    /// The answer to `AskLeaves`, in order.
    #[serde(rename = "253")]
    Leaves {
        /// The keys and their records' summaries.
        #[serde(rename = "i")]
        entries: Vec<Entry>,
        /// True if there are more keys after the last one.
        #[serde(rename = "m")]
        more: bool,
        /// True if keys are missing, because a part of the store cannot be listed.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        blind: bool,
    },
    /// Asks for these records.
    #[serde(rename = "254")]
    Pull {
        /// Their keys.
        #[serde(rename = "i")]
        places: Vec<RecordKey>,
    },
    /// The answer to `Pull`. It may contain fewer records than requested.
    #[serde(rename = "255")]
    Pulled {
        /// Key, record, and the sender's write generation when it read the record.
        #[serde(rename = "i", with = "records")]
        records: Vec<(RecordKey, ReplicaState, u64)>,
    },
    /// Sends records to be merged and stored.
    #[serde(rename = "256")]
    Push {
        /// Key, record, and the sender's write generation when it read the record.
        #[serde(rename = "i", with = "records")]
        records: Vec<(RecordKey, Bytes, u64)>,
    },
    /// Confirms that the records are merged and stored.
    #[serde(rename = "257")]
    Pushed {
        /// Number of records that failed.
        #[serde(rename = "f")]
        failed: u32,
    },
    /// Asks a node for the state of its comparisons with all peers.
    #[serde(rename = "258")]
    AskRoots {
        /// True to start a comparison with each of them now.
        compare: bool,
    },
    /// The answer to `AskRoots`.
    #[serde(rename = "259")]
    Roots {
        /// False until the tree and the index of hints are complete.
        ready: bool,
        /// Number of hints kept for other nodes.
        hints: u64,
        /// The latest request for a comparison.
        generation: u64,
        /// One report for each peer and replication factor.
        pairs: Vec<PairReport>,
    },
}

/// Records with their keys and generations, each as one map.
mod records {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    use super::{Bytes, RecordKey, ReplicaState, is_default};

    #[derive(Serialize, Deserialize)]
    struct Fields<'a> {
        k: RecordKey,
        s: u8,
        #[serde(borrow, with = "serde_bytes")]
        r: &'a [u8],
        #[serde(default, skip_serializing_if = "is_default")]
        g: u64,
    }

    /// The state of a replica, or a record that is certainly present.
    pub(super) trait State: Sized {
        fn to_code(&self) -> (u8, &[u8]);
        fn from_code<E: Error>(code: u8, record: &[u8]) -> Result<Self, E>;
    }

    impl State for ReplicaState {
        fn to_code(&self) -> (u8, &[u8]) {
            self.to_code()
        }

        fn from_code<E: Error>(code: u8, record: &[u8]) -> Result<Self, E> {
            Self::from_code(code, record)
        }
    }

    impl State for Bytes {
        fn to_code(&self) -> (u8, &[u8]) {
            (ReplicaState::PRESENT, self)
        }

        fn from_code<E: Error>(code: u8, record: &[u8]) -> Result<Self, E> {
            match ReplicaState::from_code(code, record)? {
                ReplicaState::Present(record) => Ok(record),
                ReplicaState::Absent | ReplicaState::Unreadable => {
                    Err(E::custom("there is no record"))
                }
            }
        }
    }

    pub(super) fn serialize<'a, T: State, S: Serializer>(
        records: &'a [(RecordKey, T, u64)],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let fields = |(place, state, generation): &'a (RecordKey, T, u64)| {
            let (s, r) = state.to_code();
            Fields {
                k: place.clone(),
                s,
                r,
                g: *generation,
            }
        };
        serializer.collect_seq(records.iter().map(fields))
    }

    pub(super) fn deserialize<'de, T: State, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<(RecordKey, T, u64)>, D::Error> {
        let records = Vec::<Fields<'_>>::deserialize(deserializer)?.into_iter();
        let record = |Fields { k, s, r, g }| Ok((k, T::from_code(s, r)?, g));
        records.map(record).collect()
    }
}

impl TreeMessage {
    /// Approximate size of the message in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let place = |place: &RecordKey| 28 + place.key.len();
        20 + match self {
            Self::Ask {
                branches, doubtful, ..
            } => 20 + branches.len() * 17 + doubtful.len() * 5,
            Self::Sums { differing, .. } => {
                let sums = differing.iter().map(|part| 12 + part.sums.len() * 9);
                8 + sums.sum::<usize>()
            }
            Self::AskLeaves { leaves, .. } => 40 + leaves.len() * 5,
            Self::Leaves { entries, .. } => {
                let entries = entries.iter().map(|entry| match &entry.holds {
                    Holds::Record { clock, .. } => place(&entry.place) + 16 + 26 * clock.len(),
                    Holds::Unreadable => place(&entry.place) + 4,
                });
                8 + entries.sum::<usize>()
            }
            Self::Pull { places } => places.iter().map(place).sum(),
            Self::Pulled { records } => {
                let records = records.iter().map(|(at, state, _)| match state {
                    ReplicaState::Present(bytes) => place(at) + 8 + bytes.len(),
                    ReplicaState::Absent | ReplicaState::Unreadable => place(at) + 4,
                });
                records.sum()
            }
            Self::Push { records } => {
                let records = records
                    .iter()
                    .map(|(at, bytes, _)| place(at) + 5 + bytes.len());
                records.sum()
            }
            Self::Pushed { .. } | Self::AskRoots { .. } => 8,
            Self::Roots { pairs, .. } => 20 + pairs.len() * 80,
        }
    }
}

#[cfg(test)]
mod tests;
