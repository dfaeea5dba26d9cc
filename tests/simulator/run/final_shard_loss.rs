//! P1, P8: a range without an intact copy is reported and never reads as absent, and a range with enough
//! intact copies is served.
//!
//! A run that loses shards ends with the loss of the same shard on several nodes, or on all. That destroys
//! acknowledged writes, so it follows the other checks, which then need no exemption for it. It is judged by
//! *probes*: keys of an eventual and a strong bucket, whose values grow by one byte with each write.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_model::storage::{RecordKey, lost_range::LostTokenRange};
use quorate_ring::Token;
use quorate_store::memory::DiskImage;
use quorate_wire::{
    ConditionKind, ErrorCode, GetRequest, MaintenanceReply, MaintenanceRequest, Mode, Request,
    Response, WriteRequest,
};

use super::SECOND;
use crate::{
    options::PROBE_BUCKETS,
    oracle::{
        CheckResult, Violation, convergence::RECOVERY_MAX, exempt_if,
        lost_range_recovery::ReplicaLocator,
    },
    world::{World, key_owners::TOKEN_SEED, rng::Rng},
};

const GUARANTEE: &str = "lost shards (P1, P8)";
const MS: u64 = 1_000_000;
const PROBES_PER_BUCKET: usize = 16;
const WRITE_ATTEMPTS_MAX: usize = 8;
const TIMEOUT_MS: u32 = 1_000;

/// What happens to a shard's data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Wiped,
    Restored,
    LogTail,
    AllBlocks,
}

/// What must become of a probe's range once the cluster has settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Served,
    Reported,
    /// Too many replicas are struck, but the first may have recovered before the last loss.
    Either,
}

#[derive(Clone, Debug)]
struct Probe {
    bucket: &'static str,
    is_strong: bool,
    key: RecordKey,
    replicas: Vec<usize>,
    /// The length of the last acknowledged value.
    acked: usize,
    /// The length of the oldest value that a read may return. Zero allows the key to be absent.
    floor: usize,
    outcome: Outcome,
}

/// Returns the length of the newest of a probe's values, or zero if there is none.
fn newest<'a>(values: impl Iterator<Item = &'a Option<Bytes>>) -> usize {
    values.flatten().map(Bytes::len).max().unwrap_or(0)
}

impl World {
    /// Destroys one or two shards on several nodes. Reads the probes before and after `accept-loss`.
    pub(super) fn lose_shards_on_several_nodes(&mut self) -> CheckResult {
        if !self.options.loses_shards() || self.violation.is_some() {
            return Ok(());
        }
        let mut rng = Rng::new(self.options.seed, 0x5a05);
        let mut backups: Vec<_> = self.processes.iter().map(|it| it.disk.snapshot()).collect();
        let mut probes = self.probes();
        self.write_probes(&mut probes, 1);
        if let Some(probe) = probes.iter().find(|probe| probe.acked == 0) {
            return Err(Violation::new(GUARANTEE, self.now, format!("cannot write {probe:?}")));
        }
        // Meanwhile, the members learn that the backups are outdated.
        self.run_until(self.now + 5 * SECOND);
        if rng.chance(600_000) {
            self.crash(rng.index(self.options.nodes), Some(rng.between(2_000, 6_000) * MS));
        }
        self.write_probes(&mut probes, 2);

        let losses = self.draw_losses(&mut rng, &backups);
        let pause_max = *rng.pick(&[0, 0, 50 * MS, 2 * SECOND]);
        let mut accepted = Vec::new();
        for probe in &mut probes {
            let left = self.set_expectations(probe, &losses, pause_max == 0);
            accepted.push(Probe { floor: left, outcome: Outcome::Served, ..probe.clone() });
        }
        for (&shard, &loss) in &losses {
            let backup = std::mem::take(&mut backups[shard]);
            self.lose_shard(shard, loss, backup, rng.between(5, 300) * MS);
            if pause_max > 0 {
                self.run_until(self.now + rng.below(pause_max));
            }
        }
        self.await_outcomes(probes)?;
        self.wait_for_refills(Self::accept_reported_losses)?;
        self.await_outcomes(accepted)
    }

    fn probes(&self) -> Vec<Probe> {
        let locator = ReplicaLocator::new(self.rings.newest());
        let mut probes = Vec::new();
        for (bucket, mode) in PROBE_BUCKETS {
            let id = locator.bucket_id(bucket).expect("the run has the bucket");
            for number in 0..PROBES_PER_BUCKET {
                let name = Bytes::from(number.to_string());
                let key = RecordKey::new(Token::for_key(TOKEN_SEED, bucket, &name).get(), id, name);
                probes.push(Probe {
                    bucket,
                    is_strong: mode == Mode::Strong,
                    replicas: locator.serving(self, &key),
                    key,
                    acked: 0,
                    floor: 0,
                    outcome: Outcome::Served,
                });
            }
        }
        probes
    }

    fn write_probes(&mut self, probes: &mut [Probe], length: usize) {
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let open: Vec<_> = probes.iter_mut().filter(|probe| probe.acked < length).collect();
            let puts = open.iter().map(|probe| {
                Request::Put(WriteRequest {
                    bucket: probe.bucket.to_owned(),
                    key: probe.key.key.clone(),
                    value: Some(vec![b'x'; length].into()),
                    op_id: u128::from(self.now).to_be_bytes().to_vec().into(),
                    timeout_ms: TIMEOUT_MS,
                    ..WriteRequest::default()
                })
            });
            let puts = puts.collect();
            for (probe, response) in open.into_iter().zip(self.call_all(puts)) {
                if matches!(response, Some(Response::Written(_))) {
                    probe.acked = length;
                }
            }
        }
    }

    /// Chooses the victims. A majority keeps its directories, or no configuration could be agreed on.
    fn draw_losses(&self, rng: &mut Rng, backups: &[DiskImage]) -> BTreeMap<usize, Loss> {
        let (nodes, count) = (self.options.nodes, self.processes.len());
        let mut losses = BTreeMap::new();
        for _ in 0..rng.between(1, 2) {
            let first = rng.index(count / nodes) * nodes;
            let all = [Loss::Wiped, Loss::Restored, Loss::LogTail, Loss::AllBlocks];
            // Often only whole directories are lost, so that no replica starts with a gap.
            let kinds = &all[..*rng.pick(&[2, all.len()])];
            for shard in first..first + nodes {
                if rng.chance(800_000) {
                    losses.insert(shard, *rng.pick(kinds));
                }
            }
        }
        let mut replaced = Vec::new();
        for (shard, loss) in losses.iter_mut().filter(|(_, loss)| **loss != Loss::AllBlocks) {
            if 2 * (replaced.len() + 1) < count {
                replaced.push(*shard);
            } else {
                *loss = Loss::AllBlocks;
            }
        }
        for (shard, loss) in losses.iter_mut().filter(|(_, loss)| **loss == Loss::Restored) {
            if !self.is_rollback_detectable_without(*shard, &backups[*shard], &replaced) {
                *loss = Loss::Wiped;
            }
        }
        losses
    }

    /// Decides what the coming losses may do to a probe. Returns the length of the value that they spare.
    fn set_expectations(
        &self,
        probe: &mut Probe,
        losses: &BTreeMap<usize, Loss>,
        are_simultaneous: bool,
    ) -> usize {
        let stored = |shard: &usize| self.stored_length(*shard, &probe.key);
        let spared: Vec<usize> =
            probe.replicas.iter().filter(|it| !losses.contains_key(*it)).map(stored).collect();
        let left = spared.iter().max().map_or(0, |newest| probe.acked.min(*newest));
        let is_everywhere = probe.replicas.iter().all(|shard| stored(shard) > 0);
        // A strong key loses no write without a report. An eventual one may fall back to an intact replica.
        let (floor, needed) = if probe.is_strong {
            (probe.acked, probe.replicas.len() / 2 + 1)
        } else {
            (left.max(is_everywhere.into()), 1)
        };
        probe.floor = floor;
        if spared.len() < needed {
            probe.outcome = if are_simultaneous { Outcome::Reported } else { Outcome::Either };
        }
        left
    }

    fn stored_length(&self, shard: usize, key: &RecordKey) -> usize {
        let record = self.copy_on(shard, key);
        record.map_or(0, |record| newest(record.version_set.siblings().map(|(_, it)| &it.value)))
    }

    fn lose_shard(&mut self, shard: usize, loss: Loss, backup: DiskImage, down: u64) {
        let name = &self.processes[shard].name;
        self.trace.log(self.now, format_args!("fault: {name} is lost: {loss:?}"));
        self.count_fault("shards_lost_together", true);
        match loss {
            Loss::Wiped => self.replace_directory(shard, Some(down), DiskImage::default()),
            Loss::Restored => self.replace_directory(shard, Some(down), backup),
            Loss::LogTail => {
                // The simulated store can lose only commits since its last crash.
                self.processes[shard].disk.commit_synced(&[], 1);
                self.lose_log_tail(shard, Some(down));
            }
            // A gap of all tokens would stand for lost commits.
            Loss::AllBlocks => self.lose_range(shard, LostTokenRange::new(1, u64::MAX)),
        }
    }

    /// Reads the probes until each has its outcome. No read may return a value below the floor.
    fn await_outcomes(&mut self, mut probes: Vec<Probe>) -> CheckResult {
        let limit = self.now + RECOVERY_MAX;
        while self.violation.is_none() && !probes.is_empty() {
            let gets = probes.iter().map(|probe| {
                Request::Get(GetRequest {
                    bucket: probe.bucket.to_owned(),
                    key: probe.key.key.clone(),
                    timeout_ms: TIMEOUT_MS,
                    ..GetRequest::default()
                })
            });
            let responses = self.call_all(gets.collect());
            for (probe, response) in std::mem::take(&mut probes).into_iter().zip(responses) {
                let read = if let Some(Response::Got(got)) = &response {
                    Some(newest(got.siblings.iter().map(|it| &it.value)))
                } else {
                    matches!(&response, Some(Response::Error(it)) if it.code == ErrorCode::NotFound)
                        .then_some(0)
                };
                let is_done = self.is_quiescent() && self.has_outcome(&probe, read.is_some());
                if read.is_some_and(|read| read < probe.floor) || !is_done && limit < self.now {
                    let gaps = probe.replicas.iter().map(|it| self.processes[*it].disk.gaps());
                    let gaps: Vec<_> = gaps.collect();
                    let detail = format!("{probe:?} reads as {response:?}; the gaps are {gaps:?}");
                    return Err(Violation::new(GUARANTEE, self.now, detail));
                }
                let is_older = read.is_some_and(|read| read < probe.acked);
                exempt_if(is_done && is_older, GUARANTEE, "all copies of a write were destroyed");
                if is_done {
                    let is_lost = probe.replicas.iter().any(|it| self.is_in_gap(*it, &probe.key));
                    self.count_fault("reported_lost_keys", is_lost);
                } else {
                    probes.push(probe);
                }
            }
            self.run_until(self.now + SECOND / 5);
        }
        Ok(())
    }

    /// Returns whether a probe's range is served or reported as lost, whichever its outcome demands.
    fn has_outcome(&self, probe: &Probe, was_read: bool) -> bool {
        let (with_gap, others): (Vec<usize>, Vec<usize>) =
            probe.replicas.iter().partition(|shard| self.is_in_gap(**shard, &probe.key));
        let reports_loss = |shard: &usize| {
            let machine = self.processes[*shard].machine.iter();
            let mut conditions = machine.flat_map(|it| it.state_view().health_conditions());
            conditions.any(|condition| condition.kind == ConditionKind::DataLoss)
        };
        if with_gap.is_empty() {
            let is_false_alarm = |shard: &usize| {
                reports_loss(shard) && self.processes[*shard].disk.gaps().is_empty()
            };
            return probe.outcome != Outcome::Reported
                && was_read
                && !others.iter().any(is_false_alarm);
        }
        // A replica without a gap may prove absence, so it must have the key.
        let has_value = |shard: &usize| self.stored_length(*shard, &probe.key) > 0;
        probe.outcome != Outcome::Served
            && with_gap.iter().all(reports_loss)
            && (probe.is_strong || probe.floor == 0 || others.iter().all(has_value))
    }

    /// Does what `quorate accept-loss` does, for each node.
    fn accept_reported_losses(&mut self) {
        for node in 0..self.options.nodes {
            let node = self.processes[node].name.clone();
            let accept = |ranges| {
                let request = MaintenanceRequest::AcceptLoss { node: node.clone(), ranges };
                vec![request.with_timeout(TIMEOUT_MS)]
            };
            if let Some(Some(Response::Maintenance(MaintenanceReply::AcceptLoss(report)))) =
                self.call_all(accept(Vec::new())).pop()
            {
                self.call_all(accept(report.lost));
            }
        }
    }

    /// Sends each request to a random process, and waits for all responses.
    fn call_all(&mut self, requests: Vec<Request>) -> Vec<Option<Response>> {
        self.outcomes = Some(BTreeMap::new());
        let mut serials = Vec::new();
        for request in requests {
            let target = self.shard_rng.index(self.processes.len());
            serials.push(self.send_admin_to(target, request));
        }
        while self.violation.is_none() && serials.iter().any(|it| self.workload.call(*it).is_some())
        {
            self.step();
        }
        let outcomes = self.outcomes.take().unwrap_or_default();
        serials.iter().map(|serial| outcomes.get(serial)?.response().cloned()).collect()
    }
}
