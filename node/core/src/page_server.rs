//! Serves the pages of all range reads.
//!
//! During a slow scan, a ring change may move records away, and the missing rows would look as if they had
//! never been written. So the request's epoch, which is checked on arrival, is checked again after each scan.
//!
//! `local_page_read` fills one page from the store. `scan_rules` says for each kind of read what is scanned,
//! when it is rejected, and what a row contains. To add a kind, add a variant to `RangeReadPurpose`, and its
//! arms there.

mod local_page_read;
pub(crate) mod scan_rules;
mod size_sampler;

use std::collections::{BTreeMap, BTreeSet};

use litemap::LiteMap;
use quorate_model::storage::{Command, IoId, ScanResult};
use quorate_ring::{MemberId, RingEpoch};
use quorate_runtime::{
    context::Cx,
    effect::outbox::{AfterPersistAction, DigestReplyAwaitingFsync, ScanPurpose},
    message::{
        Message, RpcId, TrafficClass,
        range_read::{PageRejection, RangeReadPurpose, ReadRange},
    },
};

use self::{
    local_page_read::{NextScan, PageRead},
    scan_rules::{DerivedTableStates, RangeReadConcurrencyPool, ScanRules},
};
use crate::feeds::watchers::Watchers;

/// The sender, id and ring epoch of a range read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageRequester {
    pub(crate) from: MemberId,
    pub(crate) id: RpcId,
    pub(crate) epoch: RingEpoch,
}

/// The range reads that wait for this node's store.
#[derive(Debug, Default)]
pub(crate) struct RangeReadServer {
    reads: BTreeMap<IoId, (PageRequester, PageRead)>,
    /// The requests in `reads` by pool, for concurrency limits and deduplication.
    pools: LiteMap<RangeReadConcurrencyPool, BTreeSet<PageRequester>>,
}

impl RangeReadServer {
    /// Returns how many reads of a pool are in progress.
    pub(crate) fn reads_in_progress(&self, pool: RangeReadConcurrencyPool) -> usize {
        self.pools.get(&pool).map_or(0, BTreeSet::len)
    }

    /// Begins to read a page, or rejects the request.
    pub(crate) fn serve(
        &mut self,
        cx: &mut Cx<'_>,
        sources: DerivedTableStates<'_>,
        watchers: &mut Watchers,
        caller: PageRequester,
        request: ReadRange,
    ) {
        let rules = ScanRules::for_request(cx, &request);
        let callers = self.pools.entry(rules.pool).or_default();
        // Ignore a resent request whose scan is still running. A second scan would slow it further.
        if callers.contains(&caller) {
            return;
        }
        let is_busy = callers.len() >= rules.pool.max_concurrent_reads(cx.limits);
        let mut read = PageRead::new(caller.from, request, rules);
        let next = if is_busy { Err(PageRejection::Busy) } else { read.begin(cx, sources) };
        // The watch begins together with the read, so no change falls between the two.
        if let RangeReadPurpose::Changes(log) = &read.request.kind
            && log.starts_watch
            && next.is_ok()
        {
            watchers.add(cx, caller.from, caller.id, log.interest);
        }
        self.scan_or_reply(cx, caller, read, next);
    }

    /// Handles the result of a scan.
    pub(crate) fn on_scan_result(
        &mut self,
        cx: &mut Cx<'_>,
        sources: DerivedTableStates<'_>,
        io_id: IoId,
        scanned: ScanResult<'_>,
        more: bool,
    ) {
        let Some((caller, mut read)) = self.reads.remove(&io_id) else {
            return;
        };
        self.pools.entry(read.rules.pool).or_default().remove(&caller);
        if !read.request.fence.allows_request_epoch(&cx.cluster.config, caller.epoch) {
            return cx.reject_stale_config_epoch(caller.from, caller.id);
        }
        let next = read.add_scan_result(cx, sources, scanned, more);
        self.scan_or_reply(cx, caller, read, next);
    }

    /// Starts the next scan of a read, or replies.
    fn scan_or_reply(
        &mut self,
        cx: &mut Cx<'_>,
        caller: PageRequester,
        read: PageRead,
        next: NextScan,
    ) {
        if let Ok(Some((table, bounds))) = next {
            let io_id = cx.out.new_io_id();
            cx.out.queue_store_scan(ScanPurpose::RangeRead, Command::Scan { io_id, table, bounds });
            self.pools.entry(read.rules.pool).or_default().insert(caller);
            self.reads.insert(io_id, (caller, read));
        } else if next.is_ok() && matches!(read.request.kind, RangeReadPurpose::Digest { .. }) {
            // The caller deletes the records that a digest confirms, so they must be durable here first.
            let tokens = read.request.keys.token_range();
            let receipt = DigestReplyAwaitingFsync {
                to: caller.from,
                id: caller.id,
                epoch: caller.epoch,
                fence: read.request.fence,
                page: read.finish(cx),
            };
            if let Some(sync) = cx.replica.fsync_barrier_if_needed(tokens) {
                cx.out.persist_node_state(
                    vec![sync],
                    AfterPersistAction::SendDigest(Box::new(receipt)),
                );
            } else {
                send_digest(cx, receipt);
            }
        } else {
            let class = read.request.kind.traffic_class();
            let page = Box::new(next.map(|_| read.finish(cx)));
            let reply = Message::RangePage { id: caller.id, page };
            cx.out.send(caller.from, class, reply);
        }
    }
}

/// Sends a digest, or a rejection if the ring has changed or this node's copies no longer count.
pub(crate) fn send_digest(cx: &mut Cx<'_>, receipt: DigestReplyAwaitingFsync) {
    let DigestReplyAwaitingFsync { to, id, .. } = receipt;
    if !receipt.fence.allows_request_epoch(&cx.cluster.config, receipt.epoch) {
        return cx.reject_stale_config_epoch(to, id);
    }
    let page = Box::new(if cx.copies().may_acknowledge() {
        Ok(receipt.page)
    } else {
        Err(PageRejection::Incomplete)
    });
    cx.out.send(to, TrafficClass::Bulk, Message::RangePage { id, page });
}

#[cfg(test)]
mod tests;
