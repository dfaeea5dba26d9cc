//! A listing with a [`Coverage`](quorate_wire::Coverage): each page is one [sweep](crate::queries::sweep) of
//! some partitions. A key that has a hint is listed without values, so that the client gets it.

use std::collections::BTreeSet;

use litemap::LiteMap;
use quorate_dynamo::interface::validate::check_bucket_not_dropped;
use quorate_model::quorum::{Nodes, Quorum};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    message::range_read::{PageRejection, RangePage, RangeReadPurpose, ReadRange},
    operation_table::{Input, Reply, StepOutcome, cancelled_error},
    scatter_gather::ScatterGather,
};
use quorate_wire::ErrorBody;

use super::{ListingOp, ListingSweep};

impl ListingOp {
    /// Begins to sweep the next partitions. One owner of each sends its values.
    pub(super) fn begin_sweep(&mut self, cx: &mut Cx<'_>, sweep: &mut ListingSweep) {
        (self.quorums, self.round_last_token) = self.plan_round(cx);
        let mut sources = BTreeSet::new();
        for quorum in &self.quorums {
            let owners = cx.reachable_by_latency(&quorum.voters().collect::<Nodes>());
            let source = owners.into_iter().min_by_key(|node| {
                (cx.cluster.config.is_suspended_for_rebuild(*node), !sources.contains(node))
            });
            sources.extend(source);
        }
        let owners: BTreeSet<MemberId> = self.quorums.iter().flat_map(Quorum::voters).collect();
        let calls =
            owners.into_iter().map(|node| (node, self.rows_request(sources.contains(&node))));
        let kind = RangeReadPurpose::HintKeys { bucket: self.bucket.id };
        sweep.begin(cx, &ReadRange { kind, ..self.rows_request(false) }, calls.collect());
    }

    pub(super) fn step_sweep(
        &mut self,
        cx: &mut Cx<'_>,
        sweep: &mut ListingSweep,
        input: Input,
    ) -> Result<StepOutcome, ErrorBody> {
        match input {
            Input::Reply(reply) => self.on_swept_page(cx, sweep, reply)?,
            Input::ConfigChanged => {
                check_bucket_not_dropped(cx, self.bucket.id)?;
                self.begin_sweep(cx, sweep);
            }
            Input::Cancel => return Err(cancelled_error()),
            Input::Timeout | Input::Notice(_) | Input::GcEpochRaised => {}
        }
        if !sweep.advance(cx)? {
            return Ok(sweep.next_wakeup());
        }
        let (pages, hints) = (take_pages(&mut sweep.records), take_pages(&mut sweep.hints));
        Ok(self.add_round_keys_to_page(cx, &pages, &hints))
    }

    fn on_swept_page(
        &mut self,
        cx: &mut Cx<'_>,
        sweep: &mut ListingSweep,
        reply: Reply,
    ) -> Result<(), ErrorBody> {
        let is_of_hints = sweep.hints.is_current_rpc(reply.id);
        let calls = if is_of_hints { &mut sweep.hints } else { &mut sweep.records };
        let Some((node, page)) = calls.unpack_awaited_reply(cx, reply) else {
            return Ok(());
        };
        let has_gap = page == Err(PageRejection::Gap);
        match &page {
            Ok(page) => cx.reserve_read_result_memory(&mut self.origin, page.size_bytes())?,
            // The request is sent again later.
            Err(PageRejection::Busy) => return Ok(()),
            Err(_) => _ = sweep.missed.insert(node),
        }
        calls.record_response(node, page);
        // The node may have the partitions after this one, so they get a sweep of their own.
        if has_gap
            && self.unusable_nodes.insert(node)
            && self.plan_round(cx).1 < self.round_last_token
        {
            self.begin_sweep(cx, sweep);
        }
        Ok(())
    }
}

fn take_pages(calls: &mut ScatterGather<ReadRange>) -> LiteMap<MemberId, RangePage> {
    let responses = calls.take_responses().into_iter();
    responses.filter_map(|(node, page)| Some((node, page.ok()?))).collect()
}
