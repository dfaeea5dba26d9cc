//! Slices: jobs on many keys that share their store commands.
//!
//! The keys that a slice must load are read by one command. The records that it changes are written by one
//! command, a *batch*. The jobs that go on when such a command completes form a slice again. Nothing else is
//! shared: each job passes the usual checks, and has its own result.

use bytes::Bytes;

use super::{
    Replica,
    job::{ActiveKey, WritePurpose, next_ticket},
    location::Location,
    io_batch_state::{OpenBatch, WriteKind},
};
use crate::storage::{Command, Ticket, Unreadable, Write};

/// A batch takes no further record once it has this many bytes. Clients' writes wait behind it.
const BATCH_BYTES: usize = 2 << 20;

impl Replica {
    /// Begins a slice. It must end before the next [`poll_command`](Self::poll_command).
    pub(crate) const fn begin_slice(&mut self) {
        self.slice.nesting_depth += 1;
    }

    /// Ends a slice, and reads the keys that it needs.
    pub(crate) fn end_slice(&mut self, tickets: &mut u64) {
        self.slice.nesting_depth -= 1;
        if self.slice.nesting_depth > 0 {
            return;
        }
        self.slice.close_batch();
        if self.slice.load.locations.is_empty() {
            return;
        }
        let load = std::mem::take(&mut self.slice.load);
        let ticket = next_ticket(tickets);
        let background = !load.is_urgent;
        let place = |location: &Location| (location.table(), location.store_key());
        self.commands.push_back(match &load.locations[..] {
            [only] => {
                let (table, key) = place(only);
                Command::Read {
                    ticket,
                    table,
                    key,
                    background,
                }
            }
            all => {
                let keys = all.iter().map(place).collect();
                Command::ReadMany {
                    ticket,
                    keys,
                    background,
                }
            }
        });
        self.loads.insert(ticket, load);
    }

    pub(crate) fn poll_command(&mut self) -> Option<Command> {
        assert_eq!(self.slice.nesting_depth, 0, "a command leaves after its slice");
        let command = self.commands.pop_front()?;
        if let Some(WritePurpose::Records { records, .. }) = self.tickets.get_mut(&command.ticket()) {
            // The records of a Merkle leaf must be adjacent.
            records.sort_unstable();
        }
        Some(command)
    }

    pub(super) fn load_key(&mut self, tickets: &mut u64, location: Location, background: bool) {
        self.begin_slice();
        self.slice.load.locations.push(location);
        self.slice.load.is_urgent |= !background;
        self.end_slice(tickets);
    }

    /// Handles a read that the store has completed. Keys beyond the end of `values` are read again, and so
    /// are all keys if the store has lost records meanwhile.
    pub(crate) fn handle_read(
        &mut self,
        tickets: &mut u64,
        ticket: Ticket,
        values: impl IntoIterator<Item = Result<Option<Bytes>, Unreadable>>,
    ) {
        let Some(load) = self.loads.remove(&ticket) else {
            return;
        };
        let mut values = values.into_iter();
        self.begin_slice();
        for location in load.locations {
            match values.next().filter(|_| self.last_io_before_gap < ticket) {
                Some(value) => self.on_key_loaded(tickets, location, value),
                None => self.load_key(tickets, location, !load.is_urgent),
            }
        }
        self.end_slice(tickets);
    }

    /// Adds the writes of a record to the open batch, or to a new one. Returns the batch's ticket.
    pub(super) fn add_to_batch(
        &mut self,
        tickets: &mut u64,
        entry: &ActiveKey,
        (location, bytes): (Location, usize),
        kind: WriteKind,
        writes: Vec<Write>,
    ) -> Ticket {
        if let Some(open) = &mut self.slice.batch
            && open.kind == kind
            && open.bytes < BATCH_BYTES
            // The derived tables expect a key once in a batch.
            && entry.writes.last().is_none_or(|last| last.ticket != open.ticket)
            && let Some(Command::Write { writes: batch, .. }) = self.commands.get_mut(open.position)
            && let Some(WritePurpose::Records { records, .. }) = self.tickets.get_mut(&open.ticket)
        {
            open.bytes += bytes;
            batch.extend(writes);
            records.push((location, bytes));
            return open.ticket;
        }
        let ticket = next_ticket(tickets);
        let position = self.commands.len();
        self.slice.batch = (self.slice.nesting_depth > 0).then_some(OpenBatch {
            ticket,
            position,
            kind,
            bytes,
        });
        self.commands.push_back(Command::Write { ticket, writes });
        let records = [(location, bytes)].into();
        self.tickets.insert(
            ticket,
            WritePurpose::Records {
                records,
                derived_bytes: 0,
            },
        );
        ticket
    }
}
