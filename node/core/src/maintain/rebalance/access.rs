//! Answers operators' requests about access.
//!
//! A change of access is agreed on like a change of the buckets (`buckets`, `define`). A list asks all nodes
//! for the credentials that they serve.

use quorate_wire::{AccessReply, AccessRequest, ErrorBody, Response, Timed};

use crate::{
    cluster::access::check_self_revocation,
    maintain::{
        lifecycle::directory::Directory,
        rebalance::{
            change::RingChange,
            define::{DefineOp, Definition, serving_nodes},
        },
    },
    message::{Principal, call::ListCredentials},
    runtime::{
        context::{Cx, Origin},
        gather::Gather,
        operation::Operations,
        survey::survey,
    },
};

impl RingChange {
    /// Starts the operation that lists or changes the table of access.
    pub(crate) fn on_access_request(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        origin: Origin,
        principal: &Principal,
        request: Timed<AccessRequest>,
    ) -> Result<(), ErrorBody> {
        let deadline = cx.cluster.deadline(request.timeout_ms);
        match request.action {
            AccessRequest::List => {
                let until = deadline.min(cx.now.mono + cx.limits.status_wait);
                survey(
                    cx,
                    origin,
                    serving_nodes(cx),
                    &ListCredentials,
                    until,
                    access_list_response,
                );
            }
            AccessRequest::Change(change) => {
                check_self_revocation(principal, &change)?;
                let handle = cx.out.new_handle();
                operations.register(
                    handle,
                    DefineOp::new(handle, origin, Definition::Access(change), deadline),
                );
                self.propose_waiting_change(cx, operations, directory);
            }
        }
        Ok(())
    }
}

fn access_list_response(cx: &Cx<'_>, credentials: &Gather<ListCredentials>) -> Response {
    let in_use = credentials.answers().flat_map(|(_, in_use)| in_use);
    let mut reply = AccessReply {
        rules: cx.cluster.access.rules().clone(),
        unconfirmed: cx.cluster.names(credentials.pending()),
        in_use: in_use.cloned().collect(),
    };
    reply.in_use.sort_unstable();
    Response::Access(Box::new(reply))
}
