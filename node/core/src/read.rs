//! Chooses the protocol that reads one record for a client, a query or a feed: a quorum read for eventually
//! consistent buckets, or a linearizable read for strong buckets.

use quorate_dynamo::get::{
    ReadRules,
    start::{ValidRead, start_quorum_read, validate_get},
};
use quorate_gossip::Instant;
use quorate_model::{
    quorum::{Nodes, Threshold},
    storage::RecordKey,
};
use quorate_runtime::{
    cluster::key_owners::QuorumSiteScope,
    context::{Cx, Origin},
};
use quorate_wire::{ErrorBody, GetRequest};

use crate::strong;

/// Starts a read whose response goes to `origin`.
pub(crate) fn start(
    cx: &mut Cx<'_>,
    origin: Origin,
    read: ValidRead,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    match cx.cluster.catalogue.find_strong_bucket(read.record_key.bucket) {
        Some(bucket) => strong::start_request::read(
            cx,
            origin,
            bucket,
            read.record_key,
            read.notifiers,
            deadline,
        ),
        None => start_quorum_read(cx, origin, read, deadline),
    }
}

/// Starts a client's get, if its arguments are valid.
pub(crate) fn start_get(
    cx: &mut Cx<'_>,
    origin: Origin,
    get: &GetRequest,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    start(cx, origin, validate_get(cx, origin, get)?, deadline)
}

/// Starts a strict majority read for a feed. The result is at least as new as the copies on `notifiers`.
pub(crate) fn start_for_feed(
    cx: &mut Cx<'_>,
    origin: Origin,
    record_key: RecordKey,
    notifiers: Nodes,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let rules = ReadRules {
        threshold: Threshold::Majority,
        scope: QuorumSiteScope::client_site_only(cx.cluster.me),
        sloppy: false,
        must_prove_absence: true,
        all_conflicts: false,
    };
    start(cx, origin, ValidRead { notifiers, ..ValidRead::new(record_key, rules) }, deadline)
}
