//! Passes each tombstone GC to the oracles, with the record, every disk, and every message in flight.

use bytes::Bytes;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, format},
    versions::VersionVector,
};
use quorate_runtime::{
    effect::observability_event::Event as NodeEvent,
    message::{Message, ReplicaKeyState, anti_entropy::TreeMessage, range_read::RangePage},
};

use crate::{
    clients::history::{OpIndex, index_of},
    oracle::{
        CheckResult, Violation,
        clocks::BEHIND_MAX_MS,
        exempt_if,
        gc::{self, GcEvent},
    },
    world::{Event, World, rng::nanos},
};

impl World {
    /// Checks that a node may delete a tombstone, or compact a version vector.
    pub(crate) fn check_gc(&mut self, node: usize, event: &NodeEvent) {
        let NodeEvent::GarbageCollected { key, gc_epoch, is_purged, state } = event else {
            return;
        };
        self.purged_at = self.now;
        if *is_purged {
            self.counters.members.record_purge(key, self.now);
            self.record_document_purge(key);
            self.expiring_keys.record_purge(key);
        }
        if key.bucket != self.layout.bucket {
            // Skip strong keys: for them, the linearizability check detects a wrong garbage collection.
            return;
        }
        let gc_epoch = *gc_epoch;
        let is_purged = *is_purged;
        let number = self.layout.record_keys.iter().position(|known| known == key);
        let Some(number) = number.and_then(|number| u32::try_from(number).ok()) else {
            let detail = format!("{key:?} was purged, which nobody wrote");
            return self.record_check(Err(Violation::new("no phantom (P8)", self.now, detail)));
        };
        self.causality.allow_shrink(node, number, state.version_vector());
        *self.gc_counts.entry(is_purged).or_default() += 1;
        let purge = GcEvent { key: number, state, is_purge: is_purged, at: self.now };
        let first = self.checked_gc_rounds.insert((number, gc_epoch, is_purged));
        let result = purge.check_no_live_value().and_then(|()| {
            self.check_tombstone_age(&purge)?;
            self.check_disks(&purge)?;
            if first {
                self.check_messages(&purge, gc_epoch)?;
            }
            Ok(())
        });
        self.record_check(result);
        let seen = self.gc_vectors.entry(number).or_default();
        seen.join(state.version_vector());
        if !is_purged {
            let kept = state.siblings().map(|(dot, _)| dot).collect();
            self.surviving_dots.insert(number, kept);
            return;
        }
        // If `tombstone_age` is below the request timeout, the purge discards operation ids that retries
        // still need. Record that for the oracles. Real nodes reject such a configuration.
        if self.options.limits.tombstone_age < self.options.workload.timeout {
            self.history.purged_at[index_of(number)] = self.now;
        }
        self.surviving_dots.remove(&number);
        let dead = self.purged_vectors.entry(number).or_default();
        dead.join(state.version_vector());
        for index in self.covered_tombstones(number, state.version_vector()) {
            self.read_oracle.record_purge(&mut self.history, index, None);
            self.history.purged_ops.insert(index);
        }
        for (_, version) in state.siblings() {
            if let Some(index) = self.history.find_by_id(version.op.id) {
                let history = &mut self.history;
                self.read_oracle.record_purge(history, index, state.ordering_timestamp());
                self.history.purged_ops.insert(index);
            }
        }
    }

    /// Returns the deletes and expired values that a version vector covers, even if the version vector
    /// was compacted since. Coordinators drop such versions.
    pub(crate) fn covered_tombstones(&self, key: u32, vector: &VersionVector) -> Vec<OpIndex> {
        let compacted = self.gc_vectors.get(&key);
        let kept = self.surviving_dots.get(&key);
        let covers = |dot| {
            let is_kept = || kept.is_some_and(|kept| kept.contains(&dot));
            vector.covers(dot) || (compacted.is_some_and(|vector| vector.covers(dot)) && !is_kept())
        };
        let dots = self.history.dots[index_of(key)].iter();
        let dropped = dots.filter(|(dot, index)| {
            self.history.op(**index).is_deleted_or_expired(self.now) && covers(**dot)
        });
        dropped.map(|(_, index)| *index).collect()
    }

    /// Checks that a tombstone outlives its writes by `tombstone_age`. Only correct clocks guarantee that,
    /// because a node without cluster time dates a write by its own clock.
    fn check_tombstone_age(&self, purge: &GcEvent<'_>) -> CheckResult {
        let age =
            nanos(self.options.limits.tombstone_age).saturating_sub(BEHIND_MAX_MS * 1_000_000);
        let mut writes = purge
            .state
            .siblings()
            .filter_map(|(_, version)| self.history.find_by_id(version.op.id));
        if purge.is_purge
            && self.wrong_clocks.is_empty()
            && let Some(young) =
                writes.find(|write| self.now - self.history.op(*write).started < age)
        {
            let detail = format!("{young:?} of key {} is purged before tombstone_age", purge.key);
            return Err(Violation::new(gc::GUARANTEE, self.now, detail));
        }
        Ok(())
    }

    fn check_disks(&self, purge: &GcEvent<'_>) -> CheckResult {
        let ring = &self.rings.newest().ring;
        for node in 0..self.processes.len() {
            let hints =
                self.hints_of(node, purge.key).filter_map(|hint| self.decode(purge.key, &hint));
            let result = hints.chain(self.record(node, purge.key)).try_for_each(|record| {
                purge.check_not_live_in(&record.version_set, &self.processes[node].name)
            });
            // Old versions do no harm on a node outside the ring, or in a restored data directory that is
            // about to be set aside: other nodes reject their records.
            let outside = ring.member(self.processes[node].id).is_none();
            let is_old = outside || self.stale_dirs.contains(&node);
            let reason = "the value is outside the ring, or in an old directory";
            if result.is_err() && !exempt_if(is_old, gc::GUARANTEE, reason) {
                return result;
            }
        }
        Ok(())
    }

    /// Checks that no garbage-collected version is live on any disk.
    pub(crate) fn check_no_resurrection(&self) -> CheckResult {
        for (key, dead) in &self.purged_vectors {
            for node in 0..self.processes.len() {
                if let Some(record) = self.record(node, *key) {
                    let name = &self.processes[node].name;
                    gc::check_not_resurrected(*key, dead, &record.version_set, name, self.now)?;
                }
            }
        }
        Ok(())
    }

    /// Checks that no message in flight carries a garbage-collected version. Skips records whose GC epoch is
    /// older, because nodes reject those.
    fn check_messages(&self, purge: &GcEvent<'_>, gc_epoch: GcEpoch) -> CheckResult {
        let mut messages: Vec<_> = self.batches.unsent().cloned().collect();
        for event in self.queue.events() {
            if let Event::Deliver { payload, .. } = event {
                messages.extend(payload.clone().into_messages());
            }
        }
        for message in messages {
            let name = &self.layout.record_keys[index_of(purge.key)];
            for record in records(&message, name, gc_epoch) {
                let record = format::decode_record_or_delta(name, &record);
                if let Ok((record, _)) = record {
                    purge.check_not_live_in(&record.version_set, "a message on its way")?;
                }
            }
        }
        Ok(())
    }
}

/// Returns the encoded records of one key that a message carries. Skips those whose GC epoch is below
/// `least`.
fn records(message: &Message, name: &RecordKey, least: GcEpoch) -> Vec<Bytes> {
    let mut found = Vec::new();
    let mut look = |key: &RecordKey, record: &Bytes, gc_epoch: GcEpoch| {
        if key == name && least <= gc_epoch {
            found.push(record.clone());
        }
    };
    #[expect(clippy::wildcard_enum_match_arm, reason = "nothing else carries records")]
    match message {
        Message::Replicate { key, record, gc_epoch, .. } => look(key, record, *gc_epoch),
        Message::Handoff { request, .. } => {
            for sent in &request.records {
                look(&sent.key, &sent.record, sent.gc_epoch);
            }
        }
        Message::Relay(relay) => look(&relay.key, &relay.record, relay.gc_epoch),
        Message::Tree { body, .. } => match body {
            TreeMessage::Push { records } => {
                for (record_key, record, gc_epoch) in records {
                    look(record_key, record, *gc_epoch);
                }
            }
            TreeMessage::Pulled { records } => {
                for (record_key, state, gc_epoch) in records {
                    if let ReplicaKeyState::Present(record) = state {
                        look(record_key, record, *gc_epoch);
                    }
                }
            }
            _ => {}
        },
        Message::RangePage { page, .. } => {
            for item in page.iter().flat_map(RangePage::transferred_records) {
                look(&item.key, &item.record, item.gc_epoch);
            }
        }
        _ => {}
    }
    found
}
