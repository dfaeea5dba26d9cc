//! Group commit: many commands share one batch and one sync.
//!
//! A group consists of all commands that are waiting. There is no timer: while one group is synced, the next
//! one accumulates. All writes of a group are committed before any of its reads is executed. No client can
//! observe this order, because no command of the group has completed yet. On a full disk, each command is
//! tried alone.
//!
//! The first failure of the engine poisons the worker permanently. It is then unknown what reached the
//! disk, and a repeated sync may report success without having written anything. So nothing is
//! retried, every later command fails, reads included, and the process should stop.

use std::ops::Range;

use bytes::Bytes;
use quorate_model::storage::{Command, Completion, IoId, KEY_BYTES_MAX, Table, Write};

use crate::engine::{CommitError, Engine, ScanBounds, SyncMode};

/// The maximum number of commands in one group commit.
pub const GROUP_COMMANDS_MAX: usize = 4_096;

/// A group commit takes no further command once it has this many bytes. A larger group would only delay
/// the commands at its front.
pub const GROUP_BYTES_MAX: usize = 4 * 1024 * 1024;

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Durability {
    /// Writes are acknowledged after their fsync. The default.
    #[default]
    Sync,
    /// Writes are acknowledged before their fsync, which happens at this interval. A power cut may lose the
    /// writes acknowledged since the last sync.
    Interval {
        /// Milliseconds between syncs.
        ms: u64,
    },
}

/// Executes commands on an engine.
#[derive(Debug)]
pub struct CommitWorker<E> {
    engine: E,
    durability: Durability,
    poisoned: Option<String>,
    batch: Vec<Write>,
    /// Empty between groups, like `batch`. Both are kept for their capacity.
    pending: Vec<PendingCommand>,
}

/// A command of the current group commit that has no `Completion` yet.
#[derive(Debug)]
enum PendingCommand {
    /// A write command, with the index range of its changes in the group's batch.
    Write(IoId, Range<usize>),
    Read(IoId, Table, Bytes),
    ReadMany(IoId, Vec<(Table, Bytes)>),
    Scan(IoId, Table, ScanBounds),
}

impl<E: Engine> CommitWorker<E> {
    /// Creates a worker for an open engine.
    pub fn new(engine: E, durability: Durability) -> Self {
        Self { engine, durability, poisoned: None, batch: Vec::new(), pending: Vec::new() }
    }

    /// Returns the storage engine that this worker commits to.
    pub fn engine(&self) -> &E {
        &self.engine
    }

    /// Returns the storage engine mutably, so that the simulator can inject faults.
    pub fn engine_mut(&mut self) -> &mut E {
        &mut self.engine
    }

    /// Returns the engine, for example after a crash in the simulator.
    pub fn into_engine(self) -> E {
        self.engine
    }

    /// When writes are acknowledged.
    pub fn durability(&self) -> Durability {
        self.durability
    }

    /// Returns the engine's first failure, if any. After a failure, the worker fails every command.
    pub fn fatal_error(&self) -> Option<&str> {
        self.poisoned.as_deref()
    }

    /// Executes a group: one commit, then one completion per command, in the order of the commands.
    ///
    /// # Panics
    ///
    /// If the group has more than [`GROUP_COMMANDS_MAX`] commands, or puts a key that is longer than
    /// [`KEY_BYTES_MAX`]: scans would miss it.
    pub fn execute_command_group(
        &mut self,
        group: impl IntoIterator<Item = Command>,
    ) -> Vec<Completion> {
        let mut pending = std::mem::take(&mut self.pending);
        for command in group {
            pending.push(match command {
                Command::Write { io_id, writes } => {
                    let first = self.batch.len();
                    self.batch.extend(writes);
                    PendingCommand::Write(io_id, first..self.batch.len())
                }
                Command::Read { io_id, table, key, .. } => PendingCommand::Read(io_id, table, key),
                Command::ReadMany { io_id, keys, .. } => PendingCommand::ReadMany(io_id, keys),
                Command::Scan { io_id, table, bounds } => {
                    PendingCommand::Scan(io_id, table, bounds)
                }
            });
        }
        assert!(pending.len() <= GROUP_COMMANDS_MAX, "a group is bounded");
        for write in &self.batch {
            if let Write::Put { key, .. } = write {
                assert!(key.len() <= KEY_BYTES_MAX, "a stored key is bounded");
            }
        }
        let persist = self.sync_mode_for_batch();
        let outcome = self.commit(0..self.batch.len(), persist);
        let mut completions = Vec::with_capacity(pending.len());
        for pending in pending.drain(..) {
            let outcome = match (&pending, &outcome) {
                // On a full disk, each command is retried alone, so that a rejected put does not block
                // the deletes of its group.
                (PendingCommand::Write(_, writes), Err(CommitError::Full)) => {
                    self.commit(writes.clone(), persist)
                }
                _ => outcome.clone(),
            };
            completions.push(self.build_completion(pending, &outcome, persist));
        }
        self.pending = pending;
        self.batch.clear();
        completions
    }

    /// Makes every earlier commit durable, and syncs the file that records the last commit's number. Call it
    /// between group commits: at the interval of [`Durability::Interval`], or else from time to time.
    pub fn flush(&mut self) -> Result<(), CommitError> {
        if let Some(reason) = &self.poisoned {
            return Err(CommitError::Failed(reason.clone()));
        }
        let outcome = self.engine.flush();
        self.remember_fatal_error(&outcome);
        outcome
    }

    /// Decides whether the batch is synced before it is acknowledged.
    ///
    /// The node's own metadata and its hints are always synced, whatever the durability of objects. If
    /// a power cut undid the node's reservation of version-vector ids, two processes of the node could
    /// create the same dot. And a hint may be the only copy of a write.
    fn sync_mode_for_batch(&self) -> SyncMode {
        let own =
            || self.batch.iter().any(|write| matches!(write.table(), Table::Meta | Table::Hints));
        match self.durability {
            Durability::Sync => SyncMode::Now,
            Durability::Interval { .. } if own() => SyncMode::Now,
            Durability::Interval { .. } => SyncMode::Later,
        }
    }

    fn commit(&mut self, writes: Range<usize>, persist: SyncMode) -> Result<(), CommitError> {
        if let Some(reason) = &self.poisoned {
            return Err(CommitError::Failed(reason.clone()));
        }
        if writes.is_empty() {
            return Ok(());
        }
        let outcome = self.engine.commit(&self.batch[writes], persist);
        self.remember_fatal_error(&outcome);
        outcome
    }

    fn remember_fatal_error(&mut self, outcome: &Result<(), CommitError>) {
        match outcome {
            Ok(()) | Err(CommitError::Full) => {}
            Err(CommitError::Failed(reason)) => self.poisoned = Some(reason.clone()),
        }
    }

    fn build_completion(
        &self,
        pending: PendingCommand,
        outcome: &Result<(), CommitError>,
        persist: SyncMode,
    ) -> Completion {
        if let Err(CommitError::Failed(reason)) = outcome {
            let (PendingCommand::Write(io_id, _)
            | PendingCommand::Read(io_id, ..)
            | PendingCommand::ReadMany(io_id, _)
            | PendingCommand::Scan(io_id, ..)) = pending;
            return Completion::Failed { io_id, reason: reason.clone() };
        }
        match pending {
            PendingCommand::Write(io_id, _) if outcome.is_err() => Completion::DiskFull { io_id },
            PendingCommand::Write(io_id, _) => {
                Completion::Written { io_id, durable: persist == SyncMode::Now }
            }
            PendingCommand::Read(io_id, table, key) => {
                Completion::Read { io_id, value: self.engine.get(table, &key) }
            }
            PendingCommand::ReadMany(io_id, keys) => {
                Completion::execute_read_many(io_id, &keys, |table, key| {
                    self.engine.get(table, key)
                })
            }
            PendingCommand::Scan(io_id, table, bounds) => match self.engine.scan(table, &bounds) {
                Ok(page) => Completion::Scanned { io_id, items: Ok(page.items), more: page.more },
                Err(corruption) => {
                    Completion::Scanned { io_id, items: Err(corruption), more: false }
                }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::MemoryEngine;

    const KEY: Bytes = Bytes::from_static(b"key");

    fn put(io_id: u64, table: Table, value: &'static [u8]) -> Command {
        let value = Bytes::from_static(value);
        Command::Write { io_id: IoId(io_id), writes: vec![Write::Put { table, key: KEY, value }] }
    }

    fn read(io_id: u64) -> Command {
        Command::Read { io_id: IoId(io_id), table: Table::Objects, key: KEY, background: false }
    }

    #[test]
    fn completions_preserve_command_order() {
        let mut worker = CommitWorker::new(MemoryEngine::new(), Durability::Sync);
        let completions = worker.execute_command_group([
            read(1),
            put(2, Table::Objects, b"a"),
            read(3),
            put(4, Table::Meta, b""),
        ]);
        let io_ids: Vec<u64> = completions.iter().map(|done| done.io_id().0).collect();
        assert_eq!(io_ids, [1, 2, 3, 4]);
        assert_eq!(worker.engine().unsynced_commit_count(), 0);
    }

    #[test]
    fn interval_durability_syncs_metadata_but_not_records() {
        let durability = Durability::Interval { ms: 100 };
        let mut worker = CommitWorker::new(MemoryEngine::new(), durability);
        let object = worker.execute_command_group([put(1, Table::Objects, b"a")]);
        assert_eq!(object, [Completion::Written { io_id: IoId(1), durable: false }]);
        assert_eq!(worker.engine().unsynced_commit_count(), 1);
        let metadata = worker.execute_command_group([put(2, Table::Meta, b"a")]);
        assert_eq!(metadata, [Completion::Written { io_id: IoId(2), durable: true }]);
        assert_eq!(worker.engine().unsynced_commit_count(), 0);
    }

    #[test]
    fn failed_sync_fails_all_later_commands() {
        let mut worker = CommitWorker::new(MemoryEngine::new(), Durability::Sync);
        worker.engine_mut().fail_next_sync();
        let first = worker.execute_command_group([put(1, Table::Objects, b"a"), read(2)]);
        assert!(first.iter().all(|done| matches!(done, Completion::Failed { .. })));
        let later = worker.execute_command_group([put(3, Table::Objects, b"b"), read(4)]);
        assert!(later.iter().all(|done| matches!(done, Completion::Failed { .. })));
        assert!(worker.flush().is_err());
        assert!(worker.fatal_error().is_some());
    }

    #[test]
    fn full_disk_rejects_writes_and_serves_reads() {
        let mut worker = CommitWorker::new(MemoryEngine::new(), Durability::Sync);
        worker.execute_command_group([put(1, Table::Objects, b"a")]);
        worker.engine_mut().set_disk_full(true);
        let done = worker.execute_command_group([put(2, Table::Objects, b"b"), read(3)]);
        let value = Ok(Some(Bytes::from_static(b"a")));
        assert_eq!(
            done,
            [Completion::DiskFull { io_id: IoId(2) }, Completion::Read { io_id: IoId(3), value }]
        );
        worker.engine_mut().set_disk_full(false);
        let done = worker.execute_command_group([put(4, Table::Objects, b"b")]);
        assert_eq!(done, [Completion::Written { io_id: IoId(4), durable: true }]);
    }
}
