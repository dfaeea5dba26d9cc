//! Batches the store I/O of a *slice*: a group of jobs on many keys.
//!
//! One command reads all records that a slice needs, and another, the *batch*, writes all that it changes.
//! The jobs that resume when such a command completes form a new slice. Only the I/O is shared: each job
//! passes the usual checks, and has its own result.

use bytes::Bytes;
use quorate_model::storage::{Command, IoId, UnreadableError, Write};

use super::{
    Replica,
    io_batch_state::{OpenWriteBatch, WriteKind},
    key_job::{ActiveKey, StoreWritePurpose, next_io_id},
    record_location::Location,
};

/// The size at which a write batch is closed, because client writes queue behind it.
const BATCH_BYTES: usize = 2 << 20;

impl Replica {
    /// Starts batching the I/O of jobs. Call `end_job_group` before the next
    /// [`poll_store_command`](Self::poll_store_command).
    pub(crate) const fn begin_job_group(&mut self) {
        self.slice.nesting_depth += 1;
    }

    /// Stops batching, and issues one read for all keys that the batched jobs need.
    pub(crate) fn end_job_group(&mut self, io_ids: &mut u64) {
        self.slice.nesting_depth -= 1;
        if self.slice.nesting_depth > 0 {
            return;
        }
        self.slice.close_batch();
        if self.slice.read.locations.is_empty() {
            return;
        }
        let read = std::mem::take(&mut self.slice.read);
        let io_id = next_io_id(io_ids);
        let background = !read.is_urgent;
        let place = |location: &Location| (location.table(), location.store_key());
        self.commands.push_back(match &read.locations[..] {
            [only] => {
                let (table, key) = place(only);
                Command::Read { io_id, table, key, background }
            }
            all => {
                let keys = all.iter().map(place).collect();
                Command::ReadMany { io_id, keys, background }
            }
        });
        self.pending_reads.insert(io_id, read);
    }

    /// Takes the next command for the store.
    ///
    /// # Panics
    ///
    /// If a group of jobs is still open.
    #[inline]
    pub fn poll_store_command(&mut self) -> Option<Command> {
        assert_eq!(self.slice.nesting_depth, 0, "commands are polled only outside a slice");
        let command = self.commands.pop_front()?;
        if let Some(StoreWritePurpose::Records { records, .. }) =
            self.pending_writes.get_mut(&command.io_id())
        {
            // Sort by token, so that `store_writes_for_record` can group the records by Merkle leaf.
            records.sort_unstable();
        }
        Some(command)
    }

    pub(super) fn queue_store_read(
        &mut self,
        io_ids: &mut u64,
        location: Location,
        background: bool,
    ) {
        self.begin_job_group();
        self.slice.read.locations.push(location);
        self.slice.read.is_urgent |= !background;
        self.end_job_group(io_ids);
    }

    /// Handles a read that the store has completed. Keys beyond the end of `values` are read again, and so
    /// are all keys if the store has lost records meanwhile.
    pub fn on_read_completed(
        &mut self,
        io_ids: &mut u64,
        io_id: IoId,
        values: impl IntoIterator<Item = Result<Option<Bytes>, UnreadableError>>,
    ) {
        let Some(read) = self.pending_reads.remove(&io_id) else {
            return;
        };
        let mut values = values.into_iter();
        self.begin_job_group();
        for location in read.locations {
            match values.next().filter(|_| self.last_io_before_gap < io_id) {
                Some(value) => self.on_key_read_from_store(io_ids, location, value),
                None => self.queue_store_read(io_ids, location, !read.is_urgent),
            }
        }
        self.end_job_group(io_ids);
    }

    /// Adds the writes of a record to the open batch, or to a new one. Returns the batch's I/O request id.
    pub(super) fn add_to_batch(
        &mut self,
        io_ids: &mut u64,
        entry: &ActiveKey,
        (location, bytes): (Location, usize),
        kind: WriteKind,
        writes: Vec<Write>,
    ) -> IoId {
        if let Some(open) = &mut self.slice.batch
            && open.kind == kind
            && open.bytes < BATCH_BYTES
            // The maintenance of derived tables expects each key at most once per batch.
            && entry.writes.last().is_none_or(|last| last.io_id != open.io_id)
            && let Some(Command::Write { writes: batch, .. }) = self.commands.get_mut(open.position)
            && let Some(StoreWritePurpose::Records { records, .. }) = self.pending_writes.get_mut(&open.io_id)
        {
            open.bytes += bytes;
            batch.extend(writes);
            records.push((location, bytes));
            return open.io_id;
        }
        let io_id = next_io_id(io_ids);
        let position = self.commands.len();
        self.slice.batch = (self.slice.nesting_depth > 0).then_some(OpenWriteBatch {
            io_id,
            position,
            kind,
            bytes,
        });
        self.commands.push_back(Command::Write { io_id, writes });
        let records = [(location, bytes)].into();
        self.pending_writes.insert(io_id, StoreWritePurpose::Records { records, derived_bytes: 0 });
        io_id
    }
}
