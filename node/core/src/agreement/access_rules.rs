//! Handles operators' requests to list or change the access rules.
//!
//! Changes are agreed on like bucket changes (`bucket_changes`, `config_change`). A listing also asks every
//! node which credentials its clients are using.

use quorate_gossip::Instant;
use quorate_model::format_gate::EMPTY_GRANTS;
use quorate_runtime::{
    cluster::authorization::check_self_lockout,
    context::{Cx, Origin},
    message::{Principal, rpc::ListCredentials},
    poll_nodes::poll_nodes,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    AccessChange, AccessReply, AccessRequest, ErrorBody, Grant, Response, WithTimeout,
};

use super::config_change::{ConfigChange, serving_nodes};

/// Lists the access rules, or returns the requested change and its deadline.
pub(crate) fn on_request(
    cx: &mut Cx<'_>,
    origin: Origin,
    principal: &Principal,
    request: WithTimeout<AccessRequest>,
) -> Result<Option<(ConfigChange, Instant)>, ErrorBody> {
    let deadline = cx.cluster.request_deadline(request.timeout_ms);
    match request.action {
        AccessRequest::List => {
            let until = deadline.min(cx.now.mono + cx.limits.status_wait);
            let nodes =
                serving_nodes(cx).into_iter().filter(|node| !cx.cluster.is_out_of_service(*node));
            poll_nodes(cx, origin, nodes, &ListCredentials, until, access_list_response);
            Ok(None)
        }
        AccessRequest::Change(change) => {
            check_self_lockout(principal, &change)?;
            if matches!(&change, AccessChange::Grant { grant, .. } if *grant == Grant::default()) {
                EMPTY_GRANTS.require_enabled(cx.cluster.cluster_format_version())?;
            }
            Ok(Some((ConfigChange::Access(change), deadline)))
        }
    }
}

fn access_list_response(cx: &Cx<'_>, credentials: &ScatterGather<ListCredentials>) -> Response {
    let in_use = credentials.responses().flat_map(|(_, in_use)| in_use);
    let mut reply = AccessReply {
        rules: cx.cluster.access.rules().clone(),
        unconfirmed: cx.cluster.node_names(credentials.pending_nodes()),
        in_use: in_use.cloned().collect(),
    };
    reply.in_use.sort_unstable();
    Response::Access(Box::new(reply))
}
