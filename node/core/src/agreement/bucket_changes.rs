//! Proposes changes to the buckets and access rules.
//!
//! A node proposes bucket changes one at a time, on top of the latest agreed cluster configuration. If Paxos
//! chooses another configuration instead, the node proposes the change again. Some changes wait until a
//! ring change has ended: see `ConfigChange::needs_stable_ring`.
//!
//! `config_change` decides when a change is complete. A node that was down learns of the change through
//! `ring_change_reports`, as with any other configuration.

use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, Phase, RingEpoch};
use quorate_runtime::{
    cluster::buckets::Catalogue,
    context::{Cx, Origin},
    operation_table::Operations,
    replica::OpHandle,
};
use quorate_wire::{
    AccessChange, BucketChange, BucketInfo, BucketRequest, Cause, ErrorBody, ErrorCode, Response,
    WithTimeout, bulk_load::BulkLoadChange,
};

use super::{
    ConfigAgreement, LiveVoterCount,
    config_change::{
        ConfigChange, ConfigChangeOp, ConfigChangeReply, catalogue_to_edit, next_epoch,
    },
    finalize_upgrade,
    strong_version_floors::catalogue_for_epoch,
};

/// Serves a request to list or show buckets, or returns the requested change and its deadline.
pub(crate) fn on_request(
    cx: &mut Cx<'_>,
    origin: Origin,
    request: WithTimeout<BucketRequest>,
) -> Result<Option<(ConfigChange, Instant)>, ErrorBody> {
    let catalogue = &cx.cluster.catalogue;
    match request.action {
        BucketRequest::List => cx.reply(origin, Response::Buckets(catalogue.list())),
        BucketRequest::Show { name } => {
            let bucket = catalogue.find(&name)?;
            let mut info = (*bucket.info).clone();
            info.id = Some(bucket.id.0);
            info.version_bound =
                Some(catalogue.strong_version_upper_bound(next_epoch(cx), cx.estimated_time_ms()));
            cx.reply(origin, Response::Bucket(info));
        }
        BucketRequest::Change { name, change } => {
            let deadline = cx.cluster.request_deadline(request.timeout_ms);
            return Ok(Some((ConfigChange::Bucket { name, change }, deadline)));
        }
    }
    Ok(None)
}

/// Proposes the change that has waited longest. If another proposal is in progress,
/// this runs again when that is decided.
pub(crate) fn propose_next_config_change(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    agreement: &mut ConfigAgreement,
    voters: impl Fn(&Cx<'_>) -> LiveVoterCount,
) {
    let is_stable = cx.cluster.config.phase == Phase::Stable;
    while !agreement.is_proposing() {
        let waiting = operations.handles_of_type::<ConfigChangeOp>().into_iter();
        let waiting = waiting.filter_map(|key| {
            let (config_change, deadline) =
                operations.get::<ConfigChangeOp>(key)?.unproposed_change()?;
            let is_due = is_stable || !config_change.needs_stable_ring(cx);
            is_due.then(|| (key, config_change.clone(), deadline))
        });
        let Some((key, config_change, deadline)) = { waiting }.next() else {
            return;
        };
        let proposal = match &config_change {
            ConfigChange::Bucket { name, change } => {
                plan_bucket_change(cx, voters(cx), key, name, change)
            }
            ConfigChange::WritesStopped { bucket, epoch } => {
                config_marking_writes_stopped(cx, bucket, *epoch)
            }
            ConfigChange::Access(change) => plan_access_change(cx, voters(cx), change),
            ConfigChange::Version { raised } => finalize_upgrade::plan_finalized_config(cx, raised),
        };
        let Some(op) = operations.get::<ConfigChangeOp>(key) else {
            return;
        };
        match proposal {
            Ok((config, outcome)) => {
                op.mark_proposed(config.clone(), outcome);
                agreement.propose(cx, &config, Some(deadline));
            }
            Err(error) => {
                let flow = op.reject(cx, error);
                operations.reschedule_or_remove(key, flow);
            }
        }
    }
}

/// Notifies the pending changes that `config` was adopted.
pub(crate) fn notify_ops_of_adopted_config(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    config: &ClusterConfig,
) {
    for key in operations.handles_of_type::<ConfigChangeOp>() {
        if let Some(op) = operations.get::<ConfigChangeOp>(key)
            && op.on_config_adopted(cx, config)
        {
            // This node stores a configuration before adopting it, so it has the new buckets on disk.
            let flow = op.count_own_confirmation(cx);
            operations.reschedule_or_remove(key, flow);
        }
    }
}

/// The configuration that applies the requested change to the current buckets.
fn plan_bucket_change(
    cx: &Cx<'_>,
    voters: LiveVoterCount,
    handle: OpHandle,
    name: &str,
    change: &BucketChange,
) -> Result<(ClusterConfig, ConfigChangeReply), ErrorBody> {
    // Without a majority, the catalogue may be outdated, so "not found" could be wrong. Still report "already
    // exists", because applications create their buckets at every start.
    let majority = check_voter_majority_up(voters, "buckets");
    let creates = matches!(change, BucketChange::Create(_))
        || matches!(change, BucketChange::CreateIndex(_))
            && cx.cluster.catalogue.find(name).is_ok();
    if !creates {
        majority.clone()?;
    }
    let me = cx.cluster.me;
    let ring = &cx.cluster.ring;
    let limit = ring.configured_replicas_max();
    let mut next = catalogue_to_edit(cx);
    let info = match change {
        BucketChange::Create(options) => next.create(me, name, options, ring)?,
        BucketChange::Set(options) => next.update_settings(name, options, limit)?,
        BucketChange::Drop => next.drop_bucket(name)?,
        BucketChange::CreateIndex(index) => next.create_index(me, name, index)?,
        BucketChange::DropIndex(index) => next.drop_index(name, index)?,
        BucketChange::Load(change) => {
            next.apply_bulk_load_change(me, name, change, next_epoch(cx))?
        }
    };
    if matches!(change, BucketChange::Load(BulkLoadChange::Begin { .. })) {
        next.carry_over_writes_stopped_epoch(name, &cx.cluster.catalogue);
    }
    majority?;
    // Another node may propose the same change. Put the request's id into the configuration's
    // note, to tell afterwards whose proposal was chosen.
    let note = format!("bucket {name}: {} (request {:x})", change.cli_command(), handle.0);
    let config = config_with_catalogue(cx, &next, note);
    Ok((config, ConfigChangeReply::Bucket(Box::new(info))))
}

/// Returns the configuration that applies the requested change to the current access rules.
fn plan_access_change(
    cx: &Cx<'_>,
    voters: LiveVoterCount,
    change: &AccessChange,
) -> Result<(ClusterConfig, ConfigChangeReply), ErrorBody> {
    let next = cx.cluster.access.with_change(change)?;
    check_voter_majority_up(voters, "access")?;
    Ok((cx.cluster.config.with_access_rules(next.to_bytes()), ConfigChangeReply::Access))
}

/// The configuration that records that all nodes have stopped the writes to a bucket in `epoch`.
fn config_marking_writes_stopped(
    cx: &Cx<'_>,
    bucket: &BucketInfo,
    epoch: RingEpoch,
) -> Result<(ClusterConfig, ConfigChangeReply), ErrorBody> {
    let mut next = catalogue_for_epoch(cx, next_epoch(cx));
    let name = &bucket.name;
    let mut info = next.confirm_writes_stopped(name, epoch)?;
    // If another client has taken over the bulk load meanwhile, do not reveal that client's ticket.
    let ticket = |info: &BucketInfo| info.open_load().map(|bulk_load| bulk_load.ticket);
    if ticket(&info) != ticket(bucket) {
        info.clone_from(bucket);
    }
    let note = format!("bucket {name}: all nodes have confirmed epoch {epoch}");
    let config = cx.cluster.config.with_buckets(next.to_bytes().into(), note);
    Ok((config, ConfigChangeReply::Bucket(Box::new(info))))
}

/// Returns the next configuration, with this catalogue. A ring change keeps its own note.
pub(super) fn config_with_catalogue(
    cx: &Cx<'_>,
    catalogue: &Catalogue,
    mut note: String,
) -> ClusterConfig {
    let config = &cx.cluster.config;
    if config.phase != Phase::Stable {
        note.clone_from(&config.note);
    }
    config.with_buckets(catalogue.to_bytes().into(), note)
}

fn check_voter_majority_up(voters: LiveVoterCount, subject: &str) -> Result<(), ErrorBody> {
    let LiveVoterCount { up, all } = voters;
    if !voters.is_majority() {
        let message =
            format!("{up} of {all} members are up, but a majority is needed to change {subject}");
        return Err(ErrorBody::new(ErrorCode::Unavailable, message)
            .with_outcome_text("; nothing was changed")
            .with_cause(Cause::NoMajority));
    }
    Ok(())
}
