//! Admits and authorizes a client's request, and routes it to the component that serves it.
//!
//! Gets, puts and all other data requests are passed to `dispatch`.

use quorate_gossip::Instant;
use quorate_ring::MemberId;
use quorate_runtime::{
    cluster::authorization::AccessRight,
    context::{Origin, SharedState},
    effect::{
        node_io::{NodeOutput, RequestId},
        observability_event::Event,
    },
    message::Principal,
};
use quorate_wire::{
    ErrorBody, MaintenanceRequest, Request, Response, RingRequest, StagedChange, by_node::node_of,
};

use crate::{
    agreement::{access_rules, bucket_changes, config_change::ConfigChangeOp, finalize_upgrade},
    dispatch::{check_admission_limits, classify_urgency, dispatch_request, overload_error},
    node::components::Components,
    ring_changes::{staging::is_running, status::ring_status},
};

impl Components {
    /// Starts a request, or replies with an error if it is rejected.
    pub(super) fn handle_request(
        &mut self,
        shared: &mut SharedState,
        id: RequestId,
        principal: &Principal,
        request: Request,
    ) {
        match check_admission_limits(&shared.cx(), &request, self.store_failed) {
            Ok(bytes) => {
                let urgency = classify_urgency(&shared.cx(), &request);
                let origin = shared.load.begin_request(id, bytes, urgency);
                if let Err(error) = self.route_request(shared, origin, principal, request) {
                    shared.cx().reply(origin, Response::Error(error));
                }
            }
            Err(limit) => {
                shared.out.emit_event(Event::Rejected { limit });
                let response = Response::Error(overload_error(limit, &request));
                shared.out.push(NodeOutput::Reply { id, response });
            }
        }
    }

    /// Authorizes a client's request, and routes it to the component that serves it.
    fn route_request(
        &mut self,
        shared: &mut SharedState,
        origin: Origin,
        principal: &Principal,
        request: Request,
    ) -> Result<(), ErrorBody> {
        shared.cluster.access.authorize(principal, AccessRight::required_for_request(&request))?;
        shared.cluster.check_admitted()?;
        if !matches!(request, Request::Ring | Request::Status) {
            self.recovery.check_initial_members_agree(&shared.cluster)?;
        }
        if let Request::RingChange(change) = &request
            && let RingRequest::Stage(StagedChange::Remove { node }) = &change.action
            && shared.cluster.is_pending_member(node)
            // A further shard can be forgotten on its own only after its node has stopped running it.
            && (node_of(node) == node || !is_running(&shared.cluster, MemberId::from_name(node)))
        {
            let deadline = shared.cluster.request_deadline(change.timeout_ms);
            return self.forget_member(shared, origin, node, deadline);
        }
        let cx = &mut shared.cx();
        let change = match request {
            Request::RingChange(request) => {
                self.start_ring_command(cx, origin, principal, request)?;
                None
            }
            Request::Bucket(request) => bucket_changes::on_request(cx, origin, request)?,
            Request::Access(request) => access_rules::on_request(cx, origin, principal, request)?,
            Request::Maintenance(request) if request.action == MaintenanceRequest::Finalize => {
                finalize_upgrade::begin(cx, origin, request.timeout_ms);
                None
            }
            Request::Get(_)
            | Request::Put(_)
            | Request::Delete(_)
            | Request::Restore(_)
            | Request::WriteBatch(_)
            | Request::Keys(_)
            | Request::Query(_)
            | Request::Wait(_)
            | Request::Feed(_)
            | Request::Explain(_)
            | Request::Ring
            | Request::Status
            | Request::Maintenance(_) => {
                return dispatch_request(cx, &mut self.operations, origin, principal, request);
            }
        };
        if let Some((definition, deadline)) = change {
            let handle = cx.out.new_op_handle();
            let op = ConfigChangeOp::new(handle, origin, definition, deadline);
            self.operations.register(handle, op);
            self.propose_next_config_change(cx);
        }
        Ok(())
    }

    /// Forgets a node outside the ring that will not return.
    fn forget_member(
        &mut self,
        shared: &mut SharedState,
        origin: Origin,
        name: &str,
        deadline: Instant,
    ) -> Result<(), ErrorBody> {
        let SharedState { cluster, out, .. } = shared;
        cluster.forget_node(out, name)?;
        // Otherwise the next commit would add the node to the ring, and wait for it.
        let was_staged = self.staging.withdraw_new_node(cluster.me, MemberId::from_name(name));
        let own = self.own_ring_change_progress(&shared.cx());
        let mut status =
            ring_status(&shared.cluster, self.staging.staged_changes(), &self.reports, &own);
        status.forgotten = true;
        status.note =
            format!("{name} was not in the ring and has been removed from the member list");
        if was_staged {
            status.note.push_str(" and from the staged changes");
            self.staging.broadcast(
                &mut shared.cx(),
                &mut self.operations,
                origin,
                status,
                deadline,
            );
        } else {
            shared.cx().reply(origin, Response::RingChange(Box::new(status)));
        }
        Ok(())
    }
}
