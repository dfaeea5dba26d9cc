//! Forwards a write to a replica of its key, because only a replica can create its dot.
//!
//! A replica that refuses for a reason of its own, such as a full disk, has not applied the write.
//! So the next replica is asked at once. If a replica is silent for long, the next one is asked
//! too, with the same operation id and marked as a retry. From then on, a refusal proves nothing,
//! since the first replica may have executed the write. If no replica is left and the quorum is
//! sloppy, the next node along the ring coordinates as a fallback, unless all replicas have
//! answered.

use std::{collections::BTreeSet, time::Duration};

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode, Limit, Response, Update, WriteRequest};

use crate::{
    cluster::show_key,
    message::{Class, Message, Principal},
    replica::OpKey,
    request::timing::LATE_MS,
    runtime::{
        context::{Cx, Origin},
        operation::{Answer, Flow, Operation},
    },
    storage::{RecordKey, generations::slot_of},
};

/// How long to wait until two nodes agree on the ring.
const AFTER_STALE: Duration = Duration::from_millis(5);
/// Each node gets at most `1 / TURNS` of the time that is left.
const TURNS: u32 = 5;

/// Where a write goes.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) address: RecordKey,
    pub(crate) replicas: Vec<NodeId>,
    /// Fallbacks may coordinate it.
    pub(crate) sloppy: bool,
    /// The key is strong: the replica that has proposed last is the best one.
    pub(crate) is_strong: bool,
}

#[derive(Debug)]
pub(crate) struct ForwardOp {
    key: OpKey,
    origin: Origin,
    principal: Principal,
    write: WriteRequest,
    route: Route,
    /// The round of the next question. Each question has its own: a refusal says nothing about
    /// other questions to the same node.
    round: u8,
    /// Questions whose nodes may have applied the write.
    tried: Vec<(u8, NodeId)>,
    /// Nodes that will not coordinate it.
    refused: Vec<NodeId>,
    again: Instant,
    deadline: Instant,
}

impl ForwardOp {
    /// Forwards the write to the best replica or, if none is up, to the first fallback. If all
    /// nodes are down, replies with an error and returns None.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpKey,
        origin: Origin,
        principal: Principal,
        (write, route): (WriteRequest, Route),
        deadline: Instant,
    ) -> Option<Self> {
        let mut op = Self {
            key,
            origin,
            principal,
            write,
            route,
            round: 0,
            tried: Vec::new(),
            refused: Vec::new(),
            again: deadline,
            deadline,
        };
        if op.next(cx) {
            return Some(op);
        }
        let is_full = cx.cluster.surroundings.disk_low && op.write.value.is_some();
        let error = if is_full && op.route.replicas == [cx.cluster.me] {
            let message = "the disk of the only replica is full; nothing was applied";
            ErrorBody::overloaded(Limit::DiskFull, message)
        } else {
            cx.cluster.unavailable("w", 1, &op.route.replicas)
        };
        cx.reply(origin, Response::Error(error));
        None
    }

    fn next(&mut self, cx: &mut Cx<'_>) -> bool {
        let Some(node) = self.choose(cx) else {
            return false;
        };
        self.write.retry |= !self.tried.is_empty();
        let round = self.round;
        self.round = round.wrapping_add(1);
        self.tried.push((round, node));
        self.again = cx.now.mono + self.time_for(cx, node);
        let message = Message::Forward {
            id: self.key.rpc(round),
            principal: self.principal.clone(),
            budget: self.deadline.since(cx.now.mono),
            write: self.write.clone(),
            is_fallback: !self.route.replicas.contains(&node),
            generation: cx
                .replica
                .generations
                .of_requests(slot_of(self.route.address.token)),
        };
        cx.out.send(node, Class::Data, message);
        true
    }

    /// The node to ask next: of those that were asked least often, the fastest.
    fn choose(&self, cx: &Cx<'_>) -> Option<NodeId> {
        let has_room = !cx.cluster.surroundings.disk_low || self.write.value.is_none();
        let may =
            |node: &NodeId| !self.refused.contains(node) && (has_room || *node != cx.cluster.me);
        let Route { replicas, .. } = &self.route;
        let mut order = cx.by_speed(replicas);
        if self.route.is_strong {
            order.sort_by_key(|node| self.rank(cx, *node));
        }
        order.retain(|node| may(node));
        // A replica that answers needs no fallback.
        let is_away = |node: &NodeId| !self.refused.contains(node);
        if self.route.sloppy
            && order.iter().all(|node| self.times(*node) > 0)
            && replicas.iter().any(is_away)
        {
            order.extend(cx.cluster.fallbacks_in_reach(&self.route.address));
            order.retain(|node| may(node));
        }
        order.into_iter().min_by_key(|node| self.times(*node))
    }

    /// The order in which owners of a strong key are asked. Two that propose at the same time hinder each
    /// other. So the last proposer comes first, as far as this node knows it; then this node itself, and
    /// then the first owner.
    fn rank(&self, cx: &Cx<'_>, node: NodeId) -> (bool, bool, Option<usize>) {
        let last = cx.replica.last_proposer(&self.route.address);
        let named = last.is_some_and(|last| cx.cluster.config.directory(node) == Some(last.uuid));
        let place = self.route.replicas.iter().position(|owner| *owner == node);
        (!named, node != cx.cluster.me, place)
    }

    /// How many questions to a node may have been executed.
    fn times(&self, node: NodeId) -> usize {
        self.tried
            .iter()
            .filter(|(_, tried)| *tried == node)
            .count()
    }

    /// How long a node has before another one is asked as well. Several nodes may have fallen
    /// silent at once, so each gets only a part of the time that is left. When all have been asked,
    /// the intervals grow.
    fn time_for(&self, cx: &Cx<'_>, node: NodeId) -> Duration {
        let mut patience = cx.patience(node) * 4 + Duration::from_millis(50);
        let share = self.deadline.since(cx.now.mono) / TURNS;
        if self.route.is_strong {
            // It may have to wait for other proposers. And if another node is asked later than this, the
            // first one can tell that its request is late.
            let least = Duration::from_millis(LATE_MS) * 2;
            patience = (patience * 2).min(share).max(least);
        }
        if self.times(node) > 1 {
            let turns = u32::try_from(self.tried.len()).unwrap_or(u32::MAX);
            return patience.saturating_mul(turns);
        }
        if self.route.is_strong {
            return patience;
        }
        patience.min(share.max(cx.limits.replica_limit_min))
    }

    /// Makes an error uncertain: one coordinator refused, but another may have applied the write.
    fn doubt(&self, error: ErrorBody) -> ErrorBody {
        let says_all = matches!(
            error.code,
            ErrorCode::InvalidArgument
                | ErrorCode::BadContext
                | ErrorCode::Denied
                | ErrorCode::UnknownOutcome
        );
        if says_all {
            return error;
        }
        let key = show_key(&self.write.key);
        let message = format!(
            "{} coordinators were asked to write key {key}, and one said: {error}. Another may \
             have applied it. Retry with the same operation id",
            self.tried.len(),
        );
        self.unknown(message)
    }

    /// The error if any coordinator may have applied the write. A read has no outcome.
    fn unknown(&self, message: String) -> ErrorBody {
        if matches!(self.write.update, Update::Read | Update::Expire) {
            let key = show_key(&self.write.key);
            let message = format!("the replicas of key {key} have not agreed in time; try again");
            return ErrorBody::new(ErrorCode::Unavailable, message);
        }
        ErrorBody::new(ErrorCode::UnknownOutcome, message)
    }
}

impl Operation for ForwardOp {
    fn wait(&self) -> Flow {
        Flow::Until(self.again.min(self.deadline))
    }

    fn answer_in(&mut self, cx: &mut Cx<'_>, round: u8, from: NodeId, answer: Answer) -> Flow {
        let question = (round, from);
        if !self.tried.contains(&question) {
            return self.wait();
        }
        let response = match answer {
            Answer::Forwarded(response) => response,
            Answer::Stale => {
                // The node did not execute the write: it is no replica in its own ring.
                self.tried.retain(|tried| *tried != question);
                self.again = cx.now.mono + AFTER_STALE;
                return self.wait();
            }
            Answer::Fetched { .. } | Answer::Replicated(_) | Answer::Other(_) => {
                return self.wait();
            }
        };
        let mut response = *response;
        if self.route.is_strong
            && matches!(&response, Response::Error(error) if error.code == ErrorCode::Conflict)
        {
            // Its refusal is remembered with the key, so the node that was asked last is right.
            if self.tried.last() != Some(&question) {
                return self.wait();
            }
            cx.reply(self.origin, response);
            return Flow::Over;
        }
        if let Response::Error(error) = &response
            && matches!(error.code, ErrorCode::Overloaded | ErrorCode::Unavailable)
        {
            self.tried.retain(|tried| *tried != question);
            self.refused.push(from);
            if self.choose(cx).is_some_and(|next| self.times(next) == 0) {
                self.next(cx);
                return self.wait();
            }
            if !self.tried.is_empty() {
                // Another node may have applied the write, and may still answer.
                return self.wait();
            }
        }
        if self.route.is_strong
            && let Response::Error(error) = &response
            && (error.code, &error.limit) == (ErrorCode::UnknownOutcome, &None)
            && cx.now.mono < self.deadline
        {
            // The proposer has lost its part in the key. Another owner finds the write by its id.
            self.refused.push(from);
            if self.next(cx) {
                return self.wait();
            }
        }
        if let Response::Error(error) = response {
            let doubtful = self.tried.len() > 1;
            response = Response::Error(if doubtful { self.doubt(error) } else { error });
        }
        cx.reply(self.origin, response);
        Flow::Over
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        if self.deadline <= now {
            let tried: BTreeSet<NodeId> = self.tried.iter().map(|(_, node)| *node).collect();
            let names = cx.cluster.names(tried).join(", ");
            let key = show_key(&self.write.key);
            // The coordinator has the same deadline, so its own error would come too late.
            let full = if cx.cluster.surroundings.disk_low {
                format!(" ({}: disk_full)", cx.cluster.name(cx.cluster.me))
            } else {
                String::new()
            };
            let message = format!(
                "no answer in time from {names}, asked to coordinate the write of key {key}; \
                 the cause may be other replicas{full}. The write may have been applied. Retry \
                 with the same operation id"
            );
            let error = self.unknown(message);
            cx.reply(self.origin, Response::Error(error));
            return Flow::Over;
        }
        if self.again <= now && !self.next(cx) {
            self.again = self.deadline;
        }
        self.wait()
    }

    /// The ring has changed: another node may have to coordinate.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        if let Ok(bucket) = cx.cluster.catalogue.find(&self.write.bucket) {
            (_, self.route.replicas) = cx.cluster.locate(&bucket, &self.write.key);
        }
        if self.tried.is_empty() {
            self.again = cx.now.mono;
        }
        self.wait()
    }
}

#[cfg(test)]
mod tests;
