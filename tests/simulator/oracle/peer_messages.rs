//! Checks peer messages, independently of any client.
//!
//! Each message is compared with the messages that its sender has received, or with the sender's disk. This
//! detects a bug long before a client misses a value.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_core::node::Node;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, Table, format, stale_record_quarantine::META_IN_PROGRESS_KEY},
};
use quorate_ring::{ClusterConfig, MemberId, Phase, Ring, RingEpoch, Token};
use quorate_runtime::{
    effect::observability_event::Event as NodeEvent,
    message::{
        Message, ReplicaKeyState, RpcId, TrafficClass, WriteAck,
        anti_entropy::TreeMessage,
        fetch_record::FetchReply,
        gc::{GcMessage, GcReadiness},
        range_read::{PageExtra, RangeReadPurpose},
        ring_change::{RingChangeProgress, RingMessage},
    },
};
use quorate_wire::Response;

use crate::{
    clients::{
        history::{OpIndex, OpStatus, index_of},
        workload::{Attempt, Call},
        write_batches,
    },
    options::DirFaults,
    oracle::{
        CheckResult, departed_nodes, exempt_if, observe::node_inputs_and_outputs::Observer,
        ownership_handoff, paxos_votes::VoteOracle, rebuild_completeness, replica_acks,
        stale_merges_after_gc,
    },
    world::{World, rng::nanos},
};

/// A replication request (a coordinator's write to a replica) that a node has received, perhaps several
/// times.
#[derive(Clone, Copy, Debug)]
struct ReceivedWrite {
    /// The newest ring epoch that the sender or the receiver knew when the write arrived.
    newest_epoch: RingEpoch,
    token: u64,
    /// Set if the node must reject the write because it was read before the node lost its data directory.
    /// Holds the lowest GC epoch that the node may accept.
    min_gc_epoch: Option<GcEpoch>,
    /// How many acknowledgements the node may still send for this write: its acceptable deliveries, minus the
    /// acknowledgements already sent.
    acks_allowed: u32,
}

/// The sender and the id of a request, and the position of a record in it.
type RecordInRequest = (MemberId, RpcId, usize);

/// What the oracle knows of a node's process between one start and the next crash.
#[derive(Debug, Default)]
struct ProcessState {
    began: u64,
    /// Whether a peer has responded to this process's startup announcement. A sole member needs no response,
    /// and stays registered when the ring grows.
    is_registered: bool,
    /// True if the process started on a data directory whose outdated records were not all set aside
    /// (quarantined) yet.
    quarantining: bool,
    received: BTreeMap<RecordInRequest, ReceivedWrite>,
    /// For each replication request that the process has sent: the GC epoch that the request last carried.
    sent_gc_epochs: BTreeMap<RpcId, GcEpoch>,
}

/// What the message oracle remembers.
#[derive(Debug, Default)]
pub struct MessageOracle {
    processes: BTreeMap<usize, ProcessState>,
    votes: VoteOracle,
    /// For each write: the node that created its dot; `None` if several nodes did.
    coordinators: BTreeMap<OpIndex, Option<usize>>,
    /// When a node last lost its data directory, or the identity stored there.
    pub(crate) lost_at: BTreeMap<usize, u64>,
    /// The unacknowledged writes that a node held when it lost its data directory.
    lost_copies: BTreeSet<(usize, OpIndex)>,
}

impl MessageOracle {
    fn process(&mut self, node: usize) -> &mut ProcessState {
        self.processes.entry(node).or_default()
    }

    /// Records that a node has created a version for an operation.
    pub fn record_applied(&mut self, node: usize, index: OpIndex) {
        let coordinator = self.coordinators.entry(index).or_insert(Some(node));
        *coordinator = coordinator.filter(|known| *known == node);
    }

    /// Returns whether `node`, and no other node, has created a version for an operation.
    pub(crate) fn is_sole_coordinator(&self, node: usize, index: OpIndex) -> bool {
        self.coordinators.get(&index) == Some(&Some(node))
    }

    /// Returns whether `node` alone, or any several nodes, have created a version for an operation.
    pub(crate) fn may_be_coordinator(&self, node: usize, index: OpIndex) -> bool {
        self.coordinators.get(&index).is_some_and(|sole| sole.is_none_or(|sole| sole == node))
    }

    /// Forgets old Paxos votes when the configuration of an epoch is decided.
    pub fn prune_votes(&mut self, epoch: u64) {
        self.votes.prune(epoch);
    }

    /// Records that a node has finished its quarantine, or that its data directory was fenced as outdated.
    pub fn record(&mut self, node: usize, event: &NodeEvent, at: u64) {
        if let NodeEvent::Quarantined { .. } = event {
            self.process(node).quarantining = false;
        }
        if let NodeEvent::DirectoryFenced { .. } = event {
            self.lost_at.insert(node, at);
        }
    }
}

impl World {
    /// Records that a process starts.
    pub(crate) fn record_process_start(&mut self, node: usize) {
        let disk = &self.processes[node].disk;
        let state = ProcessState {
            began: self.now,
            is_registered: self.rings.newest().members_of_either_ring()
                == [self.processes[node].id],
            quarantining: disk.synced(Table::Meta, META_IN_PROGRESS_KEY).is_some(),
            ..ProcessState::default()
        };
        self.message_oracle.processes.insert(node, state);
        self.observers[node] = Observer::default();
    }

    /// Records a message that a node receives.
    pub(crate) fn record_received(&mut self, node: usize, from: MemberId, message: &Message) {
        if let Message::Relay(relay) = message {
            return self.record_received(node, relay.coordinator, &relay.clone().into_replicate());
        }
        if let Message::Announced(_) = message {
            self.message_oracle.process(node).is_registered = true;
        }
        if let Message::Replicate { id, epoch, key, gc_epoch, .. } = message {
            self.record_received_write(node, (from, *id, 0), *epoch, key.token, Some(*gc_epoch));
        } else if let Message::Handoff { id, epoch, request } = message {
            for (position, sent) in request.records.iter().enumerate() {
                self.record_received_write(
                    node,
                    (from, *id, position),
                    *epoch,
                    sent.key.token,
                    Some(sent.gc_epoch),
                );
            }
        } else if let Message::ReadRange { id, epoch, request } = message
            && let RangeReadPurpose::Digest { .. } = request.kind
            // A digest request identifies only its first record.
            && let Some(first) = RecordKey::parse_store_key(&request.keys.start)
        {
            self.record_received_write(node, (from, *id, 0), *epoch, first.token, None);
        }
    }

    /// Records a request to store a record or, if `gc_epoch` is `None`, to confirm that it is stored.
    fn record_received_write(
        &mut self,
        node: usize,
        position: RecordInRequest,
        epoch: RingEpoch,
        token: u64,
        gc_epoch: Option<GcEpoch>,
    ) {
        let process = &self.processes[node];
        let Some(config) = process.machine.as_ref().map(|machine| machine.state_view().config())
        else {
            return;
        };
        if epoch < config.epoch && !config.accepts_request_epoch(epoch, Token::new(token)) {
            return;
        }
        // A node that lost its data directory must reject records that were read before the loss.
        let lost = self.rings.current_loss(process.id);
        let least = lost.map(|lost| GcEpoch::first_in_ring_epoch(RingEpoch::new(lost.epoch)));
        let least = least.filter(|least| {
            config.is_suspended_for_rebuild(process.id)
                && gc_epoch.is_some_and(|read| read < *least)
        });
        let newest_epoch = config.epoch.max(epoch);
        let new = ReceivedWrite { newest_epoch, token, min_gc_epoch: None, acks_allowed: 0 };
        let entry = self.message_oracle.process(node).received.entry(position).or_insert(new);
        entry.newest_epoch = entry.newest_epoch.max(newest_epoch);
        entry.min_gc_epoch = entry.min_gc_epoch.or(least);
        entry.acks_allowed += u32::from(least.is_none());
    }

    /// Records and checks a cluster configuration that a node has adopted.
    pub(crate) fn on_config_adopted(&mut self, node: usize, config: &Arc<ClusterConfig>) {
        self.health.record_config(node, config, self.now);
        self.check_ring(config);
        self.crash_during_quarantine(node, config);
        self.maybe_write_batch(write_batches::CHANCE_PER_RING_CHANGE);
    }

    /// Checks a message that a node sends, and then puts it on the network.
    pub(crate) fn check_and_send(
        &mut self,
        from: usize,
        machine: &Node,
        to: MemberId,
        class: TrafficClass,
        message: Message,
    ) {
        self.check_sent_message(from, machine, to, &message);
        let result = self.check_site_traffic(from, machine, to, &message);
        self.record_check(result);
        let result = self.observe_message(from, machine, to, &message);
        self.record_check(result);
        self.send(from, to, class, message);
    }

    /// Checks a message that a node sends.
    fn check_sent_message(&mut self, node: usize, machine: &Node, to: MemberId, message: &Message) {
        #[expect(clippy::wildcard_enum_match_arm, reason = "other messages need no check")]
        let result = match message {
            Message::Replicated { id, verdict: WriteAck::Durable | WriteAck::Stored } => {
                self.check_replica_ack(node, machine.state_view().config(), (to, *id, 0))
            }
            Message::Receipt { id, reply } => {
                let verdicts = reply.verdicts.iter().enumerate();
                verdicts.filter(|(_, (verdict, _))| *verdict == WriteAck::Durable).try_for_each(
                    |(position, _)| {
                        self.check_replica_ack(
                            node,
                            machine.state_view().config(),
                            (to, *id, position),
                        )
                    },
                )
            }
            Message::RangePage { id, page }
                if page.iter().any(|page| matches!(page.extra, Some(PageExtra::Digest { .. }))) =>
            {
                self.check_replica_ack(node, machine.state_view().config(), (to, *id, 0))
            }
            Message::Forwarded { response, .. } => {
                self.counters.record_response(response);
                Ok(())
            }
            Message::Tree {
                body: TreeMessage::Push { .. } | TreeMessage::Pulled { .. }, ..
            } => self.check_registered(node, machine.state_view().config(), "spreads records"),
            Message::Replicate { .. } => {
                self.check_resent_record(node, machine.state_view().config(), message)
            }
            Message::Relay(relay) if relay.coordinator == self.processes[node].id => self
                .check_resent_record(
                    node,
                    machine.state_view().config(),
                    &relay.clone().into_replicate(),
                ),
            Message::Fetched {
                reply:
                    FetchReply {
                        state: ReplicaKeyState::Present(_) | ReplicaKeyState::NotModified, ..
                    },
                ..
            } => self.check_quarantine_done(node, machine.state_view().config(), "shows a record"),
            Message::Gc {
                body: GcMessage::Voted { readiness: GcReadiness::Ready, .. }, ..
            } => self.check_registered(node, machine.state_view().config(), "votes for a purge"),
            Message::Ring { message: RingMessage::Voted { epoch, ballot, vote }, .. } => {
                let name = &self.processes[node].name;
                self.message_oracle.votes.check_vote(
                    node,
                    &name[..],
                    epoch.get(),
                    *ballot,
                    vote,
                    self.now,
                )
            }
            Message::Ring { message: RingMessage::ProgressReport(progress), .. } => {
                self.check_progress_report(node, machine.state_view().config(), progress)
            }
            _ => Ok(()),
        };
        self.record_check(result);
    }

    fn check_replica_ack(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        position: RecordInRequest,
    ) -> CheckResult {
        self.check_registered(node, config, "acknowledges a write")?;
        let known = &mut self.message_oracle.process(node).received;
        let Some(received) = known.get(&position).copied() else {
            return Ok(());
        };
        if received.acks_allowed <= 1 {
            known.remove(&position);
        } else if let Some(received) = known.get_mut(&position) {
            received.acks_allowed -= 1;
        }
        let name = &self.processes[node].name;
        if received.newest_epoch < config.epoch
            && config.fences_older_epochs(Token::new(received.token))
        {
            return Err(replica_acks::acked_across_ring_change(
                name,
                received.newest_epoch,
                config.epoch,
                self.now,
            ));
        }
        match received.min_gc_epoch.filter(|_| received.acks_allowed == 0) {
            Some(least) => Err(stale_merges_after_gc::merged_stale_record(name, least, self.now)),
            None => Ok(()),
        }
    }

    /// Checks that a process may acknowledge writes: a peer has responded to its startup announcement, and no
    /// quarantine of its data directory is in progress.
    fn check_registered(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        action: &str,
    ) -> CheckResult {
        let me = self.processes[node].id;
        let state = self.message_oracle.process(node);
        // After this time, a node may serve without a response to its startup announcement.
        let registration_wait = nanos(self.options.limits.registration_wait) / 10 * 9;
        let is_new = self.now < state.began + registration_wait;
        let is_unregistered = is_new
            && !state.is_registered
            && config.members_of_either_ring().iter().any(|other| *other != me);
        if is_unregistered {
            let name = &self.processes[node].name;
            return Err(replica_acks::acked_before_registration(name, action, self.now));
        }
        self.check_quarantine_done(node, config, action)
    }

    fn check_quarantine_done(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        action: &str,
    ) -> CheckResult {
        if self.message_oracle.process(node).quarantining && config.voters.len() != 1 {
            let name = &self.processes[node].name;
            return Err(stale_merges_after_gc::served_during_quarantine(name, action, self.now));
        }
        Ok(())
    }

    /// Checks a replication request that a node sends again. It may carry a newer GC epoch only if the node
    /// has read the record from its disk again.
    fn check_resent_record(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        message: &Message,
    ) -> CheckResult {
        let Message::Replicate { id, key, record, gc_epoch, .. } = message else {
            return Ok(());
        };
        let first =
            *self.message_oracle.process(node).sent_gc_epochs.entry(*id).or_insert(*gc_epoch);
        if *gc_epoch <= first {
            return Ok(());
        }
        self.message_oracle.process(node).sent_gc_epochs.insert(*id, *gc_epoch);
        let number = self.layout.record_keys.iter().position(|known| known == key);
        let number = number.and_then(|number| u32::try_from(number).ok());
        let ring = config.ring_for_reads();
        let owners = ring.owners(Token::new(key.token), self.layout.placement);
        let (Some(number), true) = (number, owners.contains(&self.processes[node].id)) else {
            return Ok(());
        };
        let Ok((sent, _)) = format::decode_record_or_delta(key, record) else {
            return Ok(());
        };
        let vector = sent.version_set.version_vector();
        let is_current = match self.record(node, number) {
            Some(stored) => vector.dominates(stored.version_set.version_vector()),
            // The sender's disk has no record. That is fine if the record is not written yet, but not if it
            // was garbage-collected.
            None => {
                let purged = self.gc_vectors.get(&number);
                purged.is_none_or(|purged| !purged.dominates(vector))
            }
        };
        if is_current
            || self.exempts_copy(
                stale_merges_after_gc::GUARANTEE,
                node,
                number,
                self.latest_write_in(number, vector),
            )
        {
            return Ok(());
        }
        let name = &self.processes[node].name;
        Err(stale_merges_after_gc::resent_stale_record(name, number, first, *gc_epoch, self.now))
    }

    fn check_progress_report(
        &self,
        node: usize,
        config: &ClusterConfig,
        progress: &RingChangeProgress,
    ) -> CheckResult {
        let process = &self.processes[node];
        let is_in = match config.phase {
            Phase::Stable => config.ring.member(process.id).is_some(),
            Phase::Moving | Phase::Switched => config.member(process.id).is_some(),
        };
        if is_in || !progress.is_cleaned_up || progress.epoch != config.epoch.get() {
            return Ok(());
        }
        let hints = process.disk.hints().len();
        let records = process.disk.keys(Table::Objects).len();
        if hints == 0 && records == 0 {
            return Ok(());
        }
        Err(departed_nodes::still_holds_data(
            &process.name,
            progress.epoch,
            records,
            hints,
            self.now,
        ))
    }

    /// Checks records that a node has deleted: the other owners must hold them.
    pub(crate) fn check_deleted_records(&mut self, node: usize) {
        let gone = self.processes[node].disk.take_deleted_records();
        if gone.is_empty() || !self.processes[node].is_up() {
            return;
        }
        for (stored, value) in gone {
            let key = self.layout.store_keys.iter().position(|key| *key == stored);
            if let Some(key) = key {
                let result = self.check_handoff(node, key, &value);
                self.record_check(result);
            }
        }
    }

    fn check_handoff(&self, node: usize, key: usize, value: &bytes::Bytes) -> CheckResult {
        let number = u32::try_from(key).expect("a run has few keys");
        let Some(machine) = self.processes[node].machine.as_ref() else {
            return Ok(());
        };
        let Ok(gone) = format::decode(&self.layout.record_keys[key], value) else {
            return Ok(());
        };
        let vector = gone.version_set.version_vector();
        let purged = self.gc_vectors.get(&number);
        // An empty record replaces a corrupt one that no other replica has.
        if vector.is_empty() || purged.is_some_and(|purged| purged.dominates(vector)) {
            return Ok(());
        }
        let has = |other: usize| {
            other != node
                && self
                    .record(other, number)
                    .is_some_and(|record| record.version_set.version_vector().dominates(vector))
        };
        let known = machine.state_view().config();
        let newest = self.rings.newest();
        let rings = [known, newest].into_iter();
        let rings = rings.flat_map(|config| [Some(&config.ring), config.old_ring.as_ref()]);
        let lacking = |ring: &Ring| -> Vec<usize> {
            let owners = self.owners_in(ring, key).into_iter();
            owners.filter(|owner| !has(*owner)).collect()
        };
        let mut lacks: Vec<Vec<usize>> = rings.flatten().map(lacking).collect();
        if lacks.iter().any(Vec::is_empty) {
            return Ok(());
        }
        let since = self.latest_write_in(number, vector);
        let is_lost =
            |owners: &Vec<usize>| owners.iter().all(|owner| self.is_corrupt(*owner, number, since));
        if exempt_if(
            lacks.iter().any(is_lost),
            ownership_handoff::GUARANTEE,
            "a copy was corrupted",
        ) {
            return Ok(());
        }
        let lacking = lacks.swap_remove(0);
        let names = lacking.iter().map(|other| &self.processes[*other].name[..]);
        let names: Vec<&str> = names.collect();
        let holder = &self.processes[node].name;
        Err(ownership_handoff::deleted_too_early(holder, number, &names, self.now))
    }

    /// Records that a node is about to lose its data directory, or the identity stored there.
    pub(crate) fn record_directory_loss(&mut self, node: usize) {
        self.message_oracle.lost_at.insert(node, self.now);
        for (index, op) in (0..).map(OpIndex).zip(&self.history.ops) {
            if matches!(op.outcome, OpStatus::Unknown) && self.holds_write(node, index) {
                self.message_oracle.lost_copies.insert((node, index));
            }
        }
    }

    /// Checks that the replicas which a coordinator counts for a write's quorum really hold the write. If the
    /// coordinator knows that a replica lost its data directory, only that replica's new directory counts.
    pub(crate) fn check_counted_replicas(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        attempt: &Attempt,
        response: &Response,
    ) {
        if let (Call::Write(index), Response::Written(reply)) = (&attempt.call, response) {
            let result = self.check_holders(node, config, *index, &reply.durable_on);
            self.record_check(result);
        }
    }

    fn check_holders(
        &self,
        node: usize,
        config: &ClusterConfig,
        index: OpIndex,
        named: &[String],
    ) -> CheckResult {
        let no_loss =
            self.options.dir_faults == DirFaults::NONE || self.options.dir_faults.lying_disk;
        if no_loss || !self.message_oracle.is_sole_coordinator(node, index) {
            return Ok(());
        }
        for name in named {
            let holder = self.layout.names.iter().position(|known| known == name);
            let may_be_wiped =
                |holder: &usize| *holder == node || self.is_directory_lost(config, *holder);
            let holder = holder.filter(may_be_wiped);
            let Some(holder) = holder.filter(|holder| !self.holds_write(*holder, index)) else {
                continue;
            };
            let key = self.history.op(index).key;
            let w = self.history.op(index).w;
            // A fallback or former replica may have handed off and deleted its copy. That is allowed if W
            // nodes still hold the write, or lost it without the coordinator's knowledge.
            if holder == node || !self.layout.owners[index_of(key)].contains(&holder) {
                let all = 0..self.processes.len();
                let (stored, lacking): (Vec<_>, Vec<_>) =
                    all.partition(|node| self.holds_write(*node, index));
                let lost_unnoticed = lacking.iter().filter(|other| {
                    let lost_at = self.message_oracle.lost_at.get(other);
                    let was_counted = named.contains(&self.processes[**other].name)
                        && lost_at.is_some_and(|at| self.history.op(index).started < *at);
                    // The replica that received the counted hint need not have been counted itself.
                    let had_copy = self.message_oracle.lost_copies.contains(&(**other, index));
                    (was_counted || had_copy) && !may_be_wiped(other)
                });
                let missing = usize::from(w).saturating_sub(stored.len());
                let reason =
                    "a replica has lost its directory, and the coordinator cannot know yet";
                if missing == 0
                    || exempt_if(missing <= lost_unnoticed.count(), replica_acks::GUARANTEE, reason)
                {
                    continue;
                }
            }
            // A write keeps the unchanged chunks of a record, and so also a corrupt one.
            let lost_at = self.message_oracle.lost_at.get(&holder).copied().unwrap_or(0);
            let (guarantee, started) = (replica_acks::GUARANTEE, self.history.op(index).started);
            if self.exempts_copy_in_new_directory(guarantee, holder, key, lost_at, started) {
                continue;
            }
            let coordinator = &self.processes[node].name;
            return Err(replica_acks::counted_lost_copy(coordinator, key, name, self.now));
        }
        Ok(())
    }

    /// Returns whether the configuration says that a node's data directory is lost, and the directory
    /// was not lost again since.
    fn is_directory_lost(&self, config: &ClusterConfig, node: usize) -> bool {
        let id = self.processes[node].id;
        let again = self.message_oracle.lost_at.get(&node);
        let lost = self.rings.current_loss(id);
        let once = lost.is_some_and(|lost| again.is_none_or(|again| *again < lost.at));
        once && config.is_suspended_for_rebuild(id)
    }

    /// Returns whether a node's synced disk has this write, or one that replaced it, in a record or a hint.
    /// Also true if the write was garbage-collected.
    pub(crate) fn holds_write(&self, node: usize, index: OpIndex) -> bool {
        let op = self.history.op(index);
        let record = self.record(node, op.key);
        let covers = record.is_some_and(|record| {
            let vector = record.version_set.version_vector();
            op.dots.iter().any(|&dot| vector.covers(dot))
        });
        covers || self.is_in_hint(node, index) || self.was_purged(index)
    }

    /// Checks that a member's new data directory has been refilled from the other replicas by the time the
    /// cluster configuration accepts it in place of the lost one.
    pub(crate) fn check_rebuilds(&mut self, before: &ClusterConfig, config: &ClusterConfig) {
        for node in 0..self.processes.len() {
            let id = self.processes[node].id;
            if before.is_suspended_for_rebuild(id)
                && !config.is_suspended_for_rebuild(id)
                && config.voter_data_dir_id(id).is_some()
            {
                let result = self.check_rebuilt_node(node, before);
                self.record_check(result);
            }
        }
    }

    fn check_rebuilt_node(&self, node: usize, before: &ClusterConfig) -> CheckResult {
        let id = self.processes[node].id;
        let Some(lost) = self.rings.latest_loss(id) else {
            return Ok(());
        };
        let again = self.message_oracle.lost_at.get(&node);
        let again = again.is_some_and(|again| lost.at <= *again);
        let is_exempt = |key| {
            let guarantee = rebuild_completeness::GUARANTEE;
            let has_new_ring = lost.ring_hash != before.ring.hash();
            exempt_if(again, guarantee, "the directory was lost again")
                || exempt_if(has_new_ring, guarantee, "the ring has changed since the loss")
                || self.exempts_copy_in_new_directory(guarantee, node, key, lost.at, self.now)
        };
        let owned = |key: u32| self.layout.owners[index_of(key)].contains(&node);
        let mut owned_by: BTreeSet<u32> =
            (0..).take(self.layout.owners.len()).filter(|key| owned(*key)).collect();
        for (number, op) in (0_u32..).zip(&self.history.ops) {
            let early = matches!(op.outcome, OpStatus::Acknowledged { at } if at < lost.at);
            let index = OpIndex(number);
            // Skip writes whose quorum counted hints: they may reach the other replicas only after the
            // rebuilt node has copied their data.
            if !early
                || op.acked_with_hints
                || !owned_by.contains(&op.key)
                || self.holds_write(node, index)
            {
                continue;
            }
            owned_by.remove(&op.key);
            let others = self.layout.owners[index_of(op.key)].iter();
            let intact = |other: &&usize| {
                let again = self.message_oracle.lost_at.get(other);
                **other != node && again.is_none_or(|again| *again < lost.at)
            };
            let mut others = others.filter(intact);
            if let Some(other) = others.find(|other| self.holds_write(**other, index))
                && !is_exempt(op.key)
            {
                let name = &self.processes[node].name;
                let other = &self.processes[*other].name;
                return Err(rebuild_completeness::rebuilt_node_lacks_write(
                    name, op.key, index, other, self.now,
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
