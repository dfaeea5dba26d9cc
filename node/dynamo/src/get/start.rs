//! Checks a get, takes its quorums from the request or the bucket, and starts the read.

use quorate_gossip::Instant;
use quorate_model::{
    quorum::{Nodes, Threshold},
    storage::RecordKey,
    versions::VersionVector,
};
use quorate_runtime::{
    cluster::{
        buckets::{Bucket, check_quorum_in_range},
        key_owners::QuorumSiteScope,
    },
    context::{Cx, Origin},
};
use quorate_wire::{ErrorBody, GetRequest};

use crate::{
    get::{ReadOp, ReadRequester, ReadRules},
    interface::validate::{
        resolve_bucket_and_key, session_version_vector, strong_quorum_option_error,
    },
};

/// A read of one record, whose arguments have been checked.
#[derive(Debug)]
pub struct ValidRead {
    /// The record to read.
    pub record_key: RecordKey,
    /// The quorums and options.
    pub rules: ReadRules,
    /// The versions that the client's session has seen. The result must include them.
    pub seen: VersionVector,
    /// For a feed: the nodes that logged a change of the key. The result must include their copies.
    pub notifiers: Nodes,
}

impl ValidRead {
    /// Returns a read that belongs to no session and no feed.
    pub fn new(record_key: RecordKey, rules: ReadRules) -> Self {
        Self { record_key, rules, seen: VersionVector::new(), notifiers: Nodes::new() }
    }
}

/// Starts a quorum read, whose response goes to `origin`.
pub fn start_quorum_read(
    cx: &mut Cx<'_>,
    origin: Origin,
    read: ValidRead,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let ValidRead { record_key, rules, seen, notifiers } = read;
    let handle = cx.out.new_op_handle();
    let reader = ReadRequester::Client { origin, seen, notifiers };
    let op = ReadOp::start(cx, handle, reader, record_key, rules, deadline)?;
    cx.spawn(handle, op);
    Ok(())
}

/// Checks a client's get.
pub fn validate_get(cx: &Cx<'_>, origin: Origin, get: &GetRequest) -> Result<ValidRead, ErrorBody> {
    let (bucket, record_key) =
        resolve_bucket_and_key(cx, &get.bucket, &get.key, get.sort.as_deref())?;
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
    Ok(ValidRead { record_key, rules, seen, notifiers: Nodes::new() })
}

/// Returns the rules of a read with these options.
pub fn build_read_rules(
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
