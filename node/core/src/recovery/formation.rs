//! Decides when a new cluster may form.
//!
//! A node with an empty data directory cannot tell a new cluster from one whose data another initial member
//! still has. So until it has a configuration that the members have chosen, it rejects requests and proposes
//! nothing, unless every initial member has *agreed*: responded that it has no such configuration either. An
//! operator can agree on behalf of a member that is lost.
//!
//! One node that has heard from all members suffices. The others vote on its proposal as usual.
//!
//! Not decided here: how a member that joined later stops a second cluster (`double_bootstrap`).

use quorate_ring::{MemberId, RingEpoch};
use quorate_runtime::cluster::{Cluster, has_formed};
use quorate_wire::{ConditionKind, ErrorBody, ErrorCode, Limit, NodeCondition};

use crate::recovery::state::Recovery;

/// A wait of up to this many times `registration_wait` is part of an ordinary start.
const ORDINARY_WAIT_FACTOR: u32 = 3;
/// The most nodes that a message names.
const LISTED_NODES_MAX: usize = 8;

impl Recovery {
    /// Records that `member` has responded with the epoch of its configuration.
    pub(super) fn record_member_epoch(
        &mut self,
        cluster: &Cluster,
        member: MemberId,
        epoch: RingEpoch,
    ) {
        if !has_formed(&cluster.config) && epoch <= cluster.config.epoch {
            self.registration.agreed_to_form.insert(member);
        }
    }

    /// Lets the cluster form without a response from any shard of `node`.
    pub(crate) fn bootstrap_without(&mut self, cluster: &Cluster, node: MemberId) {
        let members = cluster.config.voters.iter().map(|voter| voter.node);
        let shards = members.filter(|member| member.shares_node_with(node));
        self.registration.agreed_to_form.extend(shards);
    }

    /// Returns the initial members that have yet to agree. Empty once the cluster has formed.
    fn awaited_members(&self, cluster: &Cluster) -> impl Iterator<Item = MemberId> {
        let voters = if has_formed(&cluster.config) { &[] } else { &cluster.config.voters[..] };
        let members = voters.iter().map(|voter| voter.node);
        members.filter(move |member| {
            *member != cluster.me && !self.registration.agreed_to_form.contains(member)
        })
    }

    /// True while this node must neither serve requests nor propose a configuration.
    pub(crate) fn awaits_initial_members(&self, cluster: &Cluster) -> bool {
        self.awaited_members(cluster).next().is_some()
    }

    /// Rejects a request while this node waits for initial members. Clients retry during an ordinary start,
    /// and report the error afterwards.
    pub(crate) fn check_initial_members_agree(&self, cluster: &Cluster) -> Result<(), ErrorBody> {
        let Some((problem, advice)) = self.describe_wait(cluster) else {
            return Ok(());
        };
        let error = if is_wait_long(cluster) {
            ErrorBody::new(ErrorCode::Unavailable, problem)
        } else {
            ErrorBody::overloaded(Limit::Unregistered, problem)
        };
        Err(error.not_applied().with_advice(&advice))
    }

    /// Returns the condition of a node that has waited for initial members for longer than usual.
    pub(crate) fn health_condition(&self, cluster: &Cluster) -> Option<NodeCondition> {
        let (problem, advice) = self.describe_wait(cluster).filter(|_| is_wait_long(cluster))?;
        let message = format!("{problem}. {advice}");
        Some(NodeCondition::critical(ConditionKind::AwaitsInitialMembers, message))
    }

    /// Returns whom this node waits for and what to do about it, if it waits.
    fn describe_wait(&self, cluster: &Cluster) -> Option<(String, String)> {
        let mut names = cluster.node_names(self.awaited_members(cluster));
        let (pronoun, lost, argument) = match &names[..] {
            [] => return None,
            [name] => ("it", "it", name.clone()),
            _ => ("them", "one", "NODE".to_owned()),
        };
        if names.len() > LISTED_NODES_MAX {
            let rest = names.split_off(LISTED_NODES_MAX).len();
            names.push(format!("and {rest} more"));
        }
        let (me, names) = (cluster.node_name(cluster.me), names.join(", "));
        let problem = format!(
            "{me} waits for {names}: a cluster forms only when every initial member has \
             responded, because any of them may still have its data"
        );
        let advice = format!(
            "Start {pronoun}, or repair the network. If {lost} is permanently lost, restart {me} \
             with quorate serve --bootstrap-without {argument}, which creates an empty cluster"
        );
        Some((problem, advice))
    }
}

fn is_wait_long(cluster: &Cluster) -> bool {
    cluster.started_at + cluster.limits.registration_wait * ORDINARY_WAIT_FACTOR <= cluster.now.mono
}
