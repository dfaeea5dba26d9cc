//! The loop of the store's thread: collect waiting commands, commit them, pass on the completions.
//!
//! The loop blocks, so the server runs it in a thread of its own. While there is work it uses no
//! timer, but checks the clock between groups to flush at the configured interval.
#![expect(clippy::disallowed_methods, reason = "sync intervals need a clock")]

use quorate_model::storage::{Command, Completion};
use std::{
    collections::VecDeque,
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::{Duration, Instant},
};

use crate::{
    engine::{CommitError, Engine},
    group_commit::{CommitWorker, Durability, GROUP_BYTES_MAX, GROUP_COMMANDS_MAX},
};

/// Maximum time between two syncs of the commit marker, the file with the last durable commit's number.
const MARKER_SYNC_INTERVAL: Duration = Duration::from_millis(100);

/// Executes commands until every sender is dropped, then makes everything durable.
///
/// Senders pass commands in lists: the thread wakes at the first message, so a command sent alone would
/// get an fsync of its own.
///
/// `sink` receives the completions of each group together. After a failure, every further command
/// completes as failed; the loop still runs until all senders are dropped, and then returns the
/// failure.
pub fn run<E: Engine>(
    worker: &mut CommitWorker<E>,
    commands: &Receiver<Vec<Command>>,
    mut sink: impl FnMut(Vec<Completion>),
) -> Result<(), CommitError> {
    let interval = match worker.durability() {
        Durability::Interval { ms } => Duration::from_millis(ms),
        Durability::Sync => MARKER_SYNC_INTERVAL,
    };
    let mut flushed_at = Instant::now();
    let mut dirty = false;
    let mut waiting = VecDeque::new();
    loop {
        // Without unflushed commits there is no deadline, so wait for a command only.
        let received = if !waiting.is_empty() {
            Ok(Vec::new())
        } else if dirty {
            commands.recv_timeout(interval.saturating_sub(flushed_at.elapsed()))
        } else {
            commands.recv().map_err(RecvTimeoutError::from)
        };
        match received {
            Ok(first) => {
                waiting.extend(first.into_iter().chain(commands.try_iter().flatten()));
                let count = next_commit_group_len(&waiting);
                if !dirty {
                    flushed_at = Instant::now();
                    dirty = true;
                }
                sink(worker.execute_command_group(waiting.drain(..count)));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return worker.flush(),
        }
        if interval <= flushed_at.elapsed() {
            // The worker remembers a failure, and reports it with the next completions.
            let _ = worker.flush();
            dirty = false;
        }
    }
}

/// Returns how many of the waiting commands go into the next group commit.
fn next_commit_group_len(waiting: &VecDeque<Command>) -> usize {
    let mut bytes = 0;
    let has_capacity = |command: &&Command| {
        let before = bytes;
        bytes += command.size_bytes();
        before < GROUP_BYTES_MAX
    };
    waiting.iter().take(GROUP_COMMANDS_MAX).take_while(has_capacity).count()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use bytes::Bytes;
    use quorate_model::storage::{IoId, Table, Write};

    use super::*;
    use crate::MemoryEngine;

    fn put(io_id: u64) -> Command {
        let key = Bytes::copy_from_slice(&io_id.to_be_bytes());
        let write = Write::Put { table: Table::Objects, key, value: Bytes::new() };
        Command::Write { io_id: IoId(io_id), writes: vec![write] }
    }

    #[test]
    fn commit_loop_groups_commands_and_syncs_on_exit() {
        let durability = Durability::Interval { ms: 3_600_000 };
        let mut worker = CommitWorker::new(MemoryEngine::new(), durability);
        let (sender, receiver) = sync_channel(9_000);
        for io_id in 0..9_000 {
            sender.send(vec![put(io_id)]).unwrap();
        }
        drop(sender);
        let mut groups = Vec::new();
        run(&mut worker, &receiver, |group| groups.push(group)).unwrap();
        assert_eq!(groups.iter().map(Vec::len).collect::<Vec<_>>(), [4_096, 4_096, 808]);
        let io_ids = groups.iter().flatten().map(|done| done.io_id().0);
        assert!(io_ids.eq(0..9_000));
        assert_eq!(worker.engine().unsynced_commit_count(), 0);
    }

    #[test]
    fn commit_loop_fails_every_command_after_sync_error() {
        let mut worker = CommitWorker::new(MemoryEngine::new(), Durability::Sync);
        worker.engine_mut().fail_next_sync();
        let (sender, receiver) = sync_channel(9_000);
        for io_id in 0..9_000 {
            sender.send(vec![put(io_id)]).unwrap();
        }
        drop(sender);
        let mut failed = 0;
        let outcome = run(&mut worker, &receiver, |group| {
            failed += group.iter().filter(|done| matches!(done, Completion::Failed { .. })).count();
        });
        assert!(outcome.is_err());
        assert_eq!(failed, 9_000);
    }
}
