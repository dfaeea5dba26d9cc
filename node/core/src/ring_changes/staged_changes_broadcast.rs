//! Decides when an operator's request to stage ring changes is complete: once every live member and a
//! majority of all members have the changes on disk. If a majority is down, the live members suffice;
//! otherwise an operator could not stage the removal of the dead members.
//!
//! The operator's next request then sees the staged changes through any live member.

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_runtime::{
    context::{Cx, Origin},
    message::rpc::StoreStagedRingChanges,
    operation_table::{Input, Operation, StepOutcome},
    replica::OpHandle,
    resend_timer::ResendTimer,
    scatter_gather::ScatterGather,
};
use quorate_wire::{ErrorBody, ErrorCode, Response, RingStatus};

/// Sends the staged ring changes to all members.
#[derive(Debug)]
pub(crate) struct StagedChangesBroadcastOp {
    origin: Origin,
    response: RingStatus,
    store_calls: ScatterGather<StoreStagedRingChanges>,
    deadline: Instant,
}

impl StagedChangesBroadcastOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        staged: Bytes,
        response: RingStatus,
        deadline: Instant,
    ) -> Self {
        let members = cx.cluster.ring.members().iter().map(|member| member.id);
        let mut store_calls = ScatterGather::new(handle);
        store_calls.call_all(cx, members, &StoreStagedRingChanges(staged));
        store_calls
            .start_resend_timer(cx, ResendTimer::fixed_interval(cx.limits.replica_timeout_max / 2));
        Self { origin, response, store_calls, deadline }
    }

    fn is_complete(&self, cx: &Cx<'_>) -> bool {
        let is_majority = |count| 2 * count > self.store_calls.called_nodes().count();
        let up = self.store_calls.called_nodes().filter(|node| cx.cluster.is_up(*node));
        let is_enough =
            is_majority(self.store_calls.responses().count()) || !is_majority(up.count());
        is_enough && !self.store_calls.pending_nodes().any(|node| cx.cluster.is_up(node))
    }

    fn fail_with_timeout(&self, cx: &mut Cx<'_>) -> StepOutcome {
        let message = format!(
            "the staged changes were not confirmed by {}, but may still propagate. Run the same \
             command again",
            cx.cluster.format_nodes_with_health(self.store_calls.pending_nodes()),
        );
        cx.finish_with_error(self.origin, ErrorBody::new(ErrorCode::UnknownOutcome, message))
    }
}

impl Operation for StagedChangesBroadcastOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) => self.store_calls.unpack_and_record_reply(cx, reply),
            Input::Timeout if self.deadline <= cx.now.mono => return self.fail_with_timeout(cx),
            Input::Timeout => self.store_calls.resend_if_due(cx),
            Input::Notice(_) | Input::Cancel | Input::ConfigChanged | Input::GcEpochRaised => {}
        }
        if !self.is_complete(cx) {
            return self.next_wakeup();
        }
        cx.finish_with_response(self.origin, Response::RingChange(Box::new(self.response.clone())))
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.store_calls.next_wakeup(self.deadline)
    }
}
