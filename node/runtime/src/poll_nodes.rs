//! Sends the same call to many nodes, and reports their responses to an operator.
//!
//! A poll ends when all nodes that are up have responded, or at its deadline. Lost requests are not resent,
//! because the CLI retries.

use std::fmt;

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_wire::Response;

use crate::{
    context::{Cx, Origin},
    message::rpc::RpcRequest,
    operation_table::{Input, Operation, StepOutcome},
    scatter_gather::ScatterGather,
};

/// Starts a poll. At its end, `report` builds the response; unresponsive nodes are then still pending.
pub fn poll_nodes<C: RpcRequest + Clone>(
    cx: &mut Cx<'_>,
    origin: Origin,
    nodes: impl IntoIterator<Item = MemberId>,
    call: &C,
    deadline: Instant,
    report: impl Fn(&Cx<'_>, &ScatterGather<C>) -> Response + Send + 'static,
) {
    poll_nodes_then(cx, nodes, call, deadline, move |cx, responses| {
        let response = report(cx, responses);
        cx.reply(origin, response);
    });
}

/// Starts a poll, and calls `finish` at its end.
pub fn poll_nodes_then<C: RpcRequest + Clone>(
    cx: &mut Cx<'_>,
    nodes: impl IntoIterator<Item = MemberId>,
    call: &C,
    deadline: Instant,
    finish: impl Fn(&mut Cx<'_>, &ScatterGather<C>) + Send + 'static,
) {
    let handle = cx.out.new_op_handle();
    let mut responses = ScatterGather::new(handle);
    responses.call_all(cx, nodes, call);
    let op = PollNodesOp { responses, finish: Box::new(finish), deadline };
    cx.spawn(handle, op);
}

type FinishFn<C> = dyn Fn(&mut Cx<'_>, &ScatterGather<C>) + Send;

struct PollNodesOp<C: RpcRequest> {
    responses: ScatterGather<C>,
    finish: Box<FinishFn<C>>,
    deadline: Instant,
}

impl<C: RpcRequest> Operation for PollNodesOp<C> {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.responses.unpack_and_record_reply(cx, reply),
            Input::Timeout => {}
            Input::Notice(_) | Input::Cancel | Input::ConfigChanged | Input::GcEpochRaised => {
                return self.next_wakeup();
            }
        }
        if cx.now.mono < self.deadline
            && self.responses.pending_nodes().any(|node| cx.cluster.is_up(node))
        {
            return self.next_wakeup();
        }
        (self.finish)(cx, &self.responses);
        StepOutcome::Finished
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.deadline)
    }
}

impl<C: RpcRequest> fmt::Debug for PollNodesOp<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PollNodesOp").field(&self.responses).finish()
    }
}
