//! Shows and changes the [`TransferShare`]. Nodes that miss a change learn it from their peers later.

use quorate_dynamo::interface::validate::invalid_argument_error;
use quorate_gossip::Instant;
use quorate_model::{
    storage::cluster_state::store_transfer_share, transfer_time_share::TransferShare,
};
use quorate_runtime::{
    context::{Cx, Origin},
    effect::outbox::AfterPersistAction,
    poll_nodes::poll_nodes,
};
use quorate_wire::{ErrorBody, ErrorCode, MaintenanceReply, Response};

use crate::admin::status;

/// Shows or sets the transfer share. A change is acknowledged once all members that are up have stored it.
pub(super) fn show_or_set_share(
    cx: &mut Cx<'_>,
    origin: Origin,
    percent: Option<u8>,
    deadline: Instant,
) -> Result<(), ErrorBody> {
    let reply = |percent| Response::Maintenance(MaintenanceReply::TransferShare(percent));
    let current = cx.governor.transfer_share;
    let Some(percent) = percent else {
        cx.reply(origin, reply(current.percent));
        return Ok(());
    };
    if !(1..=100).contains(&percent) {
        return Err(invalid_argument_error(format!(
            "the transfer share must be 1 to 100 percent, not {percent}"
        )));
    }
    let timestamp = cx.now.wall_ms.max(current.timestamp.saturating_add(1));
    let members = status::nodes_to_poll(cx.cluster);
    poll_nodes(
        cx,
        origin,
        members,
        &TransferShare { timestamp, percent },
        deadline,
        move |cx, responses| {
            let lacks = |node: &_| match responses.response(*node) {
                Some(stored) => stored.percent != percent,
                None => cx.cluster.is_up(*node),
            };
            let lacking = cx.cluster.node_names(responses.called_nodes().filter(lacks)).join(", ");
            if lacking.is_empty() {
                return reply(percent);
            }
            let message = format!(
                "the transfer share was not confirmed by {lacking}, but may still \
                     propagate. Try again"
            );
            Response::Error(ErrorBody::new(ErrorCode::UnknownOutcome, message))
        },
    );
    Ok(())
}

/// Applies and persists a transfer share. The caller must have checked that it is the latest.
pub(crate) fn apply_and_persist_share(
    cx: &mut Cx<'_>,
    share: TransferShare,
    continuation: AfterPersistAction,
) {
    cx.governor.transfer_share = share;
    cx.out.persist_node_state(vec![store_transfer_share(share)], continuation);
}
