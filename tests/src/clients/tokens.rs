//! Clients of the buckets whose history breaks. Those are dropped and created again, or have so few replicas
//! that one lost disk, node or site takes a majority. `oracle::tokens` checks the answers.

use quorate_wire::{GetRequest, Request, WriteRequest};

use crate::{
    clients::{callers::Callers, workload::Call},
    options::Options,
    oracle::{
        gaps::Losses,
        tokens::{BUCKETS, Tokens},
    },
    world::{Event, World, rng::Rng},
};

const KEYS: [&str; 3] = ["a", "b", "c"];
/// The mean time between two requests, in nanoseconds.
const INTERVAL: u64 = 60_000_000;
const TIMEOUT_MS: u32 = 1_000;

#[derive(Clone, Copy, Debug)]
enum Action {
    Put,
    /// A put on the condition of any version that the key ever had.
    PutIfSaved,
    /// A put with the context of the first write, which may belong to a dropped bucket.
    PutWithContext,
    Delete,
    Get,
}

/// Puts, deletes and reads a few keys, and presents versions that it has saved.
#[derive(Debug)]
pub(crate) struct TokenClients {
    rng: Rng,
    callers: Callers,
    pub(crate) is_on: bool,
    pub(crate) oracle: Tokens,
    pub(crate) losses: Losses,
}

impl TokenClients {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0x70ce),
            callers: Callers::new(options, 0x70cf),
            is_on: options.bucket_interval.is_some() || !options.sites.homes.is_empty(),
            oracle: Tokens::default(),
            losses: Losses::default(),
        }
    }
}

impl World {
    /// Sends a request, and schedules the next one.
    pub(crate) fn take_some_token(&mut self) {
        if !self.faulty || !self.tokens.is_on {
            return;
        }
        let rng = &mut self.tokens.rng;
        let bucket = *rng.pick(&BUCKETS);
        let key = *rng.pick(&KEYS);
        let action = *rng.pick(&[
            Action::Put,
            Action::Put,
            Action::PutIfSaved,
            Action::PutWithContext,
            Action::Delete,
            Action::Get,
        ]);
        self.queue
            .plan(self.now + 1 + rng.exponential(INTERVAL), Event::Token);
        self.ask_for_token(bucket, key, action);
    }

    /// Writes each key once more, because a lost site may be given up only after the faults have ended.
    pub(crate) fn take_last_tokens(&mut self) {
        if !self.tokens.is_on {
            return;
        }
        for bucket in BUCKETS {
            for key in KEYS {
                self.ask_for_token(bucket, key, Action::Put);
            }
        }
        self.run_until(self.now + 2_000_000 * u64::from(TIMEOUT_MS));
    }

    fn ask_for_token(&mut self, bucket: &'static str, key: &'static str, action: Action) {
        let running: Vec<_> = (self.processes.iter().enumerate())
            .filter_map(|(node, process)| {
                Some((node, process.machine.as_ref()?.view().config().epoch))
            })
            .collect();
        if running.is_empty() {
            return;
        }
        let (target, epoch) = *self.tokens.rng.pick(&running);
        let oracle = &mut self.tokens.oracle;
        oracle.adopted(self.rings.newest());
        let number = oracle.sent(bucket, key, epoch, self.deaths);
        let mut write = WriteRequest {
            bucket: bucket.to_owned(),
            key: key.into(),
            value: Some(number.to_string().into()),
            timeout_ms: TIMEOUT_MS,
            ..WriteRequest::default()
        };
        let id = self
            .tokens
            .callers
            .begin(0, self.now, self.options.wall_shift_ms);
        id.mark(&mut write, false);
        let request = match action {
            Action::Put => Request::Put(write),
            Action::PutWithContext => Request::Put(WriteRequest {
                context: oracle.first_context(bucket, key),
                ..write
            }),
            Action::Delete => Request::Delete(WriteRequest {
                value: None,
                ..write
            }),
            Action::PutIfSaved => {
                let saved = oracle.versions(bucket, key);
                let if_version = (!saved.is_empty()).then(|| *self.tokens.rng.pick(&saved));
                Request::Put(WriteRequest {
                    if_version,
                    ..write
                })
            }
            Action::Get => Request::Get(GetRequest {
                bucket: write.bucket,
                key: write.key,
                timeout_ms: TIMEOUT_MS,
                ..GetRequest::default()
            }),
        };
        let client = self.options.workload.clients;
        let budget = u64::from(TIMEOUT_MS) * 1_000_000;
        let attempt = self
            .workload
            .attempt(client, target, budget, Call::Token(number), request);
        self.send_request(attempt);
    }
}
