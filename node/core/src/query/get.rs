//! Starts the read of one record in the way of its bucket's mode, for a client or for a query.

use quorate_gossip::Instant;
use quorate_wire::ErrorBody;

use crate::{
    cluster::buckets::{Bucket, check_quorum},
    quorum::Threshold,
    replica::OpKey,
    request::{
        read::{ReadFor, ReadOp, ReadRules},
        validate::no_quorum_options,
    },
    runtime::{
        context::{Cx, Origin},
        operation::Operation,
    },
    storage::RecordKey,
    strong,
    versions::Clock,
};

/// Returns the rules of a read with these options.
pub(crate) fn rules(
    bucket: &Bucket,
    r: Option<u8>,
    pr: Option<u8>,
) -> Result<ReadRules, ErrorBody> {
    let info = &bucket.info;
    let threshold = if bucket.is_strong() {
        if r.is_some() || pr.is_some() {
            return Err(no_quorum_options(bucket));
        }
        Threshold::Majority
    } else {
        let (r, pr) = (r.unwrap_or(info.r), pr.unwrap_or(info.pr));
        check_quorum("r", r, 1, info.n)?;
        check_quorum("pr", pr, 0, info.n)?;
        Threshold::count(r, pr)
    };
    Ok(ReadRules {
        threshold,
        sloppy: info.sloppy,
        trusts_absence: true,
    })
}

/// Starts a read whose answer goes to `origin`, and includes the versions in `seen`.
pub(crate) fn start(
    cx: &mut Cx<'_>,
    origin: Origin,
    address: RecordKey,
    (rules, seen): (ReadRules, Clock),
    deadline: Instant,
) -> Result<(OpKey, Box<dyn Operation>), ErrorBody> {
    if let Some(bucket) = cx.cluster.catalogue.strong(address.bucket) {
        return strong::begin::read(cx, origin, bucket, address, deadline);
    }
    let (key, reader) = (cx.out.op_key(), ReadFor::Client { origin, seen });
    let op = ReadOp::start(cx, key, reader, address, rules, deadline)?;
    Ok((key, Box::new(op)))
}
