//! Computes the responses to a peer's anti-entropy requests.
//!
//! Tree hashes are in memory and are returned immediately. Listing keys, fetching records and merging
//! records need the store, so the number of such requests in progress is limited. Excess requests are
//! dropped, and the peer retries them.

use quorate_ring::{NodeId, Placement};

use super::layout::batch_limits;
use super::merger::{Merger, SentRecord};
use super::trees::Trees;
use crate::{
    effect::outbox::Purpose,
    maintain::anti_entropy::merkle::leaves::{LeafScan, Wanted},
    message::{
        Class, Message, ReplicaState, RpcId,
        anti_entropy::{BatchLimits, Branch, Differing, KeyRange, TreeMessage, TreeReadiness},
    },
    model::gc_epoch::GcEpoch,
    replica::{Caller, Done, Held, Job},
    runtime::context::Cx,
    storage::{RecordKey, ScanResult, Ticket},
};

/// An answer to a peer's request, pending until the local store or replica has done its work.
#[derive(Debug)]
pub(super) struct PendingAnswer {
    pub(super) from: NodeId,
    pub(super) rpc: RpcId,
    making: PendingWork,
}

#[derive(Debug)]
enum PendingWork {
    Leaves {
        ticket: Ticket,
        scan: Box<LeafScan>,
    },
    Pull {
        unread: std::vec::IntoIter<RecordKey>,
        open: usize,
        /// How many more bytes of records the answer may have.
        room: usize,
        records: Vec<(RecordKey, ReplicaState, GcEpoch)>,
    },
    Push(Merger),
}

/// Returns the subtrees whose local hashes differ from the peer's.
pub(super) fn differing_subtrees(
    trees: &Trees<'_>,
    from: NodeId,
    placement: Placement,
    branches: &[Branch],
) -> TreeMessage {
    let domain = trees.layout.shared_leaves((from, placement));
    let trie = trees.forest.trie(placement);
    let depth = trees.forest.depth();
    let sum = |prefix| trie.map_or(0, |trie| trie.sum_within(depth.span(prefix), domain));
    let differing = branches
        .iter()
        .take(BatchLimits::FAR.branches)
        .filter(|branch| sum(branch.prefix) != branch.sum)
        .map(|branch| Differing {
            prefix: branch.prefix,
            sums: depth.children(branch.prefix).map(sum).collect(),
        });
    TreeMessage::Sums {
        readiness: TreeReadiness::Ready,
        differing: differing.collect(),
    }
}

pub(super) fn send(cx: &mut Cx<'_>, to: NodeId, id: RpcId, body: TreeMessage) {
    cx.out.send(to, Class::Bulk, Message::Tree { id, body });
}

impl PendingAnswer {
    /// Starts listing or summing up the keys of these Merkle leaves. Skips leaves that the two nodes do not
    /// both own.
    pub(super) fn start_leaf_scan(
        cx: &mut Cx<'_>,
        trees: &Trees<'_>,
        (from, rpc): (NodeId, RpcId),
        placement: Placement,
        leaves: Vec<u32>,
        range: KeyRange,
        wanted: Wanted,
    ) -> Option<Self> {
        let domain = trees.layout.shared_leaves((from, placement));
        let ours = |leaf: &u32| {
            let at = domain.partition_point(|span| span.end <= *leaf);
            domain.get(at).is_some_and(|span| span.first <= *leaf)
        };
        let mut leaves: Vec<u32> = leaves.into_iter().filter(ours).collect();
        leaves.truncate(BatchLimits::FAR.leaves);
        let ticket = cx.out.new_ticket();
        let (scan, command) = LeafScan::start(
            ticket,
            (trees.forest.depth(), placement),
            leaves,
            range,
            wanted,
            trees.sections,
        );
        let Some(command) = command else {
            send(cx, from, rpc, leaf_scan_reply(scan));
            return None;
        };
        cx.out.scan(Purpose::Trees, command);
        Some(Self {
            from,
            rpc,
            making: PendingWork::Leaves {
                ticket,
                scan: Box::new(scan),
            },
        })
    }

    /// Returns the answer to a peer that has asked for these records.
    pub(super) fn for_pull(
        cx: &Cx<'_>,
        from: NodeId,
        rpc: RpcId,
        mut record_keys: Vec<RecordKey>,
    ) -> Self {
        record_keys.truncate(BatchLimits::FAR.batch_keys);
        let making = PendingWork::Pull {
            unread: record_keys.into_iter(),
            open: 0,
            room: batch_limits(cx.cluster, from).batch_bytes,
            records: Vec::new(),
        };
        Self { from, rpc, making }
    }

    /// Returns the answer to a peer that has sent these records.
    pub(super) fn for_push(from: NodeId, rpc: RpcId, records: Vec<SentRecord>) -> Self {
        let mut merger = Merger::default();
        merger.waiting = records.into();
        let making = PendingWork::Push(merger);
        Self { from, rpc, making }
    }

    /// Records the result of reading or merging one record for this answer.
    pub(super) fn on_job_done(&mut self, record_key: &RecordKey, done: Done, gc_epoch: GcEpoch) {
        match &mut self.making {
            PendingWork::Pull {
                open,
                room,
                records,
                ..
            } => {
                *open = open.saturating_sub(1);
                let state = match done {
                    Done::Read(Held::Present(stored)) => {
                        ReplicaState::Present(stored.bytes.clone())
                    }
                    Done::Read(Held::Absent) => ReplicaState::Absent,
                    Done::Read(Held::Unreadable) => ReplicaState::Unreadable,
                    Done::Refused(_)
                    | Done::Stored { .. }
                    | Done::GcRequest(_)
                    | Done::Strong(_)
                    | Done::Coordinated { .. } => return,
                };
                let size = match &state {
                    ReplicaState::Present(bytes) => bytes.len(),
                    ReplicaState::Absent | ReplicaState::Known | ReplicaState::Unreadable => 0,
                };
                // Leave out records that exceed the answer's size limit; the peer asks for them again.
                // The first record is always included.
                if records.is_empty() || size <= *room {
                    *room = room.saturating_sub(size);
                    records.push((record_key.clone(), state, gc_epoch));
                } else {
                    *room = 0;
                }
            }
            PendingWork::Push(merger) => {
                merger.on_job_done(&done);
            }
            PendingWork::Leaves { .. } => {}
        }
    }

    /// Handles a page of the store. Returns `None` if the page belongs to another scan, else
    /// whether the key list is complete.
    pub(super) fn on_page_scanned(
        &mut self,
        cx: &mut Cx<'_>,
        trees: &mut Trees<'_>,
        ticket: Ticket,
        items: ScanResult<'_>,
        more: bool,
    ) -> Option<bool> {
        let PendingWork::Leaves { ticket: own, scan } = &mut self.making else {
            return None;
        };
        if *own != ticket {
            return None;
        }
        let hasher = trees.forest.hasher();
        let Some(command) = scan.on_page_scanned(
            ticket,
            items,
            more,
            trees.sections,
            hasher,
            &cx.cluster.catalogue,
        ) else {
            for record_key in std::mem::take(&mut scan.damaged) {
                cx.submit_for(Caller::Nobody, &record_key, Job::Read);
            }
            return Some(true);
        };
        cx.out.scan(Purpose::Trees, command);
        Some(false)
    }

    /// Submits the next slice of jobs for `task`, if the last one is done. Returns true if none is left.
    pub(super) fn advance(&mut self, cx: &mut Cx<'_>, task: u64) -> bool {
        match &mut self.making {
            PendingWork::Leaves { .. } => false,
            PendingWork::Pull {
                unread, open, room, ..
            } => {
                if *open == 0 && *room > 0 {
                    cx.together(|cx| {
                        for record_key in unread.by_ref().take(cx.limits.slice_keys()) {
                            *open += 1;
                            cx.submit_for(Caller::Tree(task), &record_key, Job::Read);
                        }
                    });
                }
                *open == 0
            }
            PendingWork::Push(merger) => {
                merger.advance(cx, self.from, task);
                merger.is_idle()
            }
        }
    }

    pub(super) fn into_message(self) -> TreeMessage {
        match self.making {
            PendingWork::Leaves { scan, .. } => leaf_scan_reply(*scan),
            PendingWork::Pull { records, .. } => TreeMessage::Pulled { records },
            PendingWork::Push(Merger { failed, .. }) => TreeMessage::Pushed { failed },
        }
    }
}

fn leaf_scan_reply(scan: LeafScan) -> TreeMessage {
    if let Wanted::Sums(..) = scan.wanted {
        let chunks = scan.chunks.iter().filter(|_| !scan.blind);
        let sums = chunks.map(|(_, sum)| *sum).collect();
        return TreeMessage::Chunks { sums };
    }
    TreeMessage::Leaves {
        // Keys in an unreadable part of the store are missing from the list. The peer then pushes their
        // records, which repairs them.
        entries: scan.entries,
        more: scan.more,
        blind: scan.blind,
    }
}
