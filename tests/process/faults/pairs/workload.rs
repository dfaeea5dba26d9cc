//! The workload of the fault-pair tests, which tracks the values that a read of each key may return.

use std::time::Duration;

use quorate_client::{Client, Error};
use quorate_harness::{DevCluster, wait_until, words};
use tokio::runtime::Runtime;

const KEYS: usize = 48;
/// Concurrent requests, so that the timeouts of unavailable keys overlap. More could overload a slow machine.
const CONCURRENCY: usize = 8;

/// Whether requests may fail. Wrong values are never allowed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Availability {
    Required,
    Optional,
}

struct TrackedKey {
    number: usize,
    timeout: Duration,
    /// The rounds a read may return: the last acknowledged write and later failed ones. `None` is a delete.
    allowed_rounds: Vec<Option<usize>>,
}

impl TrackedKey {
    const fn is_strong(&self) -> bool {
        self.number.is_multiple_of(4)
    }

    const fn bucket(&self) -> &'static str {
        if self.is_strong() { "strong" } else { "plain" }
    }

    /// Returns incompressible bytes. Every 23rd key has a value large enough to be stored in chunks.
    fn value(&self, round: usize) -> Vec<u8> {
        let mut value = vec![0; if self.number.is_multiple_of(23) { 34_000 } else { 400 }];
        let mut hasher = blake3::Hasher::new();
        hasher.update(format!("{} {round}", self.number).as_bytes());
        hasher.finalize_xof().fill(&mut value);
        value
    }

    async fn read(&self, client: &Client, replicas: u8) -> Result<quorate_client::Got, Error> {
        let mut get =
            client.bucket(self.bucket()).get(self.number.to_string()).timeout(self.timeout);
        if !self.is_strong() {
            get = get.r(replicas).pr(replicas);
        }
        let got = get.await?;
        let round_of = |value: &[u8]| {
            (0..4).find(|round| self.value(*round) == value).expect("a written value")
        };
        let mut found: Vec<_> =
            got.siblings.iter().map(|sibling| Some(round_of(&sibling.value))).collect();
        if found.is_empty() {
            found.push(None);
        }
        assert!(
            found.iter().all(|round| self.allowed_rounds.contains(round)),
            "key {} of {} with r={replicas} has the rounds {found:?} instead of {:?}",
            self.number,
            self.bucket(),
            self.allowed_rounds
        );
        Ok(got)
    }

    async fn write(&mut self, client: &Client, round: Option<usize>) -> Result<(), Error> {
        let context = self.read(client, 2).await?.context;
        let name = self.number.to_string();
        self.allowed_rounds.push(round);
        // The buckets have strict quorums, so every later read must see an acknowledged write.
        if let Some(round) = round {
            let put = client.bucket(self.bucket()).put(name, self.value(round));
            put.context(&context).timeout(self.timeout).await?;
        } else {
            client.bucket(self.bucket()).delete(name).timeout(self.timeout).await?;
        }
        self.allowed_rounds = vec![round];
        Ok(())
    }
}

pub(super) struct Workload {
    client: Client,
    keys: Vec<TrackedKey>,
    runtime: Runtime,
}

impl Workload {
    pub(super) fn new(dev: &DevCluster) -> Self {
        dev.ok(&words("bucket create strong --mode strong"));
        dev.ok(&words("bucket create plain --sloppy false"));
        let runtime = Runtime::new().unwrap();
        let key =
            |number| TrackedKey { number, timeout: Duration::ZERO, allowed_rounds: vec![None] };
        Self { client: runtime.block_on(dev.client()), keys: (0..KEYS).map(key).collect(), runtime }
    }

    /// Round 0 writes all keys. Each later round overwrites or deletes another two thirds of them.
    pub(super) fn write(&mut self, round: usize, availability: Availability) {
        let client = self.client.clone();
        self.for_each_key(&client, availability, |client, mut key| async move {
            let turn = key.number + round;
            let result = if round > 0 && turn.is_multiple_of(3) {
                Ok(())
            } else {
                let is_put = round == 0 || turn % 5 != 2;
                key.write(&client, is_put.then_some(round)).await
            };
            (key, result)
        });
    }

    /// Reads every key from `replicas` replicas, and checks its value.
    pub(super) fn check(&mut self, replicas: u8, availability: Availability) {
        self.check_with(&self.client.clone(), replicas, availability);
    }

    /// Reads a node's copies with r=1, so that no other replica hides a stale value. Call after convergence.
    pub(super) fn check_node(&mut self, dev: &DevCluster, number: u16) {
        let builder = Client::builder(&dev.profile()).pin(dev.address(number));
        if let Ok(client) = self.runtime.block_on(builder.connect()) {
            self.check_with(&client, 1, Availability::Optional);
        }
    }

    fn check_with(&mut self, client: &Client, replicas: u8, availability: Availability) {
        self.for_each_key(client, availability, |client, key| async move {
            let result = key.read(&client, replicas).await.map(drop);
            (key, result)
        });
    }

    /// Sends a request for each key, and repeats it until it succeeds if availability is required.
    fn for_each_key<F>(
        &mut self,
        client: &Client,
        availability: Availability,
        request: impl Fn(Client, TrackedKey) -> F,
    ) where
        F: Future<Output = (TrackedKey, Result<(), Error>)> + Send + 'static,
    {
        let is_required = availability == Availability::Required;
        let timeout = Duration::from_secs(if is_required { 20 } else { 3 });
        let mut keys = std::mem::take(&mut self.keys).into_iter().peekable();
        while keys.peek().is_some() {
            let mut pending: Vec<_> = keys.by_ref().take(CONCURRENCY).collect();
            wait_until("every key is available", || {
                let start = |key| {
                    self.runtime.spawn(request(client.clone(), TrackedKey { timeout, ..key }))
                };
                let tasks: Vec<_> = pending.drain(..).map(start).collect();
                let mut outcome = Ok(());
                for task in tasks {
                    let (key, result) = self.runtime.block_on(task).unwrap();
                    if result.is_err() && is_required {
                        pending.push(key);
                        outcome = result;
                    } else {
                        self.keys.push(key);
                    }
                }
                outcome
            });
        }
    }
}
