//! Computes the plan of the staged changes outside the node's lock, and remembers the latest plan.
//!
//! Rebalancing a large ring takes seconds. A request that needs the plan therefore waits here, and then
//! starts again. It finds the plan ready, unless the configuration or the staged changes differ by then.

use std::{mem, sync::Arc};

use quorate_gossip::Instant;
use quorate_ring::{
    BucketPlacements, ChangePlan, ClusterConfig, NodeUuid, PlanError, StagedChanges,
};
use quorate_runtime::{
    cluster::Cluster,
    context::{Cx, Origin},
    effect::{computation::Computation, node_io::NodeOutput},
    message::Principal,
};
use quorate_wire::{Response, RingRequest};

/// Everything on which a plan depends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PlanInputs {
    config: Arc<ClusterConfig>,
    staged: StagedChanges,
    buckets: BucketPlacements,
}

impl PlanInputs {
    pub(super) fn new(cluster: &Cluster, staged: &StagedChanges) -> Self {
        Self {
            config: cluster.config.clone(),
            staged: staged.clone(),
            buckets: cluster.catalogue.placements_by_bucket(),
        }
    }

    /// Fails if there is no plan. This is quick enough for the node's lock.
    pub(super) fn check(&self) -> Result<(), PlanError> {
        let (stable, staged) = self.starting_point()?;
        ChangePlan::check(&stable, &staged, self.buckets.clone())
    }

    fn plan(&self) -> Result<ChangePlan, PlanError> {
        let (stable, staged) = self.starting_point()?;
        ChangePlan::new(&stable, &staged, self.buckets.clone())
    }

    /// A plan starts from the ring that currently serves reads.
    fn starting_point(&self) -> Result<(ClusterConfig, StagedChanges), PlanError> {
        if self.staged.base_epoch() != self.config.epoch {
            return Err(PlanError::NothingStaged);
        }
        let stable = self.config.abort_or_complete_change(|_| NodeUuid::ANY);
        let staged = self.staged.clone().rebased_to_epoch(stable.epoch);
        Ok((stable, staged))
    }
}

/// The result of a computation for `ring plan` or `ring commit`.
#[derive(Debug)]
pub(crate) enum PlanningResult {
    Plan(ComputedPlan),
    /// The description of a plan, for an operator.
    Response(Origin, Box<Response>),
}

#[derive(Debug)]
pub(crate) struct ComputedPlan {
    inputs: PlanInputs,
    plan: Result<Arc<ChangePlan>, PlanError>,
}

/// An operator's request about the ring, which may have to wait for reports and for the plan.
#[derive(Debug)]
pub(crate) struct OperatorRequest {
    pub(crate) origin: Origin,
    pub(crate) principal: Principal,
    pub(crate) action: RingRequest,
    pub(crate) deadline: Instant,
}

/// Runs at most one computation of a plan at a time.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    latest: Option<ComputedPlan>,
    /// Not empty exactly while a computation runs. Bounded by the node's limit on open requests.
    waiting: Vec<OperatorRequest>,
}

impl Planner {
    /// Returns the plan if it is ready. Otherwise keeps `request` until a plan has been computed.
    pub(super) fn plan_or_wait(
        &mut self,
        cx: &mut Cx<'_>,
        inputs: PlanInputs,
        request: OperatorRequest,
    ) -> Result<Option<Arc<ChangePlan>>, PlanError> {
        if let Some(latest) = self.latest.as_ref().filter(|latest| latest.inputs == inputs) {
            return latest.plan.clone().map(Some);
        }
        if self.waiting.is_empty() {
            cx.out.push(NodeOutput::Compute(Computation::new(move || {
                let plan = inputs.plan().map(Arc::new);
                PlanningResult::Plan(ComputedPlan { inputs: inputs.clone(), plan })
            })));
        }
        self.waiting.push(request);
        Ok(None)
    }

    /// Remembers a plan, and returns the requests that must start again.
    pub(crate) fn on_plan_computed(&mut self, plan: ComputedPlan) -> Vec<OperatorRequest> {
        self.latest = Some(plan);
        mem::take(&mut self.waiting)
    }

    /// Frees the plan for the previous configuration.
    pub(crate) fn on_config_adopted(&mut self) {
        self.latest = None;
    }
}
