//! Tombstone garbage collection: decides when a tombstone, or an old version vector entry, can be deleted.
//!
//! A tombstone can be deleted once every replica has it and no older state of the key is left
//! anywhere: not in a store, a hint, a delayed message or an operation in progress. Neither clocks
//! nor ages prove this. So the nodes agree on it, in three rounds. The first owner of a key starts
//! them when the key has nothing but tombstones, and is [due](super::expiry):
//!
//! 1. **Vote**: asks all members. An owner agrees if its durable state is identical, consists of
//!    tombstones only, and is not suspect. Every member also reports whether the ring is stable and
//!    whether it holds data that it does not own.
//! 2. **Fence**: asks all members, once all owners have agreed. Each member durably raises its
//!    *GC epoch* for this part of the key space, and confirms that it holds no hint for it.
//! 3. **Commit**: asks the owners. Each owner deletes the record if it is still identical.
//!
//! A member that is down, unknown, rebuilding or moving data blocks garbage collection until that
//! is over.
//!
//! # GC epochs
//!
//! [`GcEpoch`](quorate_model::gc_epoch::GcEpoch) states the rules. An operation in progress keeps the GC
//! epoch it began with, since it fetches everything later than that. A node never merges state that is older
//! than its own GC epoch of the slot, whether a message brings it or one of its own operations fetched it. A
//! rejected sender reads its state again, and sends the result.
//!
//! So after the fence, no node can merge state that was read before the fence. State that is read
//! after the fence is harmless:
//!
//! - The fence begins only when all owners have agreed. From its vote until the commit, the state
//!   of an owner covers the tombstone's version vector `C`, and the tombstone is the only live version under
//!   `C`.
//! - After the commit, the record is absent, or consists of states that were read after the fence,
//!   for which the same holds.
//! - Other nodes have no state of the key: they confirmed that at the fence. Hints that they store
//!   later were read after the fence.
//!
//! Two rounds, with the fence in the vote, are not enough: a member that is fenced early could read
//! from an owner that does not have the tombstone yet (the search in `tests/simulator/model_check/gc.rs`
//! finds the loss).
//!
//! What else could go wrong:
//!
//! - *A commit reaches only some owners.* The others keep the tombstone, anti-entropy spreads it
//!   again, and it is purged later. A bare tombstone is always harmless. So is a late commit,
//!   since it deletes only that exact state.
//! - *A write comes in between.* It changes the state of its coordinator, which then does not
//!   delete. If the write reaches the other owners after their commit, it arrives as a complete
//!   state, whose version vector covers `C`. If it was created before the fence, it is rejected once, and
//!   sent again.
//! - *The key is created again.* A node that has no record creates versions under a new epoch (rule
//!   1), so no dot that `C` covers is used again. An old context covers old dots only, and none of
//!   them is live: it is harmless, and so is a version vector that merges it.
//! - *A late retry* of an old operation could be applied again, since its operation id was deleted
//!   with the record. Therefore no key is purged before its `tombstone_age` is over, which is
//!   longer than ids are kept anyway. This is the only rule that depends on time. Its failure can
//!   duplicate a write, never lose one.
//! - *A member's disk is full*, so it cannot store the fence, and the round fails. The others have raised
//!   their GC epochs all the same, and the member adopts theirs without storing it. After a restart it could
//!   confirm that fence after all. What it has read from owners is harmless then, because they had voted.
//!   Its hints are not, so it keeps them, and thereby rejects the fence, until the GC epoch is on its disk.
//! - *A member was away.* Nothing is purged while a member is absent. One that was removed as dead
//!   quarantines all its records. A node that left keeps its old GC epochs. These begin with the ring's, so
//!   any fence that it missed is above all GC epochs it ever had. Its old records are therefore
//!   rejected in every slot in which something was purged, and it quarantines them. It must
//!   deliver or quarantine everything it holds before it can take part again. Until then it is
//!   marked as having left, and blocks GC if it is in the ring. A node outside the ring blocks it
//!   too, until it reports that it has nothing left, hints included: its data may count, and would
//!   be rejected.
//! - *A data directory is rolled back*, for example to a backup. It then holds purged records,
//!   and old GC epochs. Until the members have acknowledged the registration of its process, the
//!   node raises no GC epoch, agrees to no round and acknowledges nothing. So its messages are
//!   rejected in every slot in which something was purged. If the members reject its directory,
//!   it quarantines all its records (`stale_data_quarantine`). It has also forgotten its newer
//!   GC epochs. So when the members agree that it holds nothing, all of them raise all
//!   GC epochs to the first one of that ring. That rejects messages which were sent to its
//!   earlier incarnation.
//!
//! # Version vectors
//!
//! A node begins a new actor epoch for a key whenever its own history of the key may be incomplete, so a
//! long-lived key accumulates epochs. An epoch is closed when the version vector has a newer one of the same
//! node. The version vector entry of a closed epoch without live versions has one use: it removes older
//! states in which such a version is still live. By the argument above, no such states exist if all
//! owners hold an identical state. So the same three rounds agree on dropping these entries, and a
//! commit then replaces the record.
//!
//! The newest epoch of each node stays, since the rules for new versions need it. An old context
//! still names the dropped entries, and a write with that context brings them back until the next
//! pruning. They cannot be filtered out, since a node cannot tell them from entries of versions
//! that it has not seen yet.
//!
//! # Counters
//!
//! A counter gains a subtotal with each actor epoch, and a duplicate with each retry. The same rounds
//! *compact* the old ones into their sum, even while the counter is busy: the owners vote only on the old
//! part, and store their vote. After the fence they vote again, because a hint may have changed that part in
//! between.
//!
//! Not decided here: what is durable (the store), who is a member (`quorate_ring`), and where hints
//! are (`hints`).

mod eligibility;
mod epoch_fence;
pub(crate) mod queue;
mod round;
mod voter;

pub(crate) use self::{
    eligibility::{
        gc_action_to_propose, has_prunable_version_vector, owner_data_directories,
        tombstone_cutoff_ms,
    },
    queue::CANDIDATES_MAX,
    round::TombstoneGcInitiator,
};

#[cfg(test)]
mod tests;
