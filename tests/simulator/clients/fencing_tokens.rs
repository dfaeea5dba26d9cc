//! Clients of buckets that lose their history, either by being dropped and recreated, or by losing a majority
//! of their few replicas with one disk, node or site. `oracle::fencing_tokens` checks the responses.

use quorate_wire::{GetRequest, Request, WriteRequest};

use crate::{
    clients::{op_ids_and_node_affinity::ClientBehaviour, workload::Call},
    options::Options,
    oracle::{
        fencing_tokens::{BUCKETS, FencingTokenOracle},
        lost_range_recovery::UnrecoverableLosses,
    },
    world::{Event, World, rng::Rng},
};

const KEYS: [&str; 3] = ["a", "b", "c"];
/// The mean time between two requests, in nanoseconds.
const INTERVAL: u64 = 60_000_000;
const TIMEOUT_MS: u32 = 1_000;

#[derive(Clone, Copy, Debug)]
enum TokenAction {
    Put,
    /// A conditional put that expects a random version from the key's history.
    PutIfOldVersion,
    /// A put with the context of the first write, which may belong to a dropped bucket.
    PutWithContext,
    Delete,
    Get,
}

/// Puts, deletes and reads a few keys, and reuses old versions in conditional writes.
#[derive(Debug)]
pub(crate) struct TokenClients {
    rng: Rng,
    callers: ClientBehaviour,
    pub(crate) is_on: bool,
    pub(crate) oracle: FencingTokenOracle,
    pub(crate) losses: UnrecoverableLosses,
}

impl TokenClients {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0x70ce),
            callers: ClientBehaviour::new(options, 0x70cf),
            is_on: options.bucket_interval.is_some() || !options.sites.home_site_counts.is_empty(),
            oracle: FencingTokenOracle::default(),
            losses: UnrecoverableLosses::default(),
        }
    }
}

impl World {
    /// Sends a request, and schedules the next one.
    pub(crate) fn step_fencing_tokens(&mut self) {
        if !self.faults_on || !self.tokens.is_on {
            return;
        }
        let rng = &mut self.tokens.rng;
        let bucket = *rng.pick(&BUCKETS);
        let key = *rng.pick(&KEYS);
        let action = *rng.pick(&[
            TokenAction::Put,
            TokenAction::Put,
            TokenAction::PutIfOldVersion,
            TokenAction::PutWithContext,
            TokenAction::Delete,
            TokenAction::Get,
        ]);
        self.queue.push(self.now + 1 + rng.exponential(INTERVAL), Event::FencingTokenOp);
        self.send_token_request(bucket, key, action);
    }

    /// Writes each key once more, because a lost site may be removed only after the faults have ended.
    pub(crate) fn write_final_tokens(&mut self) {
        if !self.tokens.is_on {
            return;
        }
        for bucket in BUCKETS {
            for key in KEYS {
                self.send_token_request(bucket, key, TokenAction::Put);
            }
        }
        self.run_until(self.now + 2_000_000 * u64::from(TIMEOUT_MS));
    }

    fn send_token_request(&mut self, bucket: &'static str, key: &'static str, action: TokenAction) {
        let running: Vec<_> = (self.processes.iter().enumerate())
            .filter_map(|(node, process)| {
                Some((node, process.machine.as_ref()?.state_view().config().epoch))
            })
            .collect();
        if running.is_empty() {
            return;
        }
        let (target, epoch) = *self.tokens.rng.pick(&running);
        let oracle = &mut self.tokens.oracle;
        oracle.record_config(self.rings.newest());
        let number = oracle.record_request(bucket, key, epoch, self.crashes);
        let mut write = WriteRequest {
            bucket: bucket.to_owned(),
            key: key.into(),
            value: Some(number.to_string().into()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        };
        let id = self.tokens.callers.begin_write(0, self.now, self.options.wall_shift_ms);
        id.apply_to(&mut write, false);
        let request = match action {
            TokenAction::Put => Request::Put(write),
            TokenAction::PutWithContext => {
                Request::Put(WriteRequest { context: oracle.first_context(bucket, key), ..write })
            }
            TokenAction::Delete => Request::Delete(WriteRequest { value: None, ..write }),
            TokenAction::PutIfOldVersion => {
                let saved = oracle.versions(bucket, key);
                let if_version = (!saved.is_empty()).then(|| *self.tokens.rng.pick(&saved));
                Request::Put(WriteRequest { if_version, ..write })
            }
            TokenAction::Get => Request::Get(GetRequest {
                bucket: write.bucket,
                key: write.key,
                timeout_ms: TIMEOUT_MS,
                ..GetRequest::default()
            }),
        };
        let client = self.options.workload.clients;
        let budget = u64::from(TIMEOUT_MS) * 1_000_000;
        let attempt =
            self.workload.attempt(client, target, budget, Call::FencingToken(number), request);
        self.send_request(attempt);
    }
}
