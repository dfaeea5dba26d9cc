//! Loads the records of several inputs into the processor's cache, before the node handles them.
//!
//! A cached record lies in several places of the memory, and each is found through the one before.
//! An input that is handled alone waits for each of these loads in turn. The loads of different
//! records are independent, so the processor overlaps them if they follow each other closely. This
//! is group prefetching (Chen, Ailamaki, Gibbons and Mowry, 2004), with ordinary loads.
//!
//! Nothing here changes the node, so the simulator leaves it out.

use std::{hint::black_box, sync::Arc};

use quorate_ring::Token;
use quorate_wire::Request;
use smallvec::SmallVec;

use crate::{
    message::Message,
    runtime::context::Shared,
    storage::{Completion, trie::leaf_of},
    sync::anti_entropy::AntiEntropy,
};

/// The records of this many inputs stay in the processor's cache until they are used.
pub const GROUP: usize = 64;

/// An input that the node will handle soon.
#[derive(Clone, Copy, Debug)]
pub enum Input<'a> {
    /// The request of a client.
    Request(&'a Request),
    /// The message of another node.
    Message(&'a Message),
    /// A completion of the store.
    Completion(&'a Completion),
}

impl Input<'_> {
    /// The token of the record that the input needs, and whether it changes that record.
    fn needs(self, shared: &Shared) -> Option<(u64, bool)> {
        let token = |bucket: &str, key| {
            // The request has not been checked yet, and `Token::of` panics on a very long name.
            u8::try_from(bucket.len()).ok()?;
            Some(Token::of(shared.cluster.ring.seed(), bucket, key).get())
        };
        match self {
            Self::Request(Request::Get(get)) => Some((token(&get.bucket, &get.key)?, false)),
            Self::Request(Request::Put(write) | Request::Delete(write)) => {
                Some((token(&write.bucket, &write.key)?, true))
            }
            Self::Message(Message::Fetch { token, .. }) => Some((*token, false)),
            Self::Message(Message::Replicate { token, .. }) => Some((*token, true)),
            Self::Completion(done) => Some((shared.replica.token_of(done.ticket())?, true)),
            Self::Request(_) | Self::Message(_) => None,
        }
    }
}

/// Each step has its own loop, because the processor looks only some hundred instructions ahead.
pub(crate) fn prefetch<'a>(
    shared: &Shared,
    sync: &AntiEntropy,
    inputs: impl Iterator<Item = Input<'a>>,
) {
    let needed: SmallVec<[_; GROUP]> = inputs.filter_map(|input| input.needs(shared)).collect();
    let cached = |(token, _): &(u64, bool)| shared.replica.cached_at(*token);
    let records: SmallVec<[_; GROUP]> = needed.iter().filter_map(cached).collect();
    // The fields of a record, which span several cache lines.
    for stored in &records {
        let record = &stored.record;
        black_box((Arc::strong_count(stored), stored.bytes.len()));
        black_box((stored.sum.get().is_some(), record.vote.is_some()));
        black_box((record.container.siblings().len(), record.suspect));
    }
    for (token, _) in needed.iter().filter(|(_, changes)| *changes) {
        sync.prefetch(leaf_of(*token));
    }
    // What these fields point to.
    for stored in &records {
        let container = &stored.record.container;
        black_box((stored.bytes.is_unique(), container.clock().iter().next()));
        if let Some((dot, sibling)) = container.siblings().next() {
            black_box((dot.n, sibling.op.id, sibling.expires_at_ms));
            black_box(sibling.value.as_ref().map(bytes::Bytes::is_unique));
        }
        // A search for an operation begins in the middle.
        let recent = container.recent();
        black_box([0, recent.len() / 2].map(|at| recent.get(at).map(|known| known.at_ms)));
    }
}
