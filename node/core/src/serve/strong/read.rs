//! Reads of strong keys.
//!
//! The answer is a state that a quorum of the owners has accepted under one ballot. A majority is asked
//! first, and only one owner sends a large value. If the owners differ, because a write is under way or was
//! given up, the reader sends the newest state to the owners that lack it, and they accept it. If one of
//! them has promised a higher round, or the value has expired, an owner proposes the state again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode, Response, Update};

use super::{got, internal_write, majorities, report_step};
use crate::{
    cluster::buckets::Bucket,
    effect::{event::AgreementStep, notice::Notice},
    message::{Class, Message, ReplicaState, RpcId, strong::StrongMessage},
    model::{
        gc_epoch::GcEpoch,
        quorum::{Nodes, Quorum},
        versions::{VersionSet, strong::Ballot},
    },
    replica::{Done, Held, Job, OpHandle, Stored},
    runtime::{
        context::{Cx, Origin},
        operation::{FetchAnswer, Flow, Operation, Spawned},
        resend::Resend,
    },
    serve::{
        get::plain::feed_digest,
        put::forward::{Coordinators, ForwardOp},
    },
    storage::{RecordKey, format, gc_epochs::slot_of},
};

/// The answer of one owner.
#[derive(Debug)]
struct OwnerState {
    /// The ballot of the owner's state. None if the owner has no state for the key.
    ballot: Option<Ballot>,
    /// True if the owner has accepted its state in Paxos, and has not merely copied it in a repair.
    accepted: bool,
    stored: Option<Arc<Stored>>,
    /// True if the owner has left out a large value.
    digest: bool,
}

/// A linearizable read of a strong key.
#[derive(Debug)]
pub(crate) struct StrongReadOp {
    key: OpHandle,
    origin: Origin,
    bucket: Bucket,
    record_key: RecordKey,
    quorum: Quorum,
    /// For a feed: the nodes whose logs have named the key. No ballot below theirs is the answer.
    notifiers: Nodes,
    /// When each node was last asked.
    asked: BTreeMap<NodeId, Instant>,
    /// Nodes that were asked before this instant, and are still silent, have had their time.
    waiting_since: Instant,
    known: BTreeMap<NodeId, OwnerState>,
    /// A record that owners need not send, because this node has it.
    cached: Option<Arc<Stored>>,
    /// The state that the owners are asked to accept, and the owners that have accepted it.
    repairing: Option<(Arc<Stored>, BTreeSet<NodeId>)>,
    gc_epoch: GcEpoch,
    round: u8,
    resend: Resend,
    deadline: Instant,
    /// Set once the read has asked an owner to propose the state again. That owner's reply ends the
    /// read.
    forward: Option<ForwardOp>,
}

impl StrongReadOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        bucket: Bucket,
        record_key: RecordKey,
        notifiers: Nodes,
        deadline: Instant,
    ) -> Self {
        let mut op = Self {
            key,
            origin,
            quorum: majorities(cx, &record_key),
            cached: cx.replica.known(&record_key),
            bucket,
            record_key,
            notifiers,
            asked: BTreeMap::new(),
            waiting_since: cx.now.mono,
            known: BTreeMap::new(),
            repairing: None,
            gc_epoch: GcEpoch::ZERO,
            round: 0,
            resend: Resend::new(Duration::ZERO),
            deadline,
            forward: None,
        };
        op.ask_first(cx);
        op
    }

    /// Asks a majority of the owners, and during a ring change all of them.
    fn ask_first(&mut self, cx: &mut Cx<'_>) {
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        self.round = self.round.wrapping_add(1);
        self.asked.clear();
        self.known.clear();
        self.repairing = None;
        let mut first: Nodes = if self.quorum.is_joint() {
            self.quorum
                .voters()
                .filter(|node| cx.cluster.reaches(*node))
                .collect()
        } else {
            self.quorum.first_enough(cx.by_speed(self.quorum.owners()))
        };
        first.retain(|node| !self.notifiers.contains(node));
        first.extend_from_slice(&self.notifiers);
        let usual = first.iter().map(|node| cx.peers.usual(*node, cx.limits));
        let pause = usual.max().unwrap_or(cx.limits.hedge_min);
        self.resend = Resend::new(pause).at_least(cx.limits.replica_limit_min);
        self.resend.start(cx.now.mono);
        for (at, node) in first.into_iter().enumerate() {
            self.ask(cx, node, at == 0);
        }
    }

    fn ask(&mut self, cx: &mut Cx<'_>, node: NodeId, full: bool) {
        self.asked.insert(node, cx.now.mono);
        if node == cx.cluster.me {
            return cx.submit(self.key, &self.record_key, Job::Read);
        }
        cx.peers.asks(node, cx.now.mono);
        let key = self.record_key.clone();
        let message = Message::Fetch {
            id: self.key.rpc(self.round),
            epoch: cx.cluster.ring.epoch(),
            key,
            full_max: (!full).then_some(cx.limits.full_max),
            known: self.cached.as_deref().map(Stored::fingerprint),
        };
        cx.out.send(node, Class::Data, message);
    }

    /// Asks the owners within reach that have not been asked. False if there are none.
    fn ask_all(&mut self, cx: &mut Cx<'_>) -> bool {
        let rest = self.quorum.missing(|node| self.asked.contains_key(&node));
        let rest: Nodes = rest.filter(|node| cx.cluster.reaches(*node)).collect();
        for node in &rest {
            self.ask(cx, *node, false);
        }
        !rest.is_empty()
    }

    /// Replies if a quorum has accepted one ballot. Otherwise asks more owners, or repairs them.
    fn check(&mut self, cx: &mut Cx<'_>) -> Flow {
        let newest = self
            .known
            .values()
            .map(|known| known.ballot)
            .max()
            .flatten();
        // Look for any ballot that a quorum has accepted, newest first. It need not be the highest one:
        // a higher ballot had no quorum when the read began, so the read need not show it.
        let ballots: BTreeSet<Option<Ballot>> = self.known.values().map(|k| k.ballot).collect();
        let of_notifiers = self
            .notifiers
            .iter()
            .map(|node| self.known.get(node).map(|known| known.ballot));
        let Some(least) = of_notifiers
            .into_iter()
            .try_fold(None, |least, ballot| Some(ballot?.max(least)))
        else {
            return self.wait();
        };
        for ballot in ballots.into_iter().rev().filter(|ballot| least <= *ballot) {
            let repaired = |node: &NodeId| match &self.repairing {
                Some((stored, accepted)) => {
                    stored.record.version_set.ballot() == ballot && accepted.contains(node)
                }
                None => false,
            };
            let proves = |node: &NodeId| {
                let known = self.known.get(node);
                known.is_some_and(|known| known.accepted && known.ballot == ballot)
                    || repaired(node)
            };
            if self.quorum.is_met(|node| proves(&node)) {
                return self.agreed(cx, ballot);
            }
        }
        let heard = self.quorum.is_met(|node| self.known.contains_key(&node));
        let is_expected = |(node, sent): (&NodeId, &Instant)| {
            !self.known.contains_key(node) && self.waiting_since <= *sent
        };
        if heard && !self.asked.iter().any(is_expected) && !self.ask_all(cx) {
            return self.repair(cx, newest);
        }
        self.wait()
    }

    /// Returns the full record with this ballot, if an owner has sent it.
    fn newest(&self, ballot: Option<Ballot>) -> Option<&Arc<Stored>> {
        let mut known = self.known.values().filter(|known| known.ballot == ballot);
        known.find(|known| !known.digest)?.stored.as_ref()
    }

    /// Asks an owner that has this ballot for the full record.
    fn want_values(&mut self, cx: &mut Cx<'_>, ballot: Option<Ballot>) -> Flow {
        let holder = self.known.iter().find(|(_, known)| known.ballot == ballot);
        if let Some(node) = holder.map(|(node, _)| *node) {
            self.known.remove(&node);
            self.ask(cx, node, true);
        }
        self.wait()
    }

    fn agreed(&mut self, cx: &mut Cx<'_>, ballot: Option<Ballot>) -> Flow {
        let asked = self.asked.len();
        let answered = self.known.len();
        let nothing = VersionSet::new();
        let state = match self.newest(ballot) {
            _ if ballot.is_none() => &nothing,
            Some(stored) => &stored.record.version_set,
            None => return self.want_values(cx, ballot),
        };
        let Some(now_ms) = cx.time_for(state) else {
            // This node does not know the cluster's time, so it cannot tell whether the value has
            // expired. Let an owner decide that in a Paxos round.
            return self.propose(cx, Update::Read, None);
        };
        if state.expires_at_ms().is_some_and(|at| at <= now_ms) {
            // Write the tombstone before answering, so that no node with a slower clock shows the
            // value again.
            let version = state.strong().map(|strong| strong.version);
            return self.propose(cx, Update::Expire, version);
        }
        let mut reply = got(cx, &self.record_key, state, asked, answered);
        reply.digest = feed_digest(&self.notifiers, &self.record_key, state);
        cx.reply(self.origin, Response::Got(reply));
        Flow::Over
    }

    /// Sends the newest state to the owners that have not accepted it, as phase 2 of its ballot.
    fn repair(&mut self, cx: &mut Cx<'_>, ballot: Option<Ballot>) -> Flow {
        if self.repairing.is_some() {
            return self.wait();
        }
        let Some(stored) = self.newest(ballot).cloned() else {
            return match ballot {
                Some(_) => self.want_values(cx, ballot),
                None => self.propose(cx, Update::Read, None),
            };
        };
        let has = |known: &OwnerState| known.accepted && known.ballot == ballot;
        let holders = self.known.iter().filter(|(_, known)| has(known));
        let holders: BTreeSet<NodeId> = holders.map(|(node, _)| *node).collect();

        let id = self.key.rpc(self.round);
        for node in self.quorum.missing(|node| holders.contains(&node)) {
            let key = self.record_key.clone();
            let body = StrongMessage::Accept {
                epoch: cx.cluster.ring.epoch(),
                key,
                record: stored.bytes.clone(),
                gc_epoch: self.gc_epoch,
            };
            cx.out.send(node, Class::Data, Message::Strong { id, body });
        }
        report_step(cx, AgreementStep::ReadUnsettled);
        self.repairing = Some((stored, holders));
        self.resend.set_due(cx.now.mono + self.resend.pause() * 4);
        self.wait()
    }

    /// Asks an owner to propose the state again, and passes on its answer.
    fn propose(&mut self, cx: &mut Cx<'_>, update: Update, version: Option<u64>) -> Flow {
        let write = internal_write(&self.bucket, &self.record_key, update, version);
        let owners = Coordinators::strong(cx, self.record_key.clone());
        // The `ForwardOp` shares this read's `OpHandle`, so the answers to it arrive at this read.
        match ForwardOp::new(self.key, self.origin, write, owners, self.deadline).start(cx) {
            Ok(forward) => self.forward.insert(forward).wait(),
            Err(error) => {
                cx.reply(self.origin, Response::Error(error));
                Flow::Over
            }
        }
    }

    fn took(&mut self, cx: &mut Cx<'_>, node: NodeId, known: OwnerState) -> Flow {
        if let (Some(stored), None) = (&known.stored, &self.forward)
            && let Err(error) = cx.hold_for(&mut self.origin, stored)
        {
            cx.reply(self.origin, Response::Error(error));
            return Flow::Over;
        }
        // Ignore a local read that was submitted before this operation started over, if this node
        // is no longer asked.
        if self.asked.contains_key(&node) {
            self.known.insert(node, known);
        }
        self.check(cx)
    }
}

/// Returns the answer of an owner that has a record.
fn known(stored: Arc<Stored>, accepted: bool, digest: bool) -> OwnerState {
    let ballot = stored.record.version_set.ballot();
    OwnerState {
        ballot,
        accepted,
        stored: Some(stored),
        digest,
    }
}

const fn nothing(accepted: bool) -> OwnerState {
    OwnerState {
        ballot: None,
        accepted,
        stored: None,
        digest: false,
    }
}

impl Operation for StrongReadOp {
    fn wait(&self) -> Flow {
        match &self.forward {
            Some(forward) => forward.wait(),
            None => Flow::Until(self.resend.due().min(self.deadline)),
        }
    }

    fn expects(&self, round: u8) -> bool {
        self.forward.is_some() || round == self.round
    }

    fn on_forwarded(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        id: RpcId,
        response: Response,
    ) -> Flow {
        match &mut self.forward {
            Some(forward) => forward.on_forwarded(cx, from, id, response),
            None => self.wait(),
        }
    }

    fn on_stale(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId) -> Flow {
        if let Some(forward) = &mut self.forward {
            return forward.on_stale(cx, from, id);
        }
        self.ask(cx, from, false);
        self.wait()
    }

    fn on_strong(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: StrongMessage) -> Flow {
        if self.forward.is_some() {
            return self.wait();
        }
        self.repaired(cx, from, &answer)
    }

    fn on_fetched(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: FetchAnswer) -> Flow {
        let FetchAnswer {
            state,
            digest,
            gc_epoch,
            accepted,
            ..
        } = answer;
        if self.forward.is_some() {
            return self.wait();
        }
        if gc_epoch < cx.replica.gc_epoch(self.record_key.token) {
            cx.send_gc_epoch(from, self.record_key.token);
            return self.wait();
        }
        if let Some(sent) = self.asked.get(&from) {
            cx.peers.answered(from, cx.now.mono.since(*sent));
        }
        match state {
            ReplicaState::Absent => self.took(cx, from, nothing(accepted)),
            ReplicaState::Present(bytes) => match format::decode(&self.record_key, &bytes) {
                Ok(record) => {
                    let stored = Arc::new(Stored::new(record, bytes));
                    self.took(cx, from, known(stored, accepted, digest))
                }
                Err(_) => self.wait(),
            },
            ReplicaState::Known => match self.cached.clone() {
                Some(stored) => self.took(cx, from, known(stored, accepted, false)),
                None => self.wait(),
            },
            ReplicaState::Unreadable => self.wait(),
        }
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice, _: &mut Spawned) -> Flow {
        let Notice::Local(Done::Read(held)) = notice else {
            return self.wait();
        };
        if self.forward.is_some() {
            return self.wait();
        }
        let accepted = cx.has_accepted(&self.record_key, &held);
        match held {
            Held::Absent => self.took(cx, cx.cluster.me, nothing(accepted)),
            Held::Present(stored) => self.took(cx, cx.cluster.me, known(stored, accepted, false)),
            Held::Unreadable => self.wait(),
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if let Some(forward) = &mut self.forward {
            return forward.timeout(cx);
        }
        if self.deadline <= cx.now.mono {
            let answered = self.known.keys().copied();
            let message = format!(
                "the replicas of key {} have not agreed in time (answered: {}); a majority has to. Try \
                 again",
                &self.record_key,
                cx.cluster.names(answered).join(", "),
            );
            let error = ErrorBody::new(ErrorCode::Unavailable, message);
            cx.reply(self.origin, Response::Error(error));
            return Flow::Over;
        }
        if self.resend.is_due(cx.now.mono) {
            self.resend.back_off(cx.now.mono);
            self.waiting_since = cx.now.mono;
            if self.repairing.is_some() {
                // An owner has not accepted the state in time, so a new Paxos round is needed.
                return self.propose(cx, Update::Read, None);
            }
            if !self.ask_all(cx) {
                let has_answered = |node| self.known.contains_key(&node);
                if self.quorum.is_met(has_answered) {
                    let newest = self.known.values().map(|known| known.ballot).max();
                    return self.repair(cx, newest.flatten());
                }
                for node in self.quorum.missing(has_answered).collect::<Nodes>() {
                    self.ask(cx, node, false);
                }
            }
        }
        self.wait()
    }

    fn origin(&self) -> Option<Origin> {
        Some(self.origin)
    }

    fn on_cancel(&mut self, cx: &mut Cx<'_>) -> Flow {
        let message = "given up by whoever asked for it";
        let error = ErrorBody::new(ErrorCode::Unavailable, message);
        cx.reply(self.origin, Response::Error(error));
        Flow::Over
    }

    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        if let Some(forward) = &mut self.forward {
            return forward.replan(cx);
        }
        self.quorum = majorities(cx, &self.record_key);
        self.ask_first(cx);
        self.wait()
    }

    fn refresh(&mut self, cx: &mut Cx<'_>, slot: u8) -> Flow {
        if self.forward.is_none() && slot_of(self.record_key.token) == slot {
            self.ask_first(cx);
        }
        self.wait()
    }
}

impl StrongReadOp {
    /// Handles an owner's answer to the repair: it has accepted this state or a later one, or it
    /// has promised a higher Paxos round.
    fn repaired(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: &StrongMessage) -> Flow {
        let Some((stored, accepted)) = &mut self.repairing else {
            return self.wait();
        };
        match *answer {
            StrongMessage::Accepted { round, n } => {
                let theirs = Ballot { round, n };
                if stored.record.version_set.ballot() != Some(theirs) {
                    // A later write has reached this owner, so it will never accept the state.
                    return self.propose(cx, Update::Read, None);
                }
                accepted.insert(from);
                self.check(cx)
            }
            StrongMessage::Refused { .. } => self.propose(cx, Update::Read, None),
            StrongMessage::Prepare { .. }
            | StrongMessage::Promised { .. }
            | StrongMessage::Accept { .. } => self.wait(),
        }
    }
}
