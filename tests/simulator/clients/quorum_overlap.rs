//! Checks P3 for a strict bucket with R + W = N + 1 while the operator changes N.
//!
//! The other oracles assume majorities of three replicas. This client writes each key once, so its check is
//! independent of quorum sizes: a read must find every key whose write was already acknowledged.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_wire::{GetRequest, Request, Response, WriteRequest};

use crate::{
    clients::workload::CallOutcome,
    options::sites::OVERLAP_BUCKET,
    oracle::{CheckResult, Violation},
    world::{Event, World, rng::Rng},
};

const GUARANTEE: &str = "quorums overlap (P3)";
/// The mean pause between two writes, in nanoseconds.
const WRITE_INTERVAL: u64 = 200_000_000;
const TIMEOUT_MS: u32 = 1_000;

#[derive(Debug)]
pub(crate) struct OverlapClient {
    rng: Rng,
    /// The key of each open request, by serial number.
    in_flight: BTreeMap<u64, Bytes>,
    acknowledged: Vec<Bytes>,
    /// How many reads were checked.
    pub(crate) reads: u64,
}

impl OverlapClient {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Rng::new(seed, 0x07e1),
            in_flight: BTreeMap::new(),
            acknowledged: Vec::new(),
            reads: 0,
        }
    }
}

impl World {
    /// Writes a new key and schedules the next write, until fault injection ends.
    pub fn probe_overlap(&mut self) {
        if !self.faults_on || self.options.sites.overlap_quorums.is_none() {
            return;
        }
        self.record_check(self.check_quorums_overlap());
        let key = Bytes::from(format!("{:016}", self.now));
        let put = WriteRequest {
            bucket: OVERLAP_BUCKET.to_owned(),
            key: key.clone(),
            value: Some(key.clone()),
            op_id: key.clone(),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        };
        self.send_to_first_site(key, Request::Put(put));
        let pause = 1 + self.overlap.rng.exponential(WRITE_INTERVAL);
        self.queue.push(self.now + pause, Event::QuorumOverlapOp);
    }

    fn check_quorums_overlap(&self) -> CheckResult {
        let nodes = self.processes.iter().filter_map(|process| process.machine.as_ref());
        let mut buckets = nodes.flat_map(|node| node.state_view().buckets());
        let violation =
            buckets.find(|bucket| bucket.name == OVERLAP_BUCKET && bucket.r + bucket.w <= bucket.n);
        violation.map_or(Ok(()), |bucket| {
            Err(Violation::new(GUARANTEE, self.now, format!("{bucket:?}")))
        })
    }

    fn send_to_first_site(&mut self, key: Bytes, request: Request) {
        let nodes = (0..self.processes.len()).filter(|node| self.is_same_site(0, *node));
        let nodes: Vec<usize> = nodes.collect();
        let node = *self.overlap.rng.pick(&nodes);
        let serial = self.send_admin_to(node, request);
        self.overlap.in_flight.insert(serial, key);
    }

    /// After a write, reads its key and an earlier one. After a read, checks it.
    pub(crate) fn on_overlap_outcome(&mut self, serial: u64, outcome: &CallOutcome) {
        let client = &mut self.overlap;
        let (Some(key), CallOutcome::Response(response, _)) =
            (client.in_flight.remove(&serial), outcome)
        else {
            return;
        };
        if let Response::Got(got) = &**response {
            client.reads += 1;
            if got.siblings.is_empty() {
                let detail = format!("{key:?} was acknowledged, and a later read says {got:?}");
                self.record_check(Err(Violation::new(GUARANTEE, self.now, detail)));
            }
        } else if matches!(**response, Response::Written(_)) {
            client.acknowledged.push(key.clone());
            for key in [key, client.rng.pick(&client.acknowledged).clone()] {
                let get = GetRequest {
                    bucket: OVERLAP_BUCKET.to_owned(),
                    key: key.clone(),
                    timeout_ms: TIMEOUT_MS,
                    ..GetRequest::default()
                };
                self.send_to_first_site(key, Request::Get(get));
            }
        }
    }
}
