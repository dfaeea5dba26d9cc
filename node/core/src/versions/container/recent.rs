//! Remembers the ids of operations whose versions were superseded, so that a retry is not applied twice.
//!
//! The list is limited by count and by age. Forgetting an id can bring back a duplicate, but cannot lose
//! a version.

use std::mem;

use crate::versions::dot::OpHash;

/// A key keeps at least this many ids of superseded operations, the newest ones, until they are older
/// than [`RECENT_WINDOW_MS`].
pub const RECENT_MIN: usize = 64;

/// A key keeps at most this many ids of superseded operations.
pub const RECENT_MAX: usize = 1_024;

/// A key keeps more than [`RECENT_MIN`] operation ids only if they are at most this many milliseconds
/// older than the newest. A request that the client has retried at another node may still be in transit
/// for that long.
pub const RECENT_BURST_MS: u64 = 10_000;

/// How long a key keeps the id of a superseded write, in milliseconds. A later retry may create a duplicate.
pub const RECENT_WINDOW_MS: u64 = 15 * 60 * 1_000;

/// An operation whose version was superseded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentOp {
    /// Hash of the operation's id.
    pub op: OpHash,
    /// 32 bits of the hash of its request; zero if only the id is known.
    pub request_hash: u32,
    /// When the client first sent the operation, or a write that replaced it, in unix milliseconds. The
    /// time only decides when the id is forgotten.
    pub at_ms: u64,
}

impl RecentOp {
    /// Combines what two replicas remember of one operation.
    fn merged(self, other: Self) -> Self {
        Self {
            op: self.op,
            request_hash: self.request_hash.max(other.request_hash),
            at_ms: self.at_ms.max(other.at_ms),
        }
    }
}

/// The superseded operations that a key remembers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RecentOps {
    /// The remembered operations, strictly ascending by the hash of their id.
    pub(super) ops: Vec<RecentOp>,
    /// The ids of operations sent up to this time, in unix milliseconds, may have been dropped from `ops`.
    pub(super) forgotten_ms: u64,
}

impl RecentOps {
    pub(super) fn find(&self, op: OpHash) -> Option<&RecentOp> {
        let found = self.ops.binary_search_by(|known| known.op.cmp(&op));
        found.ok().map(|index| &self.ops[index])
    }

    pub(super) fn holds(&self, op: OpHash) -> bool {
        self.find(op).is_some()
    }

    /// Removes an operation because it has a live version. Returns true if it was listed.
    pub(super) fn remove(&mut self, op: OpHash) -> bool {
        let before = self.ops.len();
        self.ops.retain(|known| known.op != op);
        self.ops.len() != before
    }

    /// Forgets the ids that are older than [`RECENT_WINDOW_MS`].
    pub(super) fn forget_expired(&mut self, now_ms: u64) {
        let is_old = |known: &mut RecentOp| known.at_ms.saturating_add(RECENT_WINDOW_MS) < now_ms;
        let forgotten = self.ops.extract_if(.., is_old);
        self.forgotten_ms = forgotten.fold(self.forgotten_ms, |at, known| at.max(known.at_ms));
    }

    /// Adds the ids that another replica remembers. Returns true if the list changed.
    pub(super) fn merge(&mut self, theirs: &[RecentOp]) -> bool {
        if self.remembers(theirs) {
            return false;
        }
        let ours = mem::take(&mut self.ops);
        if ours.len() <= 2 && ours.len() < theirs.len() {
            // These are the ids of a delta. Copying the long list is faster than walking it.
            self.ops.reserve(ours.len() + theirs.len());
            self.ops.extend_from_slice(theirs);
            for known in ours {
                self.remember(known);
            }
            return true;
        }
        self.ops.reserve(ours.len() + theirs.len());
        let mut theirs = theirs.iter().peekable();
        let mut changed = false;
        for known in ours {
            while let Some(new) = theirs.next_if(|their| their.op < known.op) {
                changed = true;
                self.ops.push(*new);
            }
            let twin = theirs.next_if(|their| their.op == known.op);
            let merged = twin.map_or(known, |twin| known.merged(*twin));
            changed |= merged != known;
            self.ops.push(merged);
        }
        changed |= theirs.peek().is_some();
        self.ops.extend(theirs);
        changed
    }

    /// Adds one id. Returns true if the list changed.
    pub(super) fn remember(&mut self, known: RecentOp) -> bool {
        match self.ops.binary_search_by(|held| held.op.cmp(&known.op)) {
            Ok(index) => {
                let held = &mut self.ops[index];
                let merged = held.merged(known);
                mem::replace(held, merged) != merged
            }
            Err(index) => {
                self.ops.insert(index, known);
                true
            }
        }
    }

    /// Forgets the oldest ids beyond the limits, and notes the time up to which ids were forgotten.
    pub(super) fn forget_oldest(&mut self) {
        let count = self.ops.len();
        if count <= RECENT_MIN {
            return;
        }
        let since = self.burst_since_ms();
        let young = self.ops.iter().filter(|known| since <= known.at_ms);
        let excess = count - young.count().clamp(RECENT_MIN, RECENT_MAX);
        if excess == 0 {
            return;
        }
        let mut ages: Vec<_> = self.ops.iter().map(age).collect();
        let last_forgotten = *ages.select_nth_unstable(excess - 1).1;
        self.ops.retain(|known| last_forgotten < age(known));
        self.forgotten_ms = self.forgotten_ms.max(last_forgotten.0);
    }

    /// Returns the time, in unix milliseconds, after which operation ids are kept even if the list has
    /// more than [`RECENT_MIN`] of them.
    fn burst_since_ms(&self) -> u64 {
        let newest = self.ops.iter().map(|known| known.at_ms).max();
        newest.unwrap_or(0).saturating_sub(RECENT_BURST_MS)
    }

    /// True if merging the operation ids in `theirs`, and then forgetting the oldest, would change nothing.
    fn remembers(&self, theirs: &[RecentOp]) -> bool {
        let oldest = self.ops.iter().map(age).min();
        let since = match self.ops.len() {
            ..RECENT_MIN => 0,
            RECENT_MIN..RECENT_MAX => self.burst_since_ms(),
            RECENT_MAX.. => u64::MAX,
        };
        let is_too_old = |known: &RecentOp| {
            let is_oldest = oldest.is_some_and(|oldest| age(known) < oldest);
            is_oldest && known.at_ms < since && known.at_ms <= self.forgotten_ms
        };
        let mut ours = self.ops.iter().peekable();
        theirs.iter().all(|known| {
            while ours.next_if(|held| held.op < known.op).is_some() {}
            match ours.next_if(|held| held.op == known.op) {
                Some(held) => held.merged(*known) == *held,
                None => is_too_old(known),
            }
        })
    }
}

/// Returns the sort key by which ids are forgotten: the lowest goes first.
fn age(known: &RecentOp) -> (u64, OpHash) {
    (known.at_ms, known.op)
}
