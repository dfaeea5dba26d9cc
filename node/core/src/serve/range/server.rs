//! Serves the pages of all range reads.
//!
//! A scan may be slow. Meanwhile a ring change may take its records away, and a row that is missing would
//! look as if it had never been written. So the epoch fence, which the node checks when a request arrives,
//! is checked again after each scan.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ring::{NodeId, RingEpoch};

use super::{
    kinds::{PageSources, ReadPool, ScanRules},
    read::{NextScan, PageRead},
};
use crate::{
    effect::outbox::Purpose,
    message::{
        Message, RpcId,
        range::{PageRefusal, RangeKind, ReadRange},
    },
    runtime::context::Cx,
    serve::feed::watchers::Watchers,
    storage::{Command, ScanResult, Ticket},
};

/// Who has asked for a page, and in which ring epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PageCaller {
    pub(crate) from: NodeId,
    pub(crate) id: RpcId,
    pub(crate) epoch: RingEpoch,
}

/// The range reads that wait for this node's store.
#[derive(Debug, Default)]
pub(crate) struct PageServer {
    reads: BTreeMap<Ticket, (PageCaller, PageRead)>,
    /// The callers of `reads`.
    pools: BTreeMap<ReadPool, BTreeSet<PageCaller>>,
}

impl PageServer {
    /// Returns how many reads of a pool are in progress.
    pub(crate) fn reading(&self, pool: ReadPool) -> usize {
        self.pools.get(&pool).map_or(0, BTreeSet::len)
    }

    /// Begins to read a page, or refuses it.
    pub(crate) fn serve(
        &mut self,
        cx: &mut Cx<'_>,
        sources: PageSources<'_>,
        watchers: &mut Watchers,
        caller: PageCaller,
        request: ReadRange,
    ) {
        let rules = ScanRules::of(cx, &request);
        let callers = self.pools.entry(rules.pool).or_default();
        // A caller repeats its request if the scan is slow. A second scan would slow it further.
        if callers.contains(&caller) {
            return;
        }
        let is_busy = callers.len() >= rules.pool.max(cx.limits);
        let mut read = PageRead::new(caller.from, request, rules);
        let next = if is_busy {
            Err(PageRefusal::Busy)
        } else {
            read.begin(cx, sources)
        };
        // The watch begins together with the read, so no change falls between the two.
        if let RangeKind::Changes(log) = &read.request.kind
            && log.watches
            && next.is_ok()
        {
            watchers.add(cx, caller.from, caller.id, log.interest);
        }
        self.proceed(cx, caller, read, next);
    }

    /// Handles the result of a scan.
    pub(crate) fn scanned(
        &mut self,
        cx: &mut Cx<'_>,
        sources: PageSources<'_>,
        ticket: Ticket,
        scanned: ScanResult<'_>,
        more: bool,
    ) {
        let Some((caller, mut read)) = self.reads.remove(&ticket) else {
            return;
        };
        self.pools
            .entry(read.rules.pool)
            .or_default()
            .remove(&caller);
        if !read.request.fence.admits(&cx.cluster.config, caller.epoch) {
            return cx.refuse_stale(caller.from, caller.id);
        }
        let next = read.take(cx, sources, scanned, more);
        self.proceed(cx, caller, read, next);
    }

    /// Starts the next scan of a read, or replies.
    fn proceed(&mut self, cx: &mut Cx<'_>, caller: PageCaller, read: PageRead, next: NextScan) {
        if let Ok(Some((table, bounds))) = next {
            let ticket = cx.out.ticket();
            cx.out.scan(
                Purpose::Page,
                Command::Scan {
                    ticket,
                    table,
                    bounds,
                },
            );
            self.pools
                .entry(read.rules.pool)
                .or_default()
                .insert(caller);
            self.reads.insert(ticket, (caller, read));
        } else {
            let class = read.request.kind.class();
            let page = Box::new(next.map(|_| read.finish(cx)));
            cx.out.send(
                caller.from,
                class,
                Message::RangePage {
                    id: caller.id,
                    page,
                },
            );
        }
    }
}
