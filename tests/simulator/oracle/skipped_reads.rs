//! A replica that confirms or overwrites a record without reading it acts exactly as if it had read it.
//!
//! At each such shortcut, the oracle reads the disk itself, and takes the long path: it hashes the record,
//! merges the new one into it, and computes the rows of the derived tables.
//!
//! The only exemption is a record that was corrupted, and that the node has no reason to doubt: it has read
//! or written the record, and has not since been shown corrupt bytes for it, or learned of any gap.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::node::Node;
use quorate_model::{
    storage::{
        Command, Completion, IoId, RecordKey, Table, Write,
        change_log::state_digest,
        expiry_gc_schedule::{ScheduledTask, ScheduledTaskKind},
        format,
        lost_range::LostTokenRange,
        record_chunks,
    },
    versions::{ContextMacKey, DotAllocator, merge_remote_state},
};
use quorate_runtime::{
    effect::{node_io::NodeOutput, observability_event::Event},
    replica::{LocalRecord, SkippedRead, UnreadRecord, merkle_hash::RecordHasher},
};

use super::{CheckResult, Violation, exempt_if};
use crate::{
    simulated_node::{CONTEXT_SECRET, Input},
    world::World,
};

const GUARANTEE: &str = "skipped reads (P1, P5)";

/// How often replicas have done without a read of their disks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SkippedReadCounts {
    /// The records that were confirmed to the coordinator of a get.
    pub confirmed: u64,
    /// The records that were replaced by a write.
    pub overwritten: u64,
}

impl SkippedReadCounts {
    pub(crate) fn count(&mut self, read: &SkippedRead) {
        match read {
            SkippedRead::Confirmed(_) => self.confirmed += 1,
            SkippedRead::Overwritten(..) => self.overwritten += 1,
        }
    }
}

/// The records of which a process may believe that it knows their contents.
#[derive(Debug, Default)]
pub(crate) struct KnownRecords {
    store_keys: BTreeSet<Bytes>,
    /// The records that each store command in progress reads or writes. Other tables' keys are `None`.
    commands: BTreeMap<IoId, Vec<Option<Bytes>>>,
    gaps: Vec<LostTokenRange>,
}

impl KnownRecords {
    /// Notes what a completion tells the node about its records.
    pub(crate) fn record_input(&mut self, input: &Input) {
        let Input::Completion(completion) = input else { return };
        let keys = self.commands.remove(&completion.io_id()).unwrap_or_default().into_iter();
        match completion {
            Completion::Written { .. } => self.store_keys.extend(keys.flatten()),
            Completion::Read { value, .. } => {
                for key in keys.flatten() {
                    if matches!(value, Ok(Some(value)) if is_intact(&key, value)) {
                        self.store_keys.insert(key);
                    } else {
                        self.store_keys.remove(&key);
                    }
                }
            }
            // A write batch reads records only to see whether they exist, and so detects no corruption.
            Completion::ReadMany { values, .. } => {
                self.store_keys.extend(keys.zip(values).filter_map(|(key, value)| {
                    key.filter(|key| matches!(value, Ok(Some(value)) if is_intact(key, value)))
                }));
            }
            Completion::Scanned { items, .. } => {
                for (key, value) in items.iter().flatten() {
                    if self.store_keys.contains(key) && !is_intact(key, value) {
                        self.store_keys.remove(key);
                    }
                }
            }
            Completion::DiskFull { .. } | Completion::Failed { .. } => {}
        }
    }

    fn record_output(&mut self, machine: &Node, output: &NodeOutput) {
        let gaps = machine.state_view().gaps();
        if gaps != self.gaps {
            if gaps.iter().any(|gap| !self.gaps.contains(gap)) {
                self.store_keys.clear();
            }
            self.gaps = gaps.to_vec();
        }
        let record = |table: &Table, key: &Bytes| (*table == Table::Objects).then(|| key.clone());
        if let NodeOutput::Store(Command::Read { io_id, table, key, .. }) = output {
            self.commands.insert(*io_id, vec![record(table, key)]);
        } else if let NodeOutput::Store(Command::ReadMany { io_id, keys, .. }) = output {
            let keys = keys.iter().map(|(table, key)| record(table, key));
            self.commands.insert(*io_id, keys.collect());
        } else if let NodeOutput::Store(Command::Write { io_id, writes }) = output {
            let put = |write: &Write| {
                if let Write::Put { table, key, .. } = write { record(table, key) } else { None }
            };
            self.commands.insert(*io_id, writes.iter().map(put).collect());
        } else if let NodeOutput::Event(Event::CorruptRecord { key }) = output {
            self.store_keys.remove(&key.store_key());
        }
    }
}

fn is_intact(store_key: &Bytes, value: &Bytes) -> bool {
    RecordKey::parse_store_key(store_key)
        .is_some_and(|key| format::has_valid_checksums(&key, value))
}

impl World {
    /// Observes an output of a node, and checks it if it reports a skipped read.
    pub(crate) fn check_skipped_read(
        &mut self,
        node: usize,
        machine: &Node,
        output: &NodeOutput,
    ) -> CheckResult {
        self.observers[node].known_records.record_output(machine, output);
        let NodeOutput::Event(Event::ReadSkipped { key, read }) = output else { return Ok(()) };
        let Err(difference) = self.take_long_path(node, machine, key, read) else { return Ok(()) };
        let is_undetected =
            self.observers[node].known_records.store_keys.contains(&key.store_key())
                && self.corruptions[node].affects_token(Some(key.bucket), key.token, self.now);
        if exempt_if(is_undetected, GUARANTEE, "nobody has detected the corruption yet") {
            return Ok(());
        }
        let name = &self.processes[node].name;
        let detail = format!("{name} has not read {key:?}, but {difference}: {read:?}");
        Err(Violation::new(GUARANTEE, self.now, detail))
    }

    /// Returns how the result would have differed if the node had read its disk.
    fn take_long_path(
        &self,
        node: usize,
        machine: &Node,
        key: &RecordKey,
        read: &SkippedRead,
    ) -> Result<(), &'static str> {
        let require = |holds: bool, difference| holds.then_some(()).ok_or(difference);
        let process = &self.processes[node];
        let bytes = process.disk.synced(Table::Objects, &key.store_key());
        let bytes = bytes.ok_or("the disk has no readable record")?;
        let old = LocalRecord::decode(key, &bytes);
        require(!old.may_lack_writes(), "the record is corrupt or suspect")?;
        let before = old.version_set().ok_or("the record is corrupt")?;
        require(before.ballot().is_none(), "the key is strong")?;
        let mut hasher = RecordHasher::new(&ContextMacKey::new(CONTEXT_SECRET), process.id);
        let (new, UnreadRecord { merkle_hash, cleanup }) = match read {
            SkippedRead::Confirmed(hash) => {
                return require(
                    hasher.hash_encoded_bytes(key, &bytes) == *hash,
                    "its hash differs",
                );
            }
            SkippedRead::Overwritten(new, assumed) => (new, *assumed),
        };

        let new = format::decode(key, new).map_err(|_| "the new record is corrupt")?.version_set;
        let mut allocator = DotAllocator::new(machine.state_view().dot_uuid(), 1, u64::MAX);
        let merged = merge_remote_state(Some(before), new.clone(), &mut allocator);
        let merged = merged.map_err(|_| "the merge fails")?;
        require(merged.equals_incoming && merged.version_set == new, "a merge differs")?;
        require(merged.changed, "a merge changes nothing")?;

        require(hasher.hash_record(key, &old) == merkle_hash, "its Merkle hash differs")?;
        let mut tasks: Vec<_> = ScheduledTask::timed_tasks_of(before).collect();
        if self.options.limits.prunable_actors_min <= before.prunable_actors().len() {
            tasks.push(ScheduledTask { kind: ScheduledTaskKind::Compaction, unix_second: 0 });
        }
        require(tasks == cleanup.as_slice(), "its cleanup tasks differ")?;
        require(!record_chunks::is_chunked(&bytes), "it has chunks")?;
        require(!machine.state_view().has_indexes(key.bucket), "it may have index entries")?;
        let is_logged = state_digest(key, Some(before)) != state_digest(key, Some(&new));
        require(is_logged, "a feed would not log the write")
    }
}
