//! Computes the responses to a peer's anti-entropy requests.
//!
//! Tree hashes are in memory and are returned immediately. Listing keys, fetching records and merging
//! records need the store, so the number of such requests in progress is limited. Excess requests are
//! dropped, and the peer retries them.

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{IoId, RecordKey, ScanResult},
};
use quorate_ring::{MemberId, Placement};
use quorate_runtime::{
    context::Cx,
    effect::outbox::ScanPurpose,
    message::{
        Message, ReplicaKeyState, RpcId, TrafficClass,
        anti_entropy::{
            BatchLimits, DifferingSubtree, KeyRange, SubtreeHash, TreeMessage, TreeReadiness,
        },
    },
    replica::{Job, JobRequester, JobResult, LocalRecord},
};

use super::record_merger::{RecordMerger, SentRecord};
use super::shared_ranges::batch_limits;
use super::tree_context::TreesAndSharedRanges;
use crate::anti_entropy::merkle::leaf_scan::{LeafScan, LeafScanMode};

/// A response to a peer's request, pending until the local store or replica has done its work.
#[derive(Debug)]
pub(super) struct PendingResponse {
    pub(super) from: MemberId,
    pub(super) rpc: RpcId,
    work: PendingResponseState,
}

#[derive(Debug)]
enum PendingResponseState {
    Leaves {
        io_id: IoId,
        scan: Box<LeafScan>,
    },
    Pull {
        unread: std::vec::IntoIter<RecordKey>,
        pending_reads: usize,
        /// How many more bytes of records the response may have.
        bytes_left: usize,
        records: Vec<(RecordKey, ReplicaKeyState, GcEpoch)>,
    },
    Push(RecordMerger),
}

/// Returns the subtrees whose local hashes differ from the peer's.
pub(super) fn differing_subtrees(
    trees: &TreesAndSharedRanges<'_>,
    from: MemberId,
    placement: Placement,
    branches: &[SubtreeHash],
) -> TreeMessage {
    let shared = trees.shared_ranges.shared_leaves((from, placement));
    let trie = trees.forest.trie(placement);
    let depth = trees.forest.depth();
    let hash = |prefix| {
        trie.map_or(0, |trie| trie.hash_of_intersection(depth.leaves_under_prefix(prefix), shared))
    };
    let differing = branches
        .iter()
        .take(BatchLimits::CROSS_SITE_LIMITS.branches)
        .filter(|branch| hash(branch.prefix) != branch.hash)
        .map(|branch| DifferingSubtree {
            prefix: branch.prefix,
            hashes: depth.child_prefixes(branch.prefix).map(hash).collect(),
        });
    TreeMessage::Hashes { readiness: TreeReadiness::Ready, differing: differing.collect() }
}

pub(super) fn send(cx: &mut Cx<'_>, to: MemberId, id: RpcId, body: TreeMessage) {
    cx.out.send(to, TrafficClass::Bulk, Message::Tree { id, body });
}

impl PendingResponse {
    /// Starts to list or hash the records in these Merkle leaves. Skips leaves that the nodes do not share.
    pub(super) fn start_leaf_scan(
        cx: &mut Cx<'_>,
        trees: &TreesAndSharedRanges<'_>,
        (from, rpc): (MemberId, RpcId),
        placement: Placement,
        leaves: Vec<u32>,
        range: KeyRange,
        mode: LeafScanMode,
    ) -> Option<Self> {
        let shared = trees.shared_ranges.shared_leaves((from, placement));
        let ours = |leaf: &u32| {
            let at = shared.partition_point(|span| span.end <= *leaf);
            shared.get(at).is_some_and(|span| span.first <= *leaf)
        };
        let mut leaves: Vec<u32> = leaves.into_iter().filter(ours).collect();
        leaves.truncate(BatchLimits::CROSS_SITE_LIMITS.leaves);
        let io_id = cx.out.new_io_id();
        let (scan, command) = LeafScan::start(
            io_id,
            (trees.forest.depth(), placement),
            leaves,
            range,
            mode,
            trees.sections,
        );
        let Some(command) = command else {
            send(cx, from, rpc, leaf_scan_response(scan));
            return None;
        };
        cx.out.queue_store_scan(ScanPurpose::Trees, command);
        Some(Self { from, rpc, work: PendingResponseState::Leaves { io_id, scan: Box::new(scan) } })
    }

    /// Starts the response to a peer's request for these records.
    pub(super) fn start_pull_response(
        cx: &Cx<'_>,
        from: MemberId,
        rpc: RpcId,
        mut record_keys: Vec<RecordKey>,
    ) -> Self {
        record_keys.truncate(BatchLimits::CROSS_SITE_LIMITS.batch_keys);
        let work = PendingResponseState::Pull {
            unread: record_keys.into_iter(),
            pending_reads: 0,
            bytes_left: batch_limits(cx.cluster, from).batch_bytes,
            records: Vec::new(),
        };
        Self { from, rpc, work }
    }

    /// Starts the response to a peer that has pushed these records.
    pub(super) fn start_push_response(
        from: MemberId,
        rpc: RpcId,
        records: Vec<SentRecord>,
    ) -> Self {
        let mut merger = RecordMerger::default();
        merger.waiting = records.into();
        let work = PendingResponseState::Push(merger);
        Self { from, rpc, work }
    }

    /// Records the result of reading or merging one record for this response.
    pub(super) fn on_job_done(
        &mut self,
        record_key: &RecordKey,
        done: JobResult,
        gc_epoch: GcEpoch,
    ) {
        match &mut self.work {
            PendingResponseState::Pull { pending_reads, bytes_left, records, .. } => {
                *pending_reads = pending_reads.saturating_sub(1);
                let state = match done {
                    JobResult::Read(LocalRecord::Present(stored)) => {
                        ReplicaKeyState::Present(stored.bytes.clone())
                    }
                    JobResult::Read(LocalRecord::Absent) => ReplicaKeyState::Absent,
                    JobResult::Read(LocalRecord::Unreadable) => ReplicaKeyState::Unreadable,
                    JobResult::Rejected(_)
                    | JobResult::Stored { .. }
                    | JobResult::GcStarted(_)
                    | JobResult::Strong(_)
                    | JobResult::Coordinated { .. } => return,
                };
                let size = match &state {
                    ReplicaKeyState::Present(bytes) => bytes.len(),
                    ReplicaKeyState::Absent
                    | ReplicaKeyState::NotModified
                    | ReplicaKeyState::Unreadable => 0,
                };
                // Leave out records that exceed the response's size limit; the peer asks for them again.
                // The first record is always included.
                if records.is_empty() || size <= *bytes_left {
                    *bytes_left = bytes_left.saturating_sub(size);
                    records.push((record_key.clone(), state, gc_epoch));
                } else {
                    *bytes_left = 0;
                }
            }
            PendingResponseState::Push(merger) => {
                merger.on_job_done(&done);
            }
            PendingResponseState::Leaves { .. } => {}
        }
    }

    /// Handles a page of the store. Returns `None` if the page belongs to another scan, else
    /// whether the key list is complete.
    pub(super) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut TreesAndSharedRanges<'_>,
        io_id: IoId,
        items: ScanResult<'_>,
        more: bool,
    ) -> Option<bool> {
        let PendingResponseState::Leaves { io_id: own, scan } = &mut self.work else {
            return None;
        };
        if *own != io_id {
            return None;
        }
        let hasher = trees.forest.hasher();
        let Some(command) =
            scan.on_page_scanned(io_id, items, more, trees.sections, hasher, &cx.cluster.catalogue)
        else {
            for record_key in std::mem::take(&mut scan.corrupt_keys) {
                cx.submit_job_for_requester(JobRequester::Nobody, &record_key, Job::Read);
            }
            return Some(true);
        };
        cx.out.queue_store_scan(ScanPurpose::Trees, command);
        Some(false)
    }

    /// Submits the next batch of jobs for `task` once the previous batch ends. Returns true when finished.
    pub(super) fn advance(&mut self, cx: &mut Cx<'_>, task: u64) -> bool {
        match &mut self.work {
            PendingResponseState::Leaves { .. } => false,
            PendingResponseState::Pull { unread, pending_reads, bytes_left, .. } => {
                if *pending_reads == 0 && *bytes_left > 0 {
                    cx.batch_replica_jobs(|cx| {
                        for record_key in
                            unread.by_ref().take(cx.limits.keys_per_replica_job_group())
                        {
                            *pending_reads += 1;
                            cx.submit_job_for_requester(
                                JobRequester::AntiEntropy(task),
                                &record_key,
                                Job::Read,
                            );
                        }
                    });
                }
                *pending_reads == 0
            }
            PendingResponseState::Push(merger) => {
                merger.submit_next_batch(cx, self.from, task);
                merger.is_idle()
            }
        }
    }

    pub(super) fn into_message(self) -> TreeMessage {
        match self.work {
            PendingResponseState::Leaves { scan, .. } => leaf_scan_response(*scan),
            PendingResponseState::Pull { records, .. } => TreeMessage::Pulled { records },
            PendingResponseState::Push(RecordMerger { failed, .. }) => {
                TreeMessage::Pushed { failed }
            }
        }
    }
}

fn leaf_scan_response(scan: LeafScan) -> TreeMessage {
    if let LeafScanMode::PeerSubranges(..) = scan.mode {
        let subranges = scan.subranges.iter().filter(|_| !scan.is_incomplete);
        let hashes = subranges.map(|(_, hash)| *hash).collect();
        return TreeMessage::Subranges { hashes };
    }
    TreeMessage::Leaves {
        // Keys in an unreadable part of the store are missing from the list. The peer then pushes their
        // records, which repairs them.
        entries: scan.entries,
        more: scan.more,
        is_incomplete: scan.is_incomplete,
    }
}
