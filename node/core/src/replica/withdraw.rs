//! Cancels jobs that have not started.
//!
//! A job waits in the queue of its key while the key is read from the store. Its caller may time
//! out or give up before the job starts. The job is then removed, and has certainly had no effect.
//! A job that has started is never interrupted.

use super::{
    Replica,
    job::{Caller, OpHandle},
    location::Location,
};

impl Replica {
    /// Removes an operation's waiting jobs from the key's queue. Returns false if there are none: they
    /// were already done, or never submitted.
    pub(crate) fn withdraw(&mut self, location: impl Into<Location>, op: OpHandle) -> bool {
        let Some(entry) = self.entries.get_mut(&location.into()) else {
            return false;
        };
        let before = entry.queue.len();
        entry.queue.retain(|(caller, _)| *caller != Caller::Op(op));
        entry.queue.len() < before
    }
}
