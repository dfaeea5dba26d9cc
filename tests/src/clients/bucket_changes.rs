//! Decides which buckets clients create, change and drop during a run. Sometimes two changes are
//! sent at once, to different nodes.

use quorate_wire::{BucketChange, BucketOptions, Mode, Request, Response};

use crate::{
    clients::{operator::OTHER, workload::Call},
    options::{
        Options,
        sites::{PLACEMENT, STRONG_PLACEMENT},
    },
    oracle::{
        CheckResult,
        buckets::{Buckets, RequestedChange},
        tokens::BUCKETS,
    },
    world::{Event, World, rng::Rng},
};

/// How long a node may take to answer, in nanoseconds.
const BUDGET: u64 = 4_000_000_000;
/// Each change of a bucket sets one of its settings to a unique number, which identifies the change. This is
/// the first such number; it is above all ordinary values of that setting.
const FIRST_MARK: u32 = 70_000;

/// Creates, alters and drops buckets at random, and records each of these requests for the oracle.
#[derive(Debug)]
pub(crate) struct BucketChanges {
    rng: Rng,
    interval: Option<u64>,
    nodes: usize,
    /// The placements of new buckets. Empty if they have only an n.
    placements: &'static [&'static str],
    mark: u32,
    pub(crate) history: Buckets,
}

impl BucketChanges {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0xb0c4),
            interval: options.bucket_interval,
            nodes: options.nodes + options.spare,
            placements: match options.sites.homes.len() {
                _ if !options.sites.is_on() => &[],
                0 => &[PLACEMENT, STRONG_PLACEMENT, OTHER],
                // If a site dies, the operator moves only these placements to another one.
                homes => &BUCKETS[..homes],
            },
            mark: FIRST_MARK,
            history: Buckets::default(),
        }
    }

    fn pause(&mut self) -> Option<u64> {
        let interval = self.interval?;
        Some(self.rng.exponential(interval))
    }

    /// Chooses the mode and the quorums of a new bucket.
    fn some_settings(&mut self, mut options: BucketOptions, n: Option<u8>) -> BucketOptions {
        let n = n.unwrap_or_else(|| *self.rng.pick(&[1, 2, 3]));
        options.n = Some(n);
        options.mode =
            Some(
                *self
                    .rng
                    .pick(&[Mode::Siblings, Mode::Lww, Mode::Strong, Mode::Strong]),
            );
        if !self.placements.is_empty() {
            options.n = None;
            options.placement = Some((*self.rng.pick(self.placements)).to_owned());
        } else if options.mode != Some(Mode::Strong) {
            for quorum in [
                &mut options.r,
                &mut options.w,
                &mut options.pr,
                &mut options.pw,
            ] {
                *quorum = self
                    .rng
                    .chance(500_000)
                    .then(|| n.min(*self.rng.pick(&[1, 2, 3])));
            }
            options.sloppy = Some(self.rng.chance(700_000));
        }
        options
    }

    /// Returns a random change, or with `n`, the creation of a bucket with that many replicas.
    fn wish(&mut self, n: Option<u8>) -> Request {
        self.mark += 1;
        let kind = if n.is_some() { 0 } else { self.rng.index(6) };
        let name = (*self.rng.pick(&BUCKETS)).to_owned();
        let options = BucketOptions {
            value_bytes_max: Some(self.mark),
            ..BucketOptions::default()
        };
        let change = match kind {
            0..=2 => BucketChange::Create(self.some_settings(options, n)),
            3 => BucketChange::Set(options),
            _ => BucketChange::Drop,
        };
        self.history.asked(RequestedChange {
            mark: self.mark,
            change: change.clone(),
            name: name.clone(),
            after: self.history.confirmed(),
        });
        change.of(name).within(3_000)
    }
}

impl World {
    pub(crate) fn plan_define(&mut self) {
        if let Some(pause) = self.bucket_changes.pause() {
            self.queue.plan(self.now + pause, Event::Define);
        }
    }

    pub(crate) fn define_some(&mut self) {
        if !self.faulty {
            return;
        }
        let twice = self.bucket_changes.rng.chance(400_000);
        for _ in 0..=usize::from(twice) {
            let target = self.bucket_changes.rng.index(self.bucket_changes.nodes);
            self.define(target, None);
        }
        self.plan_define();
    }

    pub(crate) fn create_single_replica_bucket(&mut self, target: usize) {
        self.define(target, Some(1));
    }

    /// Sends one change of a bucket to a node.
    fn define(&mut self, target: usize, n: Option<u8>) {
        let request = self.bucket_changes.wish(n);
        let call = Call::Define(self.bucket_changes.mark);
        let client = self.options.workload.clients;
        let attempt = self.workload.attempt(client, target, BUDGET, call, request);
        self.send_request(attempt);
    }

    pub(crate) fn check_definition(&mut self, mark: u32, response: &Response) -> CheckResult {
        let history = &mut self.bucket_changes.history;
        if let Response::Error(error) = response {
            return history.not_made(mark, error.code, self.now);
        }
        history.made(mark, self.now)
    }

    /// Checks that all nodes know the buckets that were agreed on last.
    pub(crate) fn compare_buckets(&self) -> CheckResult {
        for process in &self.processes {
            if let Some(node) = &process.machine {
                let name = &process.name;
                let listed = node.view().buckets();
                let history = &self.bucket_changes.history;
                history.at_the_end(name, &listed, self.now)?;
            }
        }
        Ok(())
    }
}
