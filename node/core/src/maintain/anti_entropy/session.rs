//! Merkle tree anti-entropy: finds and repairs the differences between two replicas (Dynamo, section 4.7).
//!
//! A leaf of the tree hashes the records in a range of tokens, and a parent combines its children's hashes.
//! Subtrees with equal hashes need no further comparison. The initiating node runs a *session*:
//!
//! 1. Compare hashes from the root downwards to find the leaves that differ.
//! 2. List the keys and version vectors in those leaves on both nodes. Leaves with many keys, such as a
//!    large collection, are *walked* instead: the nodes compare hashes of chunks of records, and list
//!    only the chunks that differ.
//! 3. Pull and merge the records for which the peer has changes that this node lacks.
//! 4. Push the records for which this node has changes that the peer lacks.
//!
//! `Session::advance` drives these steps. The tree is in `storage::trie`, which calls its hashes *sums*.
//!
//! Steps 1 and 2 have one request outstanding at a time, while the `Mover` runs steps 3 and 4
//! concurrently. If a session fails, the records that it has merged remain, and the next session finds
//! only the remaining differences.
//!
//! Merging a record can add an entry to its version vector, so the roots are compared again after any
//! pass that transferred records.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use quorate_gossip::Instant;
use quorate_ring::{NodeId, Placement};

use super::layout::batch_limits;
use super::mover::Mover;
use super::request::{PendingRequest, SessionStats, first_timeout};
use super::trees::Trees;
use crate::{
    effect::{
        event::{Event, Mark},
        outbox::Purpose,
    },
    maintain::anti_entropy::merkle::leaves::{LeafScan, Wanted, diff_key_lists},
    message::{
        RpcId,
        anti_entropy::{
            BatchLimits, Branch, Differing, KeyRange, LeafKey, TreeMessage, TreeReadiness,
        },
    },
    model::gc_epoch::GcEpoch,
    replica::{Caller, Done, Job},
    runtime::{
        context::Cx,
        governor::{PageWork, SHARE_ALL, Work},
    },
    storage::{
        RecordKey, ScanResult, Ticket,
        trie::{Depth, Prefix, Trie},
    },
};

/// Maximum number of passes (compare from the root down, then repair) in one session.
const PASSES_MAX: u8 = 4;
/// The most time that one read adds to the backoff of a leaf. A longer read has hung, which says nothing
/// about the cost of the next walk, and must not delay a repair by a multiple of the hang.
const READ_COUNTED_MAX: Duration = Duration::from_millis(100);
/// Once this many keys differ, a replica is catching up, and the session gets the time of a transfer.
const CATCH_UP_KEYS: u64 = 1_024;
/// A step of such a session counts as one moved record for this many bytes of its messages.
const BYTES_PER_RECORD: usize = 256;
/// The most leaves in a session's first batch. A slow disk could not list the largest batch in time, and
/// every session would fail. So batches grow by `BATCH_GROWTH` only while the peer lists them fast.
const BATCH_LEAVES_FIRST: usize = 128;
const BATCH_LEAVES_MIN: usize = 32;
const BATCH_GROWTH: u8 = 4;

/// One comparison of this node's Merkle tree with a peer's.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) peer: NodeId,
    pub(super) placement: Placement,
    /// The depth by which the session numbers the leaves.
    pub(super) depth: Depth,
    pub(super) repair_seq: u64,
    pub(super) begun: Instant,
    pub(super) tally: SessionStats,
    /// The session's id. Its jobs for the local replica carry it, so that their results return to this
    /// session.
    id: u64,
    batch_limits: BatchLimits,
    /// How many leaves the next batch may have, up to the limit in `batch_limits`.
    batch_leaves: usize,
    mover: Mover,
    /// Subtrees whose hashes differ, and whose children have not been compared yet.
    work: Vec<Prefix>,
    /// Leaves whose hashes differ, and whose keys have not been listed yet.
    leaves: Vec<u32>,
    batch: Option<Batch>,
    /// The wide leaves that earlier sessions have walked a moment ago. `None` if an operator has asked.
    backed_off: Option<BTreeSet<u32>>,
    /// The wide leaves that this session has walked.
    pub(super) walked: BTreeSet<u32>,
    /// How long this node's store has read for the session.
    pub(super) read_for: Duration,
    /// True if a leaf that differs was left alone.
    has_skipped: bool,
    /// For the differing leaves with large collections: by how much the two nodes' sums have differed.
    differences: BTreeMap<u32, u64>,
    /// Those of them in which no key has differed.
    unexplained: BTreeMap<u32, u64>,
    /// Those in which the difference has then stayed the same.
    recomputed: BTreeSet<u32>,
    doubtful: Vec<u32>,
    phase: SessionPhase,
    own_scan: Option<(Ticket, Instant, LeafScan)>,
    asked: Option<PendingRequest>,
    /// The session pauses until this instant, so that it does not slow down client requests.
    paused_until: Option<Instant>,
    needs_another_pass: bool,
    blind_in_pass: bool,
}

impl Session {
    /// Continues the comparison, unless it is paused or waits for the peer or the store.
    pub(super) fn advance(&mut self, cx: &mut Cx<'_>, trees: &mut Trees<'_>) -> SessionStatus {
        let now = cx.now.mono;
        let repeated = self
            .asked
            .as_mut()
            .map_or(Ok(()), |asked| asked.repeat_if_due(cx, &mut self.tally));
        if let Err(why) = repeated.and_then(|()| self.mover.advance(cx, &mut self.tally)) {
            return SessionStatus::Failed(why);
        }
        self.paused_until.take_if(|until| *until <= now);
        while self.paused_until.is_none() {
            self.mover.begin_pages(cx, &mut self.tally);
            if self.is_waiting() {
                break;
            }
            let outcome = match &self.phase {
                SessionPhase::Compare => self.compare_hashes(cx, trees),
                SessionPhase::Leaves { .. } | SessionPhase::Chunks { .. } => {
                    self.request_listing(cx, trees)
                }
            };
            if outcome != SessionStatus::Going {
                return outcome;
            }
        }
        SessionStatus::Going
    }

    /// Descends one level: sends the hashes of the subtrees in `work`, which starts with the root. For each
    /// hash that differs, the peer returns those of the children. Differing leaves are listed in batches.
    fn compare_hashes(&mut self, cx: &mut Cx<'_>, trees: &mut Trees<'_>) -> SessionStatus {
        if self.continue_batch(trees) {
            return SessionStatus::Going;
        }
        let batch_limits = self.batch_limits;
        let many = self.leaves.len() >= self.batch_leaves;
        if self.work.is_empty() || many {
            if self.leaves.is_empty() {
                return self.end_pass(cx);
            }
            let count = self.batch_leaves.min(self.leaves.len());
            let leaves: Vec<u32> = self.leaves.drain(..count).collect();
            self.batch = Some(Batch {
                equal: leaves.clone(),
                leaves,
                ranges: [KeyRange::default()].into(),
                unwalked: None,
                walk: None,
            });
            return SessionStatus::Going;
        }
        let from = self.work.len().saturating_sub(batch_limits.branches);
        let trie = trees.forest.trie(self.placement);
        let domain = trees.layout.shared_leaves((self.peer, self.placement));
        let branches = self.work.drain(from..).map(|prefix| Branch {
            prefix,
            sum: trie.map_or(0, |trie| trie.sum_within(self.depth.span(prefix), domain)),
        });
        let message = TreeMessage::Ask {
            epoch: cx.cluster.ring.epoch(),
            placement: self.placement,
            branches: branches.collect(),
            doubtful: std::mem::take(&mut self.doubtful),
        };
        self.send_request(cx, message);
        SessionStatus::Going
    }

    /// Finds the children of the differing subtrees whose hashes at the peer differ from the local ones.
    fn queue_differing_children(
        &mut self,
        trees: &mut Trees<'_>,
        differing: &[Differing],
    ) -> SessionStatus {
        let empty = Trie::default();
        let trie = trees.forest.trie(self.placement).unwrap_or(&empty);
        let domain = trees.layout.shared_leaves((self.peer, self.placement));
        let mut wrong = Vec::new();
        for part in differing {
            for (child, sum) in self.depth.children(part.prefix).zip(&part.sums) {
                let span = self.depth.span(child);
                let difference = trie.sum_within(span, domain).wrapping_sub(*sum);
                if difference == 0 {
                    continue;
                }
                let backs_off = |backed_off: &BTreeSet<u32>| backed_off.contains(&child.bits);
                if !self.depth.is_leaf(child) {
                    self.work.push(child);
                } else if self.unexplained.get(&child.bits) == Some(&difference) {
                    wrong.push(child.bits);
                } else if self.backed_off.as_ref().is_some_and(backs_off) {
                    self.has_skipped = true;
                } else if self.backed_off.is_none() || !self.walked.contains(&child.bits) {
                    self.leaves.push(child.bits);
                    if trees
                        .sections
                        .boundaries(self.depth.tokens(span))
                        .nth(1)
                        .is_some()
                    {
                        self.differences.insert(child.bits, difference);
                    }
                }
            }
        }
        for leaf in wrong {
            self.recompute_sums(trees, leaf);
        }
        self.leaves.sort_unstable();
        self.leaves.dedup();
        SessionStatus::Going
    }

    /// Compares this node's and the peer's keys of a range that ends at `until`, as far as both have listed
    /// them. Decides which records to pull and to push.
    fn compare_keys(&mut self, until: Option<RecordKey>, lists: [Listing; 2]) {
        let Some(batch) = &mut self.batch else {
            return;
        };
        let stops = lists
            .iter()
            .filter(|list| list.more)
            .filter_map(|list| list.entries.last());
        let stop = stops.map(|entry| &entry.record_key).min().cloned();
        let [own, theirs] = lists.each_ref().map(|list| {
            let counts =
                |entry: &LeafKey| stop.as_ref().is_none_or(|stop| entry.record_key <= *stop);
            &list.entries[..list.entries.partition_point(counts)]
        });
        let mut found = diff_key_lists(self.depth, own, theirs);
        batch
            .equal
            .retain(|leaf| found.leaves.binary_search(leaf).is_err());
        if lists.iter().any(|list| list.blind) {
            // Damage has left one node's key list incomplete. That node may hold a newer state of an
            // unlisted key, so exchange the differing keys in both directions.
            found.pulls.append(&mut found.pushes);
            found.pulls.sort_unstable();
            found.pulls.dedup();
            found.pushes.clone_from(&found.pulls);
            self.blind_in_pass = true;
            batch.equal.clear();
        }
        match stop {
            None => {}
            after if batch.walk.is_some() => batch.ranges.push_front(KeyRange { after, until }),
            after => batch.unwalked = after,
        }
        self.tally.behind += found.keys;
        self.needs_another_pass |= found.keys > 0;
        self.mover.enqueue(found.pulls, found.pushes);
        self.phase = SessionPhase::Compare;
    }

    pub(super) fn new(
        cx: &Cx<'_>,
        id: u64,
        pair: (NodeId, Placement),
        repair_seq: u64,
        backed_off: Option<BTreeSet<u32>>,
    ) -> Self {
        let now = cx.now.mono;
        let batch_limits = batch_limits(cx.cluster, pair.0);
        Self {
            peer: pair.0,
            placement: pair.1,
            depth: cx.cluster.tree_depth(),
            repair_seq,
            begun: now,
            tally: SessionStats::default(),
            id,
            batch_limits,
            batch_leaves: BATCH_LEAVES_FIRST.min(batch_limits.leaves / 8),
            mover: Mover::new(pair.0, id, batch_limits),
            work: vec![Prefix::ROOT],
            leaves: Vec::new(),
            batch: None,
            backed_off,
            walked: BTreeSet::new(),
            read_for: Duration::ZERO,
            has_skipped: false,
            differences: BTreeMap::new(),
            unexplained: BTreeMap::new(),
            recomputed: BTreeSet::new(),
            doubtful: Vec::new(),
            phase: SessionPhase::Compare,
            own_scan: None,
            asked: None,
            paused_until: None,
            needs_another_pass: false,
            blind_in_pass: false,
        }
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Returns the session's next timeout. `None` while the session waits for the local store.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let asked = self.asked.as_ref().map(|asked| asked.until);
        [asked, self.mover.next_timeout(), self.paused_until]
            .into_iter()
            .flatten()
            .min()
    }

    /// True while the search for differences waits for the peer, for the local store, or for records to move.
    fn is_waiting(&self) -> bool {
        let has_found_all = self.work.is_empty() && self.leaves.is_empty() && self.batch.is_none();
        self.asked.is_some()
            || self.own_scan.is_some()
            || !self.mover.has_room()
            || (has_found_all && !self.mover.is_idle())
    }

    /// Ends a pass over the differences. If records have moved, another pass compares the roots
    /// again.
    fn end_pass(&mut self, cx: &mut Cx<'_>) -> SessionStatus {
        if !self.mover.is_idle() {
            return SessionStatus::Going;
        }
        if self.mover.has_refusals() {
            return SessionStatus::Failed("some records were rejected");
        }
        self.tally.passes += 1;
        if !self.needs_another_pass || self.tally.passes >= PASSES_MAX {
            if self.blind_in_pass {
                return SessionStatus::Failed("part of a replica's store cannot be scanned");
            }
            if !self.recomputed.is_empty() {
                return SessionStatus::Failed(
                    "the hashes of a large collection are being recomputed",
                );
            }
            if self.has_skipped {
                cx.out.event(Event::Reached(Mark::LeafBacksOff));
                return SessionStatus::Failed(
                    "a large collection differs, but was skipped because it was compared recently",
                );
            }
            return SessionStatus::Agreed;
        }
        self.needs_another_pass = false;
        self.blind_in_pass = false;
        self.work.push(Prefix::ROOT);
        SessionStatus::Going
    }

    /// Chooses the next range of the batch to list or to walk. Returns false if the batch is done.
    fn continue_batch(&mut self, trees: &mut Trees<'_>) -> bool {
        let Some(batch) = &mut self.batch else {
            return false;
        };
        if let Some(range) = batch.ranges.pop_front() {
            let theirs = None;
            self.phase = SessionPhase::Leaves { range, theirs };
            return true;
        }
        if let after @ Some(_) = batch.unwalked.take() {
            let own = Vec::new();
            self.phase = SessionPhase::Chunks { after, own };
            return true;
        }
        // The keys of these leaves agree although their hashes differ. Either a hash is wrong, or a
        // write came in between. Rescan the leaves. For a large collection that costs too much, so the
        // next pass first looks whether the difference has stayed.
        for leaf in &batch.equal {
            if let Some(difference) = self.differences.remove(leaf) {
                self.unexplained.insert(*leaf, difference);
                self.needs_another_pass = true;
            } else {
                trees.forest.mark_for_rescan(*leaf);
                self.doubtful.push(*leaf);
            }
        }
        self.doubtful.truncate(BatchLimits::NEAR.leaves);
        // The next pass must meet a leaf again that could not be listed whole.
        let ends = batch.walk.iter().flat_map(|walk| walk.chunk_by(u32::eq));
        self.walked.extend(
            ends.filter(|ends| ends.len() > 1 && !self.blind_in_pass)
                .map(|ends| ends[0]),
        );
        self.batch = None;
        false
    }

    /// Asks the peer for its keys or sums, or starts to read this node's.
    fn request_listing(&mut self, cx: &mut Cx<'_>, trees: &Trees<'_>) -> SessionStatus {
        let leaves = self.batch.as_ref().map(|batch| batch.leaves.clone());
        let leaves = leaves.unwrap_or_default();
        let placement = self.placement;
        let records = cx.limits.chunk_records;
        let epoch = cx.cluster.ring.epoch();
        let (range, wanted) = match &self.phase {
            SessionPhase::Leaves {
                range,
                theirs: None,
            } => {
                let range = range.clone();
                self.send_request(
                    cx,
                    TreeMessage::AskLeaves {
                        epoch,
                        placement,
                        leaves,
                        range,
                    },
                );
                return SessionStatus::Going;
            }
            SessionPhase::Leaves { range, .. } => (
                range.clone(),
                Wanted::Keys(records * self.batch_limits.chunks_listed),
            ),
            SessionPhase::Chunks { after, own } if own.is_empty() => {
                let after = after.clone();
                let until = None;
                (KeyRange { after, until }, Wanted::Chunks(records))
            }
            SessionPhase::Chunks { after, own } => {
                let after = after.clone();
                let ends = own.iter().map(|(end, _)| end.clone()).collect();
                cx.out.event(Event::Reached(Mark::LeafWalked));
                self.send_request(
                    cx,
                    TreeMessage::AskChunks {
                        placement,
                        leaves,
                        after,
                        ends,
                    },
                );
                return SessionStatus::Going;
            }
            SessionPhase::Compare => return SessionStatus::Going,
        };
        let ticket = cx.out.new_ticket();
        match LeafScan::start(
            ticket,
            (self.depth, placement),
            leaves,
            range,
            wanted,
            trees.sections,
        ) {
            (scan, Some(command)) => {
                self.own_scan = Some((ticket, cx.now.mono, scan));
                cx.out.scan(Purpose::Trees, command);
            }
            (scan, None) => self.on_own_listing(scan),
        }
        SessionStatus::Going
    }

    /// Goes on with this node's keys or sums.
    fn on_own_listing(&mut self, scan: LeafScan) {
        match &mut self.phase {
            SessionPhase::Chunks { own, .. } => *own = scan.chunks,
            SessionPhase::Leaves { range, theirs } => {
                let entries = scan.entries;
                let more = scan.more;
                let blind = scan.blind;
                if let Some(theirs) = theirs.take() {
                    let until = range.until.take();
                    self.compare_keys(
                        until,
                        [
                            Listing {
                                entries,
                                more,
                                blind,
                            },
                            theirs,
                        ],
                    );
                }
            }
            SessionPhase::Compare => {}
        }
    }

    /// Queues the chunks for listing whose sums differ from the peer's.
    fn compare_chunks(&mut self, theirs: &[u64]) -> SessionStatus {
        let phase = std::mem::replace(&mut self.phase, SessionPhase::Compare);
        let (SessionPhase::Chunks { mut after, own }, Some(batch)) = (phase, &mut self.batch)
        else {
            return SessionStatus::Failed("unexpected response type");
        };
        // Each range costs a round trip. So one range covers the differing chunks that lie close together.
        let mut joins_before = 0;
        for (at, (until, sum)) in own.into_iter().enumerate() {
            let leaf = until.as_ref().map(|end| self.depth.leaf_of(end.token));
            batch.walk.get_or_insert_default().extend(leaf);
            let after = std::mem::replace(&mut after, until.clone());
            if theirs.get(at) != Some(&sum) {
                match batch.ranges.back_mut().filter(|_| at < joins_before) {
                    Some(range) => range.until = until,
                    None => batch.ranges.push_back(KeyRange { after, until }),
                }
                joins_before = at + 2 + self.batch_limits.chunks_listed / 4;
            }
        }
        batch.unwalked = after;
        SessionStatus::Going
    }

    fn send_request(&mut self, cx: &mut Cx<'_>, message: TreeMessage) {
        self.asked = Some(PendingRequest::ask(cx, self.peer, message, &mut self.tally));
    }

    /// Returns true if the session waits for the answer with this sender and id.
    pub(super) fn expects_reply(&self, from: NodeId, id: RpcId) -> bool {
        let is_asked = self.asked.as_ref().is_some_and(|asked| asked.rpc == id);
        self.peer == from && (is_asked || self.mover.expects_reply(id))
    }

    /// Counts an answered request, and pauses as the governor says. Returns the time that the peer took.
    fn record_response(
        &mut self,
        cx: &mut Cx<'_>,
        asked: &PendingRequest,
        answer: &TreeMessage,
    ) -> Duration {
        let now = cx.now.mono;
        let travel = cx.cluster.gossip.round_trip(self.peer);
        let took = now.since(asked.sent).saturating_sub(travel);
        let received = answer.weight();
        self.tally.moved_bytes += received as u64;
        // An answer with sums is small, however much was read for it.
        let is_walk = matches!(answer, TreeMessage::Chunks { .. });
        let pause = if is_walk || self.tally.behind + self.tally.moved_keys < CATCH_UP_KEYS {
            cx.governor.pause_after_step(Work::Compare, took)
        } else {
            let bytes = asked.message.weight() + received;
            let records = (bytes / BYTES_PER_RECORD).min(self.batch_limits.batch_keys);
            let page = PageWork {
                records,
                bytes,
                begun: asked.sent,
                peer_share: SHARE_ALL,
            };
            cx.governor.pause_after_page(now, page)
        };
        self.paused_until = self.paused_until.max(Some(now + pause));
        took
    }

    pub(super) fn on_reply(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut Trees<'_>,
        id: RpcId,
        answer: TreeMessage,
    ) -> SessionStatus {
        if let Some(asked) = self.mover.take_request(id) {
            self.record_response(cx, &asked, &answer);
            let handled = self.mover.on_reply(cx, asked, answer, &mut self.tally);
            return handled.map_or_else(SessionStatus::Failed, |()| SessionStatus::Going);
        }
        let Some(asked) = self.asked.take() else {
            return SessionStatus::Going;
        };
        let took = self.record_response(cx, &asked, &answer);
        if matches!(answer, TreeMessage::Leaves { .. }) {
            self.resize_batches(took, first_timeout(cx, self.peer));
        }
        match answer {
            TreeMessage::Sums {
                readiness: TreeReadiness::Ready,
                differing,
            } => self.queue_differing_children(trees, &differing),
            TreeMessage::Sums { readiness, .. } => SessionStatus::Failed(match readiness {
                TreeReadiness::OtherRing => "the rings differ",
                TreeReadiness::Building | TreeReadiness::Ready => {
                    "the peer is still loading or building its Merkle tree"
                }
            }),
            TreeMessage::Leaves { entries, more, .. } if more && entries.is_empty() => {
                SessionStatus::Failed("the peer cannot scan its records")
            }
            TreeMessage::Leaves {
                entries,
                more,
                blind,
            } => {
                if let SessionPhase::Leaves { theirs, .. } = &mut self.phase {
                    *theirs = Some(Listing {
                        entries,
                        more,
                        blind,
                    });
                }
                SessionStatus::Going
            }
            TreeMessage::Chunks { sums } => self.compare_chunks(&sums),
            TreeMessage::Pulled { .. }
            | TreeMessage::Pushed { .. }
            | TreeMessage::Ask { .. }
            | TreeMessage::AskLeaves { .. }
            | TreeMessage::AskChunks { .. }
            | TreeMessage::Pull { .. }
            | TreeMessage::Push { .. }
            | TreeMessage::AskRoots(_)
            | TreeMessage::Agreed { .. }
            | TreeMessage::Roots(_) => SessionStatus::Failed("unexpected response type"),
        }
    }

    /// Chooses the size of the next batch, from the time that the peer took to list this one.
    fn resize_batches(&mut self, took: Duration, rpc_timeout: Duration) {
        let listed = self.batch.as_ref().map_or(0, |batch| batch.leaves.len());
        if took >= rpc_timeout {
            self.batch_leaves = (listed / 2).max(BATCH_LEAVES_MIN);
        } else if took * BATCH_GROWTH.into() < rpc_timeout {
            let grown = listed * usize::from(BATCH_GROWTH);
            self.batch_leaves = grown.clamp(self.batch_leaves, self.batch_limits.leaves);
        }
    }

    /// Has both nodes read a leaf again, because its sum or that of a section is wrong. The latter may hide a
    /// key that differs, so the session does not agree.
    fn recompute_sums(&mut self, trees: &mut Trees<'_>, leaf: u32) {
        if self.recomputed.insert(leaf) {
            trees.forest.mark_for_rescan(leaf);
            self.doubtful.push(leaf);
            // The first request of that pass tells the peer.
            self.needs_another_pass = true;
        }
    }

    /// Handles the result of a replica job: the merge of a pulled record, or the read of a record
    /// to push.
    pub(super) fn on_job_done(&mut self, record_key: &RecordKey, done: &Done, gc_epoch: GcEpoch) {
        self.mover
            .on_job_done(record_key, done, gc_epoch, &mut self.tally);
    }

    /// Handles a page of local keys. Returns false if this session did not request the page.
    pub(super) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut Trees<'_>,
        ticket: Ticket,
        items: ScanResult<'_>,
        more: bool,
    ) -> bool {
        let Some((_, since, mut scan)) = self.own_scan.take_if(|(own, ..)| *own == ticket) else {
            return false;
        };
        self.read_for += cx.now.mono.since(since).min(READ_COUNTED_MAX);
        let hasher = trees.forest.hasher();
        if let Some(command) = scan.on_page_scanned(
            ticket,
            items,
            more,
            trees.sections,
            hasher,
            &cx.cluster.catalogue,
        ) {
            self.own_scan = Some((ticket, cx.now.mono, scan));
            cx.out.scan(Purpose::Trees, command);
            return true;
        }
        for record_key in std::mem::take(&mut scan.damaged) {
            cx.submit_for(Caller::Nobody, &record_key, Job::Read);
        }
        self.on_own_listing(scan);
        true
    }
}

/// The state of a comparison after one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionStatus {
    Going,
    /// The Merkle root hashes were equal, or all differences were repaired.
    Agreed,
    Failed(&'static str),
}

#[derive(Debug)]
enum SessionPhase {
    Compare,
    /// Both nodes list the first keys in a range of the batch.
    Leaves {
        range: KeyRange,
        theirs: Option<Listing>,
    },
    /// Both nodes sum up the chunks after a key: first this node, which decides where they end.
    Chunks {
        after: Option<RecordKey>,
        own: Vec<(Option<RecordKey>, u64)>,
    },
}

/// The first keys of a range on one node.
#[derive(Debug)]
struct Listing {
    entries: Vec<LeafKey>,
    more: bool,
    /// True if damage has kept the node from listing some of its keys.
    blind: bool,
}

/// The differing leaves that a session works on.
#[derive(Debug)]
struct Batch {
    leaves: Vec<u32>,
    /// The ranges whose keys are yet to be listed.
    ranges: VecDeque<KeyRange>,
    /// Set if the keys after this one are yet to be walked.
    unwalked: Option<RecordKey>,
    /// The leaf of each chunk's end, once the walk has begun.
    walk: Option<Vec<u32>>,
    /// The leaves in which no key has differed so far, unless damage has hidden some.
    equal: Vec<u32>,
}
