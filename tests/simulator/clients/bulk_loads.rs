//! Bulk loads of one bucket, with concurrent readers and writers. `oracle::bulk_loads` checks the responses.
//!
//! Each bulk load writes a value that identifies its bucket generation to all [`KEYS`]. Bulk loads are also
//! resumed, replaced, cancelled, abandoned and rolled back. The bucket may have any mode that supports swaps.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_wire::{
    BucketChange, BucketOptions, ErrorCode, GetRequest, IndexInfo, KeysRequest, Mode, Request,
    Response, TermKind, UpdateKind, WriteGuard, WriteRequest,
    bulk_load::{BulkLoad, BulkLoadChange},
};

use crate::{
    clients::{op_ids_and_node_affinity::ClientBehaviour, workload::Call},
    faults::nemesis::Corruption,
    options::Options,
    oracle::{
        CheckResult,
        bulk_loads::{BUCKET, BulkLoadOracle, CLIENTS_KEY, KEYS},
    },
    world::{Event, World, rng::Rng},
};

const SECOND: u64 = 1_000_000_000;
/// The mean time between two requests, in nanoseconds.
const INTERVAL: u64 = 50_000_000;
const TIMEOUT_MS: u32 = 2_000;
const LEASE_MS: u32 = 5_000;
const MODES: [Mode; 4] = [Mode::Siblings, Mode::Lww, Mode::Document, Mode::Counter];

/// The client that runs bulk loads (the loader), and the ordinary clients of the same bucket.
#[derive(Debug)]
pub(crate) struct BulkLoadClients {
    rng: Rng,
    callers: ClientBehaviour,
    is_on: bool,
    bulk_load: Option<BulkLoad>,
    mode: Mode,
    /// The ticket of the last swap that was requested.
    last_swap_ticket: Option<u64>,
    /// The bucket generation and key of each acknowledged write.
    acked_writes: BTreeSet<(String, Bytes)>,
    /// The earliest time of the loader's next bucket change.
    next_change: u64,
    /// True once puts without a context have filled the clients' key with siblings. After the faults, the key
    /// is then read, and the next put replaces the siblings with that read's context.
    is_clients_key_full: bool,
    clients_key_context: Option<Bytes>,
    pub(crate) oracle: BulkLoadOracle,
}

impl BulkLoadClients {
    pub(crate) fn new(options: &Options) -> Self {
        let mut rng = Rng::new(options.seed, 0x5a9b);
        Self {
            is_on: options.bucket_interval.is_some() && rng.chance(600_000)
                || options.sites.is_on() && rng.chance(250_000),
            rng,
            callers: ClientBehaviour::new(options, 0x5a9c),
            bulk_load: None,
            // Outside LWW mode, a wrong cluster time can make every write look like an expired retry.
            mode: if options.keeps_true_time() {
                *Rng::new(options.seed, 0x5a9d).pick(&MODES)
            } else {
                Mode::Lww
            },
            last_swap_ticket: None,
            acked_writes: BTreeSet::new(),
            next_change: 0,
            is_clients_key_full: false,
            clients_key_context: None,
            oracle: BulkLoadOracle::default(),
        }
    }

    /// Updates the loader's state from a response.
    pub(crate) fn on_response(&mut self, request: &Request, response: &Response) {
        if let (Request::Put(write), Response::Written(_)) = (request, response) {
            self.acked_writes.insert((write.bucket.clone(), write.key.clone()));
        } else if let Response::Bucket(info) = response {
            self.bulk_load = info.open_load().cloned();
        } else if let Response::Error(error) = response {
            self.is_clients_key_full |= error.code == ErrorCode::TooManySiblings;
        } else if let (Request::Get(get), Response::Got(got)) = (request, response)
            && get.key == CLIENTS_KEY
        {
            self.clients_key_context.clone_from(&got.context);
        }
    }

    /// Returns the bucket generation of the open bulk load and a key that it has not written yet.
    fn next_missing_key(&self) -> Option<(String, &'static str)> {
        let generation = &self.bulk_load.as_ref()?.contents;
        let is_missing = |key: &&'static str| {
            !self.acked_writes.contains(&(generation.clone(), Bytes::from(*key)))
        };
        Some((generation.clone(), KEYS.into_iter().find(is_missing)?))
    }

    fn random_change(&mut self) -> BucketChange {
        let Some(info) = self.oracle.bucket() else {
            return BucketChange::Create(BucketOptions {
                mode: Some(self.mode),
                siblings_max: Some(1_000),
                sloppy: Some(false),
                r: Some(*self.rng.pick(&[1, 2, 2])),
                w: Some(1),
                ..BucketOptions::default()
            });
        };
        if info.indexes.is_empty() && self.mode != Mode::Counter && self.rng.chance(200_000) {
            return BucketChange::CreateIndex(IndexInfo {
                name: "mark".to_owned(),
                pointer: "/mark".to_owned(),
                kind: TermKind::Number,
                id: 0,
            });
        }
        let oldest = info.kept().last().map(|kept| kept.contents.clone());
        let is_complete = self.next_missing_key().is_none();
        let ticket = self.bulk_load.as_ref().map(|bulk_load| bulk_load.ticket);
        BucketChange::Load(match (self.rng.index(10), ticket, oldest) {
            (0, _, Some(oldest)) => {
                self.oracle.freed.insert(oldest.clone());
                BulkLoadChange::Free(oldest)
            }
            (1, Some(ticket), _) => BulkLoadChange::Cancel(ticket),
            (1 | 4, None, to @ Some(_)) => BulkLoadChange::Rollback(to),
            (2, _, Some(_)) | (3 | 5, None, Some(_)) => BulkLoadChange::Rollback(None),
            (6, None, Some(_)) => BulkLoadChange::Swap(self.last_swap_ticket.unwrap_or(0)),
            (4.., Some(ticket), _) if is_complete => {
                BulkLoadChange::Swap(*self.last_swap_ticket.insert(ticket))
            }
            (4.., Some(ticket), _) => BulkLoadChange::Renew(ticket),
            _ => {
                BulkLoadChange::Begin { source: self.rng.index(2).to_string(), lease_ms: LEASE_MS }
            }
        })
    }
}

fn get(key: &'static str) -> Request {
    Request::Get(GetRequest {
        bucket: BUCKET.to_owned(),
        key: key.into(),
        timeout_ms: TIMEOUT_MS,
        ..GetRequest::default()
    })
}

impl World {
    /// Sends a request, and schedules the next one.
    pub(crate) fn step_bulk_loads(&mut self) {
        let clients = &mut self.bulk_loads;
        if !self.faults_on || !clients.is_on {
            return;
        }
        self.queue.push(self.now + 1 + clients.rng.exponential(INTERVAL), Event::BulkLoadOp);
        let request = match (clients.rng.index(6), clients.next_missing_key()) {
            _ if clients.next_change <= self.now => {
                clients.next_change = self.now + SECOND / 4 + clients.rng.exponential(SECOND / 2);
                let change = clients.random_change();
                clients.oracle.rollbacks.record_request(&change);
                change.for_bucket(BUCKET).with_timeout(TIMEOUT_MS)
            }
            (0..=2, Some((generation, key))) => self.bulk_load_put(generation, key),
            (3, _) => self.bulk_load_put(BUCKET.to_owned(), CLIENTS_KEY),
            (4, _) => Request::Keys(KeysRequest {
                bucket: BUCKET.to_owned(),
                limit: 10,
                timeout_ms: TIMEOUT_MS,
                ..KeysRequest::default()
            }),
            _ => get(KEYS[clients.rng.index(KEYS.len())]),
        };
        self.send_bulk_request(request);
        self.maybe_corrupt(Corruption::BulkLoadedRecord);
    }

    /// Checks that an abandoned bulk load expires after the faults, and that the bucket is then available.
    pub(crate) fn abandon_bulk_load(&mut self) -> CheckResult {
        self.bulk_loads.oracle.reset_service_check();
        let limit = self.now + 60 * SECOND;
        while self.violation.is_none()
            && let Err(violation) = self.bulk_loads.oracle.check_service(self.now)
        {
            if limit < self.now {
                return Err(violation);
            }
            let put = self.bulk_load_put(BUCKET.to_owned(), CLIENTS_KEY);
            let reread = self.bulk_loads.is_clients_key_full.then(|| get(CLIENTS_KEY));
            for request in KEYS.map(get).into_iter().chain([put]).chain(reread) {
                self.send_bulk_request(request);
                self.run_until(self.now + SECOND / 2);
            }
            self.run_until(self.now + 3 * SECOND);
        }
        Ok(())
    }

    fn bulk_load_put(&mut self, bucket: String, key: &'static str) -> Request {
        let bulk_load =
            self.bulk_loads.bulk_load.as_ref().filter(|bulk_load| bulk_load.contents == bucket);
        let mut write = WriteRequest {
            guard: bulk_load.map(|bulk_load| WriteGuard::BulkLoadTicket(bulk_load.ticket)),
            value: Some(self.bulk_loads.oracle.value_for(&bucket)),
            update: if self.bulk_loads.oracle.has_counters() {
                UpdateKind::Increment
            } else {
                UpdateKind::Set
            },
            context: self.bulk_loads.clients_key_context.take(),
            bucket,
            key: key.into(),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        };
        let id = self.bulk_loads.callers.begin_write(0, self.now, self.options.wall_shift_ms);
        id.apply_to(&mut write, false);
        Request::Put(write)
    }

    fn send_bulk_request(&mut self, request: Request) {
        let target = self.bulk_loads.rng.index(self.processes.len());
        let Some(node) = &self.processes[target].machine else {
            return;
        };
        let call =
            Call::BulkLoad(node.state_view().config().epoch.get(), self.rings.newest().epoch.get());
        let client = self.options.workload.clients;
        let attempt = self.workload.attempt(client, target, 3 * SECOND, call, request);
        self.send_request(attempt);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_cluster::TestCluster;

    #[test]
    fn final_write_replaces_the_siblings_that_fill_its_key() {
        let mut options = Options::fault_free(1);
        options.limits.siblings_bytes_max = 10;
        let mut cluster = TestCluster::with_options(options);
        let options = BucketOptions { siblings_max: Some(1_000), ..BucketOptions::default() };
        let create = BucketChange::Create(options).for_bucket(BUCKET).with_timeout(TIMEOUT_MS);
        cluster.request(0, create, TIMEOUT_MS);
        let world = &mut cluster.world;
        for _ in 0..10 {
            let put = world.bulk_load_put(BUCKET.to_owned(), CLIENTS_KEY);
            world.send_bulk_request(put);
            world.run_until(world.now + INTERVAL);
        }
        assert!(world.bulk_loads.is_clients_key_full);
        world.abandon_bulk_load().unwrap();
        assert!(world.violation.is_none(), "{:?}", world.violation);
    }
}
