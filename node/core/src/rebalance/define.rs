//! Decides how far a change of the buckets is: waiting, proposed, or chosen and on its way to all
//! nodes.
//!
//! The members agree on the buckets as they agree on the ring, by a cluster configuration. Of two
//! concurrent changes, one is chosen first, and the other is checked against its result. The client
//! is answered once every live member and a majority of all members have the change on disk. So the
//! next command through any live node sees it. Members that are down learn of it when they return.
//!
//! Not decided here: which buckets result from a change (`cluster::buckets`), and when it is
//! proposed (`buckets`).

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{ClusterConfig, NodeId, Phase};
use quorate_wire::{BucketChange, BucketInfo, ErrorBody, ErrorCode, Response};

use crate::{
    message::{Class, Message, RpcId},
    replica::OpKey,
    runtime::{
        context::{Cx, Origin},
        operation::{Answer, Flow, Operation},
    },
};

#[derive(Debug)]
enum State {
    /// Not proposed yet, or another configuration was chosen instead.
    Waiting,
    /// Proposed in this configuration.
    Proposed {
        config: Box<ClusterConfig>,
        info: BucketInfo,
    },
    /// Chosen, and on its way to every node.
    Spreading {
        info: BucketInfo,
        bytes: Bytes,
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
    state: State,
}

impl CatalogueOp {
    pub(crate) const fn new(
        key: OpKey,
        origin: Origin,
        name: String,
        change: BucketChange,
        deadline: Instant,
    ) -> Self {
        let state = State::Waiting;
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
            State::Waiting => Some((&self.name, &self.change, self.deadline)),
            State::Proposed { .. } | State::Spreading { .. } => None,
        }
    }

    /// Notes that this configuration is proposed for the request.
    pub(crate) fn proposed(&mut self, config: ClusterConfig, info: BucketInfo) {
        let config = Box::new(config);
        self.state = State::Proposed { config, info };
    }

    /// Answers the client with an error.
    pub(crate) fn refuse(&self, cx: &mut Cx<'_>, error: ErrorBody) -> Flow {
        cx.reply(self.origin, Response::Error(error));
        Flow::Over
    }

    /// Handles an adopted configuration. True if ours was chosen. The same buckets do not prove that:
    /// another node may have made the same change.
    pub(crate) fn decided(&mut self, cx: &mut Cx<'_>, adopted: &ClusterConfig) -> bool {
        let State::Proposed { config, info } = &self.state else {
            return false;
        };
        let ours = if adopted.epoch == config.epoch {
            adopted == &**config
        } else if adopted.epoch.get() == config.epoch.get() + 1 {
            adopted.previous == config.hash()
        } else {
            // One that is later still does not show what was chosen in our epoch.
            return false;
        };
        if ours {
            self.state = State::Spreading {
                info: info.clone(),
                bytes: cx.cluster.catalogue.to_bytes(),
                stored: BTreeSet::new(),
                again: cx.now.mono,
            };
            self.send(cx);
            return true;
        }
        self.state = State::Waiting;
        false
    }

    fn send(&mut self, cx: &mut Cx<'_>) {
        let State::Spreading {
            bytes,
            stored,
            again,
            ..
        } = &mut self.state
        else {
            return;
        };
        let members: Vec<NodeId> = cx
            .cluster
            .ring
            .members()
            .iter()
            .map(|member| member.id)
            .collect();
        for node in members {
            if node != cx.cluster.me && !stored.contains(&node) {
                let catalogue = bytes.clone();
                let message = Message::Catalogue {
                    id: RpcId(self.key.0),
                    catalogue,
                };
                cx.out.send(node, Class::Control, message);
            }
        }
        *again = cx.now.mono + cx.limits.replica_limit_max / 2;
    }

    /// The chosen configuration is on this node's disk.
    pub(crate) fn stored_here(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.stored(cx.cluster.me);
        self.check(cx)
    }

    fn stored(&mut self, node: NodeId) {
        if let State::Spreading { stored, .. } = &mut self.state {
            stored.insert(node);
        }
    }

    fn check(&self, cx: &mut Cx<'_>) -> Flow {
        let State::Spreading { info, stored, .. } = &self.state else {
            return self.wait();
        };
        let members = cx.cluster.ring.members();
        let missing = |id: &NodeId| cx.cluster.is_up(*id) && !stored.contains(id);
        let enough = members.len() < 2 * stored.len();
        if !enough
            || members
                .iter()
                .map(|member| member.id)
                .any(|id| missing(&id))
        {
            return self.wait();
        }
        cx.reply(self.origin, Response::Bucket(info.clone()));
        Flow::Over
    }

    fn too_late(&self, cx: &Cx<'_>) -> ErrorBody {
        let name = &self.name;
        match &self.state {
            State::Waiting if cx.cluster.config.phase != Phase::Stable => {
                let message = format!(
                    "the ring is changing ({}), and buckets are changed before or after that; \
                     bucket {name:?} was not changed. See quorate ring transfers",
                    cx.cluster.config.phase.as_str(),
                );
                ErrorBody::new(ErrorCode::Conflict, message)
            }
            State::Waiting => {
                let message = format!(
                    "other changes were agreed on all the time; bucket {name:?} was not changed. \
                     Try again"
                );
                ErrorBody::new(ErrorCode::Conflict, message)
            }
            State::Proposed { .. } => {
                let message = format!(
                    "no majority of the ring's members answered in time; the change of bucket \
                     {name:?} may still be agreed on. See quorate bucket show"
                );
                ErrorBody::new(ErrorCode::UnknownOutcome, message)
            }
            State::Spreading { stored, .. } => {
                let silent = cx.cluster.ring.members().iter().map(|member| member.id);
                let silent = cx.cluster.names(silent.filter(|id| !stored.contains(id)));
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

impl Operation for CatalogueOp {
    fn wait(&self) -> Flow {
        match &self.state {
            State::Waiting | State::Proposed { .. } => Flow::Until(self.deadline),
            State::Spreading { again, .. } => Flow::Until(self.deadline.min(*again)),
        }
    }

    fn answer(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: Answer) -> Flow {
        if let Answer::Other(message) = answer
            && matches!(*message, Message::CatalogueStored { .. })
        {
            self.stored(from);
        }
        self.check(cx)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.deadline <= cx.now.mono {
            let error = self.too_late(cx);
            return self.refuse(cx, error);
        }
        if let State::Spreading { again, .. } = &self.state
            && *again <= cx.now.mono
        {
            self.send(cx);
            // A member may have gone down meanwhile. Then fewer answers are needed.
            return self.check(cx);
        }
        self.wait()
    }
}
