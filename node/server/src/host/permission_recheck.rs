//! Rechecks the permissions of a pending request when grants change, and before responding.

use quorate_runtime::{
    cluster::authorization::{AccessRight, AccessTable, Resource},
    message::Principal,
};
use quorate_wire::{ErrorBody, Request, Response};

/// The state for rechecking a request that waits for a change, or whose response may name other buckets.
pub(super) struct PermissionRecheck {
    principal: Principal,
    /// The bucket that the request waits on.
    watched_bucket: Option<String>,
}

impl PermissionRecheck {
    /// Returns `None` if the check at the request's start is enough.
    pub(super) fn for_request(principal: &Principal, request: &Request) -> Option<Box<Self>> {
        let waits = matches!(request, Request::Wait(_) | Request::Feed(_));
        let watched_bucket = match AccessRight::required_for_request(request).resource {
            Resource::Public => None,
            Resource::Bucket(bucket) if waits => Some(bucket.to_owned()),
            Resource::Bucket(_) | Resource::Channel(_) | Resource::Cluster => return None,
        };
        let principal = principal.clone();
        Some(Box::new(Self { principal, watched_bucket }))
    }

    /// Removes the parts of the response that the user may not read.
    pub(super) fn remove_forbidden_buckets(&self, access: &AccessTable, response: &mut Response) {
        access.hide_unauthorized_buckets(&self.principal, response);
    }

    /// Returns an error if the user's grant no longer covers the bucket that the request waits on.
    pub(super) fn error_if_access_lost(&self, access: &AccessTable) -> Option<ErrorBody> {
        let bucket = self.watched_bucket.as_ref()?;
        if !access.is_confined(&self.principal) {
            return None;
        }
        access.authorize(&self.principal, AccessRight::read(bucket)).err()
    }
}
