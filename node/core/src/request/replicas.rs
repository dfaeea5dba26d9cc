//! Owns what all requests share about other replicas: their latencies, the budget for hedges, and
//! the repairs in progress.

use bytes::Bytes;
use quorate_ring::NodeId;

use crate::{
    cluster::Nodes,
    message::{Class, Message, RpcId},
    replica::OpKey,
    runtime::{
        context::Cx,
        operation::{Answer, Operations},
    },
    storage::RecordKey,
    versions::Container,
};

impl Cx<'_> {
    /// Brings one replica up to date. The waiter is notified of the outcome.
    pub(super) fn repair(
        &mut self,
        address: &RecordKey,
        replica: NodeId,
        what: (&Container, &Bytes, u64),
        waiter: Option<OpKey>,
    ) {
        let patience = self.patience(replica);
        self.repairs.start(
            self.cluster,
            self.out,
            (address, replica),
            what,
            (waiter, patience),
        );
    }

    /// Reads from a replica that gets no other reads, to measure its latency again. Skips nodes
    /// that are out of reach.
    pub(super) fn try_others(&mut self, address: &RecordKey, replicas: &[NodeId]) {
        let now = self.now.mono;
        let up = |node: &NodeId| *node != self.cluster.me && self.cluster.reaches(*node);
        let up: Nodes = replicas.iter().copied().filter(up).collect();
        let Some(node) = self.peers.due(&up, now) else {
            return;
        };
        let rpc = RpcId(self.out.op_key().0);
        self.peers.tries(node, rpc, now);
        let message = Message::Fetch {
            id: rpc,
            epoch: self.cluster.ring.epoch(),
            key: address.clone(),
            full_max: Some(0),
        };
        self.out.send(node, Class::Data, message);
    }
}

/// Repeats a repair or a question that a peer has refused under another ring.
pub(crate) fn ask_again(cx: &mut Cx<'_>, operations: &mut Operations, from: NodeId, id: RpcId) {
    let patience = cx.patience(from);
    let resent = cx.repairs.resend(cx.cluster, cx.out, (from, id), patience);
    if !resent {
        operations.answer(cx, from, id, Answer::Stale);
    }
}
