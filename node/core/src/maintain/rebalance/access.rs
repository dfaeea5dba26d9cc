//! Answers operators' requests about access.
//!
//! A change takes the way of a change of buckets (`buckets`, `define`). A list asks all nodes for the
//! credentials that they serve.

use std::collections::BTreeMap;

use quorate_ring::NodeId;
use quorate_wire::{AccessReply, AccessRequest, CredentialUse, ErrorBody, Response, Timed};

use crate::{
    cluster::access::check_lockout,
    maintain::{
        lifecycle::directory::Directory,
        rebalance::{
            change::RingChange,
            define::{DefineOp, Definition, serving_nodes},
        },
    },
    message::{Message, Principal, RpcId, maintenance::MaintenanceMessage},
    runtime::{
        context::{Cx, Origin},
        operation::{
            Operations,
            survey::{Question, Survey},
        },
    },
};

impl RingChange {
    /// Starts the operation that lists or changes the table of access.
    pub(crate) fn access_request(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        directory: &mut Directory,
        origin: Origin,
        principal: &Principal,
        request: Timed<AccessRequest>,
    ) -> Result<(), ErrorBody> {
        let key = cx.out.op_key();
        let deadline = cx.cluster.deadline(request.timeout_ms);
        match request.action {
            AccessRequest::List => {
                let message = Message::Maintenance {
                    id: RpcId(key.0),
                    body: MaintenanceMessage::ListCredentials,
                };
                let asked = serving_nodes(cx).into_iter().collect();
                let until = deadline.min(cx.now.mono + cx.limits.status_wait);
                operations.run(
                    key,
                    Survey::start(cx, InUse { origin }, asked, &message, until),
                );
            }
            AccessRequest::Change(change) => {
                check_lockout(principal, &change)?;
                operations.run(
                    key,
                    DefineOp::new(key, origin, Definition::Access(change), deadline),
                );
                self.propose_definitions(cx, operations, directory);
            }
        }
        Ok(())
    }
}

/// The question which credentials are in use.
#[derive(Debug)]
struct InUse {
    origin: Origin,
}

impl Question for InUse {
    type Found = Vec<CredentialUse>;

    fn read_maintenance(answer: MaintenanceMessage) -> Option<Self::Found> {
        let MaintenanceMessage::Credentials(credentials) = answer else {
            return None;
        };
        Some(credentials)
    }

    fn reply(self, cx: &mut Cx<'_>, asked: &[NodeId], found: BTreeMap<NodeId, Self::Found>) {
        let silent = asked.iter().filter(|node| !found.contains_key(node));
        let mut reply = AccessReply {
            rules: cx.cluster.access.rules().clone(),
            unconfirmed: cx.cluster.names(silent.copied()),
            in_use: found.into_values().flatten().collect(),
        };
        reply.in_use.sort_unstable();
        cx.reply(self.origin, Response::Access(Box::new(reply)));
    }
}
