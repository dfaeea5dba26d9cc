//! Publishes the node's access table, and applies it to requests that are open already.

use std::{collections::BTreeSet, sync::Arc};

use arc_swap::Guard;
use quorate_core::{
    cluster::access::{AccessTable, Resource, Right},
    effect::api::{Moment, RequestId},
    message::Principal,
};
use quorate_wire::{ErrorBody, Request, Response};

use super::{Host, HostState, Outgoing};

/// What is kept of a scoped user's request that waits, or whose answer may name other buckets.
pub(super) struct ScopedRequest {
    principal: Principal,
    /// The bucket that the request waits on.
    watched: Option<String>,
}

impl ScopedRequest {
    /// Returns `None` if the check at the request's start is enough.
    pub(super) fn of(principal: &Principal, request: &Request) -> Option<Box<Self>> {
        if !principal.scoped {
            return None;
        }
        let waits = matches!(request, Request::Wait(_) | Request::Feed(_));
        let watched = match Right::of(request).resource {
            Resource::Public => None,
            Resource::Bucket(bucket) if waits => Some(bucket.to_owned()),
            Resource::Bucket(_) | Resource::Cluster => return None,
        };
        let principal = principal.clone();
        Some(Box::new(Self { principal, watched }))
    }

    /// Removes from the answer what the user may not read.
    pub(super) fn filter_response(&self, access: &AccessTable, response: &mut Response) {
        access.redact(&self.principal, response);
    }

    fn refusal(&self, access: &AccessTable) -> Option<ErrorBody> {
        access
            .check(&self.principal, Right::read(self.watched.as_ref()?))
            .err()
    }
}

impl Host {
    /// Returns the grants and revocations in force, without taking a lock.
    pub(crate) fn access(&self) -> Guard<Arc<AccessTable>> {
        self.access.load()
    }

    /// Publishes the node's table if it is new, and ends the waits that it no longer allows.
    pub(super) fn adopt_access(&self, inner: &mut HostState, now: Moment) {
        let access = inner.node.view().access();
        if Arc::ptr_eq(&self.access(), access) {
            return;
        }
        let access = access.clone();
        self.access.store(access.clone());
        self.access_changed.send_replace(());
        let refused: Vec<_> = inner
            .open
            .iter()
            .filter_map(|(id, open)| Some((*id, open.scope.as_ref()?.refusal(&access)?)))
            .collect();
        let ids: BTreeSet<_> = refused.iter().map(|(id, _)| RequestId(*id)).collect();
        for (id, error) in refused {
            if let Some(open) = inner.open.remove(id) {
                inner
                    .outgoing
                    .push(Outgoing::Answer(open, Response::Error(error)));
            }
        }
        inner.node.handle_cancel(now, &ids);
    }
}
