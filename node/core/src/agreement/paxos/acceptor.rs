//! Decides what one voter may promise and accept in one epoch.
//!
//! A response may be sent only once the changed state is durable.

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use quorate_model::storage::metadata_framing::MetadataFormat;
use quorate_runtime::message::config_paxos::{Ballot, Vote};

const STATE_FORMAT: MetadataFormat = MetadataFormat { magic: *b"QACC", version: 1 };
const BALLOT_BYTES: usize = 8 + 16 + 8;
const STATE_HEADER_BYTES: usize = 8 + BALLOT_BYTES + BALLOT_BYTES + 1;

/// Error: the acceptor's stored Paxos state is corrupt, so this voter must not vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node's stored Paxos state for the next ring is corrupt")]
pub(crate) struct CorruptAcceptorState;

/// One voter's state for one epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Acceptor {
    epoch: u64,
    promised: Ballot,
    accepted: Option<(Ballot, Bytes)>,
}

impl Acceptor {
    /// A voter that has promised nothing.
    pub(crate) fn new(epoch: u64) -> Self {
        Self { epoch, promised: Ballot::default(), accepted: None }
    }

    /// The ring epoch whose configuration this acceptor votes on.
    pub(crate) const fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The accepted value and its ballot.
    pub(crate) const fn accepted_proposal(&self) -> Option<&(Ballot, Bytes)> {
        self.accepted.as_ref()
    }

    /// The highest ballot that the voter has seen.
    pub(crate) const fn promised_ballot(&self) -> Ballot {
        self.promised
    }

    /// Handles the first phase of a ballot.
    pub(crate) fn prepare(&mut self, ballot: Ballot) -> Vote {
        if ballot < self.promised {
            return Vote::Rejected(self.promised);
        }
        self.promised = ballot;
        Vote::Promise(self.accepted.clone())
    }

    /// Handles the second phase of a ballot.
    pub(crate) fn accept(&mut self, ballot: Ballot, value: Bytes) -> Vote {
        if ballot < self.promised {
            return Vote::Rejected(self.promised);
        }
        self.promised = ballot;
        self.accepted = Some((ballot, value));
        Vote::Accepted
    }

    /// Encodes the state for the disk.
    pub(crate) fn to_bytes(&self) -> Bytes {
        STATE_FORMAT.encode(|out| {
            out.put_u64_le(self.epoch);
            encode_ballot(out, self.promised);
            let ballot = self.accepted.as_ref().map(|(ballot, _)| *ballot);
            encode_ballot(out, ballot.unwrap_or_default());
            out.put_u8(u8::from(ballot.is_some()));
            if let Some((_, value)) = &self.accepted {
                out.put_slice(value);
            }
        })
    }

    /// Decodes an acceptor's state that [`to_bytes`](Self::to_bytes) has encoded.
    pub(crate) fn from_bytes(bytes: &Bytes) -> Result<Self, CorruptAcceptorState> {
        let body = STATE_FORMAT.decode(bytes).map_err(|_| CorruptAcceptorState)?;
        if body.len() < STATE_HEADER_BYTES {
            return Err(CorruptAcceptorState);
        }
        let mut rest = bytes.slice_ref(body);
        let epoch = rest.get_u64_le();
        let promised = decode_ballot(&mut rest);
        let ballot = decode_ballot(&mut rest);
        let has_accepted = rest.get_u8() != 0;
        Ok(Self { epoch, promised, accepted: has_accepted.then_some((ballot, rest)) })
    }
}

fn encode_ballot(out: &mut BytesMut, ballot: Ballot) {
    out.put_u64_le(ballot.round);
    out.put_u128_le(ballot.uuid);
    out.put_u64_le(ballot.boot);
}

fn decode_ballot(rest: &mut Bytes) -> Ballot {
    Ballot { round: rest.get_u64_le(), uuid: rest.get_u128_le(), boot: rest.get_u64_le() }
}
