//! Decides under which identity this replica allocates dots, and maintains the data directory's
//! identity.
//!
//! A process starts with a random UUID that no data directory and no other process ever has. It
//! switches to the UUID of its data directory once enough other nodes have registered it. If
//! another process turns out to use the same directory UUID, that UUID is abandoned for good.

use quorate_model::{
    limits::Limits,
    storage::{Command, data_dir_identity::Identity},
    versions::{ACTOR_EPOCHS_PER_RESERVATION, DotAllocator},
};
use quorate_ring::NodeUuid;

use super::{
    Replica,
    corruption::CorruptionTracker,
    hint_index::HintIndex,
    key_job::{StoreWritePurpose, next_io_id},
};

/// The upper bound of the actor epochs for a temporary node UUID. No other process uses that UUID, so its
/// epochs need no reservation on disk.
const TEMPORARY_UUID_EPOCH_LIMIT: u64 = u64::MAX / 2;

impl Replica {
    /// Makes this replica allocate dots under a temporary node UUID, which only this process uses.
    pub fn use_temporary_uuid(&mut self, uuid: NodeUuid) {
        self.dot_allocator = DotAllocator::new(uuid, 1, TEMPORARY_UUID_EPOCH_LIMIT);
    }

    /// Switches to allocating dots under the data directory's UUID. This process must not have used it yet.
    pub fn use_stored_uuid(&mut self) {
        let Identity { uuid, lease_start, lease_end, .. } = self.identity;
        if self.dot_allocator.uuid() != uuid {
            self.dot_allocator = DotAllocator::new(uuid, lease_start, lease_end);
        }
    }

    /// Returns the UUID under which this replica allocates dots now.
    pub const fn dot_uuid(&self) -> NodeUuid {
        self.dot_allocator.uuid()
    }

    /// Adds a checkpoint (an incarnation) with the random number `nonce` to the data directory's identity.
    /// Peers use it to detect a rolled-back or copied directory. The caller must store the returned identity.
    pub fn start_next_incarnation(&mut self, nonce: u64) -> Identity {
        self.identity.incarnations = self.identity.incarnations.with_next_incarnation(nonce);
        self.identity_to_store()
    }

    /// Records whether the node is being rebuilt after a loss of data. The caller must store the
    /// returned identity.
    pub fn set_rebuilding(&mut self, rebuilding: bool) -> Identity {
        self.identity.rebuilding = rebuilding;
        self.identity_to_store()
    }

    /// Switches to a new identity (UUID) of the data directory. The caller must have stored it durably.
    pub fn replace_identity(&mut self, identity: Identity) {
        self.identity = identity;
    }

    /// Clears all caches and indexes. No data may be left in the store, and no job in progress.
    ///
    /// # Panics
    ///
    /// If a job is still running.
    pub fn clear_caches_and_indexes(&mut self, limits: &Limits) {
        assert!(self.active_keys.is_empty(), "no record in memory outlives a quarantine");
        self.clear_cache();
        self.hints = HintIndex::new(limits);
        self.corruptions = CorruptionTracker::new(limits.corrupt_records_max);
        self.corruption_reports.clear();
    }

    /// Number of writes sent to the store so far.
    pub const fn store_write_count(&self) -> u64 {
        self.write_count
    }

    /// Returns the data directory's identity for writing to disk. The identity says how many actor epochs
    /// are reserved. A reservation that is still being written is included, so that storing the identity
    /// cannot undo it.
    fn identity_to_store(&self) -> Identity {
        let ahead = if self.is_extending_lease { ACTOR_EPOCHS_PER_RESERVATION } else { 0 };
        Identity { lease_end: self.identity.lease_end + ahead, ..self.identity }
    }

    /// Reserves more actor epochs on disk before the reserved ones run out.
    pub(super) fn reserve_more_actor_epochs(&mut self, io_ids: &mut u64) {
        if self.is_extending_lease {
            return;
        }
        let Some(end) = self.dot_allocator.next_reserved_epochs_end() else {
            return;
        };
        self.is_extending_lease = true;
        let io_id = next_io_id(io_ids);
        let uuid = self.identity.uuid;
        let identity = Identity { lease_end: end, ..self.identity };
        self.commands.push_back(Command::Write { io_id, writes: vec![identity.to_store_write()] });
        self.slice.close_batch();
        self.pending_writes.insert(io_id, StoreWritePurpose::EpochLease { uuid, end });
    }

    pub(super) fn on_actor_epochs_reserved(&mut self, uuid: NodeUuid, end: u64) {
        self.is_extending_lease = false;
        if self.identity.uuid == uuid {
            self.identity.lease_end = end;
            if self.dot_allocator.uuid() == uuid {
                self.dot_allocator.extend_reserved_epochs(end);
            }
        }
    }
}
