//! Uses peer handshakes to detect that this node is a clone or has bootstrapped a second cluster, and stops
//! it.

use std::{
    net::SocketAddr,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use quorate_ring::{MemberId, Shard};
use quorate_runtime::cluster::{
    double_bootstrap::{EarlierClusterReporterKind, detect_double_bootstrap},
    has_formed,
};
use quorate_wire::{ConditionKind, NodeCondition, PeerHello};
use serde::{Deserialize, Serialize};

use super::Host;
use crate::{access::user::User, net::peer_link::Link};

/// How long after bootstrap a cluster counts as young. An earlier cluster would connect within seconds.
const NEW_CLUSTER_AGE_MAX: Duration = Duration::from_mins(10);
/// How long a claim remains a health condition after it was last made.
const SPLIT_BRAIN_ALERT_TTL: Duration = Duration::from_mins(1);

/// What a shard needs to tell itself from a clone, and its cluster from an earlier one.
pub(crate) struct SplitBrainState {
    address: String,
    bootstrap_info: BootstrapInfo,
    /// The time and the witness of the last claim that has not stopped this node.
    last_claim: Mutex<Option<(Instant, String)>>,
}

/// What a data directory records about the bootstrap of its cluster.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BootstrapInfo {
    /// When this directory bootstrapped the cluster, in Unix milliseconds. `None` if it joined a cluster, or
    /// has no record of it.
    pub(crate) at_ms: Option<u64>,
    /// True if an operator has decided to keep this cluster, so that no [`EarlierClusterClaim`] stops the
    /// node.
    #[serde(rename = "is_kept")]
    pub(crate) keeps_cluster: bool,
}

/// Another node's statement that this node belongs to an earlier cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct EarlierClusterClaim {
    /// The name, certificate id and socket address of the claiming node.
    pub(crate) witness: String,
    /// The id of this node's data directory, by which the second cluster's other members know it. `None` if
    /// there are no other members.
    pub(crate) directory: Option<String>,
    /// The addresses through which to rejoin. Empty while the claim awaits an operator's decision.
    pub(crate) rejoin_via: Vec<String>,
}

/// Why this process must not continue as its node.
#[derive(Clone, Debug)]
pub(crate) enum SelfEvictionReason {
    /// Another process of this node is still reachable from a member. Holds that member's explanation.
    DuplicateNode(String),
    SecondCluster(EarlierClusterClaim),
    /// The running cluster had other initial members than this node lists.
    WrongInitialMembers {
        reason: String,
        /// True if this node is a member of that cluster nevertheless.
        is_member: bool,
    },
}

impl SplitBrainState {
    pub(crate) const fn new(address: String, bootstrap_info: BootstrapInfo) -> Self {
        Self { address, bootstrap_info, last_claim: Mutex::new(None) }
    }

    fn is_newly_bootstrapped(&self, now_ms: u64) -> bool {
        let age = self.bootstrap_info.at_ms.and_then(|at| now_ms.checked_sub(at));
        age.is_some_and(|age| Duration::from_millis(age) < NEW_CLUSTER_AGE_MAX)
    }

    fn lock_split_brain_report(&self) -> MutexGuard<'_, Option<(Instant, String)>> {
        self.last_claim.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Host {
    /// Builds the handshake message for a connection to the peer `name`.
    pub(crate) fn build_peer_hello(&self, name: &str) -> PeerHello {
        let config = self.cluster_config();
        // Before its cluster has formed, a node knows only its own configuration file, which may be wrong.
        // Its claim would stop a running cluster of one node.
        let directory = |name: &str| {
            config.voter_data_dir_id(MemberId::from_name(name)).filter(|_| has_formed(&config))
        };
        PeerHello {
            process: self.process.id,
            address: self.split_brain.address.clone(),
            expected_directory: directory(&self.name).and_then(|_| directory(name)),
            process_identity: self.lock_state().node.state_view().gossip_process_id(),
        }
    }

    /// Returns true if `hello` claims that this node belongs to an earlier cluster. The node then stops if
    /// its cluster is young or has one member, or if `caller` is an initial member of it. Otherwise, or after
    /// `--keep-cluster`, it only raises a warning. The first shard decides for the node.
    pub(crate) fn detect_second_cluster(
        &self,
        name: &str,
        caller: &User,
        from: SocketAddr,
        hello: &PeerHello,
    ) -> bool {
        let me = self.lock_state().node.state_view().own_data_directory_id();
        let config = self.cluster_config();
        let credential = caller.principal.credential;
        let id = MemberId::from_name(name);
        let expected = hello.expected_directory;
        let Some(kind) = expected.and_then(|uuid| detect_double_bootstrap(&config, me, id, uuid))
        else {
            return false;
        };
        // Different names can have the same id.
        let is_initial_member = kind == EarlierClusterReporterKind::InitialMember
            && config.member(id).is_some_and(|member| member.name == name);
        let is_young = self.split_brain.is_newly_bootstrapped(self.clock.now().wall_ms);
        let is_alone = config.voters.len() == 1;
        let witness = format!("node {name:?} (certificate {credential}) at {from}");
        if self.shard() == Shard::FIRST
            && !self.split_brain.bootstrap_info.keeps_cluster
            && (is_initial_member || is_young || is_alone)
        {
            self.stop_with_self_eviction(SelfEvictionReason::SecondCluster(EarlierClusterClaim {
                witness,
                directory: (!is_alone).then(|| me.uuid.to_string()),
                // A node certificate alone must not be enough to choose this node's cluster.
                rejoin_via: Vec::from_iter(
                    (is_initial_member && is_young).then(|| from.to_string()),
                ),
            }));
        } else {
            *self.split_brain.lock_split_brain_report() = Some((Instant::now(), witness));
        }
        true
    }

    /// Returns a warning while this node keeps serving despite a [`EarlierClusterClaim`].
    pub(super) fn split_brain_health_warning(&self) -> Option<NodeCondition> {
        let (at, witness) = self.split_brain.lock_split_brain_report().clone()?;
        let message = format!(
            "{witness} claims that {} belongs to an earlier cluster, so two clusters may be \
             accepting writes: stop that node or revoke its certificate, or else back up this \
             cluster and start its nodes with empty data directories and --join",
            self.name
        );
        (at.elapsed() < SPLIT_BRAIN_ALERT_TTL)
            .then(|| NodeCondition::warning(ConditionKind::SecondCluster, message))
    }

    /// Stops the node when the peer of `link` rejects it as a clone. Never returns.
    pub(crate) async fn stop_if_rejected_as_clone(&self, link: &Link) {
        loop {
            let reason = link.wait_for_rejection_as_clone().await;
            // During a partition, some members may have accepted a clone. They must not stop the original.
            let is_registered = self.lock_state().node.state_view().is_data_directory_trusted();
            if is_registered && self.has_inbound_connection() {
                tracing::error!("{reason}: stop that process, which is a clone of this node");
            } else {
                self.stop_with_self_eviction(SelfEvictionReason::DuplicateNode(reason));
            }
        }
    }

    pub(super) fn stop_with_self_eviction(&self, eviction: SelfEvictionReason) {
        self.process.eviction.get_or_init(|| eviction);
        self.process.failed.cancel();
    }

    /// False once `peer` has not responded to heartbeats for a few seconds.
    pub(crate) fn is_peer_reachable(&self, peer: MemberId) -> bool {
        self.lock_state().node.state_view().can_reach(peer)
    }

    /// True if gossip sees `peer` running, as a process other than the one that has sent `hello`.
    pub(crate) fn gossip_reports_other_process(&self, peer: MemberId, hello: &PeerHello) -> bool {
        let running = self.lock_state().node.state_view().peer_gossip_process_id(peer);
        running.is_some_and(|running| running != hello.process_identity)
    }

    /// Notifies the node that a new process of `peer` was admitted.
    pub(crate) fn on_new_peer_process(&self, peer: MemberId, hello: &PeerHello) {
        self.apply_inputs_and_send_outputs(|inner, now| {
            inner.node.confirm_peer_address(now, peer, &hello.address);
        });
    }
}
