//! Agreement on the cluster configuration, which holds the ring, buckets, grants and cluster version.
//!
//! [`ConfigAgreement`] gets one configuration chosen for each epoch, and stores it. The node adopts it once
//! it is on disk. `paxos` and `paxos_driver` implement the consensus, on opaque bytes.
//!
//! The other modules decide what to propose, or apply the result:
//!
//! - `bucket_changes`, `access_rules` and `finalize_upgrade` make changes, through `config_change`.
//! - `bulk_load_leases` cancels abandoned bulk loads.
//! - `epoch_fencing` holds back or rejects messages that were sent under another configuration.
//!
//! Changes of the ring are proposed by `ring_changes`.

pub(crate) mod access_rules;
pub(crate) mod bucket_changes;
pub(crate) mod bulk_load_leases;
pub(crate) mod config_change;
pub(crate) mod epoch_fencing;
pub(crate) mod finalize_upgrade;
mod paxos;
mod paxos_driver;
pub(crate) mod strong_version_floors;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::storage::{
    Write,
    cluster_state::{META_CONFIG_KEY, StoredClusterState, store_data_dir_version},
};
use quorate_ring::{ClusterConfig, ClusterVersion, MemberId, RingEpoch};
use quorate_runtime::{
    cluster::{Cluster, double_bootstrap::is_config_from_other_bootstrap},
    context::{Cx, Origin},
    effect::{
        internal_message::InternalEvent, observability_event::Event, outbox::AfterPersistAction,
    },
    message::{
        Message, RpcId,
        config_paxos::{Ballot, Vote},
        ring_change::RingMessage,
    },
};
use quorate_wire::{ConditionKind, ErrorBody, ErrorCode, NodeCondition, Response, RingStatus};

use self::paxos_driver::PaxosDriver;

/// This node's part in choosing and storing the next configuration.
#[derive(Debug)]
pub(crate) struct ConfigAgreement {
    voting: PaxosDriver,
    /// The operator request that the open proposal belongs to, if any.
    operator: Option<PendingOperatorProposal>,
    /// The request that forced a configuration without a vote. It completes once that is on disk.
    forced_by: Option<Origin>,
    /// The version of the data directory. It is ahead of the cluster's while an upgrade is being finalized.
    directory_version: ClusterVersion,
    /// The epoch of the last configuration that was rejected, because it conflicts with this node's buckets.
    rejected_epoch: Option<RingEpoch>,
}

/// An operator's request that waits for a decision.
#[derive(Debug)]
pub(crate) struct PendingOperatorProposal {
    pub(crate) origin: Origin,
    /// The configuration to propose next for the same request, once the open proposal is chosen.
    pub(crate) follow_up: Option<ClusterConfig>,
}

/// How many voters of a configuration are up and may vote, and how many there are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LiveVoterCount {
    pub(crate) up: usize,
    pub(crate) all: usize,
}

impl LiveVoterCount {
    pub(crate) const fn is_majority(self) -> bool {
        2 * self.up > self.all
    }
}

impl ConfigAgreement {
    pub(crate) fn new(stored: &StoredClusterState, cluster: &Cluster) -> Self {
        let config = &cluster.config;
        Self {
            voting: PaxosDriver::new(stored.acceptor.as_ref(), config.epoch, cluster.now.mono),
            operator: None,
            forced_by: None,
            rejected_epoch: None,
            directory_version: stored.directory_version.max(config.version),
        }
    }

    /// True while this node has an open proposal. It must not make another one meanwhile.
    pub(crate) const fn is_proposing(&self) -> bool {
        self.voting.is_proposing()
    }

    /// Proposes a configuration. `deadline` is that of the request, and `None` for background work.
    pub(crate) fn propose(
        &mut self,
        cx: &mut Cx<'_>,
        config: &ClusterConfig,
        deadline: Option<Instant>,
    ) {
        assert!(self.operator.is_none(), "the operator of the previous proposal has a response");
        let value = config.to_bytes().into();
        self.voting.propose(cx, config.epoch, value, deadline);
    }

    /// Proposes a configuration, and responds to the operator when the epoch is decided, or at `deadline`.
    pub(crate) fn propose_for_operator(
        &mut self,
        cx: &mut Cx<'_>,
        operator: PendingOperatorProposal,
        config: &ClusterConfig,
        deadline: Instant,
    ) {
        self.propose(cx, config, Some(deadline));
        self.operator = Some(operator);
    }

    /// Withdraws the open proposal, unless an operator waits for it.
    pub(crate) fn withdraw_background_proposal(&mut self) {
        if self.operator.is_none() {
            self.voting.withdraw_proposal();
        }
    }

    /// Staggers a proposal that any voter could make. Returns true once `delay`, plus a delay for each
    /// earlier voter, has passed since the first call in this epoch.
    pub(crate) fn is_turn_to_propose(&mut self, cx: &Cx<'_>, delay: Duration) -> bool {
        self.voting.is_turn_to_propose(cx, delay)
    }

    /// Resets the timer of `is_turn_to_propose`, because there is nothing to propose any more.
    pub(crate) const fn reset_proposal_delay(&mut self) {
        self.voting.reset_proposal_delay();
    }

    /// Handles phase 1 of a peer's ballot or, given a `value`, phase 2.
    pub(crate) fn on_prepare_or_accept(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        epoch: RingEpoch,
        ballot: Ballot,
        value: Option<Bytes>,
    ) {
        if epoch <= cx.cluster.config.epoch {
            cx.send_config(from);
        } else if may_vote(cx, epoch) {
            self.voting.yield_to_rival_proposer(cx, from);
            if value.as_ref().is_none_or(|next| is_valid_next_config(cx, epoch, next)) {
                self.voting.vote(cx, from, epoch, ballot, value);
            }
        }
    }

    /// Counts a vote. Once a configuration is chosen, announces and returns it.
    pub(crate) fn on_vote(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        epoch: RingEpoch,
        ballot: Ballot,
        vote: Vote,
    ) -> Option<ClusterConfig> {
        let value = self.voting.on_vote(cx, from, epoch, ballot, vote)?;
        let config = decode_chosen_config(cx, &value)?;
        broadcast_chosen_config(cx, &config);
        Some(config)
    }

    /// Writes a configuration that Paxos has chosen to disk. The node adopts it once the write is durable.
    /// `consequences` returns the other changes of the node's state that the configuration causes.
    pub(crate) fn persist_chosen_config(
        &mut self,
        cx: &mut Cx<'_>,
        config: ClusterConfig,
        consequences: impl FnOnce(&mut Cx<'_>, &ClusterConfig) -> Vec<Write>,
    ) {
        let ours = &cx.cluster.config;
        let latest = cx.out.config_being_stored().unwrap_or(ours);
        if config.ring.seed() != ours.ring.seed() {
            return;
        }
        if config.epoch <= latest.epoch {
            let fork = config.epoch == latest.epoch && config != **latest;
            if fork {
                cx.out.emit_event(Event::RingFork { epoch: config.epoch });
            }
            return;
        }
        let next = config.epoch.get() == latest.epoch.get() + 1;
        if (next && config.previous_hash != latest.hash())
            || is_config_from_other_bootstrap(latest, &config, cx.cluster.me)
        {
            let epoch = config.epoch;
            cx.out.emit_event(Event::RingFork { epoch });
            return;
        }
        // The sender may run an older release, so an empty initial member waits for the finalized cluster.
        if config.check_upgrade_finalized().is_err() && ours.check_upgrade_finalized().is_ok() {
            return;
        }
        if let Err(error) = cx.cluster.check_config_decodable(&config) {
            return halt_on_unreadable_config(cx, &error);
        }
        if !next && cx.cluster.conflicts_with_buckets(&config) {
            if self.rejected_epoch.replace(config.epoch) != Some(config.epoch) {
                cx.out.emit_event(Event::RingFork { epoch: config.epoch });
            }
            return;
        }
        // One batch: a crash must not separate the configuration from the state changes that it causes.
        let mut writes = vec![
            cx.cluster.build_member_list_write(&config),
            Write::put_meta(META_CONFIG_KEY, config.to_bytes().into()),
        ];
        if config.version > ours.version {
            // A node that is behind may already have confirmed a later version.
            writes.extend(store_data_dir_version(config.version.max(self.directory_version)));
        }
        writes.extend(consequences(cx, &config));
        let adopt = AfterPersistAction::AdoptConfig(Arc::new(config));
        cx.out.persist_node_state(writes, adopt);
    }

    /// Returns the configuration to persist without a vote, after a majority has been permanently lost.
    pub(crate) fn force_config_without_vote(
        &mut self,
        cx: &mut Cx<'_>,
        origin: Origin,
        mut config: ClusterConfig,
    ) -> ClusterConfig {
        // Keep the accepted value's access revocations: the lost majority may have chosen that value.
        if let Some(value) = self.voting.accepted_value()
            && let Ok(accepted) = ClusterConfig::from_bytes(value)
        {
            config.access = accepted.access;
            config.version = config.version.max(accepted.version);
        }
        cx.out.emit_event(Event::RingForced { note: config.note.clone() });
        self.forced_by = Some(origin);
        config
    }

    /// Advances to the next epoch, and responds to the requests that waited for the adopted configuration.
    pub(crate) fn on_config_adopted(
        &mut self,
        cx: &mut Cx<'_>,
        status: impl Fn(&Cx<'_>) -> RingStatus,
    ) {
        let config = &cx.cluster.config;
        self.directory_version = self.directory_version.max(config.version);
        self.rejected_epoch = None;
        if let Some(origin) = self.forced_by.take() {
            cx.reply(origin, Response::RingChange(Box::new(status(cx))));
        }
        let Some((proposed, deadline)) = self.voting.on_epoch_decided(config.epoch) else {
            return;
        };
        let Some(mut operator) = self.operator.take() else {
            return;
        };
        let response = if config.to_bytes()[..] != proposed[..] {
            let epoch = config.epoch.get();
            let message = format!(
                "another change was committed first: ring {epoch} is {} ({}). Run ring plan again",
                config.phase.as_str(),
                config.note,
            );
            Response::Error(ErrorBody::new(ErrorCode::Conflict, message))
        } else if let Some(next) = operator.follow_up.take() {
            return self.propose_for_operator(cx, operator, &next, deadline);
        } else {
            Response::RingChange(Box::new(status(cx)))
        };
        cx.reply(operator.origin, response);
    }

    /// Returns the condition of a node that rejects its peers' configuration.
    pub(crate) fn health_condition(&self, cluster: &Cluster) -> Option<NodeCondition> {
        let (name, epoch) = (cluster.member_name(cluster.me), self.rejected_epoch?);
        let message = format!(
            "{name} rejects ring {epoch}, whose buckets conflict with its own: some members have \
             run on restored copies. Stop those, remove them with quorate ring stage remove NODE \
             --dead and a forced commit, and add them again with empty data directories"
        );
        Some(NodeCondition::warning(ConditionKind::SecondCluster, message))
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.voting.next_timeout()
    }

    /// Runs the timers of Paxos. Returns true if the open proposal has timed out.
    pub(crate) fn on_timeout(&mut self, cx: &mut Cx<'_>) -> bool {
        if self.voting.on_timeout(cx) {
            if let Some(operator) = self.operator.take() {
                let message = "timed out waiting for a majority of the ring's members; the \
                     change may still be committed. See quorate ring show";
                let error = ErrorBody::new(ErrorCode::UnknownOutcome, message);
                cx.reply(operator.origin, Response::Error(error));
            }
            return true;
        }
        if let Some(value) = self.voting.overdue_accepted_value(cx)
            && let Ok(config) = ClusterConfig::from_bytes(value)
            && config.epoch.get() == cx.cluster.config.epoch.get() + 1
        {
            self.voting.defer_reproposal(cx);
            self.propose(cx, &config, None);
        }
        false
    }

    pub(crate) const fn data_dir_format_version(&self) -> ClusterVersion {
        self.directory_version
    }

    /// Raises the version of this node's data directory, and confirms once that is durable.
    pub(crate) fn raise_data_dir_format_version(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        version: ClusterVersion,
    ) {
        if version > ClusterVersion::NEWEST {
            return;
        }
        self.directory_version = self.directory_version.max(version);
        let message = RingMessage::Confirmed;
        let confirm = AfterPersistAction::Send(from, Box::new(Message::Ring { id, message }));
        let writes = store_data_dir_version(self.directory_version);
        cx.out.persist_node_state(writes.into_iter().collect(), confirm);
    }
}

fn may_vote(cx: &Cx<'_>, epoch: RingEpoch) -> bool {
    let identity = cx.replica.data_dir_identity();
    let config = &cx.cluster.config;
    let alone = config.voters.len() == 1;
    epoch.get() == config.epoch.get() + 1
        && if alone {
            // No other voter can rely on the votes of a lost directory.
            cx.copies().is_registered()
        } else {
            cx.copies().may_vote_on_config()
                && config.may_vote_on_next_config(cx.cluster.me, identity.uuid)
        }
}

/// True if `value` may follow the current configuration. An unreadable one would stop every node.
fn is_valid_next_config(cx: &Cx<'_>, epoch: RingEpoch, value: &[u8]) -> bool {
    ClusterConfig::from_bytes(value).is_ok_and(|config| {
        cx.cluster.check_config_decodable(&config).is_ok()
            && config.epoch == epoch
            && config.previous_hash == cx.cluster.config.hash()
    })
}

/// Sends the chosen configuration to every member.
fn broadcast_chosen_config(cx: &mut Cx<'_>, config: &ClusterConfig) {
    let bytes: Bytes = config.to_bytes().into();
    for node in config.members_of_either_ring() {
        if node != cx.cluster.me {
            let message = RingMessage::ClusterConfig(bytes.clone());
            cx.send_ring_message(node, RpcId(0), message);
        }
    }
}

/// Decodes a configuration that the members have chosen. If that fails, the node stops.
pub(crate) fn decode_chosen_config(cx: &mut Cx<'_>, bytes: &[u8]) -> Option<ClusterConfig> {
    ClusterConfig::from_bytes(bytes).map_err(|error| halt_on_unreadable_config(cx, &error)).ok()
}

/// Stops a node that cannot read the configuration. With its previous one, it would miss revocations.
fn halt_on_unreadable_config(cx: &mut Cx<'_>, error: &dyn std::error::Error) {
    cx.out.emit_urgent_internal_event(InternalEvent::UnreadableConfig(error.to_string()));
}
