//! Keeps the ring changes that operators have staged.
//!
//! Staging needs no consensus. The members merge each other's staged changes, and a commit names the digest
//! of its plan (`ring_commands`).

use bytes::Bytes;
use quorate_gossip::{Instant, MemberState};
use quorate_model::storage::{Write, cluster_state::META_STAGED_CHANGES_KEY};
use quorate_ring::{
    Change, ChangePlan, ClusterConfig, Member, MemberId, Phase, PlanError, RingEpoch, RingError,
    Shard, StagedChanges,
};
use quorate_runtime::{
    cluster::Cluster,
    context::{Cx, Origin},
    effect::{
        observability_event::Event,
        outbox::{AfterPersistAction, StagedChangesAckTarget},
    },
    message::{RpcId, ring_change::RingMessage},
    operation_table::Operations,
};
use quorate_wire::{ErrorBody, ErrorCode, RingStatus, StagedChange, by_node::check_is_whole_node};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    plan_capacity::DEFAULT_ZONE, planner::PlanInputs,
    staged_changes_broadcast::StagedChangesBroadcastOp,
};

/// This node's copy of the staged ring changes.
#[derive(Debug)]
pub(crate) struct RingChangeStaging {
    staged: StagedChanges,
}

impl RingChangeStaging {
    pub(crate) fn new(stored: Option<StagedChanges>, epoch: RingEpoch) -> Self {
        let current = stored.filter(|staged| epoch <= staged.base_epoch());
        let staged = current.unwrap_or_else(|| StagedChanges::new(epoch));
        Self { staged }
    }

    pub(crate) const fn staged_changes(&self) -> &StagedChanges {
        &self.staged
    }

    /// Returns the hash by which members notice that their copies differ.
    pub(crate) fn staged_changes_hash(&self) -> u64 {
        xxh3_64(&self.staged.to_bytes())
    }

    /// Adds an operator's change to the staged ring changes. On an error, stages no part of it.
    pub(super) fn stage(&mut self, cx: &Cx<'_>, change: &StagedChange) -> Result<(), ErrorBody> {
        check_names_whole_nodes(change)?;
        let changes = expand_into_ring_changes(cx, change)?;
        if cx.cluster.config.phase != Phase::Stable && !is_part_of_dead_node_removal(cx, change) {
            return Err(change_in_progress_error(cx));
        }
        let mut next = self.staged.clone();
        let mut without_dead = self.staged.clone();
        // Committing will abort a running ring change that is still moving data. Stage the removal
        // of the members that it declared dead again, so that they stay removed.
        let config = &cx.cluster.config;
        let old = &cx.cluster.ring;
        for member in config.dead.iter().filter_map(|node| old.member(*node)) {
            next.stage(cx.cluster.me, Change::Remove(member.node_name().to_owned()));
        }
        for change in changes {
            for change in combine_with_staged(cx.cluster.me, &mut next, change)? {
                without_dead.stage(cx.cluster.me, change.clone());
                if !next.stage(cx.cluster.me, change) {
                    return Err(invalid_argument_error("too many changes are staged"));
                }
            }
        }
        // A site can be removed only once no placement uses it, and placements are staged one at a time.
        if matches!(change, StagedChange::Placement { .. })
            && PlanInputs::new(cx.cluster, &next).check().is_err()
        {
            next = without_dead;
        }
        // Reject a change that yields an invalid plan now, rather than at the commit.
        PlanInputs::new(cx.cluster, &next).check().map_err(|error| {
            let rejection = invalid_argument_error(error.to_string());
            if matches!(error, PlanError::Ring(RingError::TooFewPartitions(_))) {
                let advice = "Use fewer shards, or more partitions: `quorate ring stage resize` doubles them";
                return rejection.with_outcome_text("; nothing was staged").with_advice(advice);
            }
            rejection
        })?;
        if let StagedChange::Remove { node } = change {
            check_is_down(cx.cluster, node)?;
        }
        if matches!(
            change,
            StagedChange::Join { .. } | StagedChange::Replace { .. } | StagedChange::Shards { .. }
        ) {
            check_all_shards_have_joined(cx, &next)?;
        }
        self.staged = next;
        Ok(())
    }

    pub(super) fn clear(&mut self, cx: &Cx<'_>) {
        self.staged.clear(cx.cluster.me);
    }

    /// Withdraws the join or the replacement that would add `node`. True if one was staged.
    pub(crate) fn withdraw_new_node(&mut self, me: MemberId, node: MemberId) -> bool {
        withdraw_new_node(&mut self.staged, me, node)
    }

    /// Sends the staged changes to the members, and then `response` to the operator.
    pub(crate) fn broadcast(
        &self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        origin: Origin,
        response: RingStatus,
        deadline: Instant,
    ) {
        let handle = cx.out.new_op_handle();
        let staged = self.staged.to_bytes().into();
        let op = StagedChangesBroadcastOp::start(cx, handle, origin, staged, response, deadline);
        operations.register(handle, op);
        // A member stores the changes when it receives its own broadcast. A non-member receives none.
        if cx.cluster.ring.member(cx.cluster.me).is_none() {
            self.persist_staged_changes(cx, StagedChangesAckTarget::Nobody);
        }
    }

    pub(super) fn plan_inputs(&self, cx: &Cx<'_>) -> Result<PlanInputs, ErrorBody> {
        if cx.cluster.config.phase != Phase::Stable && self.staged.changes().next().is_none() {
            return Err(change_in_progress_error(cx));
        }
        Ok(PlanInputs::new(cx.cluster, &self.staged))
    }

    /// Sends the staged changes to a peer, if its copy has another `hash`.
    pub(crate) fn send_to_peer_if_different(&self, cx: &mut Cx<'_>, peer: MemberId, hash: u64) {
        if self.staged_changes_hash() != hash {
            let message = RingMessage::Staged(self.staged.to_bytes().into());
            cx.send_ring_message(peer, RpcId(0), message);
        }
    }

    pub(crate) fn merge_peer_changes(
        &mut self,
        cx: &mut Cx<'_>,
        from: MemberId,
        id: RpcId,
        bytes: &Bytes,
    ) {
        let Ok(theirs) = StagedChanges::from_bytes(bytes) else {
            return cx.out.emit_event(Event::UnreadableMetadata("a peer's staged ring changes"));
        };
        let changed = self.staged.merge(&theirs);
        if id != RpcId(0) {
            self.persist_staged_changes(cx, StagedChangesAckTarget::Peer(from, id));
        } else if changed {
            self.persist_staged_changes(cx, StagedChangesAckTarget::Nobody);
        }
    }

    fn persist_staged_changes(&self, cx: &mut Cx<'_>, waiter: StagedChangesAckTarget) {
        let write = Write::put_meta(META_STAGED_CHANGES_KEY, self.staged.to_bytes().into());
        cx.out.persist_node_state(vec![write], AfterPersistAction::ChangesStaged(waiter));
    }

    /// Confirms to the waiting node, if any, that the staged changes are on disk.
    pub(crate) fn ack_staged_changes(&self, cx: &mut Cx<'_>, waiter: StagedChangesAckTarget) {
        if let StagedChangesAckTarget::Peer(node, id) = waiter {
            cx.send_ring_message(node, id, RingMessage::StagedAck(self.staged_changes_hash()));
        }
    }

    /// Carries the staged changes over to the configuration that has just replaced `before`, or drops them.
    pub(crate) fn on_config_adopted(&mut self, before: &ClusterConfig, config: &ClusterConfig) {
        if self.staged.base_epoch() < config.epoch {
            let staged = std::mem::replace(&mut self.staged, StagedChanges::new(config.epoch));
            // Keep the operator's staged ring changes if the ring itself is unchanged, or if they
            // were staged during the ring change that has just ended.
            let stays = match before.phase {
                Phase::Stable => before.ring == config.ring,
                // A revocation or bulk load must not undo the staged removal of a stolen or dead node.
                Phase::Moving | Phase::Switched
                    if *config == before.with_access_rules(config.access.clone())
                        || *config == before.with_cluster_version(config.version)
                        || *config
                            == before.with_buckets(config.buckets.clone(), before.note.clone()) =>
                {
                    true
                }
                Phase::Moving | Phase::Switched => {
                    config.phase == Phase::Stable && config.previous_hash == before.hash()
                }
            };
            if stays {
                self.staged = staged.rebased_to_epoch(config.epoch);
            }
        }
    }
}

/// Returns the changes to stage for `change`, given the new nodes that are already `staged`. Without this,
/// the two would contradict or displace each other. Withdraws a join that becomes a replacement.
fn combine_with_staged(
    me: MemberId,
    staged: &mut StagedChanges,
    change: Change,
) -> Result<Vec<Change>, ErrorBody> {
    let earlier: Vec<Change> = staged.changes().cloned().collect();
    for addition in &earlier {
        let (replaced, new) = match addition {
            Change::Join(new) => (None, new),
            Change::Replace(old, new) => (Some(old), new),
            Change::Leave(_)
            | Change::Remove(_)
            | Change::Weight(..)
            | Change::Zone(..)
            | Change::Resize(_)
            | Change::Shards(_)
            | Change::Placement(..)
            | Change::Bucket(..) => continue,
        };
        let amended = |zone: &str, weight| {
            let new = with_zone_and_weight(new, zone, weight)?;
            Ok(vec![match replaced {
                Some(old) => Change::Replace(old.clone(), new),
                None => Change::Join(new),
            }])
        };
        match (&change, replaced) {
            (Change::Zone(name, zone), _) if *name == new.name => return amended(zone, new.weight),
            (Change::Weight(name, weight), _) if *name == new.name => {
                return amended(&new.zone, *weight);
            }
            // The replacement still joins, with the zone and weight that it has inherited.
            (Change::Remove(name), Some(old)) if name == old => {
                return Ok(vec![change, Change::Join(new.clone())]);
            }
            (Change::Replace(_, member), None) if member.id == new.id => {
                withdraw_new_node(staged, me, new.id);
            }
            (Change::Replace(name, _), Some(old)) if name == old => {}
            (Change::Join(member) | Change::Replace(_, member), Some(old))
                if member.id == new.id =>
            {
                let name = &new.name;
                return Err(invalid_argument_error(format!(
                    "{name} is already staged to replace {old}; nothing was changed. `ring stage zone` \
                     and `ring stage weight` change its settings, and `ring unstage` discards it"
                )));
            }
            _ => {}
        }
    }
    // Replacing a member that is declared dead must not make the change wait for it again.
    if let Change::Replace(old, new) = &change
        && earlier.contains(&Change::Remove(old.clone()))
    {
        return Ok(vec![Change::Join(new.clone())]);
    }
    Ok(vec![change])
}

fn withdraw_new_node(staged: &mut StagedChanges, me: MemberId, node: MemberId) -> bool {
    let adds_node = |change: &Change| {
        let (Change::Join(new) | Change::Replace(_, new)) = change else {
            return false;
        };
        new.id == node
    };
    let (withdrawn, kept): (Vec<_>, Vec<_>) = staged.changes().cloned().partition(adds_node);
    if !withdrawn.is_empty() {
        staged.clear(me);
        for change in kept {
            staged.stage(me, change);
        }
    }
    !withdrawn.is_empty()
}

fn with_zone_and_weight(member: &Member, zone: &str, weight: u32) -> Result<Member, ErrorBody> {
    Member::new(&member.name, &member.address, zone, weight)
        .and_then(|changed| changed.with_site(&member.site))
        .map_err(|error| invalid_argument_error(error.to_string()))
}

/// Gives `new` the zone and the weight of the member `old`, except where its configuration states them.
fn inherit_zone_and_weight(cx: &Cx<'_>, old: &str, mut new: Member) -> Member {
    if let Some(old) = cx.cluster.ring.member(MemberId::from_name(old)) {
        if new.zone == DEFAULT_ZONE {
            new.zone.clone_from(&old.zone);
        }
        let pending = cx.cluster.pending_members.get(&new.id);
        if new.weight == 1 && !pending.is_some_and(|pending| pending.states_default_weight) {
            new.weight = old.weight;
        }
    }
    new
}

fn check_names_whole_nodes(change: &StagedChange) -> Result<(), ErrorBody> {
    match change {
        StagedChange::Join { nodes, .. } => nodes.iter().try_for_each(|it| check_is_whole_node(it)),
        StagedChange::Replace { old, new } => {
            [old, new].into_iter().try_for_each(|it| check_is_whole_node(it))
        }
        StagedChange::Leave { node }
        | StagedChange::Remove { node }
        | StagedChange::Weight { node, .. }
        | StagedChange::Zone { node, .. } => check_is_whole_node(node),
        StagedChange::Resize { .. }
        | StagedChange::Shards { .. }
        | StagedChange::Placement { .. }
        | StagedChange::Bucket { .. } => Ok(()),
    }
}

/// True if a known member is up, or is waiting to be admitted.
pub(crate) fn is_running(cluster: &Cluster, member: MemberId) -> bool {
    cluster.is_up(member)
        || (cluster.is_unadmitted(member) && cluster.recently_asked_to_join(member))
}

/// Fails unless gossip has declared every shard of the node `name` down.
fn check_is_down(cluster: &Cluster, name: &str) -> Result<(), ErrorBody> {
    let node = MemberId::from_name(name);
    let mut members = cluster.config.members_of_either_ring().into_iter();
    if !members.any(|member| member.shares_node_with(node) && cluster.is_up(member)) {
        return Ok(());
    }
    Err(conflict_error(format!("{name} is up, so it cannot be removed as dead"))
        .with_outcome_text("; nothing was staged")
        .with_advice(&format!(
            "To remove it and keep its data: quorate ring stage leave {name}. If it cannot hand its \
             data over, stop it, and repeat this command"
        )))
}

/// Returns the members that `plan` declares dead, but that respond. A suspected member does not count,
/// because another node may have staged its removal as soon as it saw it down.
pub(super) fn running_dead_members(cluster: &Cluster, plan: &ChangePlan) -> Vec<MemberId> {
    let responds = |member: &MemberId| {
        *member == cluster.me
            || (cluster.is_up(*member)
                && cluster.gossip.member_state(*member) == Some(MemberState::Up))
    };
    plan.dead.iter().copied().filter(responds).collect()
}

/// True if a node runs this shard, or may do so when it is up again. A shard stays known for days after its
/// node has been restarted with fewer.
pub(super) fn runs_shard(cluster: &Cluster, node: &Member, shard: Shard) -> bool {
    let id = node.id_of_shard(shard);
    cluster.is_known_node(id) && (is_running(cluster, id) || !is_running(cluster, node.id))
}

/// Fails if the staged changes add a shard that its node does not run.
fn check_all_shards_have_joined(cx: &Cx<'_>, staged: &StagedChanges) -> Result<(), ErrorBody> {
    let ring = &cx.cluster.ring;
    let is_missing = |(node, shard): &(&Member, Shard)| {
        *shard != Shard::FIRST && !runs_shard(cx.cluster, node, *shard)
    };
    let Some((Member { name, .. }, _)) = staged.joining_shards(ring).find(is_missing) else {
        return Ok(());
    };
    let shards = staged.shards().unwrap_or_else(|| ring.shards());
    Err(invalid_argument_error(format!("{name} runs fewer than {shards} shards"))
        .with_outcome_text("; nothing was staged")
        .with_advice(&format!(
            "Set `shards = {shards}` in the configuration of {name}, and restart it. If you have just \
             done so, try again in ten seconds"
        )))
}

/// True if a change may be part of removing lost nodes, which is allowed during another ring change. The
/// last member of a site can be removed only after the buckets have left that site.
fn is_part_of_dead_node_removal(cx: &Cx<'_>, change: &StagedChange) -> bool {
    let ring = &cx.cluster.ring;
    let is_down = |site| ring.members_in_site(site).all(|member| !cx.cluster.is_up(member.id));
    let is_placement =
        matches!(change, StagedChange::Placement { .. } | StagedChange::Bucket { .. });
    matches!(change, StagedChange::Remove { .. }) || (is_placement && ring.sites().any(is_down))
}

/// Converts an operator's staged change into ring changes, filling in new nodes' address, zone and weight.
fn expand_into_ring_changes(cx: &Cx<'_>, change: &StagedChange) -> Result<Vec<Change>, ErrorBody> {
    let record = |name: &str, zone: Option<&str>, weight: Option<u32>| {
        let id = MemberId::from_name(name);
        // A node that has just left the ring is still listed in the configuration's old ring.
        let left = cx.cluster.config.member(id);
        let known = cx.cluster.pending_members.get(&id);
        let known = known.map(|pending| &pending.member).or(left).ok_or_else(|| {
            invalid_argument_error(format!(
                "no node {name:?} has joined the cluster. Start it, wait until `quorate cluster status` \
                 lists it, and use the name from there; `quorate init --add HOST` prepares a new node"
            ))
        })?;
        let known = cx.cluster.member_with_current_address(known);
        let zone = zone.unwrap_or(&known.zone);
        let weight = weight.unwrap_or(known.weight);
        with_zone_and_weight(&known, zone, weight)
    };
    Ok(vec![match change.clone() {
        StagedChange::Join { nodes, zone, weight } => {
            if nodes.is_empty() {
                return Err(invalid_argument_error("specify at least one node to join"));
            }
            let join = |node: &String| record(node, zone.as_deref(), weight).map(Change::Join);
            return nodes.iter().map(join).collect();
        }
        StagedChange::Replace { old, new } => {
            let new = inherit_zone_and_weight(cx, &old, record(&new, None, None)?);
            Change::Replace(old, new)
        }
        StagedChange::Leave { node } => Change::Leave(node),
        StagedChange::Remove { node } => Change::Remove(node),
        StagedChange::Weight { node, weight } => Change::Weight(node, weight),
        StagedChange::Zone { node, zone } => Change::Zone(node, zone),
        StagedChange::Resize { partitions } => Change::Resize(partitions),
        StagedChange::Shards { count } => Change::Shards(count),
        StagedChange::Placement { name, counts } => Change::Placement(name, counts),
        StagedChange::Bucket { name, target } => {
            cx.cluster.catalogue.find_active_generation(&name)?;
            Change::Bucket(name, target)
        }
    }])
}

fn change_in_progress_error(cx: &Cx<'_>) -> ErrorBody {
    let state = cx.cluster.config.phase.as_str();
    conflict_error(format!("a ring change is in progress ({state}); see quorate ring transfers"))
}

pub(super) fn invalid_argument_error(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::InvalidArgument, message)
}

pub(super) fn conflict_error(message: impl Into<String>) -> ErrorBody {
    ErrorBody::new(ErrorCode::Conflict, message)
}
