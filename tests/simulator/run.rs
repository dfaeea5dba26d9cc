//! Executes a run: a fault phase, followed by a recovery phase.
//!
//! In the fault phase, clients send requests while the nemesis injects faults. Then all faults end, all nodes
//! start, and clients finish. All replicas must converge within a bounded time without any reads. Finally
//! every key is read from all its replicas, the Merkle trees must agree, and the oracles check the final
//! state.

pub mod disabled_faults;
mod final_quarantine_check;
pub(crate) mod final_scrub_check;
mod final_shard_loss;
mod final_writability_check;
pub mod replay;
pub mod shrink;
pub mod soak;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use quorate_wire::{KeysRequest, Request};

use crate::{
    clients::history::{OpIndex, index_of},
    options::Options,
    oracle::{
        CheckResult, ExemptionCounts, Violation, convergence, durability, expiry, idempotence,
        last_write_wins, listing, merkle, resource_limits, ring,
    },
    simulated_node::{PlannedCrash, Process},
    world::{Event, World, rng::Rng},
};

/// The result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// Hash of the run's options.
    pub options_hash: u64,
    /// Hash of all events of the run.
    pub hash: u64,
    /// A hash of the responses that clients received and the dots that nodes created, to compare the results
    /// of two runs.
    pub history_hash: u64,
    /// The simulated duration of the run, including the recovery after the faults, in nanoseconds.
    pub simulated_ns: u64,
    /// The number of simulated events.
    pub events: u64,
    /// Operations that clients began.
    pub operations: u64,
    /// Operations that succeeded.
    pub acknowledged: u64,
    /// The number of requests that clients sent again.
    pub retries: u64,
    /// The number of injected faults, by the name of their class.
    pub faults: BTreeMap<&'static str, u64>,
    /// The exemptions that oracles granted during the run.
    pub exemptions: ExemptionCounts,
    /// Simulated seconds from the end of the faults until all replicas agreed.
    pub recovery_seconds: u64,
    /// The first violated guarantee; `None` if the run passed.
    pub violation: Option<Violation>,
}

const SECOND: u64 = 1_000_000_000;
const READ_INTERVAL: u64 = 1_000_000;
/// How long the run continues after the final read of every key, in simulated nanoseconds.
const REPAIR_WAIT: u64 = 2 * SECOND;
/// How long nodes may take to remove expired values from their disks, in simulated nanoseconds.
const EXPIRY_TIME_MAX: u64 = 40 * SECOND;

/// Maximum time of a listing of all keys, in simulated nanoseconds.
const LISTING_TIME_MAX: u64 = 60 * SECOND;

/// Runs the simulation that the options describe. With `print`, it prints the trace.
#[must_use]
pub fn run(options: Options, print: bool) -> Report {
    // Reset this thread's exemption counts, which a run that panicked may have left behind.
    drop(ExemptionCounts::take());
    let mut world = World::new(options, print);
    world.queue.push(SECOND / 10, Event::Operation);
    if world.options.ring_interval.is_some() {
        let pause = SECOND / 2 + world.operator.next_delay();
        world.queue.push(pause, Event::Operator);
    }
    world.step_listings();
    world.step_monitoring();
    world.step_queries();
    world.step_counters();
    world.step_documents();
    world.plan_expiring_keys();
    world.plan_restore();
    world.plan_consumers();
    world.plan_convergence();
    world.probe_overlap();
    world.plan_drain();
    world.plan_upgrade();
    world.plan_bucket_change();
    world.plan_total_losses();
    world.step_fencing_tokens();
    world.step_bulk_loads();
    world.plan_strong();
    world.plan_node_loss();
    world.plan_site_partition();
    world.plan_long_outage();
    world.plan_full_replicas();
    if let Some(pause) = world.nemesis.next_delay() {
        world.queue.push(pause, Event::RandomFault);
    }
    world.run_until(world.options.duration);
    world.require_progress();
    let rounds = match world.heal_and_check() {
        Ok(rounds) => rounds,
        Err(violation) => {
            world.record_check(Err(violation));
            0
        }
    };
    if world.violation.is_none() {
        let result = world.write_everything();
        world.record_check(result);
    }
    if world.violation.is_none() {
        let result = world
            .check_revocations()
            .and_then(|()| world.lose_shards_on_several_nodes())
            .and_then(|()| world.salvage_quarantines());
        world.record_check(result);
    }
    world.report(rounds)
}

impl World {
    /// Ends all faults, waits until all replicas agree, and runs the last oracles. Returns how many
    /// seconds the agreement took.
    ///
    /// # Errors
    ///
    /// If a guarantee is violated.
    pub fn heal_and_check(&mut self) -> Result<u64, Violation> {
        self.end_faults();
        let limit = self.now + convergence::RECOVERY_MAX;
        while self.violation.is_none() && !self.is_quiescent() {
            self.undrain_all();
            if self.workload.waiting() == 0 {
                self.remove_dead_nodes();
            }
            if limit < self.now {
                convergence::cluster_unresponsive(
                    "a node is not ready, or a client still awaits a response",
                    self.now,
                )?;
            }
            self.run_until(self.now + SECOND / 4);
        }
        self.discard_dead_disks();
        self.forget_dead_spares();
        self.complete_upgrade()?;
        self.abandon_bulk_load()?;
        self.wait_for_refills(Self::accept_losses)?;
        self.write_final_tokens();
        let mut rounds = 0;
        loop {
            if self.violation.is_some() {
                return Ok(rounds);
            }
            rounds += 1;
            self.run_until(self.now + SECOND);
            match self.first_difference() {
                None => match self.leftover_hints() {
                    None => break,
                    Some(violation) if limit < self.now => return Err(violation),
                    Some(_) => {}
                },
                Some((key, detail)) if limit < self.now => {
                    convergence::replicas_differ(key, &detail, self.now)?;
                }
                Some(_) => {}
            }
        }
        // Read every key, because anti-entropy may not see a corrupt record: only a read of its key detects
        // the corruption.
        self.read_everything();
        self.read_strong()?;
        self.strong.check()?;
        self.read_counters()?;
        self.read_members()?;
        self.read_documents()?;
        self.await_equal_trees()?;
        self.check_final_documents()?;
        // Wait until nodes have dropped their pending repair requests, which time out after ten seconds.
        self.run_until(self.now + 12 * SECOND);
        self.await_tree_comparisons()?;
        (0..self.processes.len()).for_each(|node| self.check_due_rows(node));
        self.await_expiry()?;
        self.scrub_everything()?;
        self.verify_everything()?;
        self.read_expiring_keys();
        self.read_restored_keys();
        self.list_everything()?;
        self.query_everything()?;
        self.check_final_mirrors()?;
        // Wait until all recoveries of corrupt records have ended. They time out after ten seconds.
        self.run_until(self.now + 12 * SECOND);
        self.check_final_state()?;
        Ok(rounds)
    }

    /// Waits until all Merkle trees agree, then compares each with its store.
    fn await_equal_trees(&mut self) -> CheckResult {
        let limit = self.now + convergence::RECOVERY_MAX;
        while let Some(detail) = merkle::disagreement(self.survivors()) {
            if limit < self.now {
                return merkle::trees_differ(&detail, self.now);
            }
            self.run_until(self.now + SECOND / 4);
            if self.violation.is_some() {
                return Ok(());
            }
        }
        for node in 0..self.processes.len() {
            // The final reads skip some strong keys, and do not reach a key's former owners. So wait until
            // the node's own audit of its Merkle tree has found such corruption.
            while (self.strong.corrupt_nodes.contains(&node)
                || self.has_corruption_as_former_owner(node))
                && merkle::check_against_store(&self.processes[node], self.now).is_err()
                && self.violation.is_none()
                && self.now < limit
            {
                self.run_until(self.now + SECOND);
            }
            // Wait until the node has learned of all finished disk commits, because its Merkle tree cannot
            // include them earlier.
            while let Some(completes_at) = self.processes[node].disk.pending_completion(self.now)
                && self.violation.is_none()
            {
                self.run_until(completes_at);
            }
            merkle::check_against_store(&self.processes[node], self.now)?;
        }
        Ok(())
    }

    /// Waits until the nodes have removed expired values.
    fn await_expiry(&mut self) -> CheckResult {
        if self.options.workload.expiring == 0 {
            return Ok(());
        }
        let over_ms = self.processes[1].clock.moment(self.now).wall_ms;
        let limit = self.now + 3 * EXPIRY_TIME_MAX;
        self.run_until(self.now + EXPIRY_TIME_MAX);
        // With small limits, nodes remove expired values one at a time, which takes longer.
        while self.check_expired_removed(over_ms).is_err()
            && self.now < limit
            && self.violation.is_none()
        {
            self.run_until(self.now + 5 * SECOND);
        }
        self.check_expired_removed(over_ms)
    }

    fn check_expired_removed(&self, over_ms: u64) -> CheckResult {
        for (key, owners) in (0_u32..).zip(&self.layout.owners) {
            for &node in owners {
                if let Some(record) = self.record(node, key) {
                    let name = &self.processes[node].name;
                    let version_set = &record.version_set;
                    expiry::check_expired_removed(
                        &self.history,
                        name,
                        key,
                        version_set,
                        over_ms,
                        self.now,
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Waits until the anti-entropy sessions that are currently running have ended. It ignores later ones,
    /// because over high-latency links a node may never be without a session.
    fn await_tree_comparisons(&mut self) -> CheckResult {
        let begun: Vec<_> = self.processes.iter().map(merkle::comparisons).collect();
        let mut busy: Vec<usize> = (0..self.processes.len()).collect();
        for _ in 0..200 {
            busy.retain(|&node| merkle::is_comparing(&self.processes[node], &begun[node]));
            if busy.is_empty() || self.violation.is_some() {
                return Ok(());
            }
            self.run_until(self.now + SECOND / 10);
        }
        merkle::comparison_never_finished(&self.processes[busy[0]], self.now)
    }

    /// Ends all faults.
    fn end_faults(&mut self) {
        self.faults_on = false;
        self.network.heal();
        self.workload.stop_misbehaving();
        // The final requests must succeed. Allow for reads that restart when a nearby tombstone is purged.
        self.options.workload.timeout += 40 * Duration::from_nanos(self.options.sites.delay);
        self.workload.set_timeout(self.options.workload.timeout);
        self.strong.stop_misbehaving();
        for node in 0..self.processes.len() {
            self.resume_reads(node);
            let process = &mut self.processes[node];
            process.disk.set_slow(false);
            process.disk.set_full(false);
            process.set_disk_low(false);
            process.is_unopenable = false;
            if process.paused {
                self.resume(node);
            }
            // A process whose next sync is set to fail has to crash, because nothing else ends that
            // fault.
            if matches!(self.processes[node].planned_crash, Some(PlannedCrash::OnStoreFailure(_))) {
                self.crash(node, None);
            }
            self.processes[node].planned_crash = None;
            if self.processes[node].machine.is_none() {
                self.start(node);
            }
        }
    }

    fn is_quiescent(&self) -> bool {
        let newest = self.rings.newest().epoch;
        let settled = |process: &Process| {
            let machine = process.machine.as_ref();
            process.is_ready()
                && machine.is_some_and(|node| {
                    node.state_view().is_data_movement_done()
                        && node.state_view().config().epoch == newest
                        && node.state_view().is_data_directory_trusted()
                })
        };
        // A write may still be in the network after its client has timed out. It must arrive before
        // `read_everything` returns, because the checks after that expect no more writes.
        self.workload.waiting() == 0
            && self.network.late_until <= self.now + REPAIR_WAIT
            && self.dead_members().is_empty()
            && self.survivors().all(settled)
    }

    /// Reads every key from all its replicas, then gives repairs time to end.
    fn read_everything(&mut self) {
        let checker_client = self.options.workload.clients;
        let all = self.options.replicas;
        for key in 0..self.options.workload.keys {
            let key = u32::try_from(key).expect("a run has few keys");
            let read = self.read_oracle.begin_read(key, all, self.now);
            let attempt = self.workload.get(checker_client, read, Some(all));
            self.send_request(attempt);
            self.run_until(self.now + READ_INTERVAL);
        }
        self.run_until(self.now + REPAIR_WAIT);
    }

    /// Lists all keys, in pages of a random size, and compares them with what is on the disks.
    fn list_everything(&mut self) -> CheckResult {
        let mut rng = Rng::new(self.options.seed, 0x1157);
        let limit = self.now + LISTING_TIME_MAX;
        let mut listed = Vec::new();
        let mut cursor = Bytes::new();
        while self.violation.is_none() {
            if limit < self.now {
                return listing::never_finished(self.now);
            }
            self.listing_reply = None;
            self.send_admin(Request::Keys(KeysRequest {
                bucket: self.options.bucket().to_owned(),
                cursor: cursor.clone(),
                limit: *rng.pick(&[2, 10, 1_000]),
                timeout_ms: 1_000,
                ..KeysRequest::default()
            }));
            for _ in 0..200 {
                if self.listing_reply.is_some() || self.violation.is_some() {
                    break;
                }
                self.run_until(self.now + SECOND / 100);
            }
            let Some(page) = self.listing_reply.take() else {
                continue;
            };
            listed.extend(page.items.into_iter().map(|item| item.name()));
            let Some(next) = page.cursor else { break };
            cursor = next;
        }
        if self.violation.is_some() {
            return Ok(());
        }
        let mut must = BTreeSet::new();
        let mut may = BTreeSet::new();
        for (key, owners) in (0_u32..).zip(&self.layout.owners) {
            let Some(record) = self.record(owners[0], key) else {
                continue;
            };
            let siblings = record.version_set.siblings();
            let name = self.workload.name(key);
            for (_, sibling) in siblings.filter(|(_, sibling)| sibling.value.is_some()) {
                may.insert(name.clone());
                if sibling.expires_at_ms.is_none() {
                    must.insert(name.clone());
                }
            }
        }
        listing::compare(&listed, &must, &may, self.now)
    }

    /// Returns the first key whose replicas differ, and how.
    pub(crate) fn first_difference(&self) -> Option<(u32, String)> {
        (0_u32..).zip(&self.layout.owners).find_map(|(key, owners)| {
            let mut bytes = owners.iter().map(|&node| self.record_bytes(node, key));
            let first = bytes.next();
            if bytes.all(|bytes| Some(bytes) == first) {
                return None;
            }
            let states: Vec<String> =
                owners.iter().map(|&node| self.describe_record(node, key)).collect();
            let same = states.windows(2).all(|pair| pair[0] == pair[1]);
            (!same).then(|| (key, states.join(" | ")))
        })
    }

    fn describe_record(&self, node: usize, key: u32) -> String {
        // Treat an empty record as no record. A node leaves one in place of a corrupt record that no other
        // replica has.
        let record = self.record(node, key);
        let record = record.filter(|record| !record.version_set.version_vector().is_empty());
        record.map_or_else(String::new, |record| {
            let versions: Vec<_> = record
                .version_set
                .siblings()
                .map(|(dot, version)| {
                    // Ignore values with a TTL in the comparison, because each replica removes an expired
                    // value at its own time.
                    let value = version.value.as_ref();
                    let value = value.filter(|_| version.expires_at_ms.is_none());
                    (dot, version.op, value.map(Bytes::len))
                })
                .collect();
            format!("{:?} {versions:?}", record.version_set.version_vector())
        })
    }

    /// Waits until every node has been idle once. They need not be idle together: nodes still write
    /// once for each key when they garbage-collect.
    fn quiesce(&mut self) -> CheckResult {
        let mut busy: Vec<usize> = (0..self.processes.len()).collect();
        let idle = |process: &Process, now| {
            resource_limits::check_idle(&process.name, &merkle::foreground_gauges(process), now)
        };
        for _ in 0..1_000 {
            busy.retain(|&node| idle(&self.processes[node], self.now).is_err());
            if busy.is_empty() || self.violation.is_some() {
                return Ok(());
            }
            self.run_until(self.now + SECOND / 100);
        }
        idle(&self.processes[busy[0]], self.now)
    }

    /// Runs the oracles that check the final state.
    fn check_final_state(&mut self) -> CheckResult {
        self.quiesce()?;
        for (key, owners) in (0_u32..).zip(&self.layout.owners) {
            let stray = (0..self.processes.len())
                .find(|node| !owners.contains(node) && self.record_bytes(*node, key).is_some());
            if let Some(node) = stray {
                return Err(ring::stray_record(&self.processes[node].name, key, self.now));
            }
        }
        self.check_no_quarantine_is_pending()?;
        self.check_chunks()?;
        self.check_vacated_sites()?;
        self.check_dropped_buckets()?;
        self.compare_buckets()?;
        self.check_no_resurrection()?;
        let mut live: BTreeMap<u32, Vec<OpIndex>> = BTreeMap::new();
        let mut dropped = Vec::new();
        for (key, owners) in (0_u32..).zip(&self.layout.owners) {
            let Some(record) = self.record(owners[0], key) else {
                continue;
            };
            let found = record
                .version_set
                .siblings()
                .filter_map(|(_, version)| self.history.find_by_id(version.op.id));
            live.insert(key, found.collect());
            dropped.extend(self.covered_tombstones(key, record.version_set.version_vector()));
        }
        let live_ops = live.values().flatten().chain(&dropped);
        let all: Vec<OpIndex> = live_ops.chain(&self.history.purged_ops).copied().collect();
        if self.options.lww {
            let stored = |key| {
                let owner = self.layout.owners[index_of(key)][0];
                let latest = self.read_oracle.lww.as_ref();
                self.record(owner, key)
                    .and_then(|record| record.version_set.ordering_timestamp())
                    .max(latest.and_then(|latest| latest.purged_timestamp(key)))
            };
            last_write_wins::check_final_state(&self.history, stored, self.now)?;
        } else {
            durability::check_final_state(&mut self.history, &all, self.now)?;
        }
        idempotence::check_final_state(&mut self.history, &live, self.now)
    }

    fn report(&self, recovery_seconds: u64) -> Report {
        let mut faults = self.nemesis.counts.clone();
        let net = &self.network.counts;
        for (name, count) in [
            ("deaths", self.crashes),
            ("focused_writes", self.focused_writes),
            ("definitions", self.bucket_changes.oracle.changes()),
            ("swaps", self.bulk_loads.oracle.swap_count),
            ("rollbacks", self.bulk_loads.oracle.rollbacks.count()),
            ("tokens", self.tokens.oracle.count()),
            ("revocations", self.revocations.acknowledged.len() as u64),
            ("lost", net.lost),
            ("cut", net.cut),
            ("doubled", net.duplicated),
            ("late", net.late),
            ("overtaking", net.reordered),
            ("held_back", net.stalled),
            ("queued", net.queued),
            ("crowded_out", net.queue_drops),
            ("client_lost", net.client_lost),
            ("limits_met", self.limit_hits),
            ("required_successes", self.health.required_successes),
            ("strong_responses", self.strong.completed),
            ("strong_successes_required_in_changes", self.strong.required_in_changes),
            ("full_responses", self.digest_counts.full_records),
            ("digest_responses", self.digest_counts.digest),
            ("not_modified_responses", self.digest_counts.not_modified),
            ("confirmed_unread", self.skipped_reads.confirmed),
            ("overwritten_unread", self.skipped_reads.overwritten),
            ("deltas", self.delta_counts.delta),
            ("deltas_without_base", self.delta_counts.base_missing),
            ("slow_commits", self.processes.iter().map(|p| p.disk.slow_commits()).sum()),
            ("ring_changes", self.rings.changes()),
            ("shard_changes", self.rings.shard_changes[0]),
            ("aborted_shard_changes", self.rings.shard_changes[1]),
            ("checked_plans", self.shown_plans.checked),
            ("purged", self.gc_counts.get(&true).copied().unwrap_or(0)),
            ("compacted", self.gc_counts.get(&false).copied().unwrap_or(0)),
        ] {
            faults.insert(name, count);
        }
        faults.extend(self.workload.counts.faults());
        faults.extend(self.hint_counts.counts_by_name());
        faults.extend(&self.batch_writers.counts);
        faults.extend(self.site_oracle.counts_by_name());
        faults.extend(self.queries.counts_by_name());
        faults.extend(self.counters.counts_by_name());
        faults.extend(self.documents.counts_by_name());
        faults.extend(self.expiring_keys.counts_by_name());
        faults.extend(&self.restores.counts);
        faults.extend(self.consumers.counts_by_name());
        faults.extend([
            ("converged", self.convergence.completed_waits),
            ("overlap_reads", self.overlap.reads),
        ]);
        faults.extend(self.node_loss.counts_by_name());
        if self.options.sites.is_on() {
            faults.insert("buckets_dropped_in_sites", self.bucket_changes.oracle.drops());
        }
        Report {
            seed: self.options.seed,
            options_hash: self.options.hash(),
            hash: self.trace.hash(),
            history_hash: self.history.fingerprint(),
            simulated_ns: self.now,
            events: self.trace.events(),
            operations: self.workload.counts.operations,
            acknowledged: self.workload.counts.acknowledged,
            retries: self.workload.counts.retries,
            faults,
            exemptions: ExemptionCounts::take(),
            recovery_seconds,
            violation: self.violation.clone(),
        }
    }
}
