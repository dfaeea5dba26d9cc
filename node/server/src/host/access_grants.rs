//! Publishes the node's access table, and applies it to requests that are open already.

use std::{collections::BTreeSet, sync::Arc};

use arc_swap::Guard;
use quorate_runtime::{
    cluster::authorization::AccessTable,
    effect::node_io::{ClockReading, RequestId},
};
use quorate_wire::Response;

use super::{Host, HostState, OutgoingMessage};

impl Host {
    /// Returns the grants and revocations in force, without taking a lock.
    pub fn access_table(&self) -> Guard<Arc<AccessTable>> {
        self.access.load()
    }

    /// Publishes the access table if it has changed, and fails the waiting requests that it no longer
    /// permits.
    pub(super) fn refresh_access_table(&self, inner: &mut HostState, now: ClockReading) {
        let access = inner.node.state_view().access_rules();
        if Arc::ptr_eq(&self.access_table(), access) {
            return;
        }
        let access = access.clone();
        self.access.store(access.clone());
        self.access_changed.send_replace(());
        let rejected: Vec<_> = inner
            .open_requests
            .iter()
            .filter_map(|(id, open)| {
                Some((*id, open.scope.as_ref()?.error_if_access_lost(&access)?))
            })
            .collect();
        let ids: BTreeSet<_> = rejected.iter().map(|(id, _)| RequestId(*id)).collect();
        for (id, error) in rejected {
            if let Some(open) = inner.open_requests.remove(id) {
                inner.outgoing.push(OutgoingMessage::Response(open, Response::Error(error)));
            }
        }
        inner.node.handle_cancel(now, &ids);
    }
}
