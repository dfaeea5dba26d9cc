//! The keys that have a queue. A key has one queue per node, whichever shards serve its clients.
//!
//! The keys are divided among as many tables as the node has shards, so that the use of each lock does not grow
//! with the node. A lock is held for one operation on a hash table.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
};

use quorate_redis::key_queue::AtomicCommandGroup;

use super::{BucketAndKey, ReplySender};
use crate::{host::Host, redis::contended_key_locks::AdvisoryLocks};

/// For each key that has a task: the submitted Redis commands that the task has not taken yet.
type Submissions = HashMap<BucketAndKey, Vec<AtomicCommandGroup<ReplySender>>>;

pub(in crate::redis) struct KeyTables(Box<[KeyTable]>);

pub(in crate::redis) struct KeyTable {
    submissions: Mutex<Submissions>,
    pub(in crate::redis) contention: AdvisoryLocks,
}

impl KeyTables {
    /// Creates the tables of the node whose first shard is `first`.
    pub(in crate::redis) fn new(first: &Arc<Host>) -> Self {
        let table = |_| {
            let relay = first.clone();
            let contention =
                AdvisoryLocks::new(move |broadcast| relay.broadcast(broadcast.encode()));
            KeyTable { submissions: Mutex::default(), contention }
        };
        Self(first.all_shards().map(table).collect())
    }

    /// Returns the table of the key with this [hash](crate::redis::contended_key_locks::hash_key).
    pub(in crate::redis) fn for_key(&self, hash: u64) -> &KeyTable {
        &self.0[usize::from(hash.to_le_bytes()[0]) % self.0.len()]
    }
}

impl KeyTable {
    pub(super) fn lock_submissions(&self) -> MutexGuard<'_, Submissions> {
        self.submissions.lock().expect("a panic ends the process")
    }

    /// Takes the newly submitted Redis commands for a key. Returns `None` if there are none and the
    /// queue is idle; the key's task must then end.
    pub(super) fn take_submitted_commands(
        &self,
        queue_key: &BucketAndKey,
        is_idle: bool,
    ) -> Option<Vec<AtomicCommandGroup<ReplySender>>> {
        let mut submissions = self.lock_submissions();
        let jobs = std::mem::take(submissions.get_mut(queue_key)?);
        if is_idle && jobs.is_empty() {
            submissions.remove(queue_key);
            return None;
        }
        Some(jobs)
    }
}
