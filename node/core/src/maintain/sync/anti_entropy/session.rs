//! One Merkle tree comparison with a peer, run by the node that leads the comparison.
//!
//! 1. Compare hashes from the root down, to find the leaves that differ.
//! 2. List the keys and clocks of these leaves on both nodes. If they are many, as in a collection, *walk*
//!    the leaves: compare the sums of chunks of records, and list only the chunks that differ.
//! 3. Pull the records of which the peer knows more, and merge them here.
//! 4. Push the records of which this node knows more; the peer merges them.
//!
//! Only one question is open at a time, and it is repeated if the answer is lost. Records that were
//! merged stay merged, so after a failure the next session continues the work. After a pass that
//! moved records, the roots are compared again, since a replica may add to the clock of a record
//! that it merges.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::{NodeId, Placement};

use super::layout::batch_limits;
use super::trees::Trees;
use crate::{
    effect::{
        event::{Event, Mark},
        outbox::Purpose,
    },
    maintain::sync::merkle::leaves::{LeafScan, Wanted, diff_key_lists},
    message::{
        Class, Message, ReplicaState, RpcId,
        sync::{BatchLimits, Branch, Differing, KeyRange, LeafKey, TreeMessage, TreeReadiness},
    },
    model::gc_epoch::GcEpoch,
    replica::{Caller, Done, Held, Job, Merge},
    runtime::{context::Cx, governor::Work},
    storage::{
        RecordKey, ScanResult, Ticket, format,
        trie::{Depth, Prefix, Trie},
    },
};

/// Maximum number of passes (compare from the root down, then repair) in one session.
const PASSES_MAX: u8 = 4;
/// The most time that one read adds to the backoff of a leaf. A longer read has hung, which says nothing
/// about the cost of the next walk, and must not delay a repair by a multiple of the hang.
const READ_COUNTED_MAX: Duration = Duration::from_millis(100);
/// How often the session sends an unanswered request to the peer before it fails.
const TRIES_MAX: u32 = 4;
/// The most leaves in a session's first batch. A slow disk could not list the largest batch in time, and
/// every session would fail. So batches grow by `BATCH_GROWTH` only while the peer lists them fast.
const BATCH_LEAVES_FIRST: usize = 128;
const BATCH_GROWTH: u8 = 4;

/// The state of a comparison after one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionStatus {
    Going,
    /// The Merkle root hashes were equal, or all differences were repaired.
    Agreed,
    Failed(&'static str),
}

/// Counts the keys that one comparison session has found to differ, and what it has transferred.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    pub(super) moved_keys: u64,
    pub(super) moved_bytes: u64,
    /// Number of keys that differed and are not known to be repaired.
    pub(super) behind: u64,
    pub(super) passes: u8,
}

/// The records that a session has moved. Their mean size predicts how many more fit into a batch, so that
/// few are read in vain.
#[derive(Debug, Default)]
struct RecordSizes {
    count: usize,
    bytes: usize,
}

impl RecordSizes {
    const fn record(&mut self, record: &Bytes) {
        self.count += 1;
        self.bytes = self.bytes.saturating_add(record.len());
    }

    /// Returns how many records probably fit into `room` bytes. One, until a record is known.
    fn records_that_fit(&self, room: usize) -> usize {
        let mean = self.bytes.checked_div(self.count);
        mean.map_or(1, |mean| room / (mean + 1) + 1)
    }
}

#[derive(Debug)]
struct PendingRequest {
    rpc: RpcId,
    message: TreeMessage,
    sent: Instant,
    until: Instant,
    tries: u32,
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
    Move {
        pulls: VecDeque<RecordKey>,
        pushes: VecDeque<RecordKey>,
        /// The records to send in the next `Push`.
        push_batch: Vec<(RecordKey, Bytes, GcEpoch)>,
        batch_bytes: usize,
        /// Number of local replica jobs in progress: reads of records to push, and merges of pulled records.
        open: usize,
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

/// One comparison of this node's Merkle tree with a peer's.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) peer: NodeId,
    pub(super) placement: Placement,
    /// The depth by which the session numbers the leaves.
    pub(super) depth: Depth,
    pub(super) repair_seq: u64,
    pub(super) begun: Instant,
    pub(super) tally: Tally,
    /// The session's id. Its jobs for the local replica carry it, so that their results return to this
    /// session.
    id: u64,
    batch_limits: BatchLimits,
    /// How many leaves the next batch may have, up to the limit in `batch_limits`.
    batch_leaves: usize,
    sizes: RecordSizes,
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
    doubtful: Vec<u32>,
    phase: SessionPhase,
    own_scan: Option<(Ticket, Instant, LeafScan)>,
    asked: Option<PendingRequest>,
    /// The session pauses until this instant, so that it does not slow down client requests.
    paused_until: Instant,
    moved_in_pass: bool,
    blind_in_pass: bool,
    failed_keys: u64,
}

impl Session {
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
            tally: Tally::default(),
            id,
            batch_limits,
            batch_leaves: BATCH_LEAVES_FIRST.min(batch_limits.leaves),
            sizes: RecordSizes::default(),
            work: vec![Prefix::ROOT],
            leaves: Vec::new(),
            batch: None,
            backed_off,
            walked: BTreeSet::new(),
            read_for: Duration::ZERO,
            has_skipped: false,
            doubtful: Vec::new(),
            phase: SessionPhase::Compare,
            own_scan: None,
            asked: None,
            paused_until: now,
            moved_in_pass: false,
            blind_in_pass: false,
            failed_keys: 0,
        }
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Returns the session's next timeout. `None` while the session waits for the local store.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        match &self.asked {
            Some(asked) => Some(asked.until),
            None if self.is_waiting() => None,
            None => Some(self.paused_until),
        }
    }

    /// True while the session waits for the peer's answer, or for the local store or replica.
    const fn is_waiting(&self) -> bool {
        let open = match &self.phase {
            SessionPhase::Move { open, .. } => *open,
            SessionPhase::Compare | SessionPhase::Leaves { .. } | SessionPhase::Chunks { .. } => 0,
        };
        self.asked.is_some() || self.own_scan.is_some() || open > 0
    }

    /// Continues the comparison, unless it is paused or waits for the peer or the store.
    pub(super) fn advance(&mut self, cx: &mut Cx<'_>, trees: &mut Trees<'_>) -> SessionStatus {
        let now = cx.now.mono;
        if let Some(asked) = &mut self.asked
            && asked.until <= now
        {
            asked.tries += 1;
            if asked.tries >= TRIES_MAX {
                return SessionStatus::Failed("no answer");
            }
            asked.until = now + rpc_timeout(cx, self.peer, asked.tries);
            let rpc = asked.rpc;
            let message = asked.message.clone();
            self.send(cx, rpc, message);
        }
        while !self.is_waiting() && self.paused_until <= now {
            let outcome = match &self.phase {
                SessionPhase::Compare => self.compare_hashes(cx, trees),
                SessionPhase::Leaves { .. } | SessionPhase::Chunks { .. } => {
                    self.request_listing(cx)
                }
                SessionPhase::Move { .. } => self.transfer_next_batch(cx),
            };
            if outcome != SessionStatus::Going {
                return outcome;
            }
        }
        SessionStatus::Going
    }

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

    /// Ends a pass over the differences. If records have moved, another pass compares the roots
    /// again.
    fn end_pass(&mut self, cx: &mut Cx<'_>) -> SessionStatus {
        if self.failed_keys != 0 {
            return SessionStatus::Failed("some records were refused");
        }
        self.tally.passes += 1;
        if !self.moved_in_pass || self.tally.passes >= PASSES_MAX {
            if self.blind_in_pass {
                return SessionStatus::Failed("a part of a store cannot be listed");
            }
            if self.has_skipped {
                cx.out.event(Event::Reached(Mark::LeafBacksOff));
                return SessionStatus::Failed(
                    "a large collection differs, and was compared a moment ago",
                );
            }
            return SessionStatus::Agreed;
        }
        self.moved_in_pass = false;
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
        // write came in between. Rescan the leaves.
        for leaf in &batch.equal {
            trees.forest.mark_for_rescan(*leaf);
            self.doubtful.push(*leaf);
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
    fn request_listing(&mut self, cx: &mut Cx<'_>) -> SessionStatus {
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
            SessionPhase::Compare | SessionPhase::Move { .. } => return SessionStatus::Going,
        };
        let ticket = cx.out.new_ticket();
        let width = self.batch_limits.leaves_scanned;
        match LeafScan::start(
            ticket,
            (self.depth, placement),
            leaves,
            range,
            wanted,
            width,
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
            SessionPhase::Compare | SessionPhase::Move { .. } => {}
        }
    }

    /// Queues the chunks for listing whose sums differ from the peer's.
    fn compare_chunks(&mut self, theirs: &[u64]) -> SessionStatus {
        let phase = std::mem::replace(&mut self.phase, SessionPhase::Compare);
        let (SessionPhase::Chunks { mut after, own }, Some(batch)) = (phase, &mut self.batch)
        else {
            return SessionStatus::Failed("an answer of the wrong kind");
        };
        for (at, (until, sum)) in own.into_iter().enumerate() {
            let leaf = until.as_ref().map(|end| self.depth.leaf_of(end.token));
            batch.walk.get_or_insert_default().extend(leaf);
            let after = std::mem::replace(&mut after, until.clone());
            if theirs.get(at) != Some(&sum) {
                batch.ranges.push_back(KeyRange { after, until });
            }
        }
        batch.unwalked = after;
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
        batch.equal.retain(|leaf| !found.leaves.contains(leaf));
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
        self.moved_in_pass |= found.keys > 0;
        self.phase = SessionPhase::Move {
            pulls: found.pulls.into(),
            pushes: found.pushes.into(),
            push_batch: Vec::new(),
            batch_bytes: 0,
            open: 0,
        };
    }

    /// Transfers the next batch of differing records: pulls from the peer first, then pushes to it.
    fn transfer_next_batch(&mut self, cx: &mut Cx<'_>) -> SessionStatus {
        let batch_limits = self.batch_limits;
        let SessionPhase::Move {
            pulls,
            pushes,
            push_batch,
            batch_bytes,
            open,
        } = &mut self.phase
        else {
            return SessionStatus::Going;
        };
        if !pulls.is_empty() {
            let fitting = self.sizes.records_that_fit(batch_limits.batch_bytes);
            let count = fitting.clamp(BatchLimits::NEAR.batch_keys, batch_limits.batch_keys);
            let record_keys = pulls.iter().take(count).cloned().collect();
            self.send_request(cx, TreeMessage::Pull { record_keys });
        } else if !push_batch.is_empty()
            && (pushes.is_empty()
                || *batch_bytes >= batch_limits.batch_bytes
                || push_batch.len() >= batch_limits.batch_keys)
        {
            let records = push_batch.clone();
            self.send_request(cx, TreeMessage::Push { records });
        } else if !pushes.is_empty() {
            let fitting = self
                .sizes
                .records_that_fit(batch_limits.batch_bytes - *batch_bytes);
            let wanted = fitting.min(batch_limits.batch_keys - push_batch.len());
            *open = wanted.min(batch_limits.records_read).min(pushes.len());
            for record_key in pushes.drain(..*open) {
                cx.submit_for(Caller::Tree(self.id), &record_key, Job::Read);
            }
        } else {
            self.phase = SessionPhase::Compare;
        }
        SessionStatus::Going
    }

    fn send_request(&mut self, cx: &mut Cx<'_>, message: TreeMessage) {
        let rpc = cx.out.new_handle().first_rpc_id();
        let now = cx.now.mono;
        self.asked = Some(PendingRequest {
            rpc,
            message: message.clone(),
            sent: now,
            until: now + rpc_timeout(cx, self.peer, 0),
            tries: 0,
        });
        self.send(cx, rpc, message);
    }

    fn send(&mut self, cx: &mut Cx<'_>, id: RpcId, message: TreeMessage) {
        self.tally.moved_bytes += message.weight() as u64;
        let message = Message::Tree { id, body: message };
        cx.out.send(self.peer, Class::Bulk, message);
    }

    /// Returns true if the session waits for the answer with this sender and id.
    pub(super) fn expects_reply(&self, from: NodeId, id: RpcId) -> bool {
        self.peer == from && self.asked.as_ref().is_some_and(|asked| asked.rpc == id)
    }

    pub(super) fn on_reply(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut Trees<'_>,
        answer: TreeMessage,
    ) -> SessionStatus {
        let Some(asked) = self.asked.take() else {
            return SessionStatus::Going;
        };
        let now = cx.now.mono;
        let travel = cx.cluster.gossip.round_trip(self.peer);
        let took = now.since(asked.sent).saturating_sub(travel);
        self.paused_until = now + cx.governor.pause_after_step(Work::Compare, took);
        self.tally.moved_bytes += answer.weight() as u64;
        if matches!(answer, TreeMessage::Leaves { .. }) {
            self.resize_batches(took, rpc_timeout(cx, self.peer, 0));
        }
        match answer {
            TreeMessage::Sums {
                readiness: TreeReadiness::Ready,
                differing,
            } => self.queue_differing_children(trees, &differing),
            TreeMessage::Sums { readiness, .. } => SessionStatus::Failed(match readiness {
                TreeReadiness::OtherRing => "the rings differ",
                TreeReadiness::Building | TreeReadiness::Ready => {
                    "the peer is still loading or building its tree"
                }
            }),
            TreeMessage::Leaves { entries, more, .. } if more && entries.is_empty() => {
                SessionStatus::Failed("the peer cannot list")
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
            TreeMessage::Pulled { records } => self.merge_pulled(cx, records),
            TreeMessage::Pushed { failed } => {
                self.on_push_reply(failed);
                SessionStatus::Going
            }
            TreeMessage::Ask { .. }
            | TreeMessage::AskLeaves { .. }
            | TreeMessage::AskChunks { .. }
            | TreeMessage::Pull { .. }
            | TreeMessage::Push { .. }
            | TreeMessage::AskRoots(_)
            | TreeMessage::Agreed { .. }
            | TreeMessage::Roots(_) => SessionStatus::Failed("an answer of the wrong kind"),
        }
    }

    /// Chooses the size of the next batch, from the time that the peer took to list this one.
    fn resize_batches(&mut self, took: Duration, rpc_timeout: Duration) {
        let listed = self.batch.as_ref().map_or(0, |batch| batch.leaves.len());
        if took >= rpc_timeout {
            self.batch_leaves = (listed / 2).max(BatchLimits::NEAR.leaves);
        } else if took * BATCH_GROWTH.into() < rpc_timeout {
            let grown = listed * usize::from(BATCH_GROWTH);
            self.batch_leaves = grown.clamp(self.batch_leaves, self.batch_limits.leaves);
        }
    }

    /// Finds the children of the differing subtrees whose hashes at the peer differ from the local ones.
    fn queue_differing_children(
        &mut self,
        trees: &Trees<'_>,
        differing: &[Differing],
    ) -> SessionStatus {
        let empty = Trie::default();
        let trie = trees.forest.trie(self.placement).unwrap_or(&empty);
        let domain = trees.layout.shared_leaves((self.peer, self.placement));
        for part in differing {
            for (child, sum) in self.depth.children(part.prefix).zip(&part.sums) {
                if trie.sum_within(self.depth.span(child), domain) == *sum {
                    continue;
                }
                let backs_off = |backed_off: &BTreeSet<u32>| backed_off.contains(&child.bits);
                if !self.depth.is_leaf(child) {
                    self.work.push(child);
                } else if self.backed_off.as_ref().is_some_and(backs_off) {
                    self.has_skipped = true;
                } else if self.backed_off.is_none() || !self.walked.contains(&child.bits) {
                    self.leaves.push(child.bits);
                }
            }
        }
        self.leaves.sort_unstable();
        self.leaves.dedup();
        SessionStatus::Going
    }

    fn merge_pulled(
        &mut self,
        cx: &mut Cx<'_>,
        records: Vec<(RecordKey, ReplicaState, GcEpoch)>,
    ) -> SessionStatus {
        let SessionPhase::Move { pulls, open, .. } = &mut self.phase else {
            return SessionStatus::Failed("an answer of the wrong kind");
        };
        let before = pulls.len();
        for (record_key, state, gc_epoch) in records {
            let Some(at) = pulls.iter().position(|wanted| *wanted == record_key) else {
                continue;
            };
            pulls.remove(at);
            let ReplicaState::Present(bytes) = state else {
                // The peer's record has been deleted or become unreadable since it was listed. Skip it;
                // the next comparison finds any remaining difference.
                self.tally.behind = self.tally.behind.saturating_sub(1);
                continue;
            };
            self.sizes.record(&bytes);
            let mine = cx.cluster.is_owned_here(&record_key);
            let decoded = format::decode(&record_key, &bytes).ok();
            let Some(record) = decoded.filter(|_| mine) else {
                self.failed_keys += 1;
                continue;
            };
            let job = Job::Merge(Merge::of(record, bytes, gc_epoch));
            if gc_epoch < cx.replica.gc_epoch(record_key.token) {
                cx.send_gc_epoch(self.peer, record_key.token);
            }
            *open += 1;
            cx.submit_for(Caller::Tree(self.id), &record_key, job);
        }
        if before == pulls.len() {
            return SessionStatus::Failed("the peer has none of the records");
        }
        SessionStatus::Going
    }

    /// Handles the result of a replica job: the merge of a pulled record, or the read of a record
    /// to push.
    pub(super) fn on_job_done(&mut self, record_key: &RecordKey, done: Done, gc_epoch: GcEpoch) {
        let SessionPhase::Move {
            push_batch,
            batch_bytes,
            open,
            pushes,
            ..
        } = &mut self.phase
        else {
            return;
        };
        *open = open.saturating_sub(1);
        match done {
            Done::Stored { .. } => {
                self.tally.moved_keys += 1;
                // The pulled record is merged. If the key must also be pushed to the peer, it still
                // counts as differing.
                let goes_on = pushes.contains(record_key);
                self.tally.behind -= u64::from(!goes_on && self.tally.behind > 0);
            }
            Done::Read(Held::Present(stored)) => {
                self.sizes.record(&stored.bytes);
                if *batch_bytes >= self.batch_limits.batch_bytes {
                    // Records that were read beside this one have filled the batch.
                    return pushes.push_front(record_key.clone());
                }
                *batch_bytes += stored.bytes.len();
                push_batch.push((record_key.clone(), stored.bytes.clone(), gc_epoch));
            }
            Done::Read(Held::Absent | Held::Unreadable) => {
                self.tally.behind = self.tally.behind.saturating_sub(1);
            }
            Done::Refused(_) => self.failed_keys += 1,
            Done::Coordinated { .. } | Done::GcRequest(_) | Done::Strong(_) => {}
        }
    }

    fn on_push_reply(&mut self, failed: u32) {
        let SessionPhase::Move {
            push_batch,
            batch_bytes,
            ..
        } = &mut self.phase
        else {
            return;
        };
        let sent = push_batch.len() as u64;
        let stored = sent.saturating_sub(u64::from(failed));
        push_batch.clear();
        *batch_bytes = 0;
        self.failed_keys += u64::from(failed);
        self.tally.moved_keys += stored;
        self.tally.behind = self.tally.behind.saturating_sub(stored);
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
        if let Some(command) =
            scan.on_page_scanned(ticket, items, more, hasher, &cx.cluster.catalogue)
        {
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

fn rpc_timeout(cx: &Cx<'_>, peer: NodeId, tries: u32) -> Duration {
    // The timeout is generous: the peer fsyncs pushed records before it answers, and other batches
    // may be queued first. But a lost question holds up the repair of this pair for all that time.
    let first =
        (cx.rpc_timeout(peer) * 8).clamp(Duration::from_millis(500), Duration::from_secs(4));
    first * (tries + 1)
}
