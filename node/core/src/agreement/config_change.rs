//! Tracks one change of the buckets or of access: waiting, proposed, or chosen and not yet confirmed.
//!
//! The buckets are part of the cluster configuration, so the members agree on them as on the ring.
//! Of two concurrent changes, one is chosen first, and the other is checked against its result.
//!
//! The node responds once a majority of the ring and every live node, even outside the ring, have adopted the
//! configuration, so the client's next request sees the change through any live node. A node that was down
//! fetches the configuration before it reports ready. An access change waits only briefly, and its response
//! lists the nodes that did not confirm. If all nodes confirm that a bulk load or rollback has stopped
//! writes, a second change records that fact.
//!
//! `cluster::buckets` computes the resulting buckets, and `buckets` decides when to propose.

use std::{collections::BTreeSet, time::Duration};

use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, MemberId, Phase, RingEpoch};
use quorate_runtime::{
    cluster::{buckets::Catalogue, is_ring_member},
    context::{Cx, Origin},
    message::ring_change::ConfirmEpoch,
    operation_table::{Input, Operation, StepOutcome},
    replica::OpHandle,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    AccessChange, AccessReply, BucketChange, BucketInfo, BucketOptions, ErrorBody, ErrorCode,
    MaintenanceReply, Response, bulk_load::BulkLoadChange,
};

use super::strong_version_floors::catalogue_for_epoch;

/// How long a committed access change waits for confirmations from live nodes.
const ACCESS_CHANGE_ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// A change of the cluster configuration that leaves the ring as it is.
#[derive(Clone, Debug)]
pub(crate) enum ConfigChange {
    Bucket {
        name: String,
        change: BucketChange,
    },
    Access(AccessChange),
    /// Raises the cluster version. The `raised` nodes have already raised their data directory versions.
    Version {
        raised: BTreeSet<MemberId>,
    },
    /// Records that all nodes have adopted `epoch`, in which the client's change stopped writes to `bucket`.
    WritesStopped {
        bucket: Box<BucketInfo>,
        epoch: RingEpoch,
    },
}

impl ConfigChange {
    /// True if the change must wait until a ring change ends, which can take hours. Urgent changes do not:
    /// revocations, steps of an open bulk load (which blocks writers), and changes that free disk space.
    pub(super) fn needs_stable_ring(&self, cx: &Cx<'_>) -> bool {
        let (name, change) = match self {
            Self::Bucket { name, change } => (name, change),
            Self::Access(_) | Self::Version { .. } => return false,
            Self::WritesStopped { .. } => return true,
        };
        let catalogue = &cx.cluster.catalogue;
        match change {
            // A new bucket needs no transfer: all its writes go to the owners in both rings.
            BucketChange::Create(_) => {
                cx.cluster.config.is_changing_placements()
                    && catalogue.find_active_generation(name).is_err()
            }
            BucketChange::Set(options) => affects_replication(cx, name, options),
            BucketChange::Load(BulkLoadChange::Begin { .. }) => {
                catalogue.open_bulk_loads().all(|(of, _)| of != name)
            }
            BucketChange::Drop
            | BucketChange::Load(
                BulkLoadChange::Renew(_)
                | BulkLoadChange::Swap(_)
                | BulkLoadChange::Cancel(_)
                | BulkLoadChange::Free(_),
            ) => false,
            BucketChange::CreateIndex(_)
            | BucketChange::DropIndex(_)
            | BucketChange::Load(BulkLoadChange::Rollback(_)) => true,
        }
    }
}

/// True if `options` change more than the bucket's TTL and limits, on which no ring change depends.
fn affects_replication(cx: &Cx<'_>, name: &str, options: &BucketOptions) -> bool {
    let others = BucketOptions {
        ttl_ms: None,
        value_bytes_max: None,
        siblings_warn: None,
        siblings_max: None,
        ..options.clone()
    };
    let mut catalogue = catalogue_to_edit(cx);
    let limit = cx.cluster.ring.configured_replicas_max();
    let before = catalogue.find_active_generation(name);
    before.is_ok_and(|before| {
        catalogue.update_settings(name, &others, limit).ok().as_ref() != Some(&*before.info)
    })
}

pub(super) fn next_epoch(cx: &Cx<'_>) -> RingEpoch {
    RingEpoch::new(cx.cluster.config.epoch.get() + 1)
}

/// Returns the catalogue that a bucket change edits. While placements change, this is the stored catalogue:
/// the active one may have only the new replica counts, and writes still need the old counts.
pub(super) fn catalogue_to_edit(cx: &Cx<'_>) -> Catalogue {
    let config = &cx.cluster.config;
    if config.is_changing_placements()
        && let Ok(stored) = Catalogue::from_bytes(&config.buckets)
    {
        return stored;
    }
    catalogue_for_epoch(cx, next_epoch(cx))
}

/// The result to report to the client if the proposal is chosen.
#[derive(Clone, Debug)]
pub(crate) enum ConfigChangeReply {
    Bucket(Box<BucketInfo>),
    Access,
    Version,
}

#[derive(Debug)]
enum ChangeState {
    /// Not proposed yet, or another configuration was chosen instead.
    Waiting,
    /// This node has proposed `config`, which contains the change.
    Proposed { config: Box<ClusterConfig>, outcome: ConfigChangeReply },
    /// Paxos has chosen the change, and the nodes are adopting it.
    Propagating {
        outcome: ConfigChangeReply,
        /// The epoch of the configuration that the nodes have to confirm.
        epoch: RingEpoch,
    },
}

#[derive(Debug)]
pub(crate) struct ConfigChangeOp {
    origin: Origin,
    change: ConfigChange,
    deadline: Instant,
    state: ChangeState,
    confirmations: ScatterGather<ConfirmEpoch>,
}

impl ConfigChangeOp {
    pub(crate) fn new(
        handle: OpHandle,
        origin: Origin,
        change: ConfigChange,
        deadline: Instant,
    ) -> Self {
        let state = ChangeState::Waiting;
        Self { origin, change, deadline, state, confirmations: ScatterGather::new(handle) }
    }

    /// Returns the change and its deadline, if the change is not proposed yet.
    pub(crate) fn unproposed_change(&self) -> Option<(&ConfigChange, Instant)> {
        match self.state {
            ChangeState::Waiting => Some((&self.change, self.deadline)),
            ChangeState::Proposed { .. } | ChangeState::Propagating { .. } => None,
        }
    }

    /// Records that this node has proposed `config` to carry out this change.
    pub(crate) fn mark_proposed(&mut self, config: ClusterConfig, outcome: ConfigChangeReply) {
        let config = Box::new(config);
        self.state = ChangeState::Proposed { config, outcome };
    }

    /// Responds with an error, or with success if only the follow-up change `WritesStopped` has failed.
    pub(crate) fn reject(&self, cx: &mut Cx<'_>, error: ErrorBody) -> StepOutcome {
        if let ConfigChange::WritesStopped { bucket, .. } = &self.change {
            return cx.finish_with_response(self.origin, Response::Bucket((**bucket).clone()));
        }
        cx.finish_with_error(self.origin, error)
    }

    /// Returns true if the adopted configuration shows that this operation's proposal was chosen.
    /// Equal buckets do not prove that: another node may have made the same change.
    pub(crate) fn on_config_adopted(&mut self, cx: &mut Cx<'_>, adopted: &ClusterConfig) -> bool {
        let ChangeState::Proposed { config, outcome } = &self.state else {
            return false;
        };
        let ours = if adopted.epoch == config.epoch {
            adopted == &**config
        } else if adopted.epoch.get() == config.epoch.get() + 1 {
            adopted.previous_hash == config.hash()
        } else {
            // The adopted configuration is two or more epochs ahead, so it does not show whether
            // ours was chosen.
            return false;
        };
        if ours {
            if matches!(outcome, ConfigChangeReply::Access) {
                // Reserve half of the remaining time, so that the response arrives before the timeout.
                let left = self.deadline.since(cx.now.mono);
                self.deadline = cx.now.mono + ACCESS_CHANGE_ACK_TIMEOUT.min(left / 2);
            }
            let epoch = config.epoch;
            let outcome = outcome.clone();
            self.state = ChangeState::Propagating { outcome, epoch };
            let nodes = self.unconfirmed_nodes(cx);
            self.confirmations.call_all(cx, nodes, &ConfirmEpoch { epoch });
            self.confirmations.start_resend_timer(
                cx,
                ResendTimer::fixed_interval(cx.limits.replica_timeout_max / 2),
            );
            return true;
        }
        self.state = ChangeState::Waiting;
        false
    }

    /// Returns the other nodes that serve clients, and have not confirmed the chosen configuration.
    fn unconfirmed_nodes(&self, cx: &Cx<'_>) -> BTreeSet<MemberId> {
        let mut nodes = serving_nodes(cx);
        nodes.retain(|node| *node != cx.cluster.me && !self.confirmations.has_responded(*node));
        nodes
    }

    /// Counts this node as having confirmed the chosen configuration.
    pub(crate) fn count_own_confirmation(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        self.confirmations.record_response(cx.cluster.me, ());
        self.reply_if_confirmed(cx)
    }

    fn reply_if_confirmed(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        let ChangeState::Propagating { outcome, epoch } = &self.state else {
            return self.next_wakeup();
        };
        if let ConfigChangeReply::Bucket(bucket) = outcome
            && cx.cluster.catalogue.were_writes_stopped_in_epoch(&bucket.name, *epoch)
            && self.unconfirmed_nodes(cx).is_empty()
        {
            self.change = ConfigChange::WritesStopped { bucket: bucket.clone(), epoch: *epoch };
            self.state = ChangeState::Waiting;
            self.confirmations.begin_next_round();
            return self.next_wakeup();
        }
        let members = cx.cluster.ring.members();
        let confirmed = members.iter().filter(|member| self.confirmations.has_responded(member.id));
        let is_majority = 2 * confirmed.count() > members.len();
        let is_up = |node| cx.cluster.is_up(node);
        let is_confirmed = is_majority && !self.unconfirmed_nodes(cx).into_iter().any(is_up);
        let response = match outcome {
            ConfigChangeReply::Bucket(info) if is_confirmed => Response::Bucket((**info).clone()),
            ConfigChangeReply::Access if is_confirmed || self.deadline <= cx.now.mono => {
                // A former member that is still up serves clients, so it does have to confirm.
                let mut unconfirmed = self.unconfirmed_nodes(cx);
                unconfirmed.retain(|node| is_up(*node) || !cx.cluster.has_departed(*node));
                Response::Access(Box::new(AccessReply {
                    rules: cx.cluster.access.rules().clone(),
                    in_use: Vec::new(),
                    unconfirmed: cx.cluster.node_names(unconfirmed),
                }))
            }
            ConfigChangeReply::Version if is_confirmed => Response::Maintenance(
                MaintenanceReply::Finalize(cx.cluster.cluster_format_version()),
            ),
            ConfigChangeReply::Bucket(_)
            | ConfigChangeReply::Access
            | ConfigChangeReply::Version => {
                return self.next_wakeup();
            }
        };
        cx.finish_with_response(self.origin, response)
    }

    fn timeout_error(&self, cx: &Cx<'_>) -> ErrorBody {
        let (subject, command) = match &self.change {
            ConfigChange::Bucket { name, .. } => (format!("bucket {name:?}"), "bucket show"),
            ConfigChange::WritesStopped { bucket, .. } => {
                (format!("bucket {:?}", bucket.name), "bucket show")
            }
            ConfigChange::Access(_) => ("access".to_owned(), "access list"),
            ConfigChange::Version { .. } => ("the cluster version".to_owned(), "cluster status"),
        };
        let needs_stable = self.change.needs_stable_ring(cx);
        // A bulk load's client would take `conflict` to mean that it no longer owns the bulk load.
        let is_bulk_load =
            matches!(self.change, ConfigChange::Bucket { change: BucketChange::Load(_), .. });
        let busy = if is_bulk_load { ErrorCode::Unavailable } else { ErrorCode::Conflict };
        match &self.state {
            ChangeState::Waiting if needs_stable && cx.cluster.config.phase != Phase::Stable => {
                let message = format!(
                    "the ring is changing ({}), and this bucket change is not possible until \
                     that finishes; {subject} was not changed. See quorate ring transfers",
                    cx.cluster.config.phase.as_str(),
                );
                ErrorBody::new(busy, message)
            }
            ChangeState::Waiting => {
                let message = format!(
                    "concurrent configuration changes kept taking precedence; {subject} was not \
                     changed. Try again"
                );
                ErrorBody::new(busy, message)
            }
            ChangeState::Proposed { .. } => {
                let message = format!(
                    "timed out waiting for a majority of the ring's members; the change to \
                     {subject} may still be committed. See quorate {command}"
                );
                ErrorBody::new(ErrorCode::UnknownOutcome, message)
            }
            ChangeState::Propagating { .. } => {
                let unconfirmed = cx.cluster.format_nodes_with_health(self.unconfirmed_nodes(cx));
                let message = format!(
                    "the change to {subject} is committed, but not confirmed by {unconfirmed}; those nodes \
                     will apply it when they are reachable again"
                );
                ErrorBody::new(ErrorCode::UnknownOutcome, message)
            }
        }
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> StepOutcome {
        if self.deadline <= cx.now.mono {
            if let ChangeState::Propagating { outcome: ConfigChangeReply::Access, .. } = self.state
            {
                return self.reply_if_confirmed(cx);
            }
            let error = self.timeout_error(cx);
            return self.reject(cx, error);
        }
        if let ChangeState::Propagating { epoch, .. } = self.state
            && self.confirmations.back_off_if_due(cx)
        {
            for node in self.unconfirmed_nodes(cx) {
                // The configuration, or the peer's request for it, may have been lost.
                cx.send_config(node);
                self.confirmations.call(cx, node, ConfirmEpoch { epoch });
            }
        }
        // A member may have gone down meanwhile, in which case fewer confirmations are needed.
        self.reply_if_confirmed(cx)
    }
}

/// Returns the nodes that may serve clients: those in the old or the new ring, and those outside.
pub(super) fn serving_nodes(cx: &Cx<'_>) -> BTreeSet<MemberId> {
    let config = &cx.cluster.config;
    let members =
        config.members_of_either_ring().into_iter().filter(|node| is_ring_member(config, *node));
    members
        .chain(cx.cluster.pending_members.keys().copied())
        .filter(|node| !cx.cluster.is_unadmitted(*node))
        .collect()
}

impl Operation for ConfigChangeOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => {
                self.confirmations.unpack_and_record_reply(cx, reply);
                self.reply_if_confirmed(cx)
            }
            Input::Timeout => self.on_timeout(cx),
            Input::Notice(_) | Input::Cancel | Input::ConfigChanged | Input::GcEpochRaised => {
                self.next_wakeup()
            }
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.confirmations.next_wakeup(self.deadline)
    }
}
