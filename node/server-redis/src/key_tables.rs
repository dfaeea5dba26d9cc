//! The keys that have a queue. A key has one queue per node, whichever shards serve its clients.
//!
//! The keys are divided among as many tables as the node has shards, so that the use of each lock does not
//! grow with the node. A lock is held for one operation on a hash table.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
};

use quorate_server::front_end::Process;
use quorate_wire::Name;

use super::contended_key_locks::AdvisoryLocks;

/// The name of a bucket, a key, and the id of the bucket. A recreated bucket may have another mode, so it
/// gets new queues.
pub(super) type BucketAndKey = (Arc<str>, Name, u64);

/// For each key that has a task: the submitted Redis commands that the task has not taken yet.
type Submissions<Job> = HashMap<BucketAndKey, Vec<Job>>;

pub(super) struct KeyTables<Job>(Box<[KeyTable<Job>]>);

pub(super) struct KeyTable<Job> {
    submissions: Mutex<Submissions<Job>>,
    pub(super) contention: AdvisoryLocks,
}

impl<Job> KeyTables<Job> {
    pub(super) fn new(process: &Arc<Process>) -> Self {
        let table = |_| {
            let relay = process.clone();
            let contention =
                AdvisoryLocks::new(move |broadcast| relay.broadcast(broadcast.encode()));
            KeyTable { submissions: Mutex::default(), contention }
        };
        Self((0..process.shard_count()).map(table).collect())
    }

    /// Returns the table of the key with this [hash](super::contended_key_locks::hash_key).
    pub(super) fn for_key(&self, hash: u64) -> &KeyTable<Job> {
        &self.0[usize::from(hash.to_le_bytes()[0]) % self.0.len()]
    }
}

impl<Job> KeyTable<Job> {
    pub(super) fn lock_submissions(&self) -> MutexGuard<'_, Submissions<Job>> {
        self.submissions.lock().expect("a panic ends the process")
    }

    /// Takes the newly submitted Redis commands for a key. Returns `None` if there are none and the
    /// queue is idle; the key's task must then end.
    pub(super) fn take_submitted_commands(
        &self,
        queue_key: &BucketAndKey,
        is_idle: bool,
    ) -> Option<Vec<Job>> {
        let mut submissions = self.lock_submissions();
        let jobs = std::mem::take(submissions.get_mut(queue_key)?);
        if is_idle && jobs.is_empty() {
            submissions.remove(queue_key);
            return None;
        }
        Some(jobs)
    }
}
