//! P1, P6: a node never weakens a write that it forwards, and marks its own repetitions as resent.
//!
//! A coordinator knows only the request that it receives. A lost retry mark, quorum or condition seldom
//! changes a result, because that takes further faults. So this oracle compares each forwarded write with the
//! requests that its sender has received and not yet responded to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_ring::MemberId;
use quorate_runtime::message::{ForwardRequest, Message, RpcId, ring_change::RingMessage};
use quorate_wire::{Condition, ErrorCode, Request, Response, Sites, WriteRequest};

use super::{CheckResult, Violation};
use crate::world::World;

const GUARANTEE: &str = "forwarded writes (P1, P6)";

/// The forwarded writes that one process has received and sent.
#[derive(Debug, Default)]
pub(super) struct Forwards {
    /// The writes from peers that await this process's response, by sender and request id.
    received: BTreeMap<(MemberId, RpcId), WriteRequest>,
    /// The attempts that a peer may have applied, by the sending operation.
    unrejected: BTreeMap<u64, BTreeSet<RpcId>>,
}

/// Returns the part of a request id that all attempts of one operation share.
const fn operation_of(id: RpcId) -> u64 {
    id.0 % RpcId(0).next_round_id().0
}

/// Returns whether `sent` equals `received`, apart from what a node may add to it. The comparison includes
/// any field that is added to requests later.
fn preserves(received: &WriteRequest, sent: &WriteRequest) -> bool {
    let mut allowed = received.clone();
    allowed.retry |= sent.retry;
    allowed.resent |= sent.resent;
    allowed.expires_at_ms = received.expires_at_ms.or(sent.expires_at_ms);
    if received.issued_ms == 0 {
        allowed.issued_ms = sent.issued_ms;
    }
    if received.condition == Condition::None && received.basis.is_some() {
        allowed.condition = sent.condition;
    }
    if received.condition == Condition::IfUnchanged {
        let is_missing = received.context.is_none();
        let strict = if is_missing { Condition::IfAbsent } else { Condition::IfMatch };
        if sent.condition == strict {
            allowed.condition = strict;
        } else {
            allowed.blind = is_missing;
        }
    }
    if sent.sites == Some(Sites::All) {
        allowed.sites = sent.sites;
    }
    // A restore uses neither fallbacks nor the bucket's TTL.
    if received.restore.is_some() && sent.sloppy != Some(true) {
        allowed.sloppy = sent.sloppy;
        allowed.ttl_ms = Some(0);
    }
    allowed == *sent
}

impl Forwards {
    /// Records a message that the process is about to handle.
    pub(super) fn record_received(&mut self, from: MemberId, message: &Message) {
        if let Message::Forward(forward) = message {
            self.received.insert((from, forward.id), forward.write.clone());
        } else if let Message::Ring { id, message: RingMessage::StaleEpoch(_) } = message {
            self.record_rejection(*id);
        } else if let Message::Forwarded { id, response } = message {
            if let Response::Error(error) = &**response {
                if error.code != ErrorCode::UnknownOutcome {
                    self.record_rejection(*id);
                }
            } else {
                self.unrejected.remove(&operation_of(*id));
            }
        }
    }

    fn record_rejection(&mut self, id: RpcId) {
        if let Some(attempts) = self.unrejected.get_mut(&operation_of(id)) {
            attempts.remove(&id);
        }
    }
}

impl World {
    /// Records a message that a node sends, and checks it if it forwards a write.
    pub(super) fn check_forward(
        &mut self,
        node: usize,
        to: MemberId,
        message: &Message,
    ) -> CheckResult {
        let forwards = &mut self.observers[node].forwards;
        if let Message::Forwarded { id, .. } = message {
            forwards.received.remove(&(to, *id));
        }
        let Message::Forward(forward) = message else {
            return Ok(());
        };
        let ForwardRequest { id, write, .. } = &**forward;
        let attempts = forwards.unrejected.entry(operation_of(*id)).or_default();
        let is_repeated = !attempts.is_empty();
        attempts.insert(*id);
        self.history.retries.forwarded.extend(self.history.find(&write.op_id));
        // The writes that a node starts by itself, such as a strong read's Paxos round, have no request.
        let received = self.open_writes(node, &write.op_id);
        let problem = if is_repeated && !(write.retry && write.resent) {
            "another coordinator may have applied it".to_owned()
        } else if received.is_empty() || received.iter().any(|it| preserves(it, write)) {
            return Ok(());
        } else {
            format!("it has received {received:?}")
        };
        let name = &self.processes[node].name;
        let detail = format!("{name} forwards {write:?}, although {problem}");
        Err(Violation::new(GUARANTEE, self.now, detail))
    }

    /// Returns the requests for an operation that await a node's response, from clients and from peers.
    fn open_writes(&self, node: usize, op_id: &Bytes) -> Vec<&WriteRequest> {
        let requests = self.processes[node].open_requests.values();
        let from_clients = requests.filter_map(|open| {
            let (Request::Put(write) | Request::Delete(write) | Request::Restore(write)) =
                &open.attempt.request
            else {
                return None;
            };
            Some(write)
        });
        let from_peers = self.observers[node].forwards.received.values();
        let is_internal = op_id.iter().all(|byte| *byte == 0);
        from_clients.chain(from_peers).filter(|it| it.op_id == op_id && !is_internal).collect()
    }
}
