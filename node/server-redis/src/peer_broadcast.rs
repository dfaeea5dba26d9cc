//! The messages that the nodes' Redis front ends broadcast to each other, and their encoding.
//!
//! The first byte names the kind of a broadcast. Numbers are big-endian. A reader drops a broadcast of an
//! unknown kind.

use bytes::{Buf as _, BufMut as _, Bytes};

const PUBLISH_TAG: u8 = 1;
const SPUBLISH_TAG: u8 = 2;
const LOCK_CLAIM_TAG: u8 = 3;
const LOCK_RELEASE_TAG: u8 = 4;

/// A message that a client has published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PubSubMessage {
    /// True for `SPUBLISH`, whose channels are separate from those of `PUBLISH`.
    pub(super) is_sharded: bool,
    pub(super) channel: Bytes,
    pub(super) payload: Bytes,
}

/// A position among the writers of a contended key, as in Lamport's bakery algorithm. The lowest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LockQueuePosition {
    /// Higher than any turn number that the node had seen when it claimed this turn.
    pub(super) number: u64,
    /// A random number that orders concurrent claims with the same `number`.
    pub(super) tiebreak: u64,
}

/// A message to all other nodes. Keys are identified by a hash; a collision only causes extra waiting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Broadcast {
    Published(PubSubMessage),
    /// The sender asks for a turn to write the key.
    ClaimTurn {
        key: u64,
        turn: LockQueuePosition,
    },
    /// The sender's turn at the key is over.
    ReleaseTurn {
        key: u64,
    },
}

impl Broadcast {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            Self::Published(message) => {
                out.reserve_exact(9 + message.channel.len() + message.payload.len());
                out.put_u8(if message.is_sharded { SPUBLISH_TAG } else { PUBLISH_TAG });
                out.put_u64(message.channel.len() as u64);
                out.put_slice(&message.channel);
                out.put_slice(&message.payload);
            }
            Self::ClaimTurn { key, turn } => {
                out.put_u8(LOCK_CLAIM_TAG);
                out.put_u64(*key);
                out.put_u64(turn.number);
                out.put_u64(turn.tiebreak);
            }
            Self::ReleaseTurn { key } => {
                out.put_u8(LOCK_RELEASE_TAG);
                out.put_u64(*key);
            }
        }
        out.into()
    }

    /// Returns `None` if the bytes are truncated or of an unknown kind.
    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        let kind = bytes.try_get_u8().ok()?;
        let first = bytes.try_get_u64().ok()?;
        match kind {
            PUBLISH_TAG | SPUBLISH_TAG => {
                let length = usize::try_from(first).ok().filter(|length| *length <= bytes.len())?;
                Some(Self::Published(PubSubMessage {
                    is_sharded: kind == SPUBLISH_TAG,
                    channel: bytes.split_to(length),
                    payload: bytes,
                }))
            }
            LOCK_CLAIM_TAG => {
                let number = bytes.try_get_u64().ok()?;
                let tiebreak = bytes.try_get_u64().ok()?;
                let turn = LockQueuePosition { number, tiebreak };
                Some(Self::ClaimTurn { key: first, turn })
            }
            LOCK_RELEASE_TAG => Some(Self::ReleaseTurn { key: first }),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    #[test]
    fn broadcasts_match_golden_bytes_and_reject_truncation() {
        let published = |is_sharded, payload: &'static str| {
            Broadcast::Published(PubSubMessage {
                is_sharded,
                channel: "ch".into(),
                payload: payload.into(),
            })
        };
        let turn = LockQueuePosition { number: 2, tiebreak: 3 };
        for (broadcast, hex) in [
            (published(false, "hi"), "01 0000000000000002 6368 6869"),
            (published(true, ""), "02 0000000000000002 6368"),
            (
                Broadcast::ClaimTurn { key: 1, turn },
                "03 0000000000000001 0000000000000002 0000000000000003",
            ),
            (Broadcast::ReleaseTurn { key: 1 }, "04 0000000000000001"),
        ] {
            let bytes = broadcast.encode();
            assert_eq!(HEXLOWER.encode(&bytes), hex.replace(' ', ""));
            assert_eq!(Broadcast::decode(bytes.clone()), Some(broadcast));
            for end in 0..bytes.len().min(11) {
                assert_eq!(Broadcast::decode(bytes.slice(..end)), None);
            }
        }
        assert_eq!(Broadcast::decode(vec![9; 30].into()), None);
    }
}
