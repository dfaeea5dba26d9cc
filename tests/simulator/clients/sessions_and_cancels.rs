//! Cancels requests, and checks reads that carry session contexts.
//!
//! A cancelled request still gets a response, which is checked like any other: the reported outcome must be
//! accurate.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::versions::{ContextMacKey, VersionVector};
use quorate_runtime::effect::node_io::RequestId;
use quorate_wire::{GetReply, Request};

use crate::{
    clients::{
        history::index_of,
        workload::{Attempt, Call},
    },
    oracle::{CheckResult, session_monotonic_reads},
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET, Input},
    world::{Event, World},
};

impl World {
    /// Decides whether the client cancels this attempt after a while, and schedules the cancellation.
    pub(crate) fn plan_cancel(&mut self, attempt: &Attempt) {
        if let Some(pause) = self.workload.cancel_delay(attempt) {
            let event = Event::Cancel(attempt.target, attempt.serial);
            self.queue.push(self.now + pause, event);
        }
    }

    /// Tells a node that the client has cancelled the attempt with this serial number.
    pub(crate) fn cancel(&mut self, node: usize, serial: u64) {
        self.trace.hash_event(self.now, node as u64, serial);
        self.health.cancel(serial);
        self.handle_input(node, Input::Cancel(serial));
    }

    /// Returns the requests of a node that belong to the attempt with this serial number.
    pub(crate) fn requests_of(&self, node: usize, serial: u64) -> BTreeSet<RequestId> {
        let waiting = self.processes[node].open_requests.iter();
        let same = waiting.filter(|(_, waiting)| waiting.attempt.serial == serial);
        same.map(|(id, _)| RequestId(*id)).collect()
    }

    /// Checks that the response to a get is not older than the causal contexts that the reader sent.
    pub(crate) fn check_session_read(&self, attempt: &Attempt, reply: &GetReply) -> CheckResult {
        let (Request::Get(get), Call::Read(read)) = (&attempt.request, &attempt.call) else {
            return Ok(());
        };
        if get.session_contexts.is_empty() {
            return Ok(());
        }
        let key = &self.layout.record_keys[index_of(read.key)];
        let open = |sealed: &Bytes| {
            let secret = ContextMacKey::new(CONTEXT_SECRET);
            let opened = secret.verify_and_decode(CLUSTER_ID, key, sealed);
            opened.map(|context| context.vector)
        };
        let mut seen = VersionVector::new();
        for sealed in &get.session_contexts {
            // Decoding cannot fail: readers only send causal contexts that a node gave them.
            seen.join(&open(sealed).expect("a context that a node issued"));
        }
        let shown = reply.context.as_ref().and_then(|sealed| open(sealed).ok());
        // While a ring grows, reads use the old ring, which may have fewer than N members.
        let newest = self.rings.newest();
        let rings = newest.old_ring.iter().chain([&newest.ring]);
        let owners = rings.map(|ring| self.owners_in(ring, index_of(read.key)).len());
        let owners = owners.min().unwrap_or_default();
        let is_member = |node: &usize| {
            let id = self.processes[*node].id;
            newest.member(id).is_some() && !newest.dead.contains(&id)
        };
        let members = (0..self.processes.len()).filter(is_member);
        let hints = members.flat_map(|node| self.hints_of(node, read.key));
        let mut hinted = VersionVector::new();
        for hint in hints.filter_map(|bytes| self.decode(read.key, &bytes)) {
            hinted.join(hint.version_set.version_vector());
        }
        let response = session_monotonic_reads::SessionRead {
            key: read.key,
            seen: &seen,
            returned: shown.as_ref(),
            purged: self.gc_vectors.get(&read.key),
            hinted: &hinted,
            responded: reply.responded,
            fallbacks: reply.fallbacks,
            replicas: u8::try_from(owners).unwrap_or(u8::MAX),
        };
        session_monotonic_reads::check_read(&response, self.now)
    }
}
