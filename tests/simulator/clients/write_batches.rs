//! Clients that write batches, which race with ordinary writes to the same keys and with ring changes.
//!
//! Each outcome in a batch reply is translated into the response to a single put, so that the usual oracles
//! and retry logic apply.

use std::collections::BTreeMap;

use quorate_model::versions::{Context, ContextMacKey};
use quorate_ring::{ClusterConfig, Phase};
use quorate_wire::{
    BatchWriteOutcome, ErrorBody, ErrorCode, Request, Response, WriteBatchReply, WriteBatchRequest,
    WriteReply,
};

use crate::{
    clients::{
        history::{OpIndex, index_of},
        workload::{Attempt, Call, CallOutcome},
    },
    simulated_node::{CLUSTER_ID, CONTEXT_SECRET},
    world::{Event, World, rng::Rng},
};

/// The chances per million of sending a batch with each operation, and when a node adopts a configuration.
pub(crate) const CHANCE_PER_OP: u32 = 15_000;
pub(crate) const CHANCE_PER_RING_CHANGE: u32 = 150_000;

/// The clients that send write batches.
#[derive(Debug)]
pub struct BatchWriters {
    /// The pending batches, by request serial number.
    in_flight: BTreeMap<u64, PendingBatch>,
    /// The operation behind each version that any node has created, in order of creation.
    pub(crate) applied: Vec<OpIndex>,
    /// Counts of the batched writes that may have been applied, and of their races.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    rng: Rng,
}

#[derive(Debug)]
struct PendingBatch {
    attempts: Vec<Attempt>,
    /// The length of [`BatchWriters::applied`] when the batch was sent.
    applied_before: usize,
}

impl BatchWriters {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            in_flight: BTreeMap::new(),
            applied: Vec::new(),
            counts: BTreeMap::new(),
            rng: Rng::new(seed, 0x0c7a),
        }
    }
}

impl World {
    /// With this chance per million, sends a batch of writes to new and existing keys.
    pub(crate) fn maybe_write_batch(&mut self, chance: u32) {
        if !self.faults_on
            || self.options.workload.batch_keys == 0
            || !self.batch_writers.rng.chance(chance)
        {
            return;
        }
        let client = self.batch_writers.rng.index(self.options.workload.clients);
        let mut node = self.batch_writers.rng.index(self.processes.len());
        let mut writes = Vec::new();
        for _ in 0..=self.batch_writers.rng.index(8) {
            let key = self
                .batch_writers
                .rng
                .chance(400_000)
                .then(|| self.workload.take_reserved_key())
                .flatten();
            writes.push(self.workload.import_put(
                self.now,
                client,
                key,
                &mut self.history,
                &self.read_oracle,
            ));
            let Some(key) = key else { continue };
            node = *self.batch_writers.rng.pick(&self.layout.owners[index_of(key)]);
            if self.batch_writers.rng.chance(400_000) {
                let rival =
                    self.workload.racing_write(self.now, key, &mut self.history, &self.read_oracle);
                let arrival = self.network.client_send(self.now);
                let delay = self.batch_writers.rng.below(5_000_000);
                self.plan_request(rival, arrival.map(|at| at + delay));
            }
        }
        // All attempts of a write must go to one site, so batch only the writes for this node's site.
        let sites = self.options.sites.clone();
        for write in &mut writes {
            write.target = node;
            self.route_to_client_site(write);
        }
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            writes.into_iter().partition(|write| sites.site(write.target) == sites.site(node));
        for write in elsewhere {
            self.send_request(write);
        }
        self.send_write_batch(node, here);
    }

    /// Sends the puts of one client to a node as a batch.
    pub fn send_write_batch(&mut self, node: usize, attempts: Vec<Attempt>) {
        let Some(first) = attempts.first() else {
            return;
        };
        let mut batch = WriteBatchRequest {
            bucket: self.options.bucket().to_owned(),
            writes: Vec::new(),
            timeout_ms: u32::try_from(first.timeout / 1_000_000).expect("timeouts are short"),
        };
        let timeout_at = self.now + self.workload.client_timeout();
        for attempt in &attempts {
            let Request::Put(write) = &attempt.request else { panic!("a batch consists of puts") };
            batch.writes.push(write.clone());
            self.queue.push(timeout_at, Event::ClientOutcome(attempt.serial, CallOutcome::Timeout));
        }
        let batch = self.workload.attempt(
            first.client,
            node,
            first.timeout,
            Call::Admin,
            Request::WriteBatch(batch),
        );
        let applied_before = self.batch_writers.applied.len();
        self.batch_writers
            .in_flight
            .insert(batch.serial, PendingBatch { attempts, applied_before });
        self.send_request(batch);
    }

    /// Checks each outcome of a batch and passes it to the client. Returns false if `serial` is not a batch.
    pub(crate) fn check_batch_reply(
        &mut self,
        node: usize,
        config: &ClusterConfig,
        serial: u64,
        response: &Response,
    ) -> bool {
        let Some(batch) = self.batch_writers.in_flight.remove(&serial) else {
            return false;
        };
        for (position, attempt) in batch.attempts.iter().enumerate() {
            let single = if let Response::WriteBatch(reply) = response {
                if reply.outcomes[position] != BatchWriteOutcome::Skipped {
                    self.count_races(config, &batch, attempt);
                }
                self.single_response(attempt, reply, position)
            } else {
                error(ErrorCode::Unavailable)
            };
            self.check_counted_replicas(node, config, attempt, &single);
            self.check_reply(node, attempt, single);
        }
        true
    }

    fn count_races(&mut self, config: &ClusterConfig, batch: &PendingBatch, attempt: &Attempt) {
        let Call::Write(index) = attempt.call else { panic!("a batch consists of writes") };
        let key = self.history.op(index).key;
        let has_rival = self.batch_writers.applied[batch.applied_before..]
            .iter()
            .any(|other| *other != index && self.history.op(*other).key == key);
        for (name, applies) in [
            ("batch_writes", true),
            ("batch_writes_with_rival", has_rival),
            ("batch_writes_in_ring_change", config.phase != Phase::Stable),
        ] {
            *self.batch_writers.counts.entry(name).or_default() += u64::from(applies);
        }
    }

    fn single_response(
        &self,
        attempt: &Attempt,
        reply: &WriteBatchReply,
        position: usize,
    ) -> Response {
        let holders = match &reply.outcomes[position] {
            BatchWriteOutcome::Written(holders) => holders,
            BatchWriteOutcome::Skipped => return error(ErrorCode::Unavailable),
            BatchWriteOutcome::Unknown => return error(ErrorCode::UnknownOutcome),
        };
        let Call::Write(index) = attempt.call else { panic!("a batch consists of writes") };
        let op = self.history.op(index);
        let key = &self.layout.record_keys[index_of(op.key)];
        let names: Vec<_> = holders.iter().map(|at| reply.replicas[*at].clone()).collect();
        Response::Written(WriteReply {
            // A batch reply contains no versions, so the context is empty.
            context: ContextMacKey::new(CONTEXT_SECRET).encode_with_mac(
                CLUSTER_ID,
                key,
                &Context::default(),
            ),
            // A batch uses no fallbacks, so it guarantees W primaries.
            primaries: op.w.min(u8::try_from(names.len()).expect("a run has few nodes")),
            stored_on: names.clone(),
            durable_on: names,
            ..WriteReply::default()
        })
    }
}

fn error(code: ErrorCode) -> Response {
    Response::Error(ErrorBody::new(code, "the outcome of a write in a batch"))
}
