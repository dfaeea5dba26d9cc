//! The dotted causal container: everything that one replica knows of one key.
//!
//! It holds the live versions by dot, one clock over everything seen, and the ids of recently
//! superseded operations. [`Container::sync`] is commutative, associative and idempotent as long as
//! no operation id is forgotten. Forgetting one can bring back a duplicate, but cannot lose a
//! version.
//!
//! Operation ids are a second causal context. The same request may have been coordinated twice,
//! under two dots; a write that replaces one of these versions also replaces the other. An id
//! belongs either to a live version or to `recent`, never to both.
//!
//! If the last write wins, versions have stamps, and only the version with the highest (stamp, dot)
//! is kept. Each write gets a stamp above everything it has seen. So if a clock covers a dot, its
//! state has a stamp at least as high as that dot's. The state with the greater clock is therefore
//! the later one here too, and clocks never decide between concurrent writes.
//!
//! Not decided here: who mints dots, see [`super::coordinate`].

mod spent;
mod strong;

use std::mem;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{
    clock::Clock,
    context::Context,
    dot::{Actor, Dot, OpHash, OpId, short_hash},
    stamp::Stamp,
    strong::Strong,
};

/// A key keeps this many of the newest ids of superseded operations until they are older than
/// [`RECENT_WINDOW_MS`].
pub const RECENT_MIN: usize = 64;

/// A key keeps at most this many ids of superseded operations.
pub const RECENT_MAX: usize = 1_024;

/// Beyond [`RECENT_MIN`], an id is kept only if it is at most this much older than the newest one.
/// A request that was abandoned in favour of another node may still be in transit for that long.
pub const RECENT_BURST_MS: u64 = 10_000;

/// How long the id of a superseded operation is kept. A later retry may create a duplicate.
pub const RECENT_WINDOW_MS: u64 = 15 * 60 * 1_000;

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The value; none for a tombstone.
    pub value: Option<Bytes>,
    /// The request that wrote the version.
    pub op: OpId,
    /// Hash of that request, to distinguish a retry from a reused id.
    pub request_hash: u64,
    /// When the client first sent the write, in unix milliseconds. Never used to order versions.
    pub written_at_ms: u64,
    /// When the value expires, in unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// In buckets where the last write wins: orders the versions.
    pub stamp: Option<Stamp>,
}

impl Sibling {
    /// True if a reader at that time sees this version's value.
    #[must_use]
    pub fn is_live_value(&self, now_ms: u64) -> bool {
        self.value.is_some() && self.expires_at_ms.is_none_or(|at| now_ms < at)
    }

    /// True if this is an expired value whose bytes were removed.
    const fn is_expired_form(&self) -> bool {
        self.value.is_none() && self.expires_at_ms.is_some()
    }

    /// True if both are the same version, even if one of them has expired and lost its value.
    fn is_same_version(&self, other: &Self) -> bool {
        if self.is_expired_form() == other.is_expired_form() {
            return self == other;
        }
        let rest = |sibling: &Self| {
            let Self {
                op,
                request_hash,
                written_at_ms,
                expires_at_ms,
                stamp,
                ..
            } = *sibling;
            (op, request_hash, written_at_ms, expires_at_ms, stamp)
        };
        rest(self) == rest(other)
    }
}

/// An operation whose version was superseded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentOp {
    /// The operation.
    pub op: OpHash,
    /// Half of the hash of its request; zero if only the id is known.
    pub request_hash: u32,
    /// When the client first sent it, or a write that replaced it, in unix milliseconds. Only
    /// decides when the id is forgotten.
    pub at_ms: u64,
}

/// The operations of the versions that a merge discards. Usually there is one.
type Gone = SmallVec<[RecentOp; 2]>;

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

/// One dot names two different versions: it was minted twice, or a version was corrupted without
/// notice. The merge is refused, because either choice could lose a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("two different versions bear the dot {dot}")]
pub struct EqualDotsDiffer {
    /// The dot.
    pub dot: Dot,
}

/// All that one replica knows of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Container {
    /// Strictly ascending by dot. The clock covers every dot.
    siblings: Vec<(Dot, Sibling)>,
    clock: Clock,
    /// Strictly ascending by operation. None of these operations has a live version.
    recent: Vec<RecentOp>,
    /// Operations sent up to this time, in unix milliseconds, may have been forgotten.
    forgotten_ms: u64,
    /// Present for strong keys only. They have exactly one version, and nothing in `recent`.
    strong: Option<Box<Strong>>,
}

impl Container {
    /// A container that knows nothing.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            siblings: Vec::new(),
            clock: Clock::new(),
            recent: Vec::new(),
            forgotten_ms: 0,
            strong: None,
        }
    }

    /// Makes a container from its parts. None if they violate the invariants above.
    pub(crate) fn from_parts(
        siblings: Vec<(Dot, Sibling)>,
        clock: Clock,
        recent: Vec<RecentOp>,
        forgotten_ms: u64,
    ) -> Option<Self> {
        let sorted = siblings.windows(2).all(|pair| pair[0].0 < pair[1].0)
            && recent.windows(2).all(|pair| pair[0].op < pair[1].op);
        let covered = siblings
            .iter()
            .all(|(dot, live)| dot.n > 0 && clock.covers(*dot) && !holds(&recent, live.op.hash()));
        (sorted && covered).then_some(Self {
            siblings,
            clock,
            recent,
            forgotten_ms,
            strong: None,
        })
    }

    /// A copy with capacity for what a write adds, to avoid a second allocation.
    pub(super) fn copy_to_write(&self, seen: usize) -> Self {
        let mut recent = Vec::with_capacity(self.recent.len() + self.siblings.len() + seen);
        recent.extend_from_slice(&self.recent);
        Self {
            siblings: self.siblings.clone(),
            clock: self.clock.clone(),
            recent,
            forgotten_ms: self.forgotten_ms,
            strong: None,
        }
    }

    /// All versions in order of their dots: values, expired values and tombstones.
    pub fn siblings(&self) -> impl ExactSizeIterator<Item = (Dot, &Sibling)> + Clone {
        self.siblings.iter().map(|(dot, sibling)| (*dot, sibling))
    }

    /// The value of each version. A value may only be replaced by an equal one.
    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = Option<&mut Bytes>> {
        let siblings = self.siblings.iter_mut();
        siblings.map(|(_, sibling)| sibling.value.as_mut())
    }

    /// The versions whose values a reader sees at that time.
    pub fn live_values(&self, now_ms: u64) -> impl Iterator<Item = (Dot, &Sibling)> + Clone {
        self.siblings()
            .filter(move |(_, sibling)| sibling.is_live_value(now_ms))
    }

    /// True if the key has versions, but a reader sees none: all are deleted or expired.
    #[must_use]
    pub fn is_tombstone_only(&self, now_ms: u64) -> bool {
        !self.siblings.is_empty() && self.live_values(now_ms).next().is_none()
    }

    /// True if some value has a time to live.
    #[must_use]
    pub fn can_expire(&self) -> bool {
        let mut values = self.live_values(0);
        values.any(|(_, sibling)| sibling.expires_at_ms.is_some())
    }

    /// Covers everything this state has seen: live and superseded versions.
    #[must_use]
    pub const fn clock(&self) -> &Clock {
        &self.clock
    }

    /// The recently superseded operations.
    #[must_use]
    pub fn recent(&self) -> &[RecentOp] {
        &self.recent
    }

    /// Operations sent up to this time, in unix milliseconds, may have been applied, superseded and
    /// forgotten. Zero if no operation was forgotten.
    #[must_use]
    pub const fn forgotten_ms(&self) -> u64 {
        self.forgotten_ms
    }

    /// Half of the request hash of an operation that was applied here; zero if only its id is known.
    /// None if the operation is unknown.
    #[must_use]
    pub fn knows(&self, op: OpId) -> Option<u32> {
        let live = self.siblings.iter().find(|(_, sibling)| sibling.op == op);
        if let Some((_, sibling)) = live {
            return Some(short_hash(sibling.request_hash));
        }
        let hash = op.hash();
        let found = self.recent.binary_search_by(|known| known.op.cmp(&hash));
        found.ok().map(|index| self.recent[index].request_hash)
    }

    /// The context for a response that lists every version of this container.
    ///
    /// The context contains the whole clock, which also covers versions that were superseded
    /// earlier and are not listed. That is safe. A covered version is missing from the list for one
    /// of two reasons: a chain of later writes replaced it, each having seen the one before, or it
    /// was a duplicate of a listed version's request. The end of every such chain is in the list.
    /// So a write that replaces the listed versions replaces nothing else that is live.
    ///
    /// A live version that this state has never seen is not covered: its dot (a, n) is above the
    /// clock's entry for a. For an actor mints its dots one after the other, each from a state that
    /// holds the earlier ones, and [`super::rules`] end the actor when that can no longer be
    /// proved.
    ///
    /// So a context must be taken from the same container as the list, and the list must be
    /// complete. The clock of a later state would cover versions that the client was never shown.
    /// The same goes for the context of a write joined with its new dot. A hidden version (expired,
    /// or a tombstone beside values) counts as shown: its absence from the list is the information.
    #[must_use]
    pub fn context(&self) -> Context {
        if let Some(strong) = &self.strong {
            return Self::strong_context(strong);
        }
        let seen = self.siblings.iter().map(|(_, sibling)| sibling.op);
        Context::new(self.clock.clone(), seen.collect()).with_stamp(self.stamp())
    }

    /// The highest stamp of all versions. None in buckets without stamps.
    #[must_use]
    pub fn stamp(&self) -> Option<Stamp> {
        let stamps = self.siblings.iter().map(|(_, sibling)| sibling.stamp);
        stamps.max().flatten()
    }

    /// A copy with every value replaced by an empty one, for scans and digest reads.
    #[must_use]
    pub fn without_values(&self) -> Self {
        let mut stripped = self.clone();
        for (_, sibling) in &mut stripped.siblings {
            sibling.value = sibling.value.as_ref().map(|_| Bytes::new());
        }
        stripped
    }

    /// Merges this state with a digest: a state with empty values. None if the result needs a value
    /// that this state does not have.
    ///
    /// # Errors
    ///
    /// If one dot names two different versions.
    pub fn with_digest(&self, digest: &Self) -> Result<Option<Self>, EqualDotsDiffer> {
        let mut other = digest.clone();
        for (dot, sibling) in &mut other.siblings {
            if sibling.value.is_none() {
                continue;
            }
            match self.siblings.iter().find(|(held, _)| held == dot) {
                // Our copy has no value because it has expired. The merge removes the value from
                // the digest too.
                Some((_, ours)) if ours.value.is_none() => {}
                Some((_, ours)) => sibling.value.clone_from(&ours.value),
                None if self.clock.covers(*dot) => {}
                None => return Ok(None),
            }
        }
        let mut merged = self.clone();
        merged.sync(&other)?;
        // If the last write wins, stamps decide which version is kept, so the check above does not
        // suffice.
        let has = |dot: &Dot| self.siblings.iter().any(|(held, _)| held == dot);
        let whole = |(dot, sibling): &(Dot, Sibling)| sibling.value.is_none() || has(dot);
        Ok(merged.siblings.iter().all(whole).then_some(merged))
    }

    /// Merges the state of another replica into this one. True if this container changed.
    ///
    /// A version survives if both sides have it. It also survives if the side without it has
    /// neither seen its dot nor superseded its operation. If several versions belong to one
    /// operation, the one with the lowest dot survives.
    ///
    /// # Errors
    ///
    /// If one dot names two different versions. Then nothing has changed.
    pub fn sync(&mut self, other: &Self) -> Result<bool, EqualDotsDiffer> {
        if self.strong.is_some() || other.strong.is_some() {
            return Ok(self.sync_strong(other));
        }
        if let Some(dot) = self.conflict(other) {
            return Err(EqualDotsDiffer { dot });
        }
        let mut gone = Gone::new();
        let stamped = self.stamp().or_else(|| other.stamp()).is_some();
        let mut changed = if stamped {
            self.sync_latest(other, &mut gone)
        } else {
            self.sync_siblings(other, &mut gone)
        };
        changed |= self.clock.join(&other.clock);
        changed |= self.sync_recent(&other.recent, &gone);
        changed |= self.forgotten_ms < other.forgotten_ms;
        self.forgotten_ms = self.forgotten_ms.max(other.forgotten_ms);
        Ok(changed)
    }

    /// When the first of the values expires, in unix milliseconds.
    #[must_use]
    pub fn expires_at_ms(&self) -> Option<u64> {
        let values = self.siblings.iter().map(|(_, sibling)| sibling);
        let mortal = values.filter(|sibling| sibling.value.is_some());
        mortal.filter_map(|sibling| sibling.expires_at_ms).min()
    }

    /// Actors whose clock entries the owners of the key could agree to drop: their epochs are
    /// closed, and they have no live version. The entries are safe to drop if all owners hold this
    /// same state and no older state can reach them any more.
    #[must_use]
    pub fn closed_epochs(&self) -> Vec<Actor> {
        let live = |actor: &Actor| self.siblings.iter().any(|(dot, _)| dot.actor == *actor);
        let closed = self.clock.closed();
        closed.filter(|actor| !live(actor)).collect()
    }

    /// A copy whose clock lacks the entries listed by [`closed_epochs`](Self::closed_epochs).
    #[must_use]
    pub fn compacted(&self) -> Self {
        Self {
            clock: self.clock.without(&self.closed_epochs()),
            ..self.clone()
        }
    }

    /// The time of the last write, of the last use of an operation id, or of the last expiry, in
    /// unix milliseconds.
    #[must_use]
    pub fn touched_at_ms(&self) -> u64 {
        let written = self.siblings.iter().map(|(_, sibling)| {
            let expires = sibling.expires_at_ms.unwrap_or(0);
            sibling.written_at_ms.max(expires)
        });
        let recent = self.recent.iter().map(|known| known.at_ms);
        let strong = self.strong.iter().map(|strong| strong.touched_ms);
        written.chain(recent).chain(strong).max().unwrap_or(0)
    }

    /// True if there are versions, and none has a value: all are tombstones or expired.
    #[must_use]
    pub fn is_all_tombstones(&self) -> bool {
        let gone = |(_, sibling): &(Dot, Sibling)| sibling.value.is_none();
        !self.siblings.is_empty() && self.siblings.iter().all(gone)
    }

    /// Removes the values that expired before or at that time. True if there were any.
    ///
    /// The version keeps its dot and loses only its value, so no dot is minted and the clock does
    /// not change. Each replica does this independently, and all reach the same state: if one
    /// replica has the value and another does not, the merge removes it.
    pub fn expire(&mut self, before_ms: u64) -> bool {
        if self.strong.is_some() {
            // A proposer writes the tombstone, so that the value is over for all readers at once.
            return false;
        }
        let mut changed = false;
        for (_, sibling) in &mut self.siblings {
            if sibling.expires_at_ms.is_some_and(|at| at <= before_ms) {
                changed |= sibling.value.take().is_some();
            }
        }
        if changed {
            collapse(&mut self.siblings);
        }
        changed
    }

    /// Merges the versions if the last write wins, and adds the discarded ones to `gone`.
    fn sync_latest(&mut self, other: &Self, gone: &mut Gone) -> bool {
        let before = self.siblings.clone();
        let held = |dot: &Dot| before.iter().any(|(held, _)| held == dot);
        let new = other.siblings.iter().filter(|(dot, _)| !held(dot));
        self.siblings.extend(new.cloned());
        for (dot, ours) in &mut self.siblings {
            let twin = other.siblings.iter().find(|(their, _)| their == dot);
            if twin.is_some_and(|(_, their)| their.is_expired_form()) {
                ours.value = None;
            }
        }
        gone.extend(self.keep_latest());
        self.siblings != before
    }

    /// Discards all versions but the one with the highest stamp. Returns the operations of the
    /// others.
    fn keep_latest(&mut self) -> Vec<RecentOp> {
        let order = |(dot, sibling): &(Dot, Sibling)| (sibling.stamp, *dot);
        let Some(last) = self.siblings.iter().map(order).max() else {
            return Vec::new();
        };
        let (kept, gone): (Vec<_>, Vec<_>) = mem::take(&mut self.siblings)
            .into_iter()
            .partition(|version| order(version) == last);
        self.siblings = kept;
        let gone = gone.iter();
        gone.map(|(_, sibling)| superseded(sibling, sibling.written_at_ms))
            .collect()
    }

    /// The first dot that names different versions in the two containers.
    fn conflict(&self, other: &Self) -> Option<Dot> {
        let mut theirs = other.siblings.iter().peekable();
        for (dot, ours) in &self.siblings {
            while theirs.next_if(|(their, _)| their < dot).is_some() {}
            if let Some((_, their)) = theirs.next_if(|(their, _)| their == dot)
                && !their.is_same_version(ours)
            {
                return Some(*dot);
            }
        }
        None
    }

    /// Merges the versions, and adds the discarded ones to `gone`.
    fn sync_siblings(&mut self, other: &Self, gone: &mut Gone) -> bool {
        let (mut new, mut expired) = (Vec::new(), false);
        for (dot, their) in &other.siblings {
            match self.position(*dot) {
                Some(at) if their.is_expired_form() => {
                    expired |= self.siblings[at].1.value.take().is_some();
                }
                Some(_) => {}
                None if self.let_go(*dot, their.op) => {
                    gone.push(superseded(their, their.written_at_ms));
                }
                None => new.push((*dot, their.clone())),
            }
        }
        let before = self.siblings.len();
        self.siblings.retain(|(dot, ours)| {
            let stays = other.position(*dot).is_some() || !other.let_go(*dot, ours.op);
            if !stays {
                gone.push(superseded(ours, ours.written_at_ms));
            }
            stays
        });
        let (kept, added) = (self.siblings.len(), new.len());
        if added > 0 {
            self.siblings.reserve_exact(added);
            self.siblings.append(&mut new);
            self.siblings.sort_by_key(|(dot, _)| *dot);
        }
        if expired || (added > 0 && kept > 0) {
            collapse(&mut self.siblings);
        }
        kept < before || added > 0 || expired
    }

    /// The index of the version with this dot.
    fn position(&self, dot: Dot) -> Option<usize> {
        let found = self.siblings.binary_search_by_key(&dot, |(held, _)| *held);
        found.ok()
    }

    /// True if this state has seen the dot or superseded the operation. Only valid for a dot that
    /// is not live here.
    fn let_go(&self, dot: Dot, op: OpId) -> bool {
        self.clock.covers(dot) || holds(&self.recent, op.hash())
    }

    fn sync_recent(&mut self, theirs: &[RecentOp], gone: &[RecentOp]) -> bool {
        let mut changed = self.merge_recent(theirs);
        for known in gone {
            // If the operation still has a live version, only a duplicate was dropped.
            if !self
                .siblings
                .iter()
                .any(|(_, live)| live.op.hash() == known.op)
            {
                changed |= self.remember(*known);
            }
        }
        if self.stamp().is_some() {
            changed |= self.recall_live();
        }
        self.forget_oldest();
        changed
    }

    /// Removes live operations from the superseded ones. An operation that was coordinated twice
    /// can be in both, if its second version is the last write. True if any was removed.
    fn recall_live(&mut self) -> bool {
        let before = self.recent.len();
        for (_, live) in &self.siblings {
            let live = live.op.hash();
            self.recent.retain(|known| known.op != live);
        }
        self.recent.len() != before
    }

    fn merge_recent(&mut self, theirs: &[RecentOp]) -> bool {
        if self.remembers(theirs) {
            return false;
        }
        let ours = mem::take(&mut self.recent);
        self.recent.reserve(ours.len() + theirs.len());
        let mut theirs = theirs.iter().peekable();
        let mut changed = false;
        for known in ours {
            while let Some(new) = theirs.next_if(|their| their.op < known.op) {
                changed = true;
                self.recent.push(*new);
            }
            let twin = theirs.next_if(|their| their.op == known.op);
            let merged = twin.map_or(known, |twin| known.merged(*twin));
            changed |= merged != known;
            self.recent.push(merged);
        }
        changed |= theirs.peek().is_some();
        self.recent.extend(theirs);
        changed
    }

    fn remember(&mut self, known: RecentOp) -> bool {
        match self.recent.binary_search_by(|held| held.op.cmp(&known.op)) {
            Ok(index) => {
                let held = &mut self.recent[index];
                let merged = held.merged(known);
                mem::replace(held, merged) != merged
            }
            Err(index) => {
                self.recent.insert(index, known);
                true
            }
        }
    }

    /// Forgets the oldest ids beyond the limits, and notes the time up to which ids were forgotten.
    fn forget_oldest(&mut self) {
        let count = self.recent.len();
        if count <= RECENT_MIN {
            return;
        }
        let since = self.burst_since_ms();
        let young = self.recent.iter().filter(|known| since <= known.at_ms);
        let excess = count - young.count().clamp(RECENT_MIN, RECENT_MAX);
        if excess == 0 {
            return;
        }
        let mut ages: Vec<_> = self.recent.iter().map(age).collect();
        let last_forgotten = *ages.select_nth_unstable(excess - 1).1;
        self.recent.retain(|known| last_forgotten < age(known));
        self.forgotten_ms = self.forgotten_ms.max(last_forgotten.0);
    }

    /// Beyond [`RECENT_MIN`], only ids from this time on are kept.
    fn burst_since_ms(&self) -> u64 {
        let newest = self.recent.iter().map(|known| known.at_ms).max();
        newest.unwrap_or(0).saturating_sub(RECENT_BURST_MS)
    }

    /// True if merging these ids, and then forgetting the oldest ones, would change nothing.
    fn remembers(&self, theirs: &[RecentOp]) -> bool {
        let oldest = self.recent.iter().map(age).min();
        let since = match self.recent.len() {
            ..RECENT_MIN => 0,
            RECENT_MIN..RECENT_MAX => self.burst_since_ms(),
            RECENT_MAX.. => u64::MAX,
        };
        let is_too_old = |known: &RecentOp| {
            let is_oldest = oldest.is_some_and(|oldest| age(known) < oldest);
            is_oldest && known.at_ms < since && known.at_ms <= self.forgotten_ms
        };
        let mut ours = self.recent.iter().peekable();
        theirs.iter().all(|known| {
            while ours.next_if(|held| held.op < known.op).is_some() {}
            match ours.next_if(|held| held.op == known.op) {
                Some(held) => held.merged(*known) == *held,
                None => is_too_old(known),
            }
        })
    }

    /// Discards every version that the writer has seen, and remembers their operations as
    /// superseded. An operation stays live if it has another version that the writer has not seen,
    /// under a reused id. `issued_ms` is when the write was first sent.
    pub(super) fn discard(&mut self, context: &Context, issued_ms: u64, now_ms: u64) {
        let is_old = |known: &mut RecentOp| known.at_ms.saturating_add(RECENT_WINDOW_MS) < now_ms;
        let forgotten = self.recent.extract_if(.., is_old);
        self.forgotten_ms = forgotten.fold(self.forgotten_ms, |at, known| at.max(known.at_ms));
        let seen = |(dot, sibling): &mut (Dot, Sibling)| {
            context.clock.covers(*dot) || context.seen.contains(&sibling.op)
        };
        let replaced: SmallVec<[_; 1]> = self.siblings.extract_if(.., seen).collect();
        for (_, gone) in replaced {
            if !self.siblings.iter().any(|(_, live)| live.op == gone.op) {
                self.remember(superseded(&gone, issued_ms));
            }
        }
        for op in &context.seen {
            self.remember(RecentOp {
                op: op.hash(),
                request_hash: 0,
                at_ms: issued_ms,
            });
        }
        self.clock.join(&context.clock);
        self.forget_oldest();
    }

    /// Handles the retry of a write that this state knows only from the context of a later one: it
    /// has never learned which operations that write replaced. True if the state changed.
    ///
    /// No version is added, so no version may be lost to a reused id. The context must therefore be
    /// of the past: everything that it covers has been superseded here.
    pub(crate) fn learn_replaced(
        &mut self,
        op: OpId,
        context: &Context,
        issued_ms: u64,
        now_ms: u64,
    ) -> bool {
        let Context { clock, seen, .. } = context;
        let is_news = self.knows(op) == Some(0)
            && self.stamp().is_none()
            && seen.iter().any(|op| !holds(&self.recent, op.hash()))
            && self.clock.dominates(clock)
            && self.siblings().all(|(dot, _)| !clock.covers(dot))
            && self.siblings().any(|(_, live)| !seen.contains(&live.op));
        if is_news {
            self.discard(context, issued_ms, now_ms);
        }
        is_news
    }

    /// Adds a version under a new dot.
    pub(super) fn add(&mut self, dot: Dot, sibling: Sibling) {
        self.clock.insert(dot);
        let index = self.siblings.partition_point(|(held, _)| *held < dot);
        self.siblings.insert(index, (dot, sibling));
    }

    /// Adds a version under a new dot and discards all others. Its stamp must be above theirs.
    pub(super) fn add_latest(&mut self, dot: Dot, sibling: Sibling) {
        let issued_ms = sibling.written_at_ms;
        self.add(dot, sibling);
        for mut known in self.keep_latest() {
            known.at_ms = known.at_ms.max(issued_ms);
            self.remember(known);
        }
        self.recall_live();
        self.forget_oldest();
    }

    /// Covers a dot that names no version.
    pub(super) fn cover(&mut self, dot: Dot) {
        self.clock.insert(dot);
    }
}

fn holds(recent: &[RecentOp], op: OpHash) -> bool {
    recent.binary_search_by(|known| known.op.cmp(&op)).is_ok()
}

/// The order in which ids are forgotten.
fn age(known: &RecentOp) -> (u64, OpHash) {
    (known.at_ms, known.op)
}

/// True if two versions of one operation come from the same request.
fn is_twin(one: &Sibling, other: &Sibling) -> bool {
    let expired = one.is_expired_form() || other.is_expired_form();
    one.value == other.value || (expired && one.request_hash == other.request_hash)
}

fn superseded(sibling: &Sibling, at_ms: u64) -> RecentOp {
    RecentOp {
        op: sibling.op.hash(),
        request_hash: short_hash(sibling.request_hash),
        at_ms,
    }
}

/// Keeps one version of each request: the one with the lowest dot. Different values under one
/// operation id are a client's mistake, and all stay, so that no value is lost. An expired version
/// has no value left, so its request hash is compared instead.
fn collapse(siblings: &mut Vec<(Dot, Sibling)>) {
    let mut index = 1;
    while index < siblings.len() {
        let (earlier, later) = siblings.split_at(index);
        let (_, this) = &later[0];
        let twin = earlier
            .iter()
            .any(|(_, other)| other.op == this.op && is_twin(other, this));
        if twin {
            siblings.remove(index);
        } else {
            index += 1;
        }
    }
}

/// Limits on the number and total size of expired values that are kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kept {
    pub(crate) count: usize,
    pub(crate) bytes: usize,
}
