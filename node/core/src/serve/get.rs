//! Starts a single-record read on behalf of a client, a query or a feed.
//!
//! The bucket's mode selects the protocol: a quorum read (`quorum_read`) for eventually consistent buckets,
//! or a linearizable read (`serve::strong`) for strong buckets.

pub(crate) mod quorum_read;

use quorate_gossip::Instant;
use quorate_wire::{ErrorBody, GetRequest};

use crate::{
    cluster::{
        buckets::{Bucket, check_quorum_in_range},
        key_owners::QuorumSiteScope,
    },
    model::{
        quorum::{Nodes, Threshold},
        versions::VersionVector,
    },
    runtime::context::{Cx, Origin},
    serve::{
        get::quorum_read::{ReadOp, ReadRequester, ReadRules},
        strong,
        validate::{resolve_bucket_and_key, session_version_vector, strong_quorum_option_error},
    },
    storage::RecordKey,
};

/// Returns the rules of a read with these options.
pub(crate) fn build_read_rules(
    cx: &Cx<'_>,
    bucket: &Bucket,
    r: Option<u8>,
    pr: Option<u8>,
) -> Result<ReadRules, ErrorBody> {
    let info = &bucket.info;
    let threshold = if bucket.mode_rules().uses_consensus() {
        if r.is_some() || pr.is_some() {
            return Err(strong_quorum_option_error(bucket));
        }
        Threshold::Majority
    } else {
        check_quorum_in_range("r", r.unwrap_or(info.r), 1, info.n)?;
        check_quorum_in_range("pr", pr.unwrap_or(info.pr), 0, info.n)?;
        Threshold::for_read(info, r, pr)
    };
    Ok(ReadRules {
        threshold,
        scope: QuorumSiteScope::client_site_only(cx.cluster.me),
        sloppy: info.sloppy,
        must_prove_absence: true,
        all_conflicts: false,
    })
}

/// Checks and starts a client's get.
pub(crate) fn validate_and_start(
    cx: &mut Cx<'_>,
    origin: Origin,
    get: &GetRequest,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let (bucket, record_key) = resolve_bucket_and_key(cx, &get.bucket, &get.key, &get.sort)?;
    let mut rules = build_read_rules(cx, &bucket, get.r, get.pr)?;
    if get.sites.is_some() && !bucket.mode_rules().has_tunable_quorums() {
        return Err(strong_quorum_option_error(&bucket));
    }
    // Allowed only in direct gets: the server throttles those, but not the reads of a long poll.
    rules.all_conflicts = get.all_conflicts && matches!(origin, Origin::Client { .. });
    let rules = rules.with_site_count(
        QuorumSiteScope::validate_site_count(&bucket.info, get.sites)?,
        &bucket.info,
    );
    let seen = if bucket.mode_rules().uses_consensus() {
        VersionVector::new()
    } else {
        session_version_vector(cx, &record_key, get)?
    };
    start_read_op(cx, origin, record_key, rules, seen, Nodes::new(), deadline)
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
    start_read_op(cx, origin, record_key, rules, VersionVector::new(), notifiers, deadline)
}

/// Starts a read whose response goes to `origin`.
pub(crate) fn start(
    cx: &mut Cx<'_>,
    origin: Origin,
    record_key: RecordKey,
    rules: ReadRules,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    start_read_op(cx, origin, record_key, rules, VersionVector::new(), Nodes::new(), deadline)
}

fn start_read_op(
    cx: &mut Cx<'_>,
    origin: Origin,
    record_key: RecordKey,
    rules: ReadRules,
    seen: VersionVector,
    notifiers: Nodes,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    if let Some(bucket) = cx.cluster.catalogue.find_strong_bucket(record_key.bucket) {
        return strong::start_request::read(cx, origin, bucket, record_key, notifiers, deadline);
    }
    let handle = cx.out.new_op_handle();
    let reader = ReadRequester::Client { origin, seen, notifiers };
    let op = ReadOp::start(cx, handle, reader, record_key, rules, deadline)?;
    cx.spawn(handle, op);
    Ok(())
}
