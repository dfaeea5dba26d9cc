//! Merkle tree anti-entropy: finds and repairs the differences between two replicas (Dynamo, section 4.7).
//!
//! A leaf of the tree hashes the records in a range of tokens, and a parent combines its children's hashes.
//! Subtrees with equal hashes need no further comparison. The initiating node runs a *session*:
//!
//! 1. Compare hashes from the root downwards to find the leaves that differ.
//! 2. List the keys and version vectors in those leaves on both nodes. For leaves with too many keys to list,
//!    `large_leaves` first narrows down where they differ.
//! 3. Pull and merge the records for which the peer has changes that this node lacks.
//! 4. Push the records for which this node has changes that the peer lacks.
//!
//! `Session::advance` drives these steps. The tree is in `quorate_model::storage::merkle_trie`.
//!
//! Steps 1 and 2 have one request outstanding at a time, while the `RecordExchange` runs steps 3 and 4
//! concurrently. If a session fails, the records that it has merged remain, and the next session finds
//! only the remaining differences.
//!
//! Merging a record can add an entry to its version vector, so the roots are compared again after any
//! pass that transferred records.

use std::{collections::VecDeque, time::Duration};

use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        IoId, RecordKey, ScanResult,
        merkle_trie::{MerkleDepth, MerkleTrie, TokenPrefix},
    },
};
use quorate_ring::{MemberId, Placement};
use quorate_runtime::{
    background_throttle::{BackgroundJob, TIME_SHARE_FULL_PERMILLE, TransferBatchStats},
    context::Cx,
    effect::{
        observability_event::{CoveragePoint, Event},
        outbox::ScanPurpose,
    },
    message::{
        RpcId,
        anti_entropy::{
            BatchLimits, DifferingSubtree, KeyRange, LeafKey, SubtreeHash, TreeMessage,
            TreeReadiness,
        },
    },
    replica::{Job, JobRequester, JobResult},
};

use super::large_leaves::{LargeLeaves, LeafAction, SubrangeHashes, SubrangeSearch};
use super::pending_request::{PendingRequest, SessionStats, first_attempt_timeout};
use super::record_exchange::RecordExchange;
use super::shared_ranges::batch_limits;
use super::tree_context::TreesAndSharedRanges;
use crate::anti_entropy::merkle::leaf_scan::{LeafScan, LeafScanMode, diff_key_lists};

/// Maximum number of passes (compare from the root down, then repair) in one session.
const PASSES_MAX: u8 = 4;
/// Once this many keys differ, a replica is catching up, and the session is throttled like a transfer.
const CATCH_UP_THRESHOLD_KEYS: u64 = 1_024;
/// For throttling a catch-up session, this many bytes of messages count as one transferred record.
const BYTES_COUNTED_AS_ONE_RECORD: usize = 256;
/// The most leaves in a session's first batch. A slow disk could not list the largest batch in time, and
/// every session would fail. So batches grow by `BATCH_GROWTH_FACTOR` only while the peer lists them fast.
const LEAVES_IN_FIRST_BATCH: usize = 128;
const BATCH_LEAVES_MIN: usize = 32;
const BATCH_GROWTH_FACTOR: u8 = 4;

/// One comparison of this node's Merkle tree with a peer's.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) peer: MemberId,
    pub(super) placement: Placement,
    /// The tree depth when the session began, which determines the leaf numbers.
    pub(super) depth: MerkleDepth,
    pub(super) repair_seq: u64,
    pub(super) started_at: Instant,
    pub(super) stats: SessionStats,
    /// The session's id. Its jobs for the local replica carry it, so that their results return to this
    /// session.
    id: u64,
    batch_limits: BatchLimits,
    /// How many leaves the next batch may have, up to the limit in `batch_limits`.
    batch_leaves: usize,
    exchange: RecordExchange,
    /// Subtrees whose hashes differ, and whose children have not been compared yet.
    pending_subtrees: Vec<TokenPrefix>,
    /// Leaves whose hashes differ, and whose keys have not been listed yet.
    pending_leaves: Vec<u32>,
    batch: Option<DifferingLeafBatch>,
    pub(super) large_leaves: LargeLeaves,
    /// Leaves whose hashes seem to be wrong. The next comparison of hashes asks the peer to rescan them.
    suspect_leaves: Vec<u32>,
    phase: SessionPhase,
    /// The read of local keys or subrange hashes that is under way, and when its current page was requested.
    own_scan: Option<(IoId, Instant, LeafScan)>,
    request: Option<PendingRequest>,
    /// The session pauses until this instant, so that it does not slow down client requests.
    paused_until: Option<Instant>,
    needs_another_pass: bool,
    /// True if corruption has kept either node from listing some of its keys in this pass.
    has_incomplete_scan: bool,
}

impl Session {
    /// Continues the comparison, unless it is paused or waits for the peer or the store.
    pub(super) fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut TreesAndSharedRanges<'_>,
    ) -> SessionStatus {
        let now = cx.now.mono;
        let repeated = self
            .request
            .as_mut()
            .map_or(Ok(()), |request| request.resend_if_due(cx, &mut self.stats));
        if let Err(reason) = repeated.and_then(|()| self.exchange.advance(cx, &mut self.stats)) {
            return SessionStatus::Failed(reason);
        }
        self.paused_until.take_if(|until| *until <= now);
        while self.paused_until.is_none() {
            self.exchange.send_batches(cx, &mut self.stats);
            if self.is_waiting() {
                break;
            }
            let outcome = match &self.phase {
                SessionPhase::CompareHashes => self.compare_hashes(cx, trees),
                SessionPhase::ListKeys { .. } | SessionPhase::CompareSubranges { .. } => {
                    self.request_keys_or_hashes(cx, trees)
                }
            };
            if outcome != SessionStatus::InProgress {
                return outcome;
            }
        }
        SessionStatus::InProgress
    }

    /// Descends one level: sends the hashes of `pending_subtrees`, initially the root. For each hash that
    /// differs, the peer returns the children's hashes. Differing leaves are listed in batches.
    fn compare_hashes(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut TreesAndSharedRanges<'_>,
    ) -> SessionStatus {
        if let Some(phase) = self.batch.as_mut().and_then(DifferingLeafBatch::next_phase) {
            self.phase = phase;
            return SessionStatus::InProgress;
        }
        if let Some(batch) = self.batch.take() {
            self.end_batch(trees, &batch);
        }
        let batch_limits = self.batch_limits;
        let many = self.pending_leaves.len() >= self.batch_leaves;
        if self.pending_subtrees.is_empty() || many {
            if self.pending_leaves.is_empty() {
                return self.end_pass(cx);
            }
            let count = self.batch_leaves.min(self.pending_leaves.len());
            let leaves: Vec<u32> = self.pending_leaves.drain(..count).collect();
            self.batch = Some(DifferingLeafBatch {
                equal_leaves: leaves.clone(),
                leaves,
                ranges: [KeyRange::default()].into(),
                subranges: SubrangeSearch::default(),
            });
            return SessionStatus::InProgress;
        }
        let from = self.pending_subtrees.len().saturating_sub(batch_limits.branches);
        let trie = trees.forest.trie(self.placement);
        let shared = trees.shared_ranges.shared_leaves((self.peer, self.placement));
        let branches = self.pending_subtrees.drain(from..).map(|prefix| SubtreeHash {
            prefix,
            hash: trie.map_or(0, |trie| {
                trie.hash_of_intersection(self.depth.leaves_under_prefix(prefix), shared)
            }),
        });
        let message = TreeMessage::CompareHashes {
            epoch: cx.cluster.ring.epoch(),
            placement: self.placement,
            branches: branches.collect(),
            suspect_leaves: std::mem::take(&mut self.suspect_leaves),
        };
        self.send_request(cx, message);
        SessionStatus::InProgress
    }

    /// Finds the children of the differing subtrees whose hashes at the peer differ from the local ones.
    fn queue_differing_children(
        &mut self,
        trees: &mut TreesAndSharedRanges<'_>,
        differing: &[DifferingSubtree],
    ) -> SessionStatus {
        let empty = MerkleTrie::default();
        let trie = trees.forest.trie(self.placement).unwrap_or(&empty);
        let shared = trees.shared_ranges.shared_leaves((self.peer, self.placement));
        let mut wrong = Vec::new();
        for part in differing {
            for (child, hash) in self.depth.child_prefixes(part.prefix).zip(&part.hashes) {
                let span = self.depth.leaves_under_prefix(child);
                let difference = trie.hash_of_intersection(span, shared).wrapping_sub(*hash);
                if difference == 0 {
                    continue;
                }
                if !self.depth.is_leaf(child) {
                    self.pending_subtrees.push(child);
                    continue;
                }
                let (leaf, tokens) = (child.bits, self.depth.token_range_of_leaves(span));
                match self.large_leaves.choose_action(leaf, difference, tokens, trees.sections) {
                    LeafAction::List => self.pending_leaves.push(leaf),
                    LeafAction::Rescan => wrong.push(leaf),
                    LeafAction::Skip => {}
                }
            }
        }
        for leaf in wrong {
            self.rescan_leaf_on_both_nodes(trees, leaf);
            // The first request of the next pass carries `suspect_leaves` to the peer.
            self.needs_another_pass = true;
        }
        self.pending_leaves.sort_unstable();
        self.pending_leaves.dedup();
        SessionStatus::InProgress
    }

    /// Compares this node's and the peer's keys of a range that ends at `until`, as far as both have listed
    /// them. Decides which records to pull and to push.
    fn compare_keys(&mut self, until: Option<RecordKey>, lists: [ListedKeysPage; 2]) {
        let Some(batch) = &mut self.batch else {
            return;
        };
        let stops = lists.iter().filter(|list| list.more).filter_map(|list| list.entries.last());
        let stop = stops.map(|entry| &entry.record_key).min().cloned();
        let [own, theirs] = lists.each_ref().map(|list| {
            let counts =
                |entry: &LeafKey| stop.as_ref().is_none_or(|stop| entry.record_key <= *stop);
            &list.entries[..list.entries.partition_point(counts)]
        });
        let mut diff = diff_key_lists(self.depth, own, theirs);
        batch.equal_leaves.retain(|leaf| diff.leaves.binary_search(leaf).is_err());
        if lists.iter().any(|list| list.is_incomplete) {
            // Corruption has left one node's key list incomplete. That node may hold a newer state of an
            // unlisted key, so exchange the differing keys in both directions.
            diff.pulls.append(&mut diff.pushes);
            diff.pulls.sort_unstable();
            diff.pulls.dedup();
            diff.pushes.clone_from(&diff.pulls);
            self.has_incomplete_scan = true;
            batch.equal_leaves.clear();
        }
        match stop {
            None => {}
            after if batch.subranges.has_begun() => {
                batch.ranges.push_front(KeyRange { after, until });
            }
            // There are too many keys to list, so compare the rest by subranges.
            after => batch.subranges.cursor = after,
        }
        self.stats.behind_keys += diff.keys;
        self.needs_another_pass |= diff.keys > 0;
        self.exchange.enqueue(diff.pulls, diff.pushes);
        self.phase = SessionPhase::CompareHashes;
    }

    pub(super) fn new(
        cx: &Cx<'_>,
        id: u64,
        pair: (MemberId, Placement),
        repair_seq: u64,
        large_leaves: LargeLeaves,
    ) -> Self {
        let now = cx.now.mono;
        let batch_limits = batch_limits(cx.cluster, pair.0);
        Self {
            peer: pair.0,
            placement: pair.1,
            depth: cx.cluster.merkle_tree_depth(),
            repair_seq,
            started_at: now,
            stats: SessionStats::default(),
            id,
            batch_limits,
            batch_leaves: LEAVES_IN_FIRST_BATCH.min(batch_limits.leaves / 8),
            exchange: RecordExchange::new(pair.0, id, batch_limits),
            pending_subtrees: vec![TokenPrefix::ROOT],
            pending_leaves: Vec::new(),
            batch: None,
            large_leaves,
            suspect_leaves: Vec::new(),
            phase: SessionPhase::CompareHashes,
            own_scan: None,
            request: None,
            paused_until: None,
            needs_another_pass: false,
            has_incomplete_scan: false,
        }
    }

    pub(super) const fn id(&self) -> u64 {
        self.id
    }

    /// Returns the session's next timeout. `None` while the session waits for the local store.
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        let request = self.request.as_ref().map(|request| request.resend_at);
        [request, self.exchange.next_timeout(), self.paused_until].into_iter().flatten().min()
    }

    /// True while the search for differences waits for the peer, for the local store, or for records to move.
    fn is_waiting(&self) -> bool {
        let has_found_all = self.pending_subtrees.is_empty()
            && self.pending_leaves.is_empty()
            && self.batch.is_none();
        self.request.is_some()
            || self.own_scan.is_some()
            || !self.exchange.has_capacity()
            || (has_found_all && !self.exchange.is_idle())
    }

    /// Ends a pass over the differences. If records have moved, another pass compares the roots
    /// again.
    fn end_pass(&mut self, cx: &mut Cx<'_>) -> SessionStatus {
        if !self.exchange.is_idle() {
            return SessionStatus::InProgress;
        }
        if self.exchange.has_rejections() {
            return SessionStatus::Failed("some records were rejected");
        }
        self.stats.passes += 1;
        if !self.needs_another_pass || self.stats.passes >= PASSES_MAX {
            if self.has_incomplete_scan {
                return SessionStatus::Failed("part of a replica's store cannot be scanned");
            }
            if let Err(reason) = self.large_leaves.check_all_compared(cx) {
                return SessionStatus::Failed(reason);
            }
            return SessionStatus::InSync;
        }
        self.needs_another_pass = false;
        self.has_incomplete_scan = false;
        self.pending_subtrees.push(TokenPrefix::ROOT);
        SessionStatus::InProgress
    }

    /// Ends a batch in which all keys have been compared.
    fn end_batch(&mut self, trees: &mut TreesAndSharedRanges<'_>, batch: &DifferingLeafBatch) {
        // The keys of these leaves agree although their hashes differ. Either a hash is wrong, or a
        // write came in between.
        for &leaf in &batch.equal_leaves {
            if self.large_leaves.defer_rescan(leaf) {
                self.needs_another_pass = true;
            } else {
                self.rescan_leaf_on_both_nodes(trees, leaf);
            }
        }
        self.suspect_leaves.truncate(BatchLimits::SAME_SITE_LIMITS.leaves);
        if !self.has_incomplete_scan {
            self.large_leaves.record_compared(&batch.subranges);
        }
    }

    /// Requests the peer's keys or subrange hashes, or starts to read the local ones.
    fn request_keys_or_hashes(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &TreesAndSharedRanges<'_>,
    ) -> SessionStatus {
        let leaves = self.batch.as_ref().map(|batch| batch.leaves.clone());
        let leaves = leaves.unwrap_or_default();
        let placement = self.placement;
        let records = cx.limits.subrange_records;
        let epoch = cx.cluster.ring.epoch();
        let (range, mode) = match &self.phase {
            SessionPhase::ListKeys { range, theirs: None } => {
                let range = range.clone();
                self.send_request(cx, TreeMessage::AskLeaves { epoch, placement, leaves, range });
                return SessionStatus::InProgress;
            }
            SessionPhase::ListKeys { range, .. } => {
                (range.clone(), LeafScanMode::Keys(records * self.batch_limits.subranges_listed))
            }
            SessionPhase::CompareSubranges { after, own } if own.is_empty() => {
                let after = after.clone();
                let until = None;
                (KeyRange { after, until }, LeafScanMode::OwnSubranges(records))
            }
            SessionPhase::CompareSubranges { after, own } => {
                let after = after.clone();
                let ends = own.iter().map(|(end, _)| end.clone()).collect();
                cx.out.emit_event(Event::Covered(CoveragePoint::WideLeafCompared));
                self.send_request(cx, TreeMessage::AskSubranges { placement, leaves, after, ends });
                return SessionStatus::InProgress;
            }
            SessionPhase::CompareHashes => return SessionStatus::InProgress,
        };
        let io_id = cx.out.new_io_id();
        match LeafScan::start(io_id, (self.depth, placement), leaves, range, mode, trees.sections) {
            (scan, Some(command)) => {
                self.own_scan = Some((io_id, cx.now.mono, scan));
                cx.out.queue_store_scan(ScanPurpose::Trees, command);
            }
            (scan, None) => self.on_local_leaves_scanned(scan),
        }
        SessionStatus::InProgress
    }

    /// Continues the comparison once the local keys or subrange hashes have been read.
    fn on_local_leaves_scanned(&mut self, scan: LeafScan) {
        match &mut self.phase {
            SessionPhase::CompareSubranges { own, .. } => *own = scan.subranges,
            SessionPhase::ListKeys { range, theirs } => {
                let entries = scan.entries;
                let more = scan.more;
                let is_incomplete = scan.is_incomplete;
                if let Some(theirs) = theirs.take() {
                    let until = range.until.take();
                    self.compare_keys(
                        until,
                        [ListedKeysPage { entries, more, is_incomplete }, theirs],
                    );
                }
            }
            SessionPhase::CompareHashes => {}
        }
    }

    /// Queues a key listing for the subranges whose hashes differ from the peer's.
    fn compare_subranges(&mut self, theirs: &[u64]) -> SessionStatus {
        let phase = std::mem::replace(&mut self.phase, SessionPhase::CompareHashes);
        let (SessionPhase::CompareSubranges { after, own }, Some(batch)) = (phase, &mut self.batch)
        else {
            return SessionStatus::Failed("unexpected response type");
        };
        let hashes = SubrangeHashes { after, own, theirs };
        batch.subranges.queue_differing(hashes, self.depth, self.batch_limits, &mut batch.ranges);
        SessionStatus::InProgress
    }

    fn send_request(&mut self, cx: &mut Cx<'_>, message: TreeMessage) {
        self.request = Some(PendingRequest::start(cx, self.peer, message, &mut self.stats));
    }

    /// Returns true if the session waits for the response with this sender and id.
    pub(super) fn expects_response(&self, from: MemberId, id: RpcId) -> bool {
        let is_pending = self.request.as_ref().is_some_and(|request| request.rpc == id);
        self.peer == from && (is_pending || self.exchange.expects_response(id))
    }

    /// Counts a response's bytes, and throttles the session. Returns the peer's processing time.
    fn throttle_after_response(
        &mut self,
        cx: &mut Cx<'_>,
        request: &PendingRequest,
        response: &TreeMessage,
    ) -> Duration {
        let now = cx.now.mono;
        let round_trip = cx.cluster.gossip.round_trip_time(self.peer);
        let took = now.since(request.sent_at).saturating_sub(round_trip);
        let received = response.estimated_size();
        self.stats.moved_bytes += received as u64;
        // Throttle subrange hashes by time: the response is small, however much the peer had to read.
        let has_subrange_hashes = matches!(response, TreeMessage::Subranges { .. });
        let pause = if has_subrange_hashes
            || self.stats.behind_keys + self.stats.moved_keys < CATCH_UP_THRESHOLD_KEYS
        {
            cx.governor.pause_after_step(BackgroundJob::AntiEntropy, took)
        } else {
            let bytes = request.message.estimated_size() + received;
            let records = (bytes / BYTES_COUNTED_AS_ONE_RECORD).min(self.batch_limits.batch_keys);
            let page = TransferBatchStats {
                records,
                bytes,
                started_at: request.sent_at,
                peer_share: TIME_SHARE_FULL_PERMILLE,
            };
            cx.governor.pause_after_transfer(now, page)
        };
        self.paused_until = self.paused_until.max(Some(now + pause));
        took
    }

    pub(super) fn on_response(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut TreesAndSharedRanges<'_>,
        id: RpcId,
        response: TreeMessage,
    ) -> SessionStatus {
        if let Some(request) = self.exchange.remove_in_flight_request(id) {
            self.throttle_after_response(cx, &request, &response);
            let handled = self.exchange.on_response(cx, request, response, &mut self.stats);
            return handled.map_or_else(SessionStatus::Failed, |()| SessionStatus::InProgress);
        }
        let Some(request) = self.request.take() else {
            return SessionStatus::InProgress;
        };
        let took = self.throttle_after_response(cx, &request, &response);
        if matches!(response, TreeMessage::Leaves { .. }) {
            self.adapt_leaf_batch_size(took, first_attempt_timeout(cx, self.peer));
        }
        match response {
            TreeMessage::Hashes { readiness: TreeReadiness::Ready, differing } => {
                self.queue_differing_children(trees, &differing)
            }
            TreeMessage::Hashes { readiness, .. } => SessionStatus::Failed(match readiness {
                TreeReadiness::EpochMismatch => "the rings differ",
                TreeReadiness::Building | TreeReadiness::Ready => {
                    "the peer is still loading or building its Merkle tree"
                }
            }),
            TreeMessage::Leaves { entries, more, .. } if more && entries.is_empty() => {
                SessionStatus::Failed("the peer cannot scan its records")
            }
            TreeMessage::Leaves { entries, more, is_incomplete } => {
                if let SessionPhase::ListKeys { theirs, .. } = &mut self.phase {
                    *theirs = Some(ListedKeysPage { entries, more, is_incomplete });
                }
                SessionStatus::InProgress
            }
            TreeMessage::Subranges { hashes } => self.compare_subranges(&hashes),
            TreeMessage::Pulled { .. }
            | TreeMessage::Pushed { .. }
            | TreeMessage::CompareHashes { .. }
            | TreeMessage::AskLeaves { .. }
            | TreeMessage::AskSubranges { .. }
            | TreeMessage::Pull { .. }
            | TreeMessage::Push { .. }
            | TreeMessage::AskRoots(_)
            | TreeMessage::Agreed { .. }
            | TreeMessage::Roots(_) => SessionStatus::Failed("unexpected response type"),
        }
    }

    /// Chooses the size of the next batch, from the time that the peer took to list this one.
    fn adapt_leaf_batch_size(&mut self, took: Duration, rpc_timeout: Duration) {
        let listed = self.batch.as_ref().map_or(0, |batch| batch.leaves.len());
        if took >= rpc_timeout {
            self.batch_leaves = (listed / 2).max(BATCH_LEAVES_MIN);
        } else if took * BATCH_GROWTH_FACTOR.into() < rpc_timeout {
            let grown = listed * usize::from(BATCH_GROWTH_FACTOR);
            self.batch_leaves = grown.clamp(self.batch_leaves, self.batch_limits.leaves);
        }
    }

    /// Makes both nodes rescan a leaf, because its hash may be wrong.
    fn rescan_leaf_on_both_nodes(&mut self, trees: &mut TreesAndSharedRanges<'_>, leaf: u32) {
        trees.forest.mark_for_check(leaf);
        self.suspect_leaves.push(leaf);
    }

    /// Handles the result of a replica job: the merge of a pulled record, or the read of a record
    /// to push.
    pub(super) fn on_job_done(
        &mut self,
        record_key: &RecordKey,
        done: &JobResult,
        gc_epoch: GcEpoch,
    ) {
        self.exchange.on_job_done(record_key, done, gc_epoch, &mut self.stats);
    }

    /// Handles a page of local keys. Returns false if this session did not request the page.
    pub(super) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut TreesAndSharedRanges<'_>,
        io_id: IoId,
        items: ScanResult<'_>,
        more: bool,
    ) -> bool {
        let Some((_, since, mut scan)) = self.own_scan.take_if(|(own, ..)| *own == io_id) else {
            return false;
        };
        self.large_leaves.record_read(cx.now.mono.since(since));
        let hasher = trees.forest.hasher();
        if let Some(command) =
            scan.on_page_scanned(io_id, items, more, trees.sections, hasher, &cx.cluster.catalogue)
        {
            self.own_scan = Some((io_id, cx.now.mono, scan));
            cx.out.queue_store_scan(ScanPurpose::Trees, command);
            return true;
        }
        for record_key in std::mem::take(&mut scan.corrupt_keys) {
            cx.submit_job_for_requester(JobRequester::Nobody, &record_key, Job::Read);
        }
        self.on_local_leaves_scanned(scan);
        true
    }
}

/// The state of a comparison after one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionStatus {
    InProgress,
    /// The Merkle root hashes were equal, or all differences were repaired.
    InSync,
    Failed(&'static str),
}

#[derive(Debug)]
enum SessionPhase {
    CompareHashes,
    /// Both nodes list the first keys in a range of the batch.
    ListKeys {
        range: KeyRange,
        theirs: Option<ListedKeysPage>,
    },
    /// Both nodes hash the subranges that follow `after`. This node goes first and chooses their ends.
    CompareSubranges {
        after: Option<RecordKey>,
        own: Vec<(Option<RecordKey>, u64)>,
    },
}

/// The first keys of a range on one node.
#[derive(Debug)]
struct ListedKeysPage {
    entries: Vec<LeafKey>,
    more: bool,
    /// True if corruption has kept the node from listing some of its keys.
    is_incomplete: bool,
}

/// The differing leaves that a session works on.
#[derive(Debug)]
struct DifferingLeafBatch {
    leaves: Vec<u32>,
    /// The ranges whose keys are yet to be listed.
    ranges: VecDeque<KeyRange>,
    subranges: SubrangeSearch,
    /// The leaves in which no differing key has been found. Cleared if corruption has hidden any keys.
    equal_leaves: Vec<u32>,
}

impl DifferingLeafBatch {
    /// Takes the next range to list or to compare by subranges. Returns `None` if the batch is done.
    fn next_phase(&mut self) -> Option<SessionPhase> {
        if let Some(range) = self.ranges.pop_front() {
            return Some(SessionPhase::ListKeys { range, theirs: None });
        }
        let after = Some(self.subranges.cursor.take()?);
        Some(SessionPhase::CompareSubranges { after, own: Vec::new() })
    }
}
