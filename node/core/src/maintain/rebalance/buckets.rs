//! Decides when a change of the buckets, or of access, is proposed.
//!
//! A node proposes bucket changes one at a time, on top of the latest agreed cluster configuration. If Paxos
//! chooses another configuration instead, the node proposes the change again. Some changes wait until a
//! ring change has ended: see `Definition::needs_stable_ring`.
//!
//! Not decided here: when a change is complete (`define`), and how a node that was away learns of
//! it (`progress`, like any other configuration).

use quorate_ring::{ClusterConfig, Phase, RingEpoch};
use quorate_wire::{
    AccessChange, BucketChange, BucketInfo, BucketRequest, ErrorBody, ErrorCode, Response, Timed,
    bulk_load::LoadChange,
};

use crate::{
    cluster::buckets::Catalogue,
    maintain::{
        lifecycle::directory::Directory,
        rebalance::{
            change::RingChange,
            define::{DefineOp, Definition, Outcome, catalogue_to_change, next_epoch},
            finalize,
            floors::catalogue_for_epoch,
            voting::VotersUp,
        },
    },
    model::gate,
    replica::OpHandle,
    runtime::{
        context::{Cx, Origin},
        operation::Operations,
    },
};

/// Returns the next configuration, with this catalogue. A ring change keeps its own note.
fn config_with(cx: &Cx<'_>, catalogue: &Catalogue, mut note: String) -> ClusterConfig {
    let config = &cx.cluster.config;
    if config.phase != Phase::Stable {
        note.clone_from(&config.note);
    }
    config.defining(catalogue.to_bytes().into(), note)
}

/// The configuration that records that all nodes have stopped the writes to a bucket in `epoch`.
fn plan_confirmed_stop(
    cx: &Cx<'_>,
    bucket: &BucketInfo,
    epoch: RingEpoch,
) -> Result<(ClusterConfig, Outcome), ErrorBody> {
    let mut next = catalogue_for_epoch(cx, next_epoch(cx));
    let name = &bucket.name;
    let mut info = next.confirm_stop(name, epoch)?;
    // A client whose load was taken over meanwhile must not get the new owner's ticket.
    let ticket = |info: &BucketInfo| info.open_load().map(|load| load.ticket);
    if ticket(&info) != ticket(bucket) {
        info.clone_from(bucket);
    }
    let note = format!("bucket {name}: all nodes have confirmed epoch {epoch}");
    let config = cx.cluster.config.defining(next.to_bytes().into(), note);
    Ok((config, Outcome::Bucket(Box::new(info))))
}

impl RingChange {
    /// Proposes the change that has waited longest. If another proposal is in progress,
    /// this runs again when that is decided.
    pub(crate) fn propose_waiting_change(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
    ) {
        let is_stable = cx.cluster.config.phase == Phase::Stable;
        while self.proposing.is_none() {
            let waiting = operations.handles_of_type::<DefineOp>().into_iter();
            let waiting = waiting.filter_map(|key| {
                let (definition, deadline) =
                    operations.get::<DefineOp>(key)?.unproposed_change()?;
                let is_due = is_stable || !definition.needs_stable_ring(cx);
                is_due.then(|| (key, definition.clone(), deadline))
            });
            let Some((key, definition, deadline)) = { waiting }.next() else {
                return;
            };
            let proposal = match &definition {
                Definition::Bucket { name, change } => {
                    self.plan_bucket_change(cx, directory, key, name, change)
                }
                Definition::Stopped { bucket, epoch } => plan_confirmed_stop(cx, bucket, *epoch),
                Definition::Access(change) => self.plan_access_change(cx, directory, change),
                Definition::Version { raised } => finalize::plan(cx, raised),
            };
            let Some(op) = operations.get::<DefineOp>(key) else {
                return;
            };
            match proposal {
                Ok((config, outcome)) => {
                    op.mark_proposed(config.clone(), outcome);
                    self.propose(cx, &config, None, deadline);
                }
                Err(error) => {
                    let flow = op.refuse(cx, error);
                    operations.reschedule_or_remove(key, flow);
                }
            }
        }
    }

    /// The configuration that applies the requested change to the current buckets.
    fn plan_bucket_change(
        &self,
        cx: &Cx<'_>,
        directory: &Directory,
        handle: OpHandle,
        name: &str,
        change: &BucketChange,
    ) -> Result<(ClusterConfig, Outcome), ErrorBody> {
        // In a minority, the catalogue may be outdated, so it cannot prove that something is missing. Report
        // what already exists even there, because applications create their buckets at every start.
        let majority = self.check_majority(cx, directory, "buckets");
        let creates = matches!(change, BucketChange::Create(_))
            || matches!(change, BucketChange::CreateIndex(_))
                && cx.cluster.catalogue.find(name).is_ok();
        if !creates {
            majority.clone()?;
        }
        let me = cx.cluster.me;
        let ring = &cx.cluster.ring;
        let limit = ring.replicas_limit();
        let mut next = catalogue_to_change(cx);
        let info = match change {
            BucketChange::Create(options) => next.create(me, name, options, ring)?,
            BucketChange::Set(options) => next.set(name, options, limit)?,
            BucketChange::Drop => next.drop_bucket(name)?,
            BucketChange::CreateIndex(index) => next.create_index(me, name, index)?,
            BucketChange::DropIndex(index) => next.drop_index(name, index)?,
            BucketChange::Load(change) => next.change_loads(me, name, change, next_epoch(cx))?,
        };
        if matches!(change, BucketChange::Load(LoadChange::Begin { .. }))
            && gate::LOAD_TICKETS.is_open(cx.cluster.version())
        {
            next.keep_pending_stop(name, &cx.cluster.catalogue);
        }
        majority?;
        // Another node may propose the same change. Put the request's id into the configuration's
        // note, to tell afterwards whose proposal was chosen.
        let note = format!("bucket {name}: {} (request {:x})", change.verb(), handle.0);
        let config = config_with(cx, &next, note);
        Ok((config, Outcome::Bucket(Box::new(info))))
    }

    /// The configuration that applies the requested change to the current table of access.
    fn plan_access_change(
        &self,
        cx: &Cx<'_>,
        directory: &Directory,
        change: &AccessChange,
    ) -> Result<(ClusterConfig, Outcome), ErrorBody> {
        let next = cx.cluster.access.changed(change)?;
        self.check_majority(cx, directory, "access")?;
        Ok((
            cx.cluster.config.with_access(next.to_bytes()),
            Outcome::Access,
        ))
    }

    /// Proposes to cancel a load whose lease has ended, if this node is the first voter that is up.
    pub(super) fn cancel_abandoned_load(&mut self, cx: &mut Cx<'_>, directory: &Directory) {
        let Some((name, ticket)) = self.leases.expired(cx) else {
            return;
        };
        let cluster = cx.cluster;
        let mut voters = cluster.config.voters.iter().map(|voter| voter.node);
        if voters.find(|node| cluster.is_up(*node)) != Some(cluster.me)
            || self.proposing.is_some()
            || self.check_majority(cx, directory, "buckets").is_err()
        {
            return;
        }
        let epoch = next_epoch(cx);
        let mut next = catalogue_to_change(cx);
        if next
            .change_loads(cluster.me, &name, &LoadChange::Cancel(ticket), epoch)
            .is_ok()
        {
            let note = format!("bucket {name}: an abandoned load is cancelled");
            let config = config_with(cx, &next, note);
            self.propose_in_background(cx, &config);
        }
    }

    fn check_majority(
        &self,
        cx: &Cx<'_>,
        directory: &Directory,
        what: &str,
    ) -> Result<(), ErrorBody> {
        let VotersUp { up, all } = self.voters_up(cx, directory, &cx.cluster.config);
        if 2 * up <= all {
            let message = format!(
                "{up} of {all} members are up, but a majority is needed to change {what}; \
                 nothing was changed"
            );
            return Err(ErrorBody::new(ErrorCode::Unavailable, message));
        }
        Ok(())
    }

    /// Tells the pending bucket changes that `config` was adopted, then proposes the next waiting change.
    pub(crate) fn resolve_pending_changes(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        config: &ClusterConfig,
    ) {
        for key in operations.handles_of_type::<DefineOp>() {
            if let Some(op) = operations.get::<DefineOp>(key)
                && op.on_config_adopted(cx, config)
            {
                // This node stores a configuration before adopting it, so it has the new buckets on disk.
                let flow = op.confirm_locally(cx);
                operations.reschedule_or_remove(key, flow);
            }
        }
        self.propose_waiting_change(cx, operations, directory);
    }

    /// Answers a client's request about buckets, or proposes the change.
    pub(crate) fn on_bucket_request(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        origin: Origin,
        request: Timed<BucketRequest>,
    ) -> Result<(), ErrorBody> {
        let catalogue = &cx.cluster.catalogue;
        match request.action {
            BucketRequest::List => cx.reply(origin, Response::Buckets(catalogue.list())),
            BucketRequest::Show { name } => {
                let bucket = catalogue.find(&name)?;
                let mut info = (*bucket.info).clone();
                info.id = Some(bucket.id.0);
                info.version_bound =
                    Some(catalogue.version_bound(next_epoch(cx), cx.guessed_time_ms()));
                cx.reply(origin, Response::Bucket(info));
            }
            BucketRequest::Change { name, change } => {
                let handle = cx.out.new_handle();
                let deadline = cx.cluster.deadline(request.timeout_ms);
                let definition = Definition::Bucket { name, change };
                operations.register(handle, DefineOp::new(handle, origin, definition, deadline));
                self.propose_waiting_change(cx, operations, directory);
            }
        }
        Ok(())
    }
}
