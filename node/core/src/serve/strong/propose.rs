//! Proposes writes to a strong key, at one of its owners.
//!
//! There is one operation for each key, and it has one proposal under way at a time. Writes that
//! arrive meanwhile are applied one after the other and proposed together. If this node made the last
//! proposal, and no other owner has promised a higher round since, the next one needs no promises.
//!
//! A write is answered when a quorum has accepted its result, or a later state of the same round.
//! If another owner proposes as well, the lower round is lost. Its writes are applied again, after
//! a random pause that doubles. If the lost proposal has won after all, their operation ids keep
//! them from taking effect twice.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{NodeId, Token};
use quorate_wire::{ErrorBody, ErrorCode, Limit, Response, WriteReply};

use super::{got, majorities, report_step, seal};
use crate::{
    cluster::hybrid_clock,
    effect::{
        event::{AgreementStep, Event},
        notice::Notice,
    },
    message::{Class, Message, RpcId, strong::StrongMessage},
    model::{
        gc_epoch::GcEpoch,
        quorum::Quorum,
        versions::{
            VersionSet,
            strong::{
                Ballot, OpOutcome, OpRefusal, Round,
                apply::{Anchor, OpAnswer, StrongCommand, marks},
            },
        },
    },
    replica::{Agreed, Done, Job, OpHandle, Proposal, Refusal, Stored, Voted},
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Operation, Spawned},
        resend::Resend,
    },
    serve::version,
    storage::{RecordKey, format, gc_epochs::slot_of},
};

/// After losing a Paxos round, the proposer pauses for a random time up to this limit, which
/// doubles with each loss.
const PAUSE: Duration = Duration::from_millis(4);
const PAUSE_MAX: Duration = Duration::from_millis(512);
/// The pause before a request is resent to an owner that has refused it because the rings differed.
const AFTER_STALE: Duration = Duration::from_millis(5);

/// A client's write to a strong key that the proposer has not answered yet.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    origin: Origin,
    command: StrongCommand,
    deadline: Instant,
    /// True if a state with this write was sent to other owners. The write may then take effect
    /// whatever happens here.
    sent: bool,
}

impl PendingWrite {
    pub(crate) const fn new(origin: Origin, command: StrongCommand, deadline: Instant) -> Self {
        Self {
            origin,
            command,
            deadline,
            sent: false,
        }
    }

    /// Records which earlier operations the key's record remembered when this write arrived. A record
    /// forgets operations oldest first. So while it remembers one of these, it would also remember this
    /// write, had it been applied.
    fn arrived_after(&mut self, known: &Arc<[u64]>) {
        if self.command.anchor == Anchor::Now {
            self.command.anchor = Anchor::After(Arc::clone(known));
        }
    }
}

#[derive(Debug)]
enum ProposalPhase {
    /// The local replica is computing the key's new state from these writes.
    Applying(Vec<PendingWrite>),
    /// Phase 1 of Paxos: the proposer waits for promises.
    Preparing {
        round: Round,
        promised: BTreeSet<NodeId>,
        newest: VersionSet,
    },
    /// Phase 2 of Paxos: the proposer waits until a quorum has accepted the new state.
    Accepting {
        writes: Vec<(PendingWrite, OpAnswer)>,
        ballot: Ballot,
        stored: Arc<Stored>,
        accepted: BTreeSet<NodeId>,
    },
    /// The proposer pauses after losing a Paxos round.
    Backoff,
}

/// This node's proposer for one strong key.
#[derive(Debug)]
pub(crate) struct ProposeOp {
    key: OpHandle,
    record_key: RecordKey,
    /// The quorum that must accept a proposed state. During a ring change it spans both rings, but
    /// phase 1 needs promises only in the ring that serves reads.
    quorum: Quorum,
    waiting: Vec<PendingWrite>,
    phase: ProposalPhase,
    /// Owners that have promised a higher Paxos round than the current one.
    refused: BTreeSet<NodeId>,
    /// Identifies, by ballot hash, the operations that the key's record remembered at the last proposal.
    known: Option<Arc<[u64]>>,
    above: Option<Round>,
    /// The growing pause after a lost Paxos round.
    after_loss: Resend,
    /// True if the writes that the local replica applies follow a phase 1 that has asked other sites.
    has_far_promises: bool,
    /// The GC epoch when the key's state was read.
    gc_epoch: GcEpoch,
    /// A counter in the id of every message; not the Paxos round. It rises with each phase, so that
    /// answers to earlier phases do not count.
    round: u8,
    resend: Resend,
}

impl ProposeOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        record_key: RecordKey,
        write: PendingWrite,
    ) -> Self {
        let mut op = Self {
            key,
            quorum: majorities(cx, &record_key),
            record_key,
            waiting: vec![write],
            phase: ProposalPhase::Backoff,
            refused: BTreeSet::new(),
            known: None,
            above: None,
            after_loss: Resend::new(PAUSE).at_most(PAUSE_MAX),
            has_far_promises: false,
            gc_epoch: GcEpoch::ZERO,
            round: 0,
            resend: Resend::new(Duration::ZERO),
        };
        op.apply(cx, None);
        op
    }

    /// Adds a write to the next proposal.
    pub(crate) fn join(&mut self, mut write: PendingWrite) {
        if let Some(known) = &self.known {
            write.arrived_after(known);
        }
        self.waiting.push(write);
    }

    /// Asks the local replica to apply all waiting writes. After phase 1, they apply to the newest state
    /// among the promises, given in `prepared`. Otherwise they apply to the replica's own state.
    fn apply(&mut self, cx: &mut Cx<'_>, prepared: Option<(Round, VersionSet, GcEpoch)>) {
        let is_in_remote_site = |node| cx.cluster.is_in_remote_site(node);
        self.has_far_promises = prepared.is_some() && self.quorum.voters().any(is_in_remote_site);
        let writes = std::mem::take(&mut self.waiting);
        let proposal = Proposal {
            commands: writes.iter().map(|write| write.command.clone()).collect(),
            prepared,
            epoch_min: cx.cluster.config.oldest(Token::new(self.record_key.token)),
            above: self.above,
            version_floor: cx.cluster.catalogue.version_floor(self.record_key.bucket),
            now_ms: cx.guessed_time_ms(),
            is_time_confirmed: cx.cluster_time_ms().is_some(),
        };
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        let deadlines = writes.iter().map(|write| write.deadline);
        self.resend
            .set_due(deadlines.fold(cx.now.mono + cx.limits.timeout_max, Instant::min));
        self.phase = ProposalPhase::Applying(writes);
        cx.submit(self.key, &self.record_key, Job::Propose(Box::new(proposal)));
    }

    /// Starts phase 1: asks all owners to promise a Paxos round higher than `above`.
    fn prepare(&mut self, cx: &mut Cx<'_>, above: Round) -> Flow {
        let Ok(round) = cx.replica.next_round(above, cx.cluster.ring.epoch()) else {
            return self.start_backoff(cx);
        };
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        self.phase = ProposalPhase::Preparing {
            round,
            promised: BTreeSet::new(),
            newest: VersionSet::new(),
        };
        self.next_phase(cx);
        report_step(cx, AgreementStep::Prepared);
        cx.submit(self.key, &self.record_key, Job::Promise(round));
        self.send(cx, None);
        self.wait()
    }

    /// Resets the refusals and the resend timer, and invalidates the answers to the previous phase.
    fn next_phase(&mut self, cx: &Cx<'_>) {
        self.refused.clear();
        self.round = self.round.wrapping_add(1);
        let reached = self
            .quorum
            .voters()
            .filter(|node| cx.cluster.reaches(*node));
        let rpc_timeout = reached.map(|node| cx.rpc_timeout(node)).max();
        self.resend = Resend::new(rpc_timeout.unwrap_or(cx.limits.replica_limit_max) * 2);
        self.resend.start(cx.now.mono);
    }

    /// Sends the current phase's `Prepare` or `Accept` to the owners that have not answered. An `Accept`
    /// has the `delta` if there is one, and else the whole state.
    fn send(&self, cx: &mut Cx<'_>, delta: Option<&Bytes>) {
        let (answered, is_promise) = match &self.phase {
            ProposalPhase::Preparing { promised, .. } => (promised, true),
            ProposalPhase::Accepting { accepted, .. } => (accepted, false),
            ProposalPhase::Applying(_) | ProposalPhase::Backoff => return,
        };
        let me = cx.cluster.me;
        let missing: Vec<NodeId> = self
            .quorum
            .missing(|node| node == me || answered.contains(&node) || self.refused.contains(&node))
            .filter(|node| !is_promise || self.quorum.owners().contains(node))
            .collect();
        for node in missing {
            self.ask(cx, node, delta);
        }
    }

    fn ask(&self, cx: &mut Cx<'_>, node: NodeId, delta: Option<&Bytes>) {
        let id = self.key.rpc(self.round);
        if let Some(body) = self.question(cx, delta) {
            cx.out.send(node, Class::Data, Message::Strong { id, body });
        }
    }

    fn question(&self, cx: &Cx<'_>, delta: Option<&Bytes>) -> Option<StrongMessage> {
        let epoch = cx.cluster.ring.epoch();
        let key = self.record_key.clone();
        match &self.phase {
            ProposalPhase::Preparing { round, .. } => Some(StrongMessage::Prepare {
                epoch,
                key,
                round: *round,
            }),
            ProposalPhase::Accepting { stored, .. } => Some(StrongMessage::Accept {
                epoch,
                key,
                record: delta.unwrap_or(&stored.bytes).clone(),
                gc_epoch: self.gc_epoch,
            }),
            ProposalPhase::Applying(_) | ProposalPhase::Backoff => None,
        }
    }

    /// Records a promise, an acceptance or a refusal.
    fn voted(&mut self, cx: &mut Cx<'_>, from: NodeId, voted: &Voted) -> Flow {
        match (&mut self.phase, voted) {
            (
                ProposalPhase::Preparing {
                    promised, newest, ..
                },
                Voted::Promised(stored),
            ) => {
                promised.insert(from);
                newest.sync(&stored.record.version_set).ok();
            }
            (
                ProposalPhase::Accepting {
                    accepted, ballot, ..
                },
                Voted::Accepted(theirs),
            ) if theirs.round == ballot.round && *ballot <= *theirs => {
                accepted.insert(from);
            }
            (
                ProposalPhase::Preparing { .. } | ProposalPhase::Accepting { .. },
                Voted::Refused(promised),
            ) => {
                self.above = self.above.max(Some(*promised));
                self.refused.insert(from);
            }
            _ => {}
        }
        self.check(cx)
    }

    /// Moves on if the current phase has its quorum, and gives up the Paxos round if no quorum is possible.
    fn check(&mut self, cx: &mut Cx<'_>) -> Flow {
        let me = cx.cluster.me;
        // Once an owner has refused, do not wait for owners that are out of reach. A higher round
        // is more likely to succeed.
        let is_lost = |node| {
            !self.refused.is_empty() && (self.refused.contains(&node) || !cx.cluster.reaches(node))
        };
        match &mut self.phase {
            ProposalPhase::Preparing {
                promised,
                round,
                newest,
            } => {
                let quorum = self.quorum.first_ring();
                // The proposer's own promise is required. Later writes skip phase 1 only while its
                // record holds that promise.
                if promised.contains(&me) && quorum.is_met(|node| promised.contains(&node)) {
                    let prepared = (*round, std::mem::take(newest), self.gc_epoch);
                    self.apply(cx, Some(prepared));
                } else if is_lost(me) || !quorum.can_be_met(is_lost) {
                    return self.start_backoff(cx);
                }
            }
            ProposalPhase::Accepting { accepted, .. } => {
                if self.quorum.is_met(|node| accepted.contains(&node)) {
                    return self.agreed(cx);
                }
                if !self.quorum.can_be_met(is_lost) {
                    return self.start_backoff(cx);
                }
            }
            ProposalPhase::Applying(_) | ProposalPhase::Backoff => {}
        }
        self.wait()
    }

    /// Answers the writes of a state that a quorum has accepted, and proposes the waiting ones.
    fn agreed(&mut self, cx: &mut Cx<'_>) -> Flow {
        let phase = std::mem::replace(&mut self.phase, ProposalPhase::Backoff);
        if let ProposalPhase::Accepting {
            writes,
            stored,
            accepted,
            ..
        } = phase
        {
            let state = &stored.record.version_set;
            self.known = Some(marks(state));
            for (write, answer) in writes {
                let response = self.response(cx, &write.command, answer, state, &accepted);
                cx.reply(write.origin, response);
            }
        }
        report_step(cx, AgreementStep::Agreed);
        self.after_loss.reset();
        self.proceed(cx)
    }

    /// Proposes the waiting writes, or ends the operation if there are none.
    fn proceed(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.waiting.is_empty() {
            return Flow::Over;
        }
        self.apply(cx, None);
        self.wait()
    }

    /// Gives up the current Paxos round. Its writes are proposed again after a random pause.
    fn start_backoff(&mut self, cx: &mut Cx<'_>) -> Flow {
        report_step(cx, AgreementStep::Lost);
        self.take_back();
        // The winner needs a round trip to finish. A shorter pause would only make both lose.
        let remote = self
            .quorum
            .voters()
            .filter(|node| cx.cluster.is_in_remote_site(*node));
        let travel = remote
            .map(|node| cx.cluster.gossip.round_trip(node))
            .max()
            .unwrap_or_default();
        self.resend
            .set_due(cx.now.mono + travel + cx.jitter(self.after_loss.double() + 2 * travel));
        self.wait()
    }

    /// Puts the writes of the current proposal back in front of the waiting ones.
    fn take_back(&mut self) {
        let phase = std::mem::replace(&mut self.phase, ProposalPhase::Backoff);
        let mut writes = match phase {
            ProposalPhase::Applying(writes) => writes,
            ProposalPhase::Accepting { writes, .. } => {
                let mut writes: Vec<PendingWrite> =
                    writes.into_iter().map(|(write, _)| write).collect();
                for write in &mut writes {
                    write.sent = true;
                    write.command.is_elsewhere = true;
                }
                writes
            }
            ProposalPhase::Preparing { .. } | ProposalPhase::Backoff => return,
        };
        writes.append(&mut self.waiting);
        self.waiting = writes;
    }

    /// Fails the writes whose deadline has passed.
    fn expire(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.mono;
        let mut late = Vec::new();
        late.extend(self.waiting.extract_if(.., |write| write.deadline <= now));
        match &mut self.phase {
            ProposalPhase::Applying(_)
            | ProposalPhase::Preparing { .. }
            | ProposalPhase::Backoff => {}
            ProposalPhase::Accepting { writes, .. } => {
                let over = writes.extract_if(.., |(write, _)| write.deadline <= now);
                late.extend(over.map(|(write, _)| PendingWrite {
                    sent: true,
                    ..write
                }));
            }
        }
        for write in late {
            let error = self.late(cx, write.sent);
            cx.reply(write.origin, Response::Error(error));
        }
    }

    fn late(&self, cx: &Cx<'_>, sent: bool) -> ErrorBody {
        let key = &self.record_key;
        let answered = match &self.phase {
            ProposalPhase::Preparing { promised, .. } => promised.clone(),
            ProposalPhase::Accepting { accepted, .. } => accepted.clone(),
            ProposalPhase::Applying(_) | ProposalPhase::Backoff => BTreeSet::new(),
        };
        let silent = self.quorum.missing(|node| answered.contains(&node));
        let silent = cx.cluster.names(silent).join(", ");
        if sent {
            let message = format!(
                "a majority of the replicas of key {key} has not confirmed the write in time \
                 (no vote from {silent}). It may have been applied. Retry with the same operation id"
            );
            return ErrorBody::new(ErrorCode::UnknownOutcome, message);
        }
        let message = format!(
            "a majority of the replicas of key {key} has not answered in time (no vote from {silent}); \
             nothing was applied"
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    }

    fn response(
        &self,
        cx: &Cx<'_>,
        command: &StrongCommand,
        answer: OpAnswer,
        state: &VersionSet,
        accepted: &BTreeSet<NodeId>,
    ) -> Response {
        let shown = self.record_key.to_string();
        let error = |code, message| Response::Error(ErrorBody::new(code, message));
        let (number, counted) = match answer {
            OpAnswer::Read => {
                let asked = self.quorum.voters().count();

                return Response::Got(got(cx, &self.record_key, state, asked, accepted.len()));
            }
            OpAnswer::Done(OpOutcome::Applied { version, number }) => (version, number),
            OpAnswer::Done(OpOutcome::Refused(why)) => {
                // The key has recorded the refusal of such a command, and gives it to every other attempt.
                return Response::Error(ErrorBody {
                    definite: command.is_elsewhere,
                    ..refused(why, &shown)
                });
            }
            OpAnswer::OpIdReused => {
                let message =
                    format!("this operation id did something else to key {shown}; use a new one");
                return error(ErrorCode::OpIdReused, message);
            }
            OpAnswer::Unknown => {
                let message = format!(
                    "key {shown} may have applied and forgotten this operation, and has not applied it now; \
                     read the key. A busy key needs an operation id with a time of the last 30 seconds: \
                     that of a library, or a UUID of version 7 from a correct clock"
                );
                return Response::Error(ErrorBody {
                    limit: Some(Limit::RememberedOperations),
                    ..ErrorBody::new(ErrorCode::UnknownOutcome, message)
                });
            }
        };
        let is_last = state
            .strong()
            .is_some_and(|strong| strong.version == number);
        let live = state.siblings().filter(|_| is_last);
        Response::Written(WriteReply {
            context: seal(cx, &self.record_key, number),
            siblings: live.map(|(dot, s)| version(dot, s, false)).collect(),
            durable_on: cx.cluster.names(accepted.iter().copied()),
            stored_on: cx.cluster.names(accepted.iter().copied()),
            primaries: u8::try_from(accepted.len()).unwrap_or(u8::MAX),
            hinted: 0,
            op_id: Bytes::copy_from_slice(&command.op.id.to_be_bytes()),
            time_ms: cx.cluster_time_ms().unwrap_or(0),
            version: Some(number),
            number: counted,
            // The operation that has chosen this proposer knows of the other attempts.
            resent: false,
        })
    }
}

fn refused(why: OpRefusal, key: &str) -> ErrorBody {
    let (code, message) = match why {
        OpRefusal::Condition => (
            ErrorCode::Conflict,
            format!(
                "the condition does not hold for key {key}, and nothing was applied; read it again"
            ),
        ),
        OpRefusal::NoNumber => (
            ErrorCode::Conflict,
            format!("the value of key {key} is no integer; nothing was applied"),
        ),
        OpRefusal::Range => (
            ErrorCode::Conflict,
            format!("the sum for key {key} does not fit 64 bits; nothing was applied"),
        ),
        OpRefusal::NoValue => (
            ErrorCode::NotFound,
            format!("key {key} has no value to renew; nothing was applied"),
        ),
        OpRefusal::TooLarge => (
            ErrorCode::InvalidArgument,
            format!(
                "the value of key {key} would exceed the bucket's maximum; nothing was applied"
            ),
        ),
    };
    ErrorBody::new(code, message)
}

impl Operation for ProposeOp {
    fn wait(&self) -> Flow {
        let waiting = self.waiting.iter().map(|write| write.deadline);
        let writes = match &self.phase {
            ProposalPhase::Accepting { writes, .. } => &writes[..],
            ProposalPhase::Applying(_)
            | ProposalPhase::Preparing { .. }
            | ProposalPhase::Backoff => &[],
        };
        let deadlines = writes
            .iter()
            .map(|(write, _)| write.deadline)
            .chain(waiting);
        Flow::Until(deadlines.fold(self.resend.due(), Instant::min))
    }

    fn proposes(&self) -> Option<&RecordKey> {
        Some(&self.record_key)
    }

    fn on_stale(&mut self, cx: &mut Cx<'_>, _: NodeId, _: RpcId) -> Flow {
        let soon = cx.now.mono + AFTER_STALE;
        self.resend.set_due(self.resend.due().min(soon));
        self.wait()
    }

    fn on_base_missing(&mut self, cx: &mut Cx<'_>, from: NodeId, _: Option<&Stored>) -> Flow {
        self.ask(cx, from, None);
        self.wait()
    }

    fn on_strong(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: StrongMessage) -> Flow {
        let voted = match answer {
            StrongMessage::Promised { record, gc_epoch } => {
                if gc_epoch < cx.replica.gc_epoch(self.record_key.token) {
                    cx.send_gc_epoch(from, self.record_key.token);
                    return self.wait();
                }

                match format::decode(&self.record_key, &record) {
                    Ok(decoded) => Voted::Promised(Arc::new(Stored::new(decoded, record))),
                    Err(_) => return self.wait(),
                }
            }
            StrongMessage::Accepted { round, n } => Voted::Accepted(Ballot { round, n }),
            StrongMessage::Refused { promised } => Voted::Refused(promised),
            StrongMessage::Prepare { .. } | StrongMessage::Accept { .. } => return self.wait(),
        };
        self.voted(cx, from, &voted)
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice, _: &mut Spawned) -> Flow {
        let me = cx.cluster.me;
        match notice {
            Notice::Local(Done::Strong(Agreed::Proposed {
                stored,
                delta,
                answers,
                known,
            })) => {
                let ProposalPhase::Applying(writes) = &mut self.phase else {
                    return self.wait();
                };
                let mut writes = std::mem::take(writes);
                for write in writes.iter_mut().chain(&mut self.waiting) {
                    write.arrived_after(&known);
                }
                self.known = Some(known);
                let writes = writes.into_iter().zip(answers).collect();
                let Some(ballot) = stored.record.version_set.ballot() else {
                    return self.wait();
                };
                self.phase = ProposalPhase::Accepting {
                    writes,
                    ballot,
                    stored,
                    accepted: BTreeSet::new(),
                };
                self.next_phase(cx);
                self.send(cx, delta.as_ref());
                self.wait()
            }
            Notice::Local(Done::Strong(Agreed::Unprepared { above, known })) => {
                self.take_back();
                for write in &mut self.waiting {
                    write.arrived_after(&known);
                }
                self.known = Some(known);
                if self.has_far_promises {
                    // A neighbour has outbid this node while the promises travelled. If both began again at
                    // once, each would always do that to the other.
                    return self.start_backoff(cx);
                }
                self.prepare(cx, above)
            }
            Notice::Local(Done::Strong(Agreed::Voted(voted))) => {
                let is_current = match (&voted, &self.phase) {
                    (Voted::Promised(stored), ProposalPhase::Preparing { round, .. }) => stored
                        .record
                        .vote
                        .is_some_and(|vote| vote.promised == *round),
                    (Voted::Accepted(_) | Voted::Refused(_), _) => true,
                    (Voted::Promised(_), _) => false,
                };
                if is_current && cx.may_vote(&self.record_key) {
                    return self.voted(cx, me, &voted);
                }
                self.wait()
            }
            // Tombstones were collected after the promises were given, so the promised states may
            // be outdated.
            Notice::Local(Done::Refused(Refusal::StaleGcEpoch)) => {
                self.take_back();
                self.proceed(cx)
            }
            Notice::Local(Done::Refused(refusal)) => self.refused(cx, &refusal),
            Notice::Local(_)
            | Notice::Read(_)
            | Notice::Repaired(_)
            | Notice::SlowRead
            | Notice::Rows(..)
            | Notice::Feed(..)
            | Notice::Due
            | Notice::Answered(..)
            | Notice::Page(_) => self.wait(),
        }
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if matches!(self.phase, ProposalPhase::Applying(_))
            && self.resend.is_due(cx.now.mono)
            && cx.replica.withdraw(&self.record_key, self.key)
        {
            // The disk has not read the record by the first deadline. The other writes are proposed again.
            self.take_back();
        }
        self.expire(cx);
        let is_idle = match &self.phase {
            ProposalPhase::Accepting { writes, .. } => writes.is_empty(),
            ProposalPhase::Applying(_) => false,
            ProposalPhase::Preparing { .. } | ProposalPhase::Backoff => true,
        };
        if is_idle && self.waiting.is_empty() {
            return Flow::Over;
        }
        if self.resend.is_due(cx.now.mono) {
            if let ProposalPhase::Backoff = self.phase {
                return self.proceed(cx);
            }
            if !self.refused.is_empty() && !matches!(self.phase, ProposalPhase::Applying(_)) {
                // An owner has refused this Paxos round, and those that could still complete a quorum
                // have not answered. Give up the round.
                return self.start_backoff(cx);
            }
            self.resend.back_off(cx.now.mono);
            self.send(cx, None);
        }
        self.wait()
    }

    /// Starts over with the new owners, because a ring change may have ended the Paxos round.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.quorum = majorities(cx, &self.record_key);
        self.restart(cx)
    }

    fn refresh(&mut self, cx: &mut Cx<'_>, slot: u8) -> Flow {
        if slot_of(self.record_key.token) == slot {
            self.restart(cx)
        } else {
            self.wait()
        }
    }

    fn is_forwarded(&self) -> bool {
        true
    }

    fn expects(&self, round: u8) -> bool {
        round == self.round
    }
}

impl ProposeOp {
    fn restart(&mut self, cx: &mut Cx<'_>) -> Flow {
        if matches!(self.phase, ProposalPhase::Applying(_)) {
            // The local replica is still applying the writes, so wait for its result. If the Paxos
            // round has ended meanwhile, the acceptors will refuse that result.
            return self.wait();
        }
        self.take_back();
        if self.quorum.owners().contains(&cx.cluster.me) && cx.may_vote(&self.record_key) {
            return self.proceed(cx);
        }
        self.give_back(cx, "this node has no part in the key any more")
    }

    /// Fails all writes, because the local replica has refused to take part.
    fn refused(&mut self, cx: &mut Cx<'_>, refusal: &Refusal) -> Flow {
        self.take_back();
        let name = refusal.name();
        let why = if let Refusal::Limit(limit) = refusal {
            cx.out.event(Event::Refused { limit: *limit });
            hybrid_clock::explain(*limit)
        } else {
            None
        };
        self.give_back(cx, why.unwrap_or(&name))
    }

    /// Fails the waiting writes, with an error that makes the nodes which forwarded them ask another owner.
    fn give_back(&mut self, cx: &mut Cx<'_>, why: &str) -> Flow {
        for write in std::mem::take(&mut self.waiting) {
            let name = cx.cluster.name(cx.cluster.me);
            let error = if write.sent {
                let key = &self.record_key;
                let message = format!(
                    "{name} cannot finish the write of key {key}: {why}. It may have been applied. \
                     Retry with the same operation id"
                );
                ErrorBody::new(ErrorCode::UnknownOutcome, message)
            } else {
                let message = format!("{name} cannot coordinate the write: {why}");
                ErrorBody::new(ErrorCode::Unavailable, message)
            };
            cx.reply(write.origin, Response::Error(error));
        }
        Flow::Over
    }
}
