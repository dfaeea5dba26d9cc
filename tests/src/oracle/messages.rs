//! The message oracle: checks what nodes say to each other, without any client.
//!
//! It compares each message with what the sender was told before, or with what is on its disk. So
//! it finds a mistake long before a client misses a value. This file also keeps the history that
//! these checks need.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use quorate_core::{
    effect::event::Event as NodeEvent,
    message::{
        Class, Message, ReplicaState, RpcId, Verdict,
        anti_entropy::TreeMessage,
        fetch::Fetched,
        gc::{GcMessage, GcReadiness},
        range::{PageAnnex, RangeKind},
        ring::{Progress, RingMessage},
    },
    model::gc_epoch::GcEpoch,
    node::Node,
    storage::{RecordKey, Table, format, quarantine::META_QUARANTINE_KEY},
};
use quorate_ring::{ClusterConfig, NodeId, Phase, Ring, RingEpoch, Token};
use quorate_wire::Response;

use crate::{
    clients::{
        history::{OpIndex, OpStatus, index_of},
        pages,
        workload::{Attempt, Call},
    },
    options::Extras,
    oracle::{
        CheckResult, age, excuse_if, handover, observe::process::Observer, outside, rebuilt,
        receipts, votes::Votes,
    },
    world::{World, rng::nanos},
};

/// A replication request (a coordinator's write to a replica) that a node has received, perhaps several
/// times.
#[derive(Clone, Copy, Debug)]
struct Taken {
    /// The newest ring epoch that the sender or the receiver knew when the write arrived.
    known: RingEpoch,
    token: u64,
    /// Set if the node must refuse the write because it was read before the node lost its data directory.
    /// Holds the lowest GC epoch that the node may accept.
    too_old: Option<GcEpoch>,
    /// How many acknowledgements the node may still send for this write: its acceptable deliveries, minus the
    /// acknowledgements already sent.
    sound: u32,
}

/// The sender and the id of a request, and the position of a record in it.
type RecordInRequest = (NodeId, RpcId, usize);

/// What the oracle knows of a node's process between one start and the next crash.
#[derive(Debug, Default)]
struct Life {
    began: u64,
    /// True once another node has answered this process's start-up announcement. The only member of a ring
    /// has nobody to ask, and stays accepted when the ring grows.
    heard: bool,
    /// True if the process started on a data directory whose outdated records were not all set aside
    /// (quarantined) yet.
    quarantining: bool,
    taken: BTreeMap<RecordInRequest, Taken>,
    /// For each replication request that the process has sent: the GC epoch that the request last carried.
    sent: BTreeMap<RpcId, GcEpoch>,
}

/// What the message oracle remembers.
#[derive(Debug, Default)]
pub struct MessageOracle {
    lives: BTreeMap<usize, Life>,
    votes: Votes,
    /// For each write: the node that created its dot; `None` if several nodes did.
    minters: BTreeMap<OpIndex, Option<usize>>,
    /// When a node last lost its data directory, or the identity stored there.
    pub(crate) lost_at: BTreeMap<usize, u64>,
}

impl MessageOracle {
    fn life(&mut self, node: usize) -> &mut Life {
        self.lives.entry(node).or_default()
    }

    /// Records that a node has lost its data directory, or the identity stored there.
    pub fn lost(&mut self, node: usize, at: u64) {
        self.lost_at.insert(node, at);
    }

    /// Records that a node has minted a version for an operation.
    pub fn minted(&mut self, node: usize, index: OpIndex) {
        let minter = self.minters.entry(index).or_insert(Some(node));
        *minter = minter.filter(|known| *known == node);
    }

    /// Returns whether `node`, and no other node, has created a version for an operation.
    pub(crate) fn is_only_minter(&self, node: usize, index: OpIndex) -> bool {
        self.minters.get(&index) == Some(&Some(node))
    }

    /// Forgets old Paxos votes when the configuration of an epoch is decided.
    pub fn decided(&mut self, epoch: u64) {
        self.votes.decided(epoch);
    }

    /// Records that a node has finished its quarantine, or that its data directory was fenced as outdated.
    pub fn record(&mut self, node: usize, event: &NodeEvent, at: u64) {
        if let NodeEvent::Quarantined { .. } = event {
            self.life(node).quarantining = false;
        }
        if let NodeEvent::Fenced { .. } = event {
            self.lost(node, at);
        }
    }
}

impl World {
    /// Records that a process starts.
    pub(crate) fn begin_life(&mut self, node: usize) {
        let disk = &self.processes[node].disk;
        let life = Life {
            began: self.now,
            heard: self.rings.newest().concerned() == [self.processes[node].id],
            quarantining: disk.synced(Table::Meta, META_QUARANTINE_KEY).is_some(),
            ..Life::default()
        };
        self.message_oracle.lives.insert(node, life);
        self.observers[node] = Observer::default();
    }

    /// Records a message that a node receives.
    pub(crate) fn record_received(&mut self, node: usize, from: NodeId, message: &Message) {
        if let Message::Relay(relay) = message {
            return self.record_received(node, relay.coordinator, &relay.clone().into_replicate());
        }
        if let Message::Announced(_) = message {
            self.message_oracle.life(node).heard = true;
        }
        if let Message::Replicate {
            id,
            epoch,
            key,
            gc_epoch,
            ..
        } = message
        {
            self.record_taken(node, (from, *id, 0), *epoch, key.token, Some(*gc_epoch));
        } else if let Message::Handoff { id, epoch, request } = message {
            for (position, sent) in request.records.iter().enumerate() {
                self.record_taken(
                    node,
                    (from, *id, position),
                    *epoch,
                    sent.key.token,
                    Some(sent.gc_epoch),
                );
            }
        } else if let Message::ReadRange { id, epoch, request } = message
            && let RangeKind::Digest { .. } = request.kind
            // A digest names only its first record.
            && let Some(first) = RecordKey::parse(&request.keys.start)
        {
            self.record_taken(node, (from, *id, 0), *epoch, first.token, None);
        }
    }

    /// Records that a node is asked to store a record or, without a GC epoch, to confirm one that it has.
    fn record_taken(
        &mut self,
        node: usize,
        asked: RecordInRequest,
        epoch: RingEpoch,
        token: u64,
        gc_epoch: Option<GcEpoch>,
    ) {
        let process = &self.processes[node];
        let Some(config) = process
            .machine
            .as_ref()
            .map(|machine| machine.view().config())
        else {
            return;
        };
        if epoch < config.epoch && !config.admits(epoch, Token::new(token)) {
            return;
        }
        // A node that lost its data directory must refuse records that were read before the loss.
        let lost = self.rings.lost(process.id);
        let least = lost.map(|lost| GcEpoch::first_in(RingEpoch::new(lost.epoch)));
        let least = least.filter(|least| {
            config.suspends(process.id) && gc_epoch.is_some_and(|read| read < *least)
        });
        let known = config.epoch.max(epoch);
        let new = Taken {
            known,
            token,
            too_old: None,
            sound: 0,
        };
        let entry = self
            .message_oracle
            .life(node)
            .taken
            .entry(asked)
            .or_insert(new);
        entry.known = entry.known.max(known);
        entry.too_old = entry.too_old.or(least);
        entry.sound += u32::from(least.is_none());
    }

    /// Records and checks a cluster configuration that a node has adopted.
    pub(crate) fn adopted(&mut self, node: usize, config: &Arc<ClusterConfig>) {
        self.health.adopted(node, config, self.now);
        self.check_ring(config);
        self.crash_during_quarantine(node, config);
        self.maybe_write_page(pages::WITH_RING_CHANGE);
    }

    /// Checks a message that a node sends, and then puts it on the network.
    pub(crate) fn say(
        &mut self,
        from: usize,
        machine: &Node,
        to: NodeId,
        class: Class,
        message: Message,
    ) {
        self.check_said(from, machine, to, &message);
        let ruling = self.check_crossing(from, machine, to, &message);
        self.rule(ruling);
        let ruling = self.observe_message(from, machine, to, &message);
        self.rule(ruling);
        self.send(from, to, class, message);
    }

    /// Checks a message that a node sends.
    fn check_said(&mut self, node: usize, machine: &Node, to: NodeId, what: &Message) {
        #[expect(
            clippy::wildcard_enum_match_arm,
            reason = "the rest is nothing that a node has to stand by"
        )]
        let ruling = match what {
            Message::Replicated {
                id,
                verdict: Verdict::Durable | Verdict::Stored,
            } => self.receipt(node, machine.view().config(), (to, *id, 0)),
            Message::Receipt { id, reply } => {
                let verdicts = reply.verdicts.iter().enumerate();
                verdicts
                    .filter(|(_, (verdict, _))| *verdict == Verdict::Durable)
                    .try_for_each(|(position, _)| {
                        self.receipt(node, machine.view().config(), (to, *id, position))
                    })
            }
            Message::RangePage { id, page }
                if page
                    .iter()
                    .any(|page| matches!(page.annex, Some(PageAnnex::Digest { .. }))) =>
            {
                self.receipt(node, machine.view().config(), (to, *id, 0))
            }
            Message::Forwarded { response, .. } => {
                self.counters.record_answer(response);
                Ok(())
            }
            Message::Tree {
                body: TreeMessage::Push { .. } | TreeMessage::Pulled { .. },
                ..
            } => self.speaks(node, machine.view().config(), "spreads records"),
            Message::Replicate { .. } => self.sends(node, machine.view().config(), what),
            Message::Relay(relay) if relay.coordinator == self.processes[node].id => self.sends(
                node,
                machine.view().config(),
                &relay.clone().into_replicate(),
            ),
            Message::Fetched {
                reply:
                    Fetched {
                        state: ReplicaState::Present(_) | ReplicaState::Known,
                        ..
                    },
                ..
            } => self.has_quarantined(node, machine.view().config(), "shows a record"),
            Message::Gc {
                body:
                    GcMessage::Voted {
                        readiness: GcReadiness::Good,
                        ..
                    },
                ..
            } => self.speaks(node, machine.view().config(), "agrees to collect"),
            Message::Ring {
                message:
                    RingMessage::Voted {
                        epoch,
                        ballot,
                        vote,
                    },
                ..
            } => {
                let name = &self.processes[node].name;
                self.message_oracle.votes.voted(
                    node,
                    &name[..],
                    epoch.get(),
                    *ballot,
                    vote,
                    self.now,
                )
            }
            Message::Ring {
                message: RingMessage::Beat(progress),
                ..
            } => self.says_how_far(node, machine.view().config(), progress),
            _ => Ok(()),
        };
        self.rule(ruling);
    }

    fn receipt(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        asked: RecordInRequest,
    ) -> CheckResult {
        self.speaks(node, config, "gives a receipt")?;
        let known = &mut self.message_oracle.life(node).taken;
        let Some(taken) = known.get(&asked).copied() else {
            return Ok(());
        };
        if taken.sound <= 1 {
            known.remove(&asked);
        } else if let Some(taken) = known.get_mut(&asked) {
            taken.sound -= 1;
        }
        let name = &self.processes[node].name;
        if taken.known < config.epoch && config.fences(Token::new(taken.token)) {
            return Err(receipts::across(name, taken.known, config.epoch, self.now));
        }
        let is_clone = self.options.extras.clone && self.touched.contains(&node);
        let reason = "a copied directory may not know of the loss";
        match taken
            .too_old
            .filter(|_| taken.sound == 0 && !excuse_if(is_clone, age::PROMISE, reason))
        {
            Some(least) => Err(age::too_old(name, least, self.now)),
            None => Ok(()),
        }
    }

    /// Checks that a process may acknowledge writes: another node has answered its start-up
    /// announcement, and no quarantine of its data directory is in progress.
    fn speaks(&mut self, node: usize, config: &ClusterConfig, what: &str) -> CheckResult {
        let me = self.processes[node].id;
        let life = self.message_oracle.life(node);
        // After this time, a node may serve although nobody has answered its start-up announcement.
        let client_timeout = nanos(self.options.limits.ready_wait) / 10 * 9;
        let is_new = self.now < life.began + client_timeout;
        let unheard = is_new && !life.heard && config.concerned().iter().any(|other| *other != me);
        if unheard {
            let name = &self.processes[node].name;
            return Err(receipts::unheard(name, what, self.now));
        }
        self.has_quarantined(node, config, what)
    }

    fn has_quarantined(&mut self, node: usize, config: &ClusterConfig, what: &str) -> CheckResult {
        if self.message_oracle.life(node).quarantining && config.voters.len() != 1 {
            let name = &self.processes[node].name;
            return Err(age::half_quarantined(name, what, self.now));
        }
        Ok(())
    }

    /// Checks a replication request that a node sends again. It may carry a newer GC epoch only if the node
    /// has read the record from its disk again.
    fn sends(&mut self, node: usize, config: &ClusterConfig, message: &Message) -> CheckResult {
        let Message::Replicate {
            id,
            key,
            record,
            gc_epoch,
            ..
        } = message
        else {
            return Ok(());
        };
        let first = *self
            .message_oracle
            .life(node)
            .sent
            .entry(*id)
            .or_insert(*gc_epoch);
        if *gc_epoch <= first {
            return Ok(());
        }
        self.message_oracle.life(node).sent.insert(*id, *gc_epoch);
        let number = self
            .layout
            .record_keys
            .iter()
            .position(|known| known == key);
        let number = number.and_then(|number| u32::try_from(number).ok());
        let ring = config.reading();
        let owners = ring.owners(Token::new(key.token), self.layout.placement);
        let (Some(number), true) = (number, owners.contains(&self.processes[node].id)) else {
            return Ok(());
        };
        let Ok((sent, _)) = format::decode_with_base(key, record) else {
            return Ok(());
        };
        let vector = sent.version_set.version_vector();
        let is_current = match self.record(node, number) {
            Some(held) => vector.dominates(held.version_set.version_vector()),
            // The sender's disk has no record. That is fine if the record is not written yet, but not if it
            // was garbage-collected.
            None => {
                let collected = self.collected_vectors.get(&number);
                collected.is_none_or(|collected| !collected.dominates(vector))
            }
        };
        if is_current
            || self.excuses_copy(
                age::PROMISE,
                node,
                number,
                self.latest_write_in(number, vector),
            )
        {
            return Ok(());
        }
        let name = &self.processes[node].name;
        Err(age::renewed(name, number, first, *gc_epoch, self.now))
    }

    fn says_how_far(
        &self,
        node: usize,
        config: &ClusterConfig,
        progress: &Progress,
    ) -> CheckResult {
        let process = &self.processes[node];
        let is_in = match config.phase {
            Phase::Stable => config.ring.member(process.id).is_some(),
            Phase::Moving | Phase::Switched => config.member(process.id).is_some(),
        };
        if is_in || !progress.clean || progress.epoch != config.epoch.get() {
            return Ok(());
        }
        let hints = process.disk.hints().len();
        let records = process.disk.keys(Table::Objects).len();
        if hints == 0 && records == 0 {
            return Ok(());
        }
        Err(outside::holds(
            &process.name,
            progress.epoch,
            records,
            hints,
            self.now,
        ))
    }

    /// Checks records that a node has deleted: the other owners must hold them.
    pub(crate) fn check_delivered(&mut self, node: usize) {
        let gone = self.processes[node].disk.take_objects_gone();
        if gone.is_empty() || !self.processes[node].is_up() {
            return;
        }
        for (stored, value) in gone {
            let key = self.layout.store_keys.iter().position(|key| *key == stored);
            if let Some(key) = key {
                let ruling = self.handed(node, key, &value);
                self.rule(ruling);
            }
        }
    }

    fn handed(&self, node: usize, key: usize, value: &bytes::Bytes) -> CheckResult {
        let number = u32::try_from(key).expect("a run has few keys");
        let Some(machine) = self.processes[node].machine.as_ref() else {
            return Ok(());
        };
        let Ok(gone) = format::decode(&self.layout.record_keys[key], value) else {
            return Ok(());
        };
        let vector = gone.version_set.version_vector();
        let collected = self.collected_vectors.get(&number);
        // An empty record replaces a damaged one that no other replica has.
        if vector.is_empty() || collected.is_some_and(|collected| collected.dominates(vector)) {
            return Ok(());
        }
        let has = |other: usize| {
            other != node
                && self
                    .record(other, number)
                    .is_some_and(|record| record.version_set.version_vector().dominates(vector))
        };
        let known = machine.view().config();
        let newest = self.rings.newest();
        let rings = [known, newest].into_iter();
        let rings = rings.flat_map(|config| [Some(&config.ring), config.old.as_ref()]);
        let lacking = |ring: &Ring| -> Vec<usize> {
            let owners = self.owners_in(ring, key).into_iter();
            owners.filter(|owner| !has(*owner)).collect()
        };
        let mut lacks: Vec<Vec<usize>> = rings.flatten().map(lacking).collect();
        if lacks.iter().any(Vec::is_empty) {
            return Ok(());
        }
        let since = self.latest_write_in(number, vector);
        let is_lost = |owners: &Vec<usize>| {
            owners
                .iter()
                .all(|owner| self.is_damaged(*owner, number, since))
        };
        if excuse_if(
            lacks.iter().any(is_lost),
            handover::PROMISE,
            "a copy was damaged",
        ) {
            return Ok(());
        }
        let lacking = lacks.swap_remove(0);
        let names = lacking.iter().map(|other| &self.processes[*other].name[..]);
        let names: Vec<&str> = names.collect();
        let holder = &self.processes[node].name;
        Err(handover::early(holder, number, &names, self.now))
    }

    /// Checks that the replicas which a coordinator counts for a write's quorum really hold the write. If the
    /// coordinator knows that a replica lost its data directory, only that replica's new directory counts.
    pub(crate) fn check_counted(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        attempt: &Attempt,
        response: &Response,
    ) {
        if let (Call::Write(index), Response::Written(reply)) = (&attempt.call, response) {
            let ruling = self.counted(node, config, *index, &reply.durable_on);
            self.rule(ruling);
        }
    }

    fn counted(
        &self,
        node: usize,
        config: &ClusterConfig,
        index: OpIndex,
        named: &[String],
    ) -> CheckResult {
        let no_loss = self.options.extras == Extras::NONE || self.options.extras.lying_disk;
        if no_loss || !self.message_oracle.is_only_minter(node, index) {
            return Ok(());
        }
        for name in named {
            let holder = self.layout.names.iter().position(|known| known == name);
            let is_doubted = |holder: &usize| *holder == node || self.is_lost(config, *holder);
            let holder = holder.filter(is_doubted);
            let Some(holder) = holder.filter(|holder| !self.covers(*holder, index)) else {
                continue;
            };
            let key = self.history.op(index).key;
            let w = self.history.op(index).w;
            // A fallback or a former replica may have handed its copy over and deleted it. That is fine if W
            // nodes still hold the write, or have lost it where the coordinator cannot know that.
            if holder == node || !self.layout.owners[index_of(key)].contains(&holder) {
                let all = 0..self.processes.len();
                let (held, lacking): (Vec<_>, Vec<_>) =
                    all.partition(|node| self.covers(*node, index));
                let lost_unnoticed = lacking.iter().filter(|other| {
                    let lost_at = self.message_oracle.lost_at.get(other);
                    named.contains(&self.processes[**other].name)
                        && !is_doubted(other)
                        && lost_at.is_some_and(|at| self.history.op(index).started < *at)
                });
                let missing = usize::from(w).saturating_sub(held.len());
                let reason =
                    "a replica has lost its directory, and the coordinator cannot know yet";
                if missing == 0
                    || excuse_if(missing <= lost_unnoticed.count(), receipts::PROMISE, reason)
                {
                    continue;
                }
            }
            let coordinator = &self.processes[node].name;
            return Err(receipts::lost(coordinator, key, name, self.now));
        }
        Ok(())
    }

    /// Returns whether the configuration says that a node's data directory is lost, and the directory
    /// was not lost again since.
    fn is_lost(&self, config: &ClusterConfig, node: usize) -> bool {
        let id = self.processes[node].id;
        let again = self.message_oracle.lost_at.get(&node);
        let lost = self.rings.lost(id);
        let once = lost.is_some_and(|lost| again.is_none_or(|again| *again < lost.at));
        once && config.suspends(id)
    }

    /// Returns whether a node's synced disk has this write, or one that replaced it, in a record or a hint.
    /// Also true if the write was garbage-collected.
    pub(crate) fn covers(&self, node: usize, index: OpIndex) -> bool {
        let op = self.history.op(index);
        let record = self.record(node, op.key);
        let covers = record.is_some_and(|record| {
            let vector = record.version_set.version_vector();
            op.dots.iter().any(|&dot| vector.covers(dot))
        });
        covers || self.is_kept(node, index) || self.was_collected(index)
    }

    /// Checks that a member's new data directory has been refilled from the other replicas by the time the
    /// cluster configuration accepts it in place of the lost one.
    pub(crate) fn check_named(&mut self, before: &ClusterConfig, config: &ClusterConfig) {
        for node in 0..self.processes.len() {
            let id = self.processes[node].id;
            if before.suspends(id) && !config.suspends(id) && config.directory(id).is_some() {
                let ruling = self.named(node, before);
                self.rule(ruling);
            }
        }
    }

    fn named(&self, node: usize, before: &ClusterConfig) -> CheckResult {
        let id = self.processes[node].id;
        let Some(lost) = self.rings.lost_before(id) else {
            return Ok(());
        };
        let again = self.message_oracle.lost_at.get(&node);
        let again = again.is_some_and(|again| lost.at <= *again);
        let is_excused = || {
            excuse_if(again, rebuilt::PROMISE, "the directory was lost again")
                || excuse_if(
                    lost.ring != before.ring.hash(),
                    rebuilt::PROMISE,
                    "the ring has changed since the loss",
                )
        };
        let owned = |key: u32| self.layout.owners[index_of(key)].contains(&node);
        let mut owned_by: BTreeSet<u32> = (0..)
            .take(self.layout.owners.len())
            .filter(|key| owned(*key))
            .collect();
        for (number, op) in (0_u32..).zip(&self.history.ops) {
            let early = matches!(op.outcome, OpStatus::Acknowledged { at } if at < lost.at);
            let index = OpIndex(number);
            // Skip writes whose quorum counted hints: they may reach the other replicas only after the
            // rebuilt node has copied their data.
            if !early || op.lent || !owned_by.contains(&op.key) || self.covers(node, index) {
                continue;
            }
            owned_by.remove(&op.key);
            let others = self.layout.owners[index_of(op.key)].iter();
            let sound = |other: &&usize| {
                let again = self.message_oracle.lost_at.get(other);
                **other != node && again.is_none_or(|again| *again < lost.at)
            };
            let mut others = others.filter(sound);
            if let Some(other) = others.find(|other| self.covers(**other, index))
                && !is_excused()
            {
                let name = &self.processes[node].name;
                let other = &self.processes[*other].name;
                return Err(rebuilt::lacks(name, op.key, index, other, self.now));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::{
        message::range::{RangePage, ReadRange},
        storage::scan::StoreRange,
    };

    use super::*;
    use crate::story::{
        Story,
        admin::{Stage, commit},
    };

    /// Returns the promise that an owner breaks if it confirms a digest that arrived before `meanwhile`.
    fn confirm_digest_after(meanwhile: fn(&mut Story, usize)) -> Option<&'static str> {
        let mut story = Story::begin(1);
        let owner = story.owner(0, 0);
        let holder = story.world.processes[story.owner(0, 1)].id;
        let id = RpcId(u64::MAX);
        let kind = RangeKind::Digest {
            expected: 0,
            only: None,
        };
        let keys = StoreRange {
            start: story.world.layout.record_keys[0].store_key(),
            ..StoreRange::default()
        };
        let request = Box::new(ReadRange::new(kind, keys, 1));
        let epoch = story.config().epoch;
        story
            .world
            .record_received(owner, holder, &Message::ReadRange { id, epoch, request });
        meanwhile(&mut story, owner);
        let page = Box::new(Ok(RangePage {
            annex: Some(PageAnnex::Digest {
                hashes: vec![0],
                share: 0,
            }),
            ..RangePage::default()
        }));
        let machine = story.world.processes[owner].machine.take().unwrap();
        story
            .world
            .check_said(owner, &machine, holder, &Message::RangePage { id, page });
        story.world.broken.as_ref().map(|broken| broken.promise)
    }

    #[test]
    fn the_reply_to_a_digest_is_checked_as_a_receipt() {
        assert_eq!(confirm_digest_after(|story, _| story.wait(100)), None);
        let after_leaving = confirm_digest_after(|story, owner| {
            let digest = story.stage(owner, &[(Stage::Leave, owner)]);
            story.ring(owner, commit(&digest)).unwrap();
            story.wait_until_settled();
        });
        assert_eq!(after_leaving, Some(receipts::PROMISE));
        let unregistered = confirm_digest_after(|story, owner| story.world.begin_life(owner));
        assert_eq!(unregistered, Some(receipts::PROMISE));
    }
}
