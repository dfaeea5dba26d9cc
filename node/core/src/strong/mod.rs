//! Requests on strong keys.
//!
//! `begin` starts them, `propose` and `read` carry them out, `serve` answers other proposers, and
//! `recover` repairs a damaged record.

pub(crate) mod begin;
pub(crate) mod propose;
pub(crate) mod read;
pub(crate) mod recover;
pub(crate) mod serve;

use bytes::Bytes;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode, GetReply};

use crate::{
    cluster::{buckets::Bucket, show_key},
    quorum::majority,
    request::version::version,
    runtime::{
        context::Cx,
        event::{AgreementStep, Event},
    },
    storage::RecordKey,
    versions::{Container, Context, Stamp},
};

/// The bucket, the address and the owners of a key.
pub(crate) type Place = (Bucket, (RecordKey, Vec<NodeId>));

/// The error if this node reaches too few owners of a key to agree on anything, in either ring of a change.
fn out_of_reach(cx: &Cx<'_>, (_, (address, owners)): &Place) -> Option<ErrorBody> {
    let others = cx.cluster.others(address);
    let mut sets = [owners, &others].into_iter().filter(|set| !set.is_empty());
    sets.find_map(|owners| too_few(cx, address, owners))
}

fn too_few(cx: &Cx<'_>, address: &RecordKey, owners: &[NodeId]) -> Option<ErrorBody> {
    let (up, down): (Vec<NodeId>, Vec<NodeId>) =
        owners.iter().partition(|node| cx.cluster.reaches(**node));
    (up.len() < majority(owners.len())).then(|| {
        let (count, key) = (owners.len(), show_key(&address.key));
        let message = format!(
            "{} reaches {} of {count} replicas of key {key}, and a majority has to agree (out of \
             reach: {}); nothing was applied. {}",
            cx.cluster.name(cx.cluster.me),
            up.len(),
            cx.cluster.names(down).join(", "),
            cx.cluster.advice(),
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    })
}

fn note(cx: &mut Cx<'_>, step: AgreementStep) {
    cx.out.event(Event::Agreement { step });
}

/// The sealed context for a version.
fn seal(cx: &Cx<'_>, key: &RecordKey, version: u64) -> Bytes {
    let context = Context::default().with_stamp(Some(Stamp::new(version)));
    let cluster = &cx.cluster;
    cluster.context_key.seal(cluster.id, key, &context)
}

/// The answer to a read: the state has been agreed on.
fn got(
    cx: &Cx<'_>,
    key: &RecordKey,
    state: &Container,
    (asked, answered): (usize, usize),
) -> GetReply {
    // The value may have expired while the owners agreed. It is gone only when they have agreed on that,
    // or a later read could show it again.
    let live = state
        .siblings()
        .filter(|(_, sibling)| sibling.value.is_some());
    let number = state.strong().map_or(0, |strong| strong.version);
    let count = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    GetReply {
        siblings: live
            .map(|(dot, sibling)| version(dot, sibling, true))
            .collect(),
        context: Some(seal(cx, key, number)),
        asked: count(asked),
        answered: count(answered),
        fallbacks: 0,
        version: Some(number),
        share: None,
    }
}

/// Whether these nodes are a majority of the owners, and during a ring change also of the owners in
/// the other ring. Each ring is counted by its own number of owners.
fn is_quorum(sets: [&[NodeId]; 2], has: impl Fn(&NodeId) -> bool) -> bool {
    let mut sets = sets.into_iter().filter(|set| !set.is_empty());
    sets.all(|set| set.iter().filter(|node| has(node)).count() >= majority(set.len()))
}
