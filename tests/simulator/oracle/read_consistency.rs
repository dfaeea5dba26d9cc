//! P3: with R + W > N, a read that starts after a write was acknowledged sees that write or
//! something newer. A value that a quorum read has returned is returned by later ones until it is
//! replaced. P4: what an acknowledged write or delete replaced does not come back.
//!
//! A replica that has silently lost a record still responds for the key. The oracle therefore counts one copy
//! fewer for every write that preceded the loss.
//!
//! For every key, the oracle keeps a *frontier*: the writes that were acknowledged or read by a quorum, and
//! are not known to be replaced. Each read takes a copy of the frontier when it starts.

use quorate_model::versions::{CONTEXT_OP_IDS_MAX, HlcTimestamp};

use super::{
    CheckResult, SiblingList, Violation, exempt_if, idempotence::OP_ID_FORGOTTEN,
    last_write_wins::LwwOracle,
};
use crate::clients::history::{History, OpIndex, index_of};

const GUARANTEE: &str = "session (P3, P4)";

/// The exemption reason for a wrong response when a replica lost the key during the request.
pub(super) const LOST_DURING_READ: &str = "a replica lost the key during the request";

/// A write that every later quorum read has to see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VisibleWrite {
    /// The write's index in the history of the run.
    pub op: OpIndex,
    /// Number of replicas that certainly hold the write.
    pub w: u8,
    /// When the write was acknowledged, or returned by a quorum read.
    pub at: u64,
    /// A bitmask of the sites whose clients must see the write.
    pub sites: u8,
}

/// The oracle for read consistency: tracks, for each key, the writes that every quorum read has to see.
#[derive(Debug)]
pub struct ReadOracle {
    n: u8,
    /// A bitmask of the sites covered by the quorum of the response that is being checked.
    pub current_sites: u8,
    /// A bitmask of the client sites that a lost site served. Writes seen only there may be lost.
    pub orphaned_sites: u8,
    frontiers: Vec<Vec<VisibleWrite>>,
    /// Per key: when one of its replicas last lost the record without knowing it.
    lost_at: Vec<Option<u64>>,
    /// Per key: when the data directory of one of its replicas was last restored to an earlier state.
    restored_at: Vec<Option<u64>>,
    /// Per key: when one of its copies was last corrupted in any way.
    corrupted_at: Vec<Option<u64>>,
    /// In a last-write-wins bucket: the oracle that checks reads by timestamp instead of by causality.
    pub lww: Option<LwwOracle>,
}

/// A read in progress.
#[derive(Clone, Debug)]
pub struct PendingRead {
    /// The index of the key that is read.
    pub key: u32,
    /// The read quorum: how many replicas must respond.
    pub r: u8,
    /// When the client sent the read, in simulated nanoseconds.
    pub started: u64,
    /// The writes that the read has to see: those that were acknowledged or read by a quorum before it
    /// started, and not yet replaced.
    pub frontier: Vec<VisibleWrite>,
    /// In a last-write-wins bucket: the writes that were acknowledged or read by a quorum before this read,
    /// with their timestamps. The read must return nothing older.
    pub lww_frontier: Vec<(HlcTimestamp, VisibleWrite)>,
}

impl ReadOracle {
    /// Returns the oracle for this many keys with `n` replicas each.
    #[must_use]
    pub fn new(keys: usize, n: u8, lww: bool) -> Self {
        Self {
            n,
            current_sites: u8::MAX,
            orphaned_sites: 0,
            frontiers: vec![Vec::new(); keys],
            lost_at: vec![None; keys],
            restored_at: vec![None; keys],
            corrupted_at: vec![None; keys],
            lww: lww.then(|| LwwOracle::new(keys)),
        }
    }

    /// Captures the writes that a read must see if it starts now.
    #[must_use]
    pub fn begin_read(&self, key: u32, r: u8, started: u64) -> PendingRead {
        PendingRead {
            key,
            r,
            started,
            frontier: self.frontiers[index_of(key)].clone(),
            lww_frontier: self.lww.as_ref().map_or_else(Vec::new, |latest| latest.frontier(key)),
        }
    }

    /// Records that a replica has silently lost its record of a key. From now on, each earlier write of that
    /// key counts as being on one replica fewer.
    pub fn record_silent_loss(&mut self, key: u32, at: u64) {
        self.lost_at[index_of(key)] = Some(at);
    }

    /// Records that a replica's data directory was restored to an earlier state. Until another member detects
    /// that, the replica still serves reads with r = 1.
    pub fn record_restore(&mut self, key: u32, at: u64) {
        self.restored_at[index_of(key)] = Some(at);
    }

    /// Records that a copy of a key was corrupted. Its repair cannot restore a write that no other replica
    /// has.
    pub(super) fn record_corruption(&mut self, key: u32, at: u64) {
        self.corrupted_at[index_of(key)] = Some(at);
    }

    /// Returns whether every set of `r` replicas includes one that holds this write.
    #[must_use]
    pub(super) fn must_see(&self, key: u32, r: u8, known: &VisibleWrite) -> bool {
        // A read must see only the writes of its own site, and writes that required all sites.
        if known.sites & self.current_sites == 0 || known.sites & !self.orphaned_sites == 0 {
            return false;
        }
        let reaches = self.n < r + self.copies_left(key, r, known.w, known.at);
        let is_required = self.n < r + known.w;
        exempt_if(is_required && !reaches, GUARANTEE, "a replica lost its copy of a write");
        reaches
    }

    /// Returns the number of replicas of every key.
    #[must_use]
    pub(super) const fn n(&self) -> u8 {
        self.n
    }

    /// Returns how many of the `w` replicas that held a write at time `at` a read with quorum `r` can still
    /// rely on. A replica that has since lost the record does not count.
    fn copies_left(&self, key: u32, r: u8, w: u8, at: u64) -> u8 {
        let lost =
            self.lost_since(key, at) || w == 1 && self.corrupted_at[index_of(key)] >= Some(at);
        let restored = self.restored_at[index_of(key)].is_some_and(|back| at <= back);
        w.saturating_sub(u8::from(lost) + u8::from(r == 1 && restored))
    }

    /// Records a write that later quorum reads must see: it was acknowledged, or a quorum read has
    /// returned it.
    pub fn record_visible(&mut self, history: &mut History, index: OpIndex, w: u8, at: u64) {
        let sites = self.current_sites;
        if let Some(latest) = &mut self.lww {
            return latest.record_visible(history, VisibleWrite { op: index, w, at, sites });
        }
        let key = history.op(index).key;
        let lost_at = self.lost_at[index_of(key)];
        let frontier = &mut self.frontiers[index_of(key)];
        if let Some(known) =
            frontier.iter_mut().find(|known| (known.op, known.sites) == (index, sites))
        {
            let lost = lost_at.is_some_and(|lost| known.at <= lost);
            if known.w.saturating_sub(u8::from(lost)) < w {
                known.w = w;
                known.at = at;
            }
            return;
        }
        if !history.op(index).superseded {
            frontier.push(VisibleWrite { op: index, w, at, sites });
        }
    }

    /// Returns whether a replica lost the key while a read was in progress. Such a read may legitimately miss
    /// writes.
    #[must_use]
    pub fn raced_with_loss(&self, read: &PendingRead) -> bool {
        self.lost_since(read.key, read.started)
    }

    /// Returns whether a replica has lost a key since the given time.
    #[must_use]
    pub(super) fn lost_since(&self, key: u32, at: u64) -> bool {
        self.lost_at[index_of(key)].is_some_and(|lost| at <= lost)
    }

    /// Records that an acknowledged write replaces everything that its client had seen.
    pub fn record_replacement(&mut self, history: &mut History, index: OpIndex, w: u8, now: u64) {
        let Some(seen) = history.op(index).seen.clone() else {
            return;
        };
        // A context holds at most `CONTEXT_OP_IDS_MAX` operation ids. If it is full, a write that the client
        // had seen may be missing from it, and a late retry of that write may legitimately stay live.
        let named = seen.ops.len() < CONTEXT_OP_IDS_MAX;
        for parent in seen.ops.iter().filter(|_| named) {
            let parent = &mut history.ops[parent.index()];
            parent.replaced.get_or_insert((now, w, self.current_sites));
        }
        let frontier = &mut self.frontiers[index_of(history.op(index).key)];
        history.visit_ancestors(&[index], |op, parent| {
            let first = !op.superseded;
            op.superseded = true;
            frontier.retain(|known| known.op != parent);
            first
        });
    }

    /// Records that a delete was garbage-collected, so the writes that its client had seen are replaced
    /// permanently.
    pub fn record_purge(
        &mut self,
        history: &mut History,
        index: OpIndex,
        timestamp: Option<HlcTimestamp>,
    ) {
        let key = history.op(index).key;
        history.ops[index.index()].superseded = true;
        let frontier = &mut self.frontiers[index_of(key)];
        frontier.retain(|known| known.op != index);
        history.visit_ancestors(&[index], |op, parent| {
            let first = !op.superseded;
            op.superseded = true;
            frontier.retain(|known| known.op != parent);
            first
        });
        if let (Some(latest), Some(timestamp)) = (&mut self.lww, timestamp) {
            latest.record_purge(key, timestamp);
        }
    }

    /// Checks that a read sees every write that it must see, and no replaced one. `listing` has the returned
    /// versions; `shown` also has the deletes that the response's context covers.
    pub fn check_read(
        &mut self,
        history: &mut History,
        read: &PendingRead,
        listing: &SiblingList,
        shown: &[OpIndex],
    ) -> CheckResult {
        if self.lww.is_some() {
            return LwwOracle::check_read(history, self, read, listing, shown);
        }
        let reaches = |known: &VisibleWrite| {
            self.must_see(read.key, read.r, known)
                && !exempt_if(self.raced_with_loss(read), GUARANTEE, LOST_DURING_READ)
        };
        let violation = |detail: String| Err(Violation::new(GUARANTEE, listing.at, detail));
        for &index in &listing.ops {
            let op = history.op(index);
            if let Some((at, w, sites)) = op.replaced
                && at < read.started
                && reaches(&VisibleWrite { op: index, w, at, sites })
                && !exempt_if(
                    history.may_be_forgotten(index, listing.at),
                    GUARANTEE,
                    OP_ID_FORGOTTEN,
                )
            {
                let key = read.key;
                return violation(format!("{index:?} of key {key} is back after it was replaced"));
            }
        }
        history.visit_ancestors(shown, |op, _| !op.superseded);
        for known in &read.frontier {
            let settled = history.op(known.op).superseded;
            if !settled && !history.was_visited(known.op) && reaches(known) {
                let detail = format!(
                    "a read of key {} with r = {} started at {} and did not see {:?} (w = {}); \
                     it lists {:?}",
                    read.key, read.r, read.started, known.op, known.w, shown
                );
                return violation(detail);
            }
        }
        Ok(())
    }
}
