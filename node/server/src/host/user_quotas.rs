//! Per-user quotas for requests and waiters, across all ports.
//!
//! The core limits only the totals. These quotas prevent a single user from exhausting those limits.

use quorate_core::node::StateView;
use quorate_model::limits::Limits;
use quorate_runtime::{
    cluster::authorization::AccessRight,
    effect::node_io::{ClockReading, RequestId},
    message::Principal,
};
use quorate_wire::{ErrorBody, Limit, Request, Response, RingRequest};

use super::{
    HostState, OutgoingMessage, PendingRequest, ResponseRecipient,
    permission_recheck::PermissionRecheck,
};
use crate::{
    memory::{
        pool::{FairSemaphore, Permit},
        response_size_estimates::BucketEstimateIndex,
    },
    net::buffer_pools::overloaded_error,
    observe::{audit::PendingAuditEntry, metrics::Op},
};

/// Limits pending requests and waiters. Each holds a permit until its response.
pub(super) struct RequestQuotas {
    request_permits: FairSemaphore,
    waiter_permits: FairSemaphore,
}

impl RequestQuotas {
    pub(super) fn new(limits: &Limits) -> Self {
        Self {
            request_permits: FairSemaphore::with_hard_limit(limits.requests_max),
            waiter_permits: FairSemaphore::with_hard_limit(limits.waiters_max),
        }
    }

    fn try_acquire_quota(&self, user: &str, request: &Request) -> Result<Permit, Limit> {
        if let Request::Wait(_) | Request::Feed(_) = request {
            self.waiter_permits.try_acquire(user).ok_or(Limit::Waiters)
        } else {
            self.request_permits.try_acquire(user).ok_or(Limit::RequestsInFlight)
        }
    }
}

/// A retired node only shows the ring, so that clients find the members, and serves `ring wait`. The error
/// makes client libraries try another node.
fn rejection_if_retired(view: StateView<'_>, request: &Request) -> Option<ErrorBody> {
    let why = view.retirement()?.message;
    let is_served = matches!(request, Request::Ring)
        || matches!(request, Request::RingChange(ring) if ring.action == RingRequest::Transfers);
    (!is_served).then(|| {
        ErrorBody::overloaded(Limit::Draining, why).not_applied().with_advice("Try another node")
    })
}

impl HostState {
    /// Passes a request to the node, and records the response's recipient. `op` is its label in metrics.
    pub(super) fn start_request(
        &mut self,
        now: ClockReading,
        id: u64,
        op: Op,
        recipient: ResponseRecipient,
        from: &Principal,
        request: Request,
    ) {
        let view = self.node.state_view();
        // Anybody can read the labels, so a denied request must not reveal whether its bucket exists.
        let may_add_label = |bucket: &str| {
            view.access_rules().allows(from, AccessRight::required_for_request(&request))
                && view.bucket(bucket).is_some()
        };
        let open = PendingRequest {
            recipient,
            permit: self.quotas.try_acquire_quota(&from.name, &request),
            op,
            bucket: BucketEstimateIndex::for_request(&request),
            is_report: request.is_report(),
            bucket_metrics: self.bucket_labels.series_for(&request, may_add_label),
            started: now.mono,
            audit: PendingAuditEntry::begin_for_request(view.access_rules(), from, &request),
            scope: PermissionRecheck::for_request(from, &request),
        };
        let rejection = match open.permit {
            Err(limit) => Some(overloaded_error(limit)),
            Ok(_) => rejection_if_retired(view, &request),
        };
        if let Some(error) = rejection {
            let response = Response::Error(error);
            self.node.record_rejected_request(now, RequestId(id), from, &request, &response);
            self.outgoing.push(OutgoingMessage::Response(open, response));
            return;
        }
        self.open_requests.insert(id, open);
        self.node.handle_request(now, RequestId(id), from, request);
    }
}
