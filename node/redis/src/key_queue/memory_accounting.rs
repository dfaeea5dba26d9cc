//! Tells the server how much memory a queue needs for its value and for the replies to single commands.
//!
//! A decoded collection can be dozens of times larger than its stored form, and so can a reply that lists its
//! elements. The size of a read therefore says little about either.

use quorate_wire::{Mode, Response, frame::VALUE_BYTES_MAX};

use super::{
    AtomicCommandGroup, COMMAND_GROUPS_PER_BATCH_MAX, CommandReplies, KeyQueue, QueuePhase,
};
use crate::{
    commands::CommandEnv,
    resp::Reply,
    value::{KeyState, Value},
};

/// A decoded value above this size is not kept between batches, so each batch reads it again.
const CACHED_STATE_BYTES_MAX: usize = 2 * VALUE_BYTES_MAX;

impl<W> KeyQueue<W> {
    /// Sets the callback that charges the reply to a single command, in bytes, to its recipient. Each call
    /// replaces the previous charge. If it returns false, the command has no effect, and runs again after
    /// another read. The server should delay or reject that read while it lacks memory.
    #[must_use]
    pub fn with_reply_charger(self, charge_reply: fn(&mut W, usize) -> bool) -> Self {
        Self { charge_reply, ..self }
    }

    /// Estimates the bytes of memory that [`advance`](Self::advance) needs with this response.
    #[must_use]
    pub fn memory_bytes_to_advance(&self, response: Option<&Response>) -> usize {
        let (mut bytes, active) = match (&self.phase, response) {
            (QueuePhase::Reading(jobs), Some(Response::Got(reply))) => {
                let stored = reply.siblings.first().and_then(|first| first.value.as_deref());
                (stored.map_or(0, Value::decoded_memory_bytes), &jobs[..])
            }
            _ if self.waiting.is_empty() => return 0,
            _ => (self.retained_memory_bytes(), &[][..]),
        };
        let jobs = active.iter().chain(&self.waiting);
        let mut unknown_growth = 0;
        for step in jobs.take(COMMAND_GROUPS_PER_BATCH_MAX).flat_map(|job| &job.steps) {
            if !step.has_unknown_cost() {
                bytes += step.cost_bytes;
            } else if step.writes {
                unknown_growth = VALUE_BYTES_MAX;
            }
        }
        bytes + unknown_growth
    }

    /// Estimates the bytes of memory that the pending write and the cached state occupy.
    #[must_use]
    pub const fn retained_memory_bytes(&self) -> usize {
        if self.cached.is_some() || matches!(self.phase, QueuePhase::Writing(..)) {
            self.last_write_memory_bytes
        } else {
            0
        }
    }

    /// Frees the cached state, so that the next batch reads the key. A pending write still counts.
    pub fn drop_cached_state(&mut self) {
        self.cached = None;
        if let QueuePhase::Writing(_, _, kept) = &mut self.phase
            && kept.take().is_some()
        {
            self.last_write_memory_bytes = self.last_write_memory_bytes.min(self.value_bytes);
        }
    }

    /// Takes `response` if it acknowledges a write, and returns the finished replies. This needs no memory,
    /// because it starts no batch. The caller must then call [`advance`](Self::advance).
    pub fn finish_acknowledged_write(
        &mut self,
        response: &mut Option<Response>,
        env: &mut CommandEnv,
    ) -> Vec<(W, CommandReplies)> {
        let mut done = Vec::new();
        if let Some(written) = response.take_if(|response| matches!(response, Response::Written(_)))
        {
            let request = self.on_node_response(written, env, &mut done);
            debug_assert!(request.is_none(), "a successful write is not retried");
        }
        done
    }

    /// Records the memory for a write of `stored`. Returns `entry` if it may be cached after that write.
    pub(super) fn keep_state_if_cacheable(
        &mut self,
        entry: KeyState,
        stored: &[u8],
    ) -> Option<KeyState> {
        let decoded = Value::decoded_memory_bytes(stored);
        let is_cacheable = self.mode == Mode::Strong && decoded <= CACHED_STATE_BYTES_MAX;
        self.last_write_memory_bytes = if is_cacheable { decoded } else { stored.len() };
        is_cacheable.then_some(entry)
    }

    /// Runs a single command. Returns `None` if there is no memory for its reply; `entry` may have changed.
    pub(super) fn run_and_charge(
        &self,
        job: &mut AtomicCommandGroup<W>,
        entry: &mut KeyState,
        env: &mut CommandEnv,
        was_read: bool,
    ) -> Option<Vec<Reply>> {
        // A string that comes straight from a read is already charged, once for all replies that share it.
        let charged_string = match &entry.value {
            Some(Value::String(text)) if was_read && !entry.changed => Some(text.as_ptr()),
            Some(_) | None => None,
        };
        let replies: Vec<_> = job.steps.iter().map(|step| step.run(entry, env)).collect();
        let bytes = match &replies[..] {
            [Reply::Bulk(text)] if Some(text.as_ptr()) == charged_string => 0,
            all => all.iter().map(Reply::memory_bytes).sum::<usize>(),
        };
        (self.charge_reply)(&mut job.waiter, bytes).then_some(replies)
    }

    /// Releases the charges for discarded replies, which could otherwise block the next read.
    pub(super) fn release_reply_charges(&self, jobs: &mut [AtomicCommandGroup<W>]) {
        for job in jobs {
            (self.charge_reply)(&mut job.waiter, 0);
        }
    }
}
