//! Reads one key by a [sweep](super::sweep): merges its hints and all its replicas, and repairs nothing.

use bytes::Bytes;
use quorate_dynamo::{
    get::to_get_response,
    interface::{
        client_version::add_conflicts_that_fit_frame,
        validate::{check_bucket_not_dropped, resolve_bucket_and_key},
    },
};
use quorate_model::{
    storage::{RecordKey, format, lost_range::CORRUPTION_ADVICE},
    versions::VersionSet,
};
use quorate_runtime::{
    context::{Cx, Origin},
    message::{ReplicaKeyState, fetch_record::Fetch, hint::FetchHints},
    operation_table::{
        Input, Operation, OperationFlags, Reply, StepOutcome, WatchedGcSlots, cancelled_error,
    },
};
use quorate_wire::{Coverage, ErrorBody, ErrorCode, GetReply, GetRequest, Response};

use super::sweep::{Sweep, needs_sweep};
use crate::{read, strong};

/// A get with a [`Coverage`], coordinated by this node.
#[derive(Debug)]
pub(crate) struct SweptGetOp {
    origin: Origin,
    key: RecordKey,
    all_conflicts: bool,
    sweep: Sweep<FetchHints, Fetch>,
    merged: VersionSet,
    /// The size of the largest copy so far, which counts against the memory limit.
    reserved_bytes: usize,
    saw_corruption: bool,
}

impl SweptGetOp {
    /// Starts the get. Fails if it is invalid.
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        origin: Origin,
        get: &GetRequest,
        coverage: Coverage,
    ) -> Result<(), ErrorBody> {
        let deadline = cx.cluster.request_deadline(get.timeout_ms);
        let (bucket, key) = resolve_bucket_and_key(cx, &get.bucket, &get.key, get.sort.as_deref())?;
        if !needs_sweep(coverage, &bucket) {
            return read::start_get(cx, origin, get, deadline);
        }
        let handle = cx.out.new_op_handle();
        let mut op = Self {
            origin,
            key,
            all_conflicts: get.all_conflicts,
            sweep: Sweep::new(cx, handle, coverage, bucket, deadline)?,
            merged: VersionSet::new(),
            reserved_bytes: 0,
            saw_corruption: false,
        };
        op.begin_sweep(cx);
        cx.spawn(handle, op);
        Ok(())
    }

    fn begin_sweep(&mut self, cx: &mut Cx<'_>) {
        self.merged = VersionSet::new();
        let fetch = Fetch { key: self.key.clone(), digest_threshold: None, cached_hash: None };
        let owners = cx.cluster.owners(&self.key).into_iter().map(|node| (node, fetch.clone()));
        self.sweep.begin(cx, &FetchHints { key: self.key.clone() }, owners.collect());
    }

    /// Merges the copies in a reply. One from before the last tombstone GC is ignored, and requested again.
    fn on_reply(&mut self, cx: &mut Cx<'_>, reply: Reply) -> Result<(), ErrorBody> {
        let (from, token) = (reply.from, self.key.token);
        let (copies, mut is_complete): (Vec<Bytes>, bool) =
            if self.sweep.hints.is_current_rpc(reply.id) {
                let held = self.sweep.hints.unpack_awaited_reply(cx, reply);
                let Some((_, mut held)) =
                    held.filter(|(_, it)| cx.check_gc_epoch(from, token, it.gc_epoch))
                else {
                    return Ok(());
                };
                let found = (held.hints.drain(..).map(|(_, hint)| hint).collect(), held.complete);
                self.sweep.hints.record_response(from, held);
                found
            } else {
                let got = self.sweep.records.unpack_awaited_reply(cx, reply);
                let Some((_, mut got)) =
                    got.filter(|(_, it)| cx.check_gc_epoch(from, token, it.gc_epoch))
                else {
                    return Ok(());
                };
                let found = match std::mem::replace(&mut got.state, ReplicaKeyState::Absent) {
                    ReplicaKeyState::Absent => (Vec::new(), !got.suspect),
                    ReplicaKeyState::Present(record) => (vec![record], !got.suspect),
                    ReplicaKeyState::NotModified | ReplicaKeyState::Unreadable => {
                        self.saw_corruption = true;
                        (Vec::new(), false)
                    }
                };
                self.sweep.records.record_response(from, got);
                found
            };
        for copy in copies {
            let excess = copy.len().saturating_sub(self.reserved_bytes);
            cx.reserve_read_result_memory(&mut self.origin, excess)?;
            self.reserved_bytes += excess;
            match format::decode(&self.key, &copy) {
                Ok(record) => _ = self.merged.merge(&record.version_set),
                Err(_) => is_complete = false,
            }
        }
        self.sweep.missed.extend((!is_complete).then_some(from));
        Ok(())
    }

    fn build_response(&self, cx: &Cx<'_>) -> Result<GetReply, ErrorBody> {
        let has_intact_copy = self.sweep.records.responses().any(|(_, got)| !got.suspect);
        if self.saw_corruption && !has_intact_copy && self.merged.version_vector().is_empty() {
            let message = format!("all reachable copies of key {} are corrupt", self.key);
            return Err(
                ErrorBody::new(ErrorCode::Unavailable, message).with_advice(CORRUPTION_ADVICE)
            );
        }
        if self.sweep.bucket.mode_rules().uses_consensus() {
            return Ok(strong::to_get_reply(cx, &self.key, &self.merged, 0, 0));
        }
        let mut response = to_get_response(cx, &self.key, &self.merged)?;
        if self.all_conflicts {
            add_conflicts_that_fit_frame(&self.merged, &mut response.siblings);
        }
        Ok(response)
    }

    fn try_handle_input(
        &mut self,
        cx: &mut Cx<'_>,
        input: Input,
    ) -> Result<Option<GetReply>, ErrorBody> {
        match input {
            Input::Reply(reply) => self.on_reply(cx, reply)?,
            Input::ConfigChanged | Input::GcEpochRaised => {
                check_bucket_not_dropped(cx, self.key.bucket)?;
                self.begin_sweep(cx);
            }
            Input::Cancel => return Err(cancelled_error()),
            Input::Timeout | Input::Notice(_) => {}
        }
        self.sweep.advance(cx)?.then(|| self.build_response(cx)).transpose()
    }
}

impl Operation for SweptGetOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match self.try_handle_input(cx, input) {
            Ok(None) => self.next_wakeup(),
            Ok(Some(got)) => cx.finish_with_response(self.origin, Response::Got(got)),
            Err(error) => cx.finish_with_error(self.origin, error),
        }
    }

    fn next_wakeup(&self) -> StepOutcome {
        self.sweep.next_wakeup()
    }

    fn operation_flags(&self) -> OperationFlags {
        OperationFlags {
            gc_slots: WatchedGcSlots::gc_slot_of_token(self.key.token),
            ..OperationFlags::cancellable_by_origin(self.origin)
        }
    }
}
