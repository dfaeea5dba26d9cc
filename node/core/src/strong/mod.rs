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
use quorate_wire::{ErrorBody, ErrorCode, GetReply, Update, WriteRequest};

use crate::{
    cluster::{buckets::Bucket, show_key},
    message::{Principal, Role},
    quorum::{Quorum, StandIns, Threshold},
    request::{forward::ClientWrite, version},
    runtime::{
        context::Cx,
        event::{AgreementStep, Event},
    },
    storage::RecordKey,
    versions::{Container, Context, Stamp},
};

/// Returns the quorum that must accept a state: a majority of the owners in each ring.
fn majorities(cx: &Cx<'_>, address: &RecordKey) -> Quorum {
    cx.cluster.joint_quorum(address, Threshold::Majority)
}

/// Fails if this node reaches too few owners of a key to agree on anything.
fn check_reach(cx: &Cx<'_>, address: &RecordKey) -> Result<(), ErrorBody> {
    let quorum = majorities(cx, address);
    let Some(short) = quorum.shortfall(|node| cx.cluster.reaches(node), StandIns::NONE) else {
        return Ok(());
    };
    let (up, down): (Vec<NodeId>, Vec<NodeId>) = short
        .owners
        .iter()
        .partition(|node| cx.cluster.reaches(**node));
    let (count, key) = (short.owners.len(), show_key(&address.key));
    let message = format!(
        "{} reaches {} of {count} replicas of key {key}, and a majority has to agree (out of \
         reach: {}); nothing was applied. {}",
        cx.cluster.name(cx.cluster.me),
        up.len(),
        cx.cluster.names(down).join(", "),
        cx.cluster.advice(),
    );
    Err(ErrorBody::new(ErrorCode::Unavailable, message))
}

/// Returns a write of the cluster itself, which makes an owner propose the state of a key again.
fn internal_write(
    bucket: &Bucket,
    address: &RecordKey,
    update: Update,
    if_version: Option<u64>,
) -> ClientWrite {
    let principal = Principal {
        name: String::new(),
        role: Role::Write,
    };
    let request = WriteRequest {
        bucket: bucket.info.name.clone(),
        key: address.key.clone(),
        op_id: Bytes::from_static(&[0; 16]),
        update,
        if_version,
        ..WriteRequest::default()
    };
    ClientWrite { principal, request }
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
fn got(cx: &Cx<'_>, key: &RecordKey, state: &Container, asked: usize, answered: usize) -> GetReply {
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
