//! A client that creates, alters and drops buckets. It sometimes sends two changes concurrently to different
//! nodes.

use quorate_wire::{BucketChange, BucketOptions, Mode, Request, Response};

use crate::{
    clients::{ring_change_operator::EXTRA_PLACEMENT, workload::Call},
    options::{
        Options,
        sites::{PLACEMENT, STRONG_PLACEMENT},
    },
    oracle::{
        CheckResult,
        buckets::{BucketOracle, RequestedChange},
        fencing_tokens::BUCKETS,
    },
    world::{Event, World, rng::Rng},
};

/// How long a node may take to respond, in nanoseconds.
const TIMEOUT: u64 = 4_000_000_000;
/// Each change of a bucket sets one of its settings to a unique number, which identifies the change. This is
/// the first such number; it is above all ordinary values of that setting.
const FIRST_CHANGE_ID: u32 = 70_000;

/// Creates, alters and drops buckets at random, and records each of these requests for the oracle.
#[derive(Debug)]
pub(crate) struct BucketChangeClient {
    rng: Rng,
    interval: Option<u64>,
    nodes: usize,
    /// The placements from which new buckets choose. Empty if they specify only N.
    placements: &'static [&'static str],
    change_id: u32,
    pub(crate) oracle: BucketOracle,
}

impl BucketChangeClient {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0xb0c4),
            interval: options.bucket_interval,
            nodes: options.nodes + options.spare,
            placements: match options.sites.home_site_counts.len() {
                _ if !options.sites.is_on() => &[],
                0 => &[PLACEMENT, STRONG_PLACEMENT, EXTRA_PLACEMENT],
                // After a site is lost, the operator moves only these placements to a surviving site.
                homes => &BUCKETS[..homes],
            },
            change_id: FIRST_CHANGE_ID,
            oracle: BucketOracle::default(),
        }
    }

    fn next_delay(&mut self) -> Option<u64> {
        let interval = self.interval?;
        Some(self.rng.exponential(interval))
    }

    /// Chooses the mode and the quorums of a new bucket.
    fn random_settings(&mut self, mut options: BucketOptions, n: Option<u8>) -> BucketOptions {
        let n = n.unwrap_or_else(|| *self.rng.pick(&[1, 2, 3]));
        options.n = Some(n);
        options.mode =
            Some(*self.rng.pick(&[Mode::Siblings, Mode::Lww, Mode::Strong, Mode::Strong]));
        if !self.placements.is_empty() {
            options.n = None;
            options.placement = Some((*self.rng.pick(self.placements)).to_owned());
        } else if options.mode != Some(Mode::Strong) {
            for quorum in [&mut options.r, &mut options.w, &mut options.pr, &mut options.pw] {
                *quorum = self.rng.chance(500_000).then(|| n.min(*self.rng.pick(&[1, 2, 3])));
            }
            options.sloppy = Some(self.rng.chance(700_000));
        }
        options
    }

    /// Returns a random change, or with `n`, the creation of a bucket with that many replicas.
    fn random_change(&mut self, n: Option<u8>) -> Request {
        self.change_id += 1;
        let kind = if n.is_some() { 0 } else { self.rng.index(6) };
        let name = (*self.rng.pick(&BUCKETS)).to_owned();
        let options =
            BucketOptions { value_bytes_max: Some(self.change_id), ..BucketOptions::default() };
        let change = match kind {
            0..=2 => BucketChange::Create(self.random_settings(options, n)),
            3 => BucketChange::Set(options),
            _ => BucketChange::Drop,
        };
        self.oracle.record_request(RequestedChange {
            change_id: self.change_id,
            change: change.clone(),
            name: name.clone(),
            after_epoch: self.oracle.confirmed_epoch(),
        });
        change.for_bucket(name).with_timeout(3_000)
    }
}

impl World {
    pub(crate) fn plan_bucket_change(&mut self) {
        if let Some(pause) = self.bucket_changes.next_delay() {
            self.queue.push(self.now + pause, Event::BucketChange);
        }
    }

    pub(crate) fn step_bucket_changes(&mut self) {
        if !self.faults_on {
            return;
        }
        let twice = self.bucket_changes.rng.chance(400_000);
        for _ in 0..=usize::from(twice) {
            let target = self.bucket_changes.rng.index(self.bucket_changes.nodes);
            self.send_bucket_change(target, None);
        }
        self.plan_bucket_change();
    }

    /// Requests the creation of a bucket with `n` replicas. Its name may be taken.
    pub(crate) fn create_random_bucket(&mut self, target: usize, n: u8) {
        self.send_bucket_change(target, Some(n));
    }

    fn send_bucket_change(&mut self, target: usize, n: Option<u8>) {
        let request = self.bucket_changes.random_change(n);
        let call = Call::BucketChange(self.bucket_changes.change_id);
        let client = self.options.workload.clients;
        let attempt = self.workload.attempt(client, target, TIMEOUT, call, request);
        self.send_request(attempt);
    }

    pub(crate) fn check_bucket_change(
        &mut self,
        change_id: u32,
        response: &Response,
    ) -> CheckResult {
        let oracle = &mut self.bucket_changes.oracle;
        if let Response::Error(error) = response {
            return oracle.check_rejected(change_id, error.code, self.now);
        }
        oracle.check_confirmed(change_id, self.now)
    }

    /// Checks that every running node lists the buckets of the latest agreed configuration.
    pub(crate) fn compare_buckets(&self) -> CheckResult {
        for process in &self.processes {
            if let Some(node) = &process.machine {
                let name = &process.name;
                let listed = node.state_view().buckets();
                let oracle = &self.bucket_changes.oracle;
                oracle.check_final_state(name, &listed, self.now)?;
            }
        }
        Ok(())
    }
}
