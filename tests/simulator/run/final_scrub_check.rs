//! Checks at the end of every run that a scrub detects corruption, and that `verify` reports nothing.
//!
//! Once the cluster is idle, some records are corrupted and every node is asked to scrub. Each node must
//! report its corrupt records by the end of its pass, although no client reads them. The other replicas then
//! repair the records, and finally all records are verified.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_model::storage::{Table, merkle_trie::MerkleDepth};
use quorate_wire::{Defect, MaintenanceRequest, Request, VerifyPage};

use crate::{
    clients::{expiring_keys, history::index_of},
    options::{Options, STRONG_BUCKET},
    oracle::{CheckResult, bulk_loads, fencing_tokens, scrub_and_verify},
    world::{
        Event, World,
        key_owners::{COUNTER_BUCKET, DOCUMENT_BUCKET, SET_BUCKET},
        rng::Rng,
    },
};

const SECOND: u64 = 1_000_000_000;
/// The most records that are corrupted before the final scrub.
const CORRUPT_RECORDS_MAX: usize = 6;

/// An operator who drains random nodes, puts them back into service, and changes the transfer share.
#[derive(Debug)]
pub(crate) struct DrainOperator {
    rng: Rng,
    /// Mean time between two requests; `None` if the run has no such operator.
    interval: Option<u64>,
    nodes: usize,
}

impl DrainOperator {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            rng: Rng::new(options.seed, 0xd4a1),
            interval: options.drain_interval,
            nodes: options.nodes,
        }
    }

    fn next_delay(&mut self) -> Option<u64> {
        let interval = self.interval?;
        Some(self.rng.exponential(interval))
    }

    fn request(&mut self) -> Request {
        if self.rng.chance(200_000) {
            let percent = Some(*self.rng.pick(&[1, 25, 100]));
            return MaintenanceRequest::TransferShare { percent }.with_timeout(3_000);
        }
        let on = *self.rng.pick(&[true, false, false]);
        let node = format!("n{}", 1 + self.rng.index(self.nodes));
        MaintenanceRequest::Drain { node, on }.with_timeout(3_000)
    }
}

impl World {
    pub(crate) fn plan_drain(&mut self) {
        if let Some(pause) = self.drains.next_delay() {
            self.queue.push(self.now + pause, Event::Drain);
        }
    }

    pub(crate) fn step_drains(&mut self) {
        if self.faults_on {
            let request = self.drains.request();
            self.send_admin(request);
            self.plan_drain();
        }
    }

    /// Ends the drain of every node.
    pub(crate) fn undrain_all(&mut self) {
        for node in 0..self.processes.len() {
            let machine = self.processes[node].machine.as_mut();
            if machine.is_some_and(|machine| machine.set_draining(false)) {
                self.handle_outputs(node);
            }
        }
    }

    /// Corrupts some records, one copy or two of three, and waits until the scrub has found them and
    /// the other replicas have repaired them.
    ///
    /// # Errors
    ///
    /// If corruption is not found or not repaired in time.
    pub(crate) fn scrub_everything(&mut self) -> CheckResult {
        // After a lying disk, more corruption could destroy the last copy.
        if self.violation.is_some() || self.options.dir_faults.lying_disk {
            return Ok(());
        }
        let corrupt = self.corrupt_random_records();
        self.reported_corrupt.clear();
        let limit = self.now + scrub_and_verify::SCRUB_TIME_MAX;
        for node in 0..self.processes.len() {
            let requested = self.request_scrub(node);
            while self.completed_scrubs(node) < requested {
                if limit < self.now {
                    return scrub_and_verify::scrub_never_finished(
                        &self.processes[node].name,
                        self.now,
                    );
                }
                self.run_until(self.now + SECOND / 20);
                if self.violation.is_some() {
                    return Ok(());
                }
            }
            for &(_, key) in corrupt.iter().filter(|(struck, _)| *struck == node) {
                // Allow five more seconds: a node that has the record in its cache overwrites the corruption
                // without reporting it.
                let soon = self.now + 5 * SECOND;
                while self.is_missed_by_scrub(node, key) {
                    if soon < self.now {
                        return scrub_and_verify::scrub_missed_corruption(
                            &self.processes[node].name,
                            key,
                            self.now,
                        );
                    }
                    self.run_until(self.now + SECOND / 20);
                    if self.violation.is_some() {
                        return Ok(());
                    }
                }
            }
        }
        while let Some((key, detail)) = self.first_difference() {
            if limit < self.now {
                return scrub_and_verify::unrepaired(key, &detail, self.now);
            }
            self.run_until(self.now + SECOND / 4);
            if self.violation.is_some() {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Returns whether a corrupt record still exists and its node has not reported it. A purge or a version
    /// vector compaction may have replaced the record.
    fn is_missed_by_scrub(&self, node: usize, key: u32) -> bool {
        let name = &self.workload.keys()[index_of(key)];
        let is_there = self.record_bytes(node, key).is_some() && self.record(node, key).is_none();
        is_there && !self.reported_corrupt.contains(&(node, name.clone()))
    }

    /// Corrupts some records. Returns the copies that the scrub must find. The other corrupt copies can
    /// no longer be read at all, and are found by comparing replicas.
    fn corrupt_random_records(&mut self) -> BTreeSet<(usize, u32)> {
        let mut rng = Rng::new(self.options.seed, 0x5c0b);
        // Draws the keys of which a second copy is corrupted.
        let mut second = Rng::new(self.options.seed, 0x5c0c);
        let mut corrupt = BTreeSet::new();
        let mut struck = BTreeSet::new();
        for _ in 0..CORRUPT_RECORDS_MAX {
            let key = rng.index(self.options.workload.keys);
            let owners = self.layout.owners[key].clone();
            let mut nodes = vec![*rng.pick(&owners)];
            // Corrupt only keys with several replicas, so that another node can repair the record.
            let repairable = owners.len() > 1;
            let key = u32::try_from(key).expect("a run has few keys");
            let twice = owners.len() > 2 && second.chance(500_000);
            if twice && owners.iter().all(|&owner| self.has_permanent_value(owner, key)) {
                nodes.extend(owners.iter().find(|owner| **owner != nodes[0]));
            }
            // Corrupt at most one key per Merkle leaf. Once a leaf's records cannot be listed, the scrub
            // cannot find further corruption in it.
            let token = self.layout.record_keys[index_of(key)].token;
            if !repairable || !struck.insert(MerkleDepth::MIN.leaf_of_token(token)) {
                continue;
            }
            for node in nodes {
                if self.corrupt_repairably(node, key) && self.record_bytes(node, key).is_some() {
                    corrupt.insert((node, key));
                }
            }
        }
        corrupt
    }

    /// Returns whether a key has a value that does not expire, so that it cannot be garbage-collected.
    /// Only such keys get two corrupt copies: if the third copy disappeared, they could never be
    /// repaired.
    fn has_permanent_value(&self, node: usize, key: u32) -> bool {
        self.record(node, key).is_some_and(|record| {
            let mut siblings = record.version_set.siblings();
            siblings.any(|(_, sibling)| sibling.value.is_some() && sibling.expires_at_ms.is_none())
        })
    }

    fn request_scrub(&mut self, node: usize) -> u64 {
        let machine = self.processes[node].machine.as_mut();
        let requested = machine.map_or(0, |machine| machine.start_or_poll_scrub(true).requested);
        self.handle_outputs(node);
        requested
    }

    fn completed_scrubs(&mut self, node: usize) -> u64 {
        let machine = self.processes[node].machine.as_mut();
        machine.map_or(0, |machine| machine.start_or_poll_scrub(false).fulfilled)
    }

    /// Runs `verify` over all nodes. It must find nothing.
    ///
    /// # Errors
    ///
    /// If `verify` finds a problem, or does not look at every record.
    pub(crate) fn verify_everything(&mut self) -> CheckResult {
        let limit = self.now + scrub_and_verify::SCRUB_TIME_MAX;
        let before = self.records_stored();
        let began = self.now;
        let mut after = Bytes::new();
        let mut records = 0;
        while self.violation.is_none() {
            if limit < self.now {
                return scrub_and_verify::false_alarm("no response to verify", self.now);
            }
            let Some(page) = self.verify_page(after.clone()) else {
                continue;
            };
            // Ask again later if a difference may be temporary. A repaired record stays marked as suspect
            // until all replicas have responded, and a replica of a strong key may have missed the last Paxos
            // round.
            let mut found = page.differences.iter();
            let waits = found.any(|found| {
                found.defect == Defect::Suspect
                    || found.bucket.starts_with(expiring_keys::PREFIX)
                    || found.bucket.starts_with(bulk_loads::BUCKET)
                        && self.bulk_loads.oracle.has_counters()
                    || fencing_tokens::BUCKETS.contains(&&found.bucket[..])
                    || [STRONG_BUCKET, COUNTER_BUCKET, SET_BUCKET, DOCUMENT_BUCKET]
                        .contains(&&found.bucket[..])
            });
            if waits && self.now < limit {
                continue;
            }
            // Ask again if replicas really differ right now: a tombstone may return briefly from a node that
            // has not garbage-collected it yet.
            if !page.differences.is_empty() && self.first_difference().is_some() {
                continue;
            }
            if let Some(difference) = page.differences.first() {
                let detail = format!("verify finds {difference:?}, and all agree");
                return scrub_and_verify::false_alarm(&detail, self.now);
            }
            if !page.unresponsive.is_empty() {
                continue;
            }
            records += page.records;
            let Some(next) = page.next else { break };
            after = next;
        }
        // Accept any count between the numbers of stored records before and after `verify`, because garbage
        // collection continues meanwhile.
        let now = self.records_stored();
        let stored = now.min(before)..=now.max(before);
        if self.violation.is_none() && !stored.contains(&records) {
            // Records may have been both purged and created meanwhile, so repeat the pass.
            if self.purged_at >= began {
                return self.verify_everything();
            }
            let detail = format!("verify has looked at {records} records of {stored:?}");
            return scrub_and_verify::false_alarm(&detail, self.now);
        }
        Ok(())
    }

    fn records_stored(&self) -> u64 {
        let disks = self.processes.iter().map(|process| &process.disk);
        let counts = disks.map(|disk| disk.keys(Table::Objects).len() as u64);
        counts.sum()
    }

    /// Requests one page of `verify`. Returns `None` if none arrives within ten seconds.
    pub fn verify_page(&mut self, after: Bytes) -> Option<VerifyPage> {
        self.verify_reply = None;
        let after = Some(after).filter(|after| !after.is_empty());
        self.send_admin(MaintenanceRequest::Verify { after }.with_timeout(8_000));
        for _ in 0..100 {
            self.run_until(self.now + SECOND / 10);
            if self.verify_reply.is_some() || self.violation.is_some() {
                break;
            }
        }
        self.verify_reply.take()
    }
}

#[cfg(test)]
mod tests {
    use crate::test_cluster::TestCluster;

    #[test]
    fn injected_corruption_breaks_scans_only_if_another_copy_exists() {
        let mut cluster = TestCluster::new(71);
        let [node, second, third] = [0, 1, 2].map(|position| cluster.owner(0, position));
        cluster.put(node, 0, None);
        cluster.wait(1_000);
        let world = &mut cluster.world;
        let intact = world.record_bytes(node, 0).expect("it is there");
        for (other, copies) in [(second, 2), (third, 1)] {
            assert!(world.lose_record(other, 0));
            let mut unlistable = false;
            for _ in 0..64 {
                world.revert_record(node, 0, intact.clone());
                assert!(world.corrupt_repairably(node, 0));
                assert_eq!(world.records_stored(), copies);
                unlistable |= world.processes[node].disk.objects().is_none();
            }
            assert_eq!(unlistable, copies > 1);
        }
    }
}
