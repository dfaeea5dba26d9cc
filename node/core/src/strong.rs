//! Strong keys: each key is a linearizable register, with a Paxos of its own (Rystsov, 2018).
//!
//! A *proposer* on one of the key's owners gets promises from a majority (phase 1), applies the
//! writes to the newest state among them, and has a majority accept the result (phase 2). It skips
//! phase 1 while it still holds the round. A *ballot* names one proposed state. The ring's own Paxos
//! (`agreement::paxos`) shares no code with this one.
//!
//! The files that implement strong keys, in the order in which a write passes through them:
//!
//! | file | what it does |
//! |---|---|
//! | `interface/validate.rs` | turns a request into a `StrongCommand` |
//! | `strong/start_request.rs` | starts reads and writes, and hands a write to the local proposer |
//! | `put/forward.rs` | chooses the proposing owner, and asks another if that one fails |
//! | `strong/propose.rs` | the proposer: both phases, batching, and pauses after lost rounds |
//! | `quorum.rs` | decides when a majority of each ring has voted |
//! | `message/strong_paxos.rs` | `Prepare`, `Accept` and their responses |
//! | `strong/acceptor.rs` | the acceptor's messages: who may vote, and on which rounds |
//! | `replica/strong_paxos.rs` | the rules of the acceptor, as jobs that promise, accept and propose |
//! | `replica/paxos_jobs.rs` | the arguments and results of those jobs |
//! | `versions/mode/strong.rs` | the key's state, and how two states merge |
//! | `versions/mode/strong/apply.rs` | applies a `StrongCommand` to a state, at most once |
//! | `versions/version_set/delta.rs` | what an `Accept` leaves out, and how an acceptor restores it |
//! | `storage/format/strong.rs` | the state and the vote on disk |
//! | `strong/read.rs` | reads, which repair or propose when the owners differ |
//! | `recovery/corrupt_strong_keys.rs` | replaces a corrupt record |

pub(crate) mod acceptor;
pub(crate) mod propose;
pub(crate) mod read;
pub(crate) mod start_request;

use bytes::Bytes;
use quorate_dynamo::{interface::client_version::to_client_version, put::forward::ClientWrite};
use quorate_model::{
    quorum::{Quorum, SloppyFallbacks, Threshold},
    storage::RecordKey,
    versions::{Context, HlcTimestamp, VersionSet},
};
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::{buckets::Bucket, key_owners::QuorumSiteScope, peer_health::transfer_time_allowance},
    context::Cx,
    effect::observability_event::{Event, PaxosStep},
    message::{Principal, Role},
    resend_timer::ResendTimer,
};
use quorate_wire::{ErrorBody, ErrorCode, GetReply, UpdateKind, WriteRequest};

/// Returns the Paxos quorum of a key: a majority of its owners, during a ring change in both rings.
pub(crate) fn paxos_quorum(cx: &Cx<'_>, record_key: &RecordKey) -> Quorum {
    cx.cluster.write_quorum_in_both_rings(
        record_key,
        Threshold::Majority,
        QuorumSiteScope::client_site_only(cx.cluster.me),
    )
}

/// Returns the resend timer for a Paxos request to these acceptors.
pub(crate) fn resend_timer(
    cx: &Cx<'_>,
    acceptors: impl Iterator<Item = MemberId>,
    record_bytes: usize,
) -> ResendTimer {
    let reached = acceptors.filter(|node| cx.cluster.can_reach(*node));
    let slowest = reached.map(|node| cx.rpc_timeout(node)).max();
    let rpc_timeout = slowest.unwrap_or(cx.limits.replica_timeout_max);
    ResendTimer::new(rpc_timeout * 2 + transfer_time_allowance(record_bytes))
}

/// Fails if this node cannot reach a Paxos quorum of the key's owners.
fn check_quorum_reachable(cx: &Cx<'_>, record_key: &RecordKey) -> Result<(), ErrorBody> {
    let quorum = paxos_quorum(cx, record_key);
    let Some(short) = quorum.shortfall(|node| cx.cluster.can_reach(node), SloppyFallbacks::NONE)
    else {
        return Ok(());
    };
    let (up, down): (Vec<MemberId>, Vec<MemberId>) =
        short.owners.iter().partition(|node| cx.cluster.can_reach(**node));
    let count = short.owners.len();
    let key = &record_key;
    let message = format!(
        "{} reaches {} of {count} replicas of key {key}, but a majority is needed \
         (unreachable: {})",
        cx.cluster.member_name(cx.cluster.me),
        up.len(),
        cx.cluster.node_names(down).join(", "),
    );
    Err(ErrorBody::new(ErrorCode::Unavailable, message)
        .not_applied()
        .with_advice(cx.cluster.advice_for_unreachable_nodes()))
}

/// Returns an internal write request, without a client, that makes an owner propose the state of a
/// key again.
fn reproposal_request(
    bucket: &Bucket,
    record_key: &RecordKey,
    update: UpdateKind,
    if_version: Option<u64>,
) -> ClientWrite {
    let principal = Principal::for_internal_request(String::new(), Role::Write);
    let (key, sort) = record_key.key_and_sort_key();
    let request = WriteRequest {
        bucket: bucket.info.name.clone(),
        key,
        sort: Some(sort),
        op_id: Bytes::from_static(&[0; 16]),
        update,
        if_version,
        ..WriteRequest::default()
    };
    ClientWrite { principal, request }
}

fn emit_paxos_event(cx: &mut Cx<'_>, step: PaxosStep) {
    cx.out.emit_event(Event::Paxos { step });
}

/// Returns the signed causal context for a client, which holds a strong key's version number.
fn sign_causal_context(cx: &Cx<'_>, key: &RecordKey, version: u64) -> Bytes {
    let context = Context::default().with_timestamp(Some(HlcTimestamp::new(version)));
    let cluster = &cx.cluster;
    cluster.context_key.encode_with_mac(cluster.id, key, &context)
}

/// Returns the reply to a read, from a state that a quorum has accepted.
pub(crate) fn to_get_reply(
    cx: &Cx<'_>,
    key: &RecordKey,
    state: &VersionSet,
    contacted: usize,
    responded: usize,
) -> GetReply {
    // Show a value even if it has expired during the read. It is gone only once the owners have
    // agreed on its deletion. Hiding it earlier would let a later read show it again.
    let live = state.siblings().filter(|(_, sibling)| sibling.value.is_some());
    let number = state.version_number().unwrap_or(0);
    let count = |count: usize| u8::try_from(count).unwrap_or(u8::MAX);
    GetReply {
        siblings: live.map(|(dot, sibling)| to_client_version(dot, sibling, true)).collect(),
        context: Some(sign_causal_context(cx, key, number)),
        contacted: count(contacted),
        responded: count(responded),
        fallbacks: 0,
        replicas: cx.cluster.site_replicas_if_above_default(key.bucket),
        version: Some(number),
        background_share: None,
        digest: None,
    }
}

#[cfg(test)]
mod tests;
