//! Changes a container on a replica, in the only two ways there are: by a write that the replica
//! coordinates, and by a state that it receives.
//!
//! Both start a new epoch when [`rules`] require it. The epoch comes from a lease that is already
//! durable. The functions themselves store nothing. The caller may send the returned container to
//! other replicas at once, but must acknowledge only after it is on disk. Rule 0 covers a crash in
//! between.

use bytes::Bytes;
use quorate_ring::NodeUuid;

use super::{
    clock::Clock,
    container::{Container, EqualDotsDiffer, Sibling},
    context::Context,
    dot::{Actor, Dot, OpId, short_hash},
    rules::{self, Rule},
    stamp::Stamp,
};

/// Number of epochs leased at once. One durable write is enough for that many new keys.
pub const EPOCH_LEASE: u64 = 10_000;

/// The lease is extended when fewer epochs than this are left.
const EPOCHS_LOW: u64 = EPOCH_LEASE / 5;

/// Hands out key epochs from a durable lease, each one once.
#[derive(Debug)]
pub struct Minter {
    uuid: NodeUuid,
    boot_epoch: u64,
    next: u64,
    lease_end: u64,
}

/// All leased epochs are used, and the extension is not durable yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("all leased key epochs are used and the next lease is not durable yet")]
pub struct LeaseExhausted;

impl Minter {
    /// Makes a minter for the epochs from `lease_start` up to, but not including, `lease_end`. No
    /// earlier process of this data directory may have been allowed to use any of them.
    ///
    /// # Panics
    ///
    /// If `lease_start` is zero, which means *no epoch* in a clock.
    #[must_use]
    pub fn new(uuid: NodeUuid, lease_start: u64, lease_end: u64) -> Self {
        assert!(lease_start > 0, "epoch zero means none");
        Self {
            uuid,
            boot_epoch: lease_start,
            next: lease_start,
            lease_end,
        }
    }

    /// The data directory that the epochs belong to.
    #[must_use]
    pub const fn uuid(&self) -> NodeUuid {
        self.uuid
    }

    /// The first epoch of this process. Lower epochs belong to earlier processes.
    #[must_use]
    pub const fn boot_epoch(&self) -> u64 {
        self.boot_epoch
    }

    /// The end of the lease: the first epoch that must not be used.
    #[must_use]
    pub const fn lease_end(&self) -> u64 {
        self.lease_end
    }

    /// Returns an epoch that was never used before.
    ///
    /// # Errors
    ///
    /// If the durable lease is used up.
    pub const fn take(&mut self) -> Result<u64, LeaseExhausted> {
        if self.lease_end <= self.next {
            return Err(LeaseExhausted);
        }
        let epoch = self.next;
        self.next += 1;
        Ok(epoch)
    }

    /// Returns the end of a longer lease once four fifths of the current one are used. The caller makes
    /// it durable, and then passes it to [`extended`](Self::extended).
    #[must_use]
    pub const fn wants_extension(&self) -> Option<u64> {
        if self.lease_end - self.next <= EPOCHS_LOW {
            Some(self.lease_end + EPOCH_LEASE)
        } else {
            None
        }
    }

    /// Starts using a longer lease, which must be durable.
    ///
    /// # Panics
    ///
    /// If it is shorter than the one in use.
    pub fn extended(&mut self, lease_end: u64) {
        assert!(self.lease_end <= lease_end, "a lease never shrinks");
        self.lease_end = lease_end;
    }

    fn fresh(&mut self) -> Result<Dot, LeaseExhausted> {
        let epoch = self.take()?;
        let actor = Actor {
            uuid: self.uuid,
            epoch,
        };
        Ok(Dot { actor, n: 1 })
    }
}

/// A write to be coordinated.
#[derive(Clone, Debug)]
pub struct VersionWrite {
    /// The id of the request.
    pub op: OpId,
    /// Hash of the request, to distinguish a retry from a reused id. Not zero.
    pub request_hash: u64,
    /// The versions that the writer had read; empty for a blind write.
    pub context: Context,
    /// The new value; none for a delete.
    pub value: Option<Bytes>,
    /// When the client first sent the write, in unix milliseconds. Retries keep it.
    pub written_at_ms: u64,
    /// When the value expires, in unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// The write's stamp, in buckets where the last write wins. A first attempt may get a higher one,
    /// above the versions that it replaces.
    pub stamp: Option<Stamp>,
    /// True if an earlier attempt may have been applied.
    pub repeated: bool,
    /// Current time in unix milliseconds. Used for expiry, and to forget old operation ids.
    pub now_ms: u64,
}

/// The result of a coordinated write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Coordinated {
    /// A new version was created.
    Minted {
        /// The dot of the new version.
        dot: Dot,
        /// The new state of the key, to be stored and replicated as a whole.
        container: Container,
        /// The rule that required a new epoch, if there was one.
        rule: Option<Rule>,
    },
    /// The same request was applied before. Its version may have been superseded since.
    AlreadyApplied,
    /// The operation id was already used by a different request.
    OpIdReused,
    /// The request is so old that it may have been applied, superseded and forgotten.
    TooOld,
    /// A new epoch is required, and the lease is exhausted. Nothing changed.
    LeaseExhausted,
}

/// Applies a write to this node's state of the key. `local` is none if the key is absent or
/// unreadable.
#[must_use]
pub fn coordinate(
    local: Option<&Container>,
    minter: &mut Minter,
    write: VersionWrite,
) -> Coordinated {
    let clock = local.map(Container::clock);
    let rule = rules::coordinating(minter.uuid, minter.boot_epoch, clock, &write.context.clock);
    coordinate_under(rule, local, minter, write)
}

/// Like [`coordinate`], but with the outcome of the rules given: starts a new epoch if there is a
/// `rule`.
#[must_use]
pub fn coordinate_under(
    rule: Option<Rule>,
    local: Option<&Container>,
    minter: &mut Minter,
    write: VersionWrite,
) -> Coordinated {
    if let Some(hash) = local.and_then(|local| local.knows(write.op)) {
        return if hash == 0 || hash == short_hash(write.request_hash) {
            Coordinated::AlreadyApplied
        } else {
            Coordinated::OpIdReused
        };
    }
    if write.context.seen.contains(&write.op) {
        // The writer has read the version that this id wrote, so this is not a retry.
        return Coordinated::OpIdReused;
    }
    let forgotten_ms = local.map_or(0, Container::forgotten_ms);
    if write.repeated && write.written_at_ms <= forgotten_ms && write.stamp.is_none() {
        return Coordinated::TooOld;
    }
    let fresh = match rule.map(|_| minter.fresh()).transpose() {
        Ok(fresh) => fresh,
        Err(LeaseExhausted) => return Coordinated::LeaseExhausted,
    };
    let seen = write.context.seen.len();
    let mut container = local.map_or_else(Container::new, |local| local.copy_to_write(seen));
    // The new stamp must be above everything that the writer has read. A first attempt must also be
    // above all local versions. A retry keeps its stamp: a higher one could replace a version that
    // superseded the first attempt.
    let before = if write.repeated {
        write.context.stamp
    } else {
        container.stamp().max(write.context.stamp)
    };
    let least = before.map(Stamp::next);
    let stamp = write
        .stamp
        .map(|stamp| least.map_or(stamp, |least| least.max(stamp)));
    container.discard(&write.context, write.written_at_ms, write.now_ms);
    let dot = fresh.unwrap_or_else(|| next(container.clock(), minter.uuid));
    let sibling = Sibling {
        value: write.value,
        op: write.op,
        request_hash: write.request_hash,
        written_at_ms: write.written_at_ms,
        expires_at_ms: write.expires_at_ms,
    };
    if let Some(stamp) = stamp {
        container.add_latest(dot, sibling, stamp);
    } else {
        container.add(dot, sibling);
    }
    Coordinated::Minted {
        dot,
        container,
        rule,
    }
}

/// Returns the next dot of the node's current actor. The clock must cover all dots that this actor has
/// minted.
fn next(clock: &Clock, uuid: NodeUuid) -> Dot {
    let (epoch, n) = clock.highest(uuid);
    let actor = Actor { uuid, epoch };
    Dot { actor, n: n + 1 }
}

/// The result of merging a received state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Received {
    /// The merged state of the key.
    pub container: Container,
    /// True if it differs from the previous local state and must be stored.
    pub changed: bool,
    /// True if it is identical to the received state.
    pub as_sent: bool,
    /// True if rule 3 applied: the received state had a later dot of this node.
    pub rule3: bool,
}

/// Why a state was not merged. Nothing has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReceiveError {
    /// Two replicas hold different versions under one dot.
    #[error(transparent)]
    EqualDotsDiffer(#[from] EqualDotsDiffer),
    /// A new epoch is required, and the lease is exhausted. Retry when it has been extended.
    #[error(transparent)]
    LeaseExhausted(#[from] LeaseExhausted),
}

/// Merges a received state (a replicated write, a repair, a hint, a transfer) into this node's
/// state. `local` is none if the key is absent or unreadable.
///
/// # Errors
///
/// If one dot names two different versions, or if a new epoch is required and the lease is
/// exhausted.
pub fn receive(
    local: Option<&Container>,
    incoming: Container,
    minter: &mut Minter,
) -> Result<Received, ReceiveError> {
    let clock = local.map(Container::clock);
    let rule = rules::receiving(minter.uuid, clock, incoming.clock());
    receive_under(rule, local, incoming, minter)
}

/// Like [`receive`], but with the outcome of rule 3 given.
///
/// # Errors
///
/// As [`receive`].
pub fn receive_under(
    rule: Option<Rule>,
    local: Option<&Container>,
    incoming: Container,
    minter: &mut Minter,
) -> Result<Received, ReceiveError> {
    // Merge the local state into the received one: that is usually the newer, and then nothing
    // changes.
    let mut container = incoming;
    let as_sent = match local {
        Some(local) => !container.sync(local)?,
        None => true,
    };
    let mut changed = match local {
        Some(local) => container != *local,
        None => !container.clock().is_empty(),
    };
    if rule.is_some() {
        // Start the new epoch now, by a dot without a version. The next write here continues that
        // epoch.
        container.cover(minter.fresh()?);
        changed = true;
    }
    Ok(Received {
        container,
        changed,
        as_sent: as_sent && rule.is_none(),
        rule3: rule.is_some(),
    })
}
