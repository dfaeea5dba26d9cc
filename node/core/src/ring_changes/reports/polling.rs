//! Decides when a node asks the other members for their progress.
//!
//! Members report their progress only to their neighbours, so a node of a large cluster knows few reports.
//! Two kinds of nodes need more, and poll for them: the first voters during a ring change, which propose its
//! steps, and a node that an operator asks. The operator's request waits for the responses.

use std::time::Duration;

use quorate_gossip::Instant;
use quorate_ring::{MemberId, Phase};
use quorate_runtime::{
    context::Cx,
    message::{
        RpcId,
        ring_change::{RingChangeProgress, RingMessage},
    },
};
use quorate_wire::RingRequest;

use super::ProgressReports;
use crate::ring_changes::planner::OperatorRequest;

/// The id of a report that asks for one in return.
const POLL_RPC_ID: RpcId = RpcId(1);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node keeps polling after an operator's request, because such requests are usually repeated.
const POLL_DURATION_AFTER_REQUEST: Duration = Duration::from_secs(3);
/// During a ring change, this many voters poll. With two, the change continues if one is unreachable.
const POLLING_VOTER_COUNT: usize = 2;

/// Schedules polls for progress reports, and holds the operator requests that wait for them.
#[derive(Debug, Default)]
pub(crate) struct ProgressPoller {
    /// `None` if the next poll is due immediately.
    next_poll_at: Option<Instant>,
    for_operator_until: Option<Instant>,
    waiting: Vec<RequestAwaitingReports>,
}

/// An operator's request that waits for reports.
#[derive(Debug)]
struct RequestAwaitingReports {
    request: OperatorRequest,
    until: Instant,
}

impl ProgressPoller {
    /// Polls the members, if that is due. A poll carries this node's `own` report.
    pub(crate) fn poll_if_due(
        &mut self,
        cx: &mut Cx<'_>,
        reports: &ProgressReports,
        own: &RingChangeProgress,
    ) {
        let cluster = cx.cluster;
        let now = cx.now.mono;
        let voters = cluster.config.voters.iter().map(|voter| voter.node);
        let mut first = voters.filter(|node| cluster.is_up(*node)).take(POLLING_VOTER_COUNT);
        let proposes =
            cluster.config.phase != Phase::Stable && first.any(|node| node == cluster.me);
        let is_for_operator = self.is_polling_for_operator(now);
        if Some(now) < self.next_poll_at || !(proposes || is_for_operator) {
            return;
        }
        self.next_poll_at = Some(now + POLL_INTERVAL);
        let mut members = polled_members(cx);
        members.retain(|node| is_for_operator || reports.participants.contains(node));
        for node in members {
            cx.send_ring_message(node, POLL_RPC_ID, RingMessage::ProgressReport(*own));
        }
    }

    pub(crate) const fn poll_soon(&mut self) {
        self.next_poll_at = None;
    }

    /// Queues an operator's request if it has to wait for reports, and otherwise returns it.
    pub(crate) fn defer_until_reports_arrive(
        &mut self,
        cx: &Cx<'_>,
        reports: &mut ProgressReports,
        request: OperatorRequest,
    ) -> Option<OperatorRequest> {
        let needs_reports = matches!(
            request.action,
            RingRequest::Plan | RingRequest::Commit { .. } | RingRequest::Transfers
        );
        if !needs_reports || !self.poll_for_operator_request(cx, reports) {
            return Some(request);
        }
        // Spend at most a quarter of the request's timeout on waiting for reports.
        let wait = (request.deadline.since(cx.now.mono) / 4).min(cx.limits.status_wait);
        self.waiting.push(RequestAwaitingReports { request, until: cx.now.mono + wait });
        None
    }

    /// Polls for an operator. Returns true if reports are still missing.
    fn poll_for_operator_request(&mut self, cx: &Cx<'_>, reports: &mut ProgressReports) -> bool {
        let now = cx.now.mono;
        let members = polled_members(cx);
        if !self.is_polling_for_operator(now) && !members.is_empty() {
            // Discard the cached reports, which may be hours old.
            for node in members {
                reports.latest.remove(&node);
            }
            self.poll_soon();
            reports.report_soon(now);
        }
        self.for_operator_until = Some(now + POLL_DURATION_AFTER_REQUEST);
        lacks_reports(cx, reports)
    }

    /// Takes the requests whose reports have arrived, or whose wait has timed out.
    pub(crate) fn take_ready_requests(
        &mut self,
        cx: &Cx<'_>,
        reports: &ProgressReports,
    ) -> Vec<OperatorRequest> {
        let has_all = !self.waiting.is_empty() && !lacks_reports(cx, reports);
        let is_ready =
            |waiting: &mut RequestAwaitingReports| has_all || waiting.until <= cx.now.mono;
        self.waiting.extract_if(.., is_ready).map(|waiting| waiting.request).collect()
    }

    pub(crate) fn next_timeout(&self) -> Option<Instant> {
        self.waiting.iter().map(|waiting| waiting.until).min()
    }

    fn is_polling_for_operator(&self, now: Instant) -> bool {
        Some(now) < self.for_operator_until
    }
}

/// Returns the other live members. Empty in a small cluster, where members report without being polled.
fn polled_members(cx: &Cx<'_>) -> Vec<MemberId> {
    let cluster = cx.cluster;
    let mut members = cluster.config.members_of_either_ring();
    members.retain(|node| {
        !cluster.gossip.is_full_mesh() && *node != cluster.me && cluster.is_up(*node)
    });
    members
}

fn lacks_reports(cx: &Cx<'_>, reports: &ProgressReports) -> bool {
    polled_members(cx).iter().any(|node| reports.latest_report_from(*node).is_none())
}
