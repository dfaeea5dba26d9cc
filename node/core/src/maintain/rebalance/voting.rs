//! Decides how this node votes on the next cluster configuration, and gets one chosen as a
//! proposer.
//!
//! The node sends a vote only once the acceptor's state is on disk. A proposer repeats its message to voters
//! that have not answered, and starts a new ballot when a higher one preempts it. A proposal ends when the
//! node adopts any configuration for its epoch, or at its deadline. A voter that has accepted a
//! configuration, and does not learn that it was chosen, proposes that configuration itself.
//!
//! Not decided here: what is proposed, and when.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, NodeId, NodeUuid, RingEpoch};
use quorate_wire::{ErrorBody, ErrorCode, Response};

use crate::{
    effect::outbox::Continuation,
    maintain::{
        lifecycle::directory::Directory,
        rebalance::{
            change::{Proposing, RingChange},
            configuration::decode_chosen,
            paxos::{Proposer, ProposerStep},
        },
    },
    message::{
        Message, RpcId,
        paxos::{Ballot, Vote},
        ring::RingMessage,
    },
    runtime::{
        context::{Cx, Origin},
        operation::Operations,
    },
    storage::{Write, ring::META_ACCEPTOR_KEY},
};

/// How long a proposer waits before it repeats a message. Added jitter separates rival proposers.
const RESEND_INTERVAL: Duration = Duration::from_millis(200);
/// How long a voter waits for its accepted configuration to be chosen before proposing it itself.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a configuration proposal for which no client waits.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause of a preempted proposer. It leaves time for further ballots within `TIMEOUT`.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// A cluster's timers of voting grow with each further this many voters, up to `SLOWDOWN_MAX` times.
const VOTERS_PER_SLOWDOWN: usize = 16;
const SLOWDOWN_MAX: u32 = 8;

/// Returns a timer of voting for this cluster's size. A ballot costs every voter a connection and a write to
/// its disk. In a large cluster under load, rivals would begin ballots faster than one can end.
pub(super) fn scaled(cx: &Cx<'_>, time: Duration) -> Duration {
    let slowdown = cx.cluster.config.voters.len().div_ceil(VOTERS_PER_SLOWDOWN);
    time * u32::try_from(slowdown).map_or(SLOWDOWN_MAX, |times| times.clamp(1, SLOWDOWN_MAX))
}

/// Returns how long this node leaves a proposal that any voter could make to the voters before it.
pub(super) fn wait_for_turn(cx: &Cx<'_>) -> Duration {
    let voters = &cx.cluster.config.voters;
    let mut up = voters.iter().filter(|voter| cx.cluster.is_up(voter.node));
    let rank = up.position(|voter| voter.node == cx.cluster.me);
    let rank = u32::try_from(rank.unwrap_or(voters.len())).unwrap_or(u32::MAX);
    scaled(cx, Duration::from_secs(1)).saturating_mul(rank)
}

/// Returns the random pause before a ballot's message is repeated.
fn resend_pause(cx: &mut Cx<'_>) -> Duration {
    let interval = scaled(cx, RESEND_INTERVAL);
    interval + cx.jitter(interval)
}

/// Returns the bound of a preempted proposer's random pause. A ballot needs two undisturbed round trips, and
/// each voter may be a rival. Between sites, `RESEND_INTERVAL` alone would let them preempt each other for
/// ever.
fn backoff(cx: &Cx<'_>) -> Duration {
    let voters = cx.cluster.config.voters.iter().map(|voter| voter.node);
    let remote = voters.filter(|node| cx.cluster.is_in_remote_site(*node));
    let round_trips: Duration = remote.map(|node| cx.cluster.gossip.round_trip(node)).sum();
    scaled(cx, (RESEND_INTERVAL + round_trips * 3).min(BACKOFF_MAX))
}

/// How many voters of a configuration are up and may vote, and how many there are.
#[derive(Clone, Copy, Debug)]
pub(crate) struct VotersUp {
    pub(crate) up: usize,
    pub(crate) all: usize,
}

impl RingChange {
    /// Proposes a configuration. Answers the client `origin` when the epoch is decided, or at `until`.
    pub(crate) fn propose(
        &mut self,
        cx: &mut Cx<'_>,
        config: &ClusterConfig,
        origin: Option<Origin>,
        until: Instant,
    ) {
        self.round += 1;
        let identity = cx.replica.identity();
        let own = Ballot {
            round: self.round,
            uuid: identity.uuid.get(),
            // Ballots must be unique, so use the random id of the data directory's latest
            // checkpoint: a restored directory may repeat its boot counter.
            boot: identity.incarnations.newest().1,
        };
        let voters = cx.cluster.config.voters.iter().map(|voter| voter.node);
        let wanted = config.to_bytes().into();
        let voters: Vec<NodeId> = voters.collect();
        let quorum = quorum(cx, voters.len());
        let proposer = Proposer::new(config.epoch.get(), voters, quorum, wanted, own);
        let deadline = until.max(cx.now.mono + RESEND_INTERVAL);
        self.proposing = Some(Proposing {
            proposer,
            origin,
            then: None,
            again: cx.now.mono,
            beaten: true,
            yields: false,
            deadline,
        });
        self.begin_ballot(cx);
    }

    /// Proposes a configuration for which no client waits.
    pub(crate) fn propose_in_background(&mut self, cx: &mut Cx<'_>, config: &ClusterConfig) {
        let until = cx.now.mono + scaled(cx, TIMEOUT);
        self.propose(cx, config, None, until);
        if let Some(proposing) = &mut self.proposing {
            proposing.yields = cx.cluster.is_large();
        }
    }

    /// Begins the wait for this node's turn again, because another node of a large cluster is proposing.
    fn yield_to(&mut self, cx: &Cx<'_>, rival: NodeId) {
        if rival == cx.cluster.me || !cx.cluster.is_large() {
            return;
        }
        let waits = [
            &mut self.founders_since,
            &mut self.ready_since,
            &mut self.accepted_since,
        ];
        for since in waits.into_iter().flatten() {
            *since = cx.now.mono;
        }
    }

    fn begin_ballot(&mut self, cx: &mut Cx<'_>) {
        let pause = resend_pause(cx);
        let Some(proposing) = &mut self.proposing else {
            return;
        };
        let ballot = proposing.proposer.begin_ballot();
        self.round = self.round.max(ballot.round);
        proposing.beaten = false;
        proposing.again = cx.now.mono + pause;
        self.resend_ballot(cx);
    }

    /// Sends the ballot's current Paxos message to the voters that have not answered it.
    fn resend_ballot(&mut self, cx: &mut Cx<'_>) {
        let Some(proposing) = &self.proposing else {
            return;
        };
        let epoch = RingEpoch::new(proposing.proposer.epoch());
        let Some((ballot, value, silent)) = proposing.proposer.pending_request() else {
            return;
        };
        for node in silent {
            let message = match &value {
                None => RingMessage::Prepare { epoch, ballot },
                Some(value) => RingMessage::Propose {
                    epoch,
                    ballot,
                    value: value.clone(),
                },
            };
            cx.send_ring_message(node, RpcId(0), message);
        }
    }

    pub(crate) fn on_prepare(
        &mut self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        from: NodeId,
        epoch: RingEpoch,
        ballot: Ballot,
    ) {
        if send_config_if_decided(cx, from, epoch) || !may_vote(cx, directory, epoch) {
            return;
        }
        self.yield_to(cx, from);
        if let Some(acceptor) = &mut self.acceptor {
            let vote = acceptor.prepare(ballot);
            self.round = self.round.max(acceptor.promised().round_to_beat());
            self.store_vote(cx, from, epoch, ballot, vote);
        }
    }

    pub(crate) fn on_accept(
        &mut self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        from: NodeId,
        epoch: RingEpoch,
        ballot: Ballot,
        value: Bytes,
    ) {
        if send_config_if_decided(cx, from, epoch) || !may_vote(cx, directory, epoch) {
            return;
        }
        self.yield_to(cx, from);
        let config = ClusterConfig::from_bytes(&value);
        // A chosen configuration that is unreadable would stop every node.
        let config = config
            .ok()
            .filter(|config| cx.cluster.check_readable(config).is_ok());
        let follows = config.is_some_and(|config| {
            config.epoch == epoch && config.previous == cx.cluster.config.hash()
        });
        if !follows {
            return;
        }
        if let Some(acceptor) = &mut self.acceptor {
            let vote = acceptor.accept(ballot, value);
            self.accepted_since.get_or_insert(cx.now.mono);
            self.store_vote(cx, from, epoch, ballot, vote);
        }
    }

    pub(crate) fn on_vote(
        &mut self,
        cx: &mut Cx<'_>,
        directory: &mut Directory,
        from: NodeId,
        epoch: RingEpoch,
        ballot: Ballot,
        vote: Vote,
    ) {
        let Some(proposing) = &mut self.proposing else {
            return;
        };
        if proposing.proposer.epoch() != epoch.get() {
            return;
        }
        match proposing.proposer.on_vote(from, ballot, vote) {
            ProposerStep::Wait => {}
            ProposerStep::Propose(..) => self.resend_ballot(cx),
            ProposerStep::Preempted => {
                proposing.beaten = true;
                let backoff = backoff(cx);
                let mut pause = cx.jitter(backoff);
                if proposing.yields {
                    pause += wait_for_turn(cx);
                }
                proposing.again = cx.now.mono + pause;
            }
            ProposerStep::Chosen(value) => {
                if let Some(config) = decode_chosen(cx, &value) {
                    broadcast_decision(cx, &config);
                    self.learn_config(cx, directory, Arc::new(config));
                }
            }
        }
    }

    /// Ends this node's proposal if the adopted configuration decides its epoch, and answers the
    /// proposal's client.
    pub(crate) fn finish_proposal(&mut self, cx: &mut Cx<'_>, config: &ClusterConfig) {
        if let Some(origin) = self.forced_by.take() {
            let answer = self.ring_status(cx);
            cx.reply(origin, Response::RingChange(Box::new(answer)));
        }
        let epoch = config.epoch.get();
        let over = |proposing: &mut Proposing| proposing.proposer.epoch() <= epoch;
        let Some(proposing) = self.proposing.take_if(over) else {
            return;
        };
        let Some(origin) = proposing.origin else {
            return;
        };
        let won = config.to_bytes()[..] == proposing.proposer.own_value()[..];
        if won && let Some(next) = &proposing.then {
            return self.propose(cx, next, Some(origin), proposing.deadline);
        }
        let response = if won {
            Response::RingChange(Box::new(self.ring_status(cx)))
        } else {
            let message = format!(
                "another change was committed first: ring {epoch} is {} ({}). Run ring plan again",
                config.phase.as_str(),
                config.note,
            );
            Response::Error(ErrorBody::new(ErrorCode::Conflict, message))
        };
        cx.reply(origin, response);
    }

    /// Resends this node's configuration proposal, or ends it at its deadline. Without a proposal,
    /// proposes any configuration that this node accepted and that was not chosen in time.
    pub(crate) fn on_voting_timeout(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
    ) {
        let now = cx.now.mono;
        if let Some(proposing) = &mut self.proposing {
            if proposing.deadline <= now {
                let origin = proposing.origin.take();
                self.proposing = None;
                if let Some(origin) = origin {
                    let message = "timed out waiting for a majority of the ring's members; the \
                         change may still be committed. See quorate ring show";
                    let error = ErrorBody::new(ErrorCode::UnknownOutcome, message);
                    cx.reply(origin, Response::Error(error));
                }
                self.propose_waiting_change(cx, operations, directory);
            } else if proposing.again <= now {
                if proposing.beaten {
                    self.begin_ballot(cx);
                } else {
                    let pause = resend_pause(cx);
                    if let Some(proposing) = &mut self.proposing {
                        proposing.again = now + pause;
                    }
                    self.resend_ballot(cx);
                }
            }
            return;
        }
        let Some(acceptor) = &self.acceptor else {
            return;
        };
        let Some((_, value)) = acceptor.accepted() else {
            return;
        };
        let since = self.accepted_since.unwrap_or(now);
        // All voters have accepted at about the same time. In a large cluster, they take turns.
        let turn = if cx.cluster.is_large() {
            wait_for_turn(cx)
        } else {
            Duration::ZERO
        };
        if since + ORPHAN_TIMEOUT + turn <= now
            && let Ok(config) = ClusterConfig::from_bytes(value)
            && config.epoch.get() == cx.cluster.config.epoch.get() + 1
        {
            self.accepted_since = Some(now + cx.jitter(ORPHAN_TIMEOUT));
            self.propose_in_background(cx, &config);
        }
    }

    pub(crate) fn next_voting_timeout(&self) -> Option<Instant> {
        let proposing = self.proposing.as_ref();
        proposing.map(|proposing| proposing.again.min(proposing.deadline))
    }

    /// The uuid of the data directory that a member last reported or announced; zero if unknown.
    pub(crate) fn directory_uuid_of(
        &self,
        cx: &Cx<'_>,
        directory: &Directory,
        node: NodeId,
    ) -> NodeUuid {
        if node == cx.cluster.me {
            return cx.replica.identity().uuid;
        }
        let reported = self.reports.get(&node);
        let reported = reported.map(|report| NodeUuid::new(report.uuid));
        let known = reported.or_else(|| directory.last_uuid_of(node));
        known.unwrap_or(NodeUuid::ANY)
    }

    /// The number of a configuration's voters that are up and may vote, and of all its voters.
    pub(crate) fn voters_up(
        &self,
        cx: &Cx<'_>,
        directory: &Directory,
        config: &ClusterConfig,
    ) -> VotersUp {
        let up = config.voters.iter().filter(|voter| {
            let uuid = match self.directory_uuid_of(cx, directory, voter.node) {
                NodeUuid::ANY => voter.uuid,
                known => known,
            };
            let votes = voter.uuid != NodeUuid::NONE && config.may_vote(voter.node, uuid);
            cx.cluster.is_up(voter.node) && votes
        });
        VotersUp {
            up: up.count(),
            all: config.voters.len(),
        }
    }

    /// Answers a proposer once the acceptor's state is on disk.
    fn store_vote(
        &self,
        cx: &mut Cx<'_>,
        to: NodeId,
        epoch: RingEpoch,
        ballot: Ballot,
        vote: Vote,
    ) {
        if let Some(acceptor) = &self.acceptor {
            let message = RingMessage::Voted {
                epoch,
                ballot,
                vote,
            };
            let answer = Message::Ring {
                id: RpcId(0),
                message,
            };
            let write = Write::meta(META_ACCEPTOR_KEY, acceptor.to_bytes());
            cx.out
                .persist(vec![write], Continuation::Send(to, Box::new(answer)));
        }
    }
}

/// Sends the chosen configuration to every member.
fn broadcast_decision(cx: &mut Cx<'_>, config: &ClusterConfig) {
    let bytes: Bytes = config.to_bytes().into();
    for node in config.concerned() {
        if node != cx.cluster.me {
            let message = RingMessage::ClusterConfig(bytes.clone());
            cx.send_ring_message(node, RpcId(0), message);
        }
    }
}

/// Returns the number of votes that a proposal of this node needs.
///
/// A member that has lost its acceptor's state does not vote. Its proposals need enough of the
/// other voters to intersect every majority.
fn quorum(cx: &Cx<'_>, voters: usize) -> usize {
    let majority = voters / 2 + 1;
    let is_one = cx.cluster.config.directory(cx.cluster.me).is_some();
    if is_one && voters != 1 && cx.must_rebuild() {
        voters - majority + 1
    } else {
        majority
    }
}

fn may_vote(cx: &Cx<'_>, directory: &Directory, epoch: RingEpoch) -> bool {
    let identity = cx.replica.identity();
    let config = &cx.cluster.config;
    let alone = config.voters.len() == 1;
    epoch.get() == config.epoch.get() + 1
        && directory.is_accepted()
        && !cx.must_rebuild()
        && (alone || config.may_vote(cx.cluster.me, identity.uuid))
}

/// Returns true if `epoch` is already decided, and then sends the proposer the current configuration.
fn send_config_if_decided(cx: &mut Cx<'_>, from: NodeId, epoch: RingEpoch) -> bool {
    let decided = epoch <= cx.cluster.config.epoch;
    if decided {
        cx.send_config(from);
    }
    decided
}
