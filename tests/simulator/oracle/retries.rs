//! P6: a retry within 30 seconds gets a definite response, however busy its key is and whatever other
//! clients' clocks show. Only the date in a write's own operation id can cause its rejection.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::node::Node;
use quorate_model::versions::{Actor, OP_ID_RETENTION_MS, RETRIED_OPS_MAX};
use quorate_runtime::effect::observability_event::Event;
use quorate_wire::{Limit, OpIdParts, Request, Response};

use super::{CheckResult, Violation, bulk_loads, exempt_if};
use crate::{
    clients::history::{Op, OpIndex},
    world::{World, clock::unix_ms, key_owners::COUNTER_BUCKET, rng::nanos},
};

const GUARANTEE: &str = "definite retry (P6)";
/// For how long a key must recognise a retry, in nanoseconds.
pub const RETRY_WINDOW: u64 = 30_000_000_000;
/// An operation id that is this far ahead when its write begins may count as undated, in milliseconds.
const AHEAD_MAX_MS: u64 = 1_900;

/// Derives from the requests that nodes receive which retried writes even a busy key must not forget.
#[derive(Debug, Default)]
pub struct MarkedRetries {
    /// For a write and a node: whether all attempts that reached the node were marked as retries.
    is_marked: BTreeMap<(OpIndex, usize), bool>,
    /// For each key: the writes that have reached some node as retries.
    by_key: BTreeMap<u32, BTreeSet<OpIndex>>,
    applied_by: BTreeSet<(OpIndex, Actor)>,
    /// The writes that a node has forwarded. It may retry them unseen, by coordinating them itself.
    pub(super) forwarded: BTreeSet<OpIndex>,
    /// For a replaced write: whether every coordinator that replaced it had applied its retry before.
    is_replaced_knowingly: BTreeMap<OpIndex, bool>,
}

impl MarkedRetries {
    pub(super) fn record_arrival(
        &mut self,
        node: usize,
        index: OpIndex,
        key: u32,
        is_resent: bool,
    ) {
        *self.is_marked.entry((index, node)).or_insert(true) &= is_resent;
        if is_resent {
            self.by_key.entry(key).or_default().insert(index);
        }
    }

    pub(super) fn record_applied(&mut self, node: usize, actor: Actor, index: OpIndex, op: &Op) {
        if self.is_marked.get(&(index, node)) == Some(&true) {
            self.applied_by.insert((index, actor));
        }
        for &replaced in op.seen.iter().flat_map(|seen| seen.ops.iter()) {
            let is_known = self.applied_by.contains(&(replaced, actor));
            *self.is_replaced_knowingly.entry(replaced).or_insert(true) &= is_known;
        }
    }

    /// True if every record that has replaced the write must list it as a retry.
    pub(crate) fn must_be_remembered(&self, index: OpIndex, key: u32) -> bool {
        self.is_replaced_knowingly.get(&index) == Some(&true)
            && self.by_key.get(&key).map_or(0, BTreeSet::len) <= RETRIED_OPS_MAX
    }
}

impl World {
    const fn may_most_clocks_be_wrong(&self) -> bool {
        self.options.classes.clock && self.options.may_skew_clock(1) || self.clocks_were_wrong
    }

    /// Returns the time from which a write must have begun for the retry watermark to cover an attempt that
    /// is applied now. The watermark covers the retry window.
    pub(crate) const fn watermark_covers_writes_since(&self) -> u64 {
        self.now.saturating_sub(RETRY_WINDOW)
    }

    /// Returns the median of the members' wall clocks in Unix milliseconds, which defines cluster time.
    fn median_clock_ms(&self) -> u64 {
        let members = self.rings.newest().ring.members().iter();
        let mut clocks: Vec<u64> = members
            .filter_map(|member| self.node_index(member.id))
            .map(|node| self.processes[node].clock.moment(self.now).wall_ms)
            .collect();
        clocks.sort_unstable();
        clocks[(clocks.len() - 1) / 2]
    }

    /// Records the cluster time at which a node allocated a dot, in runs where it may differ from true time.
    pub(crate) fn record_cluster_time(&mut self, node: usize, machine: &Node, event: &Event) {
        if let Event::DotAllocated { op, .. } = event
            && self.may_most_clocks_be_wrong()
            && let Some(index) = self.history.find_by_id(op.id)
            && let Some(ms) =
                machine.state_view().cluster_time_ms(self.processes[node].clock.moment(self.now))
        {
            self.history.ops[index.index()].cluster_ms.get_or_insert(ms);
            self.history.cluster_ms = self.history.cluster_ms.max(ms);
        }
    }

    /// Checks that a `FutureDate` or `RememberedOperations` error is justified by the operation id's date.
    pub(crate) fn check_op_id_date(&self, request: &Request, response: &Response) -> CheckResult {
        let (Request::Put(write) | Request::Delete(write), Response::Error(error)) =
            (request, response)
        else {
            return Ok(());
        };
        let id = write.op_id[..].try_into().map_or(0, u128::from_be_bytes);
        let in_id_ms = match OpIdParts::from_op_id(id) {
            OpIdParts::Sequenced { date_ms: ms, .. } | OpIdParts::UuidV7 { clock_ms: ms } => ms,
            OpIdParts::Opaque => write.issued_ms,
        };
        let time_ms = |at| unix_ms(at).saturating_add_signed(self.options.wall_shift_ms);
        let lacks_time = || {
            exempt_if(self.may_most_clocks_be_wrong(), GUARANTEE, "most nodes have wrong clocks")
        };
        let is_valid = if error.limit == Some(Limit::FutureDate) {
            // A node may still use an earlier reading of any clock, so allow for each clock's lowest offset.
            let mut offsets_ms = self.processes.iter().map(|process| process.clock.offset_min_ms);
            time_ms(self.now).min(self.median_clock_ms()) < in_id_ms
                || offsets_ms.any(|ms| unix_ms(self.now).saturating_add_signed(ms) < in_id_ms)
                    && lacks_time()
        } else if error.limit == Some(Limit::RememberedOperations) {
            // Counter compaction also discards operation ids. Only in simulations does it run within seconds.
            let compacts_after = nanos(self.options.limits.tombstone_age);
            let is_counter = write.bucket.starts_with(COUNTER_BUCKET)
                || write.bucket.starts_with(bulk_loads::BUCKET)
                    && self.bulk_loads.oracle.has_counters();
            let is_compacted = is_counter && compacts_after < RETRY_WINDOW;
            let window = if is_compacted { compacts_after } else { RETRY_WINDOW };
            // A node without cluster time dates a write by its own clock, and an increment by the client's.
            // Also, a counter subtotal without increments is compacted immediately.
            let has_old_writes = window <= self.now || self.options.classes.clock || is_counter;
            let op = self.history.find(&write.op_id).map(|index| self.history.op(index));
            let began_ms = time_ms(op.map_or(self.now, |op| op.started));
            let recent_ms = time_ms(self.now) - window / 1_000_000..began_ms + AHEAD_MAX_MS;
            // Without a date, a second copy would get a later timestamp than the first.
            let forwarded = &self.history.retries.forwarded;
            let is_resent = write.resent
                || self.history.find(&write.op_id).is_some_and(|op| forwarded.contains(&op));
            let needs_date = is_resent && error.message.starts_with("too few replicas");
            // A node cannot tell a slow client clock from a retry that has outlasted its key's tombstone.
            let is_past_window = in_id_ms != 0 && in_id_ms + OP_ID_RETENTION_MS < time_ms(self.now);
            let is_old =
                is_past_window || (has_old_writes || needs_date) && !recent_ms.contains(&in_id_ms);
            exempt_if(is_old, GUARANTEE, "an id has no date of the last 30 seconds") || lacks_time()
        } else {
            true
        };
        let detail = || format!("the write {id:032x} at {}: {error}", time_ms(self.now));
        is_valid.then_some(()).ok_or_else(|| Violation::new(GUARANTEE, self.now, detail()))
    }
}
