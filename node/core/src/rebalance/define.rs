//! Tracks one change of the buckets: waiting, proposed, or chosen and not yet confirmed.
//!
//! The buckets are part of the cluster configuration, so the members agree on them as on the ring.
//! Of two concurrent changes, one is chosen first, and the other is checked against its result.
//!
//! The node answers the client once a majority of the ring and every live node, even outside the
//! ring, have adopted the configuration. So the client's next request sees the change through any
//! live node. A node that was down fetches the configuration before it reports that it is ready.
//!
//! Not decided here: which buckets result from a change (`cluster::buckets`), and when it is
//! proposed (`buckets`).

use std::collections::BTreeSet;

use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, NodeId, Phase, RingEpoch};
use quorate_wire::{BucketChange, BucketInfo, ErrorBody, ErrorCode, Response};

use crate::{
    message::{RpcId, ring::RingMessage},
    replica::OpKey,
    runtime::{
        context::{Cx, Origin},
        operation::{Flow, Operation},
    },
};

#[derive(Debug)]
enum ChangeState {
    /// Not proposed yet, or another configuration was chosen instead.
    Waiting,
    /// This node has proposed `config`, which contains the bucket change.
    Proposed {
        config: Box<ClusterConfig>,
        info: BucketInfo,
    },
    /// Paxos has chosen the change. `stored` lists the nodes that have confirmed adopting it.
    Spreading {
        info: BucketInfo,
        /// The epoch of the configuration that the nodes have to confirm.
        epoch: RingEpoch,
        stored: BTreeSet<NodeId>,
        again: Instant,
    },
}

#[derive(Debug)]
pub(crate) struct CatalogueOp {
    key: OpKey,
    origin: Origin,
    name: String,
    change: BucketChange,
    deadline: Instant,
    state: ChangeState,
}

impl CatalogueOp {
    pub(crate) const fn new(
        key: OpKey,
        origin: Origin,
        name: String,
        change: BucketChange,
        deadline: Instant,
    ) -> Self {
        let state = ChangeState::Waiting;
        Self {
            key,
            origin,
            name,
            change,
            deadline,
            state,
        }
    }

    /// Returns the bucket's name, the change and its deadline, if the change is not proposed yet.
    pub(crate) fn waits(&self) -> Option<(&str, &BucketChange, Instant)> {
        match self.state {
            ChangeState::Waiting => Some((&self.name, &self.change, self.deadline)),
            ChangeState::Proposed { .. } | ChangeState::Spreading { .. } => None,
        }
    }

    /// Notes that this node has proposed `config` to carry out this bucket change.
    pub(crate) fn proposed(&mut self, config: ClusterConfig, info: BucketInfo) {
        let config = Box::new(config);
        self.state = ChangeState::Proposed { config, info };
    }

    /// Answers the client with an error.
    pub(crate) fn refuse(&self, cx: &mut Cx<'_>, error: ErrorBody) -> Flow {
        cx.reply(self.origin, Response::Error(error));
        Flow::Over
    }

    /// Returns true if the adopted configuration shows that this operation's proposal was chosen.
    /// Equal buckets do not prove that: another node may have made the same change.
    pub(crate) fn decided(&mut self, cx: &mut Cx<'_>, adopted: &ClusterConfig) -> bool {
        let ChangeState::Proposed { config, info } = &self.state else {
            return false;
        };
        let ours = if adopted.epoch == config.epoch {
            adopted == &**config
        } else if adopted.epoch.get() == config.epoch.get() + 1 {
            adopted.previous == config.hash()
        } else {
            // The adopted configuration is two or more epochs ahead, so it does not show whether
            // ours was chosen.
            return false;
        };
        if ours {
            self.state = ChangeState::Spreading {
                info: info.clone(),
                epoch: config.epoch,
                stored: BTreeSet::new(),
                again: cx.now.mono,
            };
            self.send(cx);
            return true;
        }
        self.state = ChangeState::Waiting;
        false
    }

    /// Asks each node that has not yet done so to confirm that it has adopted the chosen configuration.
    fn send(&mut self, cx: &mut Cx<'_>) {
        let ChangeState::Spreading {
            epoch,
            stored,
            again,
            ..
        } = &mut self.state
        else {
            return;
        };
        for node in unconfirmed(cx, stored) {
            cx.send_ring(
                node,
                RpcId(self.key.0),
                RingMessage::Confirm { epoch: *epoch },
            );
        }
        *again = cx.now.mono + cx.limits.replica_limit_max / 2;
    }

    /// Counts this node as having confirmed the chosen configuration.
    pub(crate) fn stored_here(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.stored(cx.cluster.me);
        self.check(cx)
    }

    fn stored(&mut self, node: NodeId) {
        if let ChangeState::Spreading { stored, .. } = &mut self.state {
            stored.insert(node);
        }
    }

    fn check(&self, cx: &mut Cx<'_>) -> Flow {
        let ChangeState::Spreading { info, stored, .. } = &self.state else {
            return self.wait();
        };
        let members = cx.cluster.ring.members();
        let confirmed = members.iter().filter(|member| stored.contains(&member.id));
        let is_majority = 2 * confirmed.count() > members.len();
        let is_up = |node| cx.cluster.is_up(node);
        if !is_majority || unconfirmed(cx, stored).into_iter().any(is_up) {
            return self.wait();
        }
        cx.reply(self.origin, Response::Bucket(info.clone()));
        Flow::Over
    }

    fn too_late(&self, cx: &Cx<'_>) -> ErrorBody {
        let name = &self.name;
        match &self.state {
            ChangeState::Waiting if cx.cluster.config.phase != Phase::Stable => {
                let message = format!(
                    "the ring is changing ({}), and buckets are changed before or after that; \
                     bucket {name:?} was not changed. See quorate ring transfers",
                    cx.cluster.config.phase.as_str(),
                );
                ErrorBody::new(ErrorCode::Conflict, message)
            }
            ChangeState::Waiting => {
                let message = format!(
                    "other changes were agreed on all the time; bucket {name:?} was not changed. \
                     Try again"
                );
                ErrorBody::new(ErrorCode::Conflict, message)
            }
            ChangeState::Proposed { .. } => {
                let message = format!(
                    "no majority of the ring's members answered in time; the change of bucket \
                     {name:?} may still be agreed on. See quorate bucket show"
                );
                ErrorBody::new(ErrorCode::UnknownOutcome, message)
            }
            ChangeState::Spreading { stored, .. } => {
                let silent = cx.cluster.names(unconfirmed(cx, stored));
                let message = format!(
                    "the change of bucket {name:?} is agreed on and not confirmed by {}; they \
                     learn of it when they answer again",
                    silent.join(", "),
                );
                ErrorBody::new(ErrorCode::UnknownOutcome, message)
            }
        }
    }
}

/// Returns the other nodes, in the ring or outside it, that are not in `stored`.
fn unconfirmed(cx: &Cx<'_>, stored: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let members = cx.cluster.ring.members().iter().map(|member| member.id);
    let all = members.chain(cx.cluster.pending_members.keys().copied());
    all.filter(|node| *node != cx.cluster.me && !stored.contains(node))
        .filter(|node| !cx.cluster.is_barred(*node))
        .collect()
}

impl Operation for CatalogueOp {
    fn wait(&self) -> Flow {
        match &self.state {
            ChangeState::Waiting | ChangeState::Proposed { .. } => Flow::Until(self.deadline),
            ChangeState::Spreading { again, .. } => Flow::Until(self.deadline.min(*again)),
        }
    }

    fn on_ring(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: RingMessage) -> Flow {
        if answer == RingMessage::Confirmed {
            self.stored(from);
        }
        self.check(cx)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.deadline <= cx.now.mono {
            let error = self.too_late(cx);
            return self.refuse(cx, error);
        }
        if let ChangeState::Spreading { again, stored, .. } = &self.state
            && *again <= cx.now.mono
        {
            // Resend the configuration: it, or the peer's request for it, may have been lost.
            for node in unconfirmed(cx, stored) {
                cx.send_config(node);
            }
            self.send(cx);
            // A member may have gone down meanwhile. Then fewer answers are needed.
            return self.check(cx);
        }
        self.wait()
    }
}
