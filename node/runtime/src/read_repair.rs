//! Sends read repairs to stale replicas, and reports the outcome to the reads that are waiting.
//!
//! Identical repairs for the same replica are coalesced into one message, so that a frequently read key
//! does not flood a stale replica. A read accepts the acknowledgement of any message that carried its result,
//! even if that repair has since timed out, or was replaced with a newer one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{
        RecordKey,
        format::{self, Record},
        gc_epochs::slot_of_token,
    },
    versions::VersionSet,
};
use quorate_ring::MemberId;

use crate::{
    cluster::Cluster,
    effect::{
        internal_message::{LocalWorkResult, RepairFailure, RepairOutcome},
        observability_event::Event,
        outbox::Outbox,
    },
    message::{RpcId, TrafficClass, WriteAck},
    replica::OpHandle,
};

/// The merged result of a read, to be sent to a stale replica.
#[derive(Clone, Copy, Debug)]
pub struct MergedRecordForRepair<'a> {
    /// The record to repair.
    pub record_key: &'a RecordKey,
    /// The versions that the read has merged from the responses.
    pub merged: &'a VersionSet,
    /// `merged`, encoded as a record.
    pub bytes: &'a Bytes,
    /// The GC epoch when `merged` was read.
    pub gc_epoch: GcEpoch,
}

/// A repair of one replica in progress.
#[derive(Debug)]
struct PendingRepair {
    version_set: VersionSet,
    /// The GC epoch when `version_set` was read.
    gc_epoch: GcEpoch,
    rpc: RpcId,
    /// After this instant the repair message may be lost, so the next read that needs this repair
    /// resends it.
    resend_at: Instant,
    expires_at: Instant,
}

/// The repairs in progress.
#[derive(Debug, Default)]
pub struct ReadRepairs {
    running: BTreeMap<(RecordKey, MemberId), PendingRepair>,
    rpcs: BTreeMap<(MemberId, RpcId), RecordKey>,
    waiters: RepairWaiters,
}

/// Which running reads wait for which repair messages. An entry lasts until its read ends or restarts.
#[derive(Debug, Default)]
struct RepairWaiters {
    by_rpc: BTreeSet<(MemberId, RpcId, OpHandle)>,
    by_read: BTreeSet<(OpHandle, MemberId, RpcId)>,
}

impl RepairWaiters {
    fn insert(&mut self, read: Option<OpHandle>, replica: MemberId, rpc: RpcId) {
        self.by_rpc.extend(read.map(|read| (replica, rpc, read)));
        self.by_read.extend(read.map(|read| (read, replica, rpc)));
    }

    fn of_rpc(&self, replica: MemberId, rpc: RpcId) -> impl Iterator<Item = OpHandle> {
        let all = (replica, rpc, OpHandle(0))..=(replica, rpc, OpHandle(u64::MAX));
        self.by_rpc.range(all).map(|(.., read)| *read)
    }
}

impl ReadRepairs {
    /// Returns the number of repairs in progress, one for each pair of record and replica.
    pub fn count(&self) -> usize {
        self.running.len()
    }

    /// Brings one replica up to date. Operations that need the same repair share one message. The
    /// waiting operation, if any, is notified of each outcome, until [`remove_waiter`](Self::remove_waiter).
    pub fn start_replica_repair(
        &mut self,
        cluster: &Cluster,
        out: &mut Outbox,
        replica: MemberId,
        record: MergedRecordForRepair<'_>,
        waiter: Option<OpHandle>,
        rpc_timeout: Duration,
    ) {
        let MergedRecordForRepair { record_key, merged, bytes, gc_epoch } = record;
        let slot = (record_key.clone(), replica);
        if let Some(repair) = self.running.get(&slot)
            && repair.version_set.subsumes_state(merged)
        {
            let rpc = repair.rpc;
            self.waiters.insert(waiter, replica, rpc);
            if repair.resend_at <= cluster.now.mono {
                self.resend(cluster, out, replica, rpc, rpc_timeout);
            }
            return;
        }
        // Background repairs may use only half of the limit, to leave capacity for those that block a read.
        let limit = cluster.limits.repairs_max.div_ceil(if waiter.is_some() { 1 } else { 2 });
        if self.running.len() >= limit && !self.running.contains_key(&slot) {
            notify_waiters(
                out,
                replica,
                waiter,
                Some(&RepairFailure::Other(
                    "the coordinator has too many read repairs in progress".to_owned(),
                )),
            );
            return;
        }
        let rpc = out.new_op_handle().first_rpc_id();
        self.waiters.insert(waiter, replica, rpc);
        let repair = PendingRepair {
            version_set: merged.clone(),
            gc_epoch,
            rpc,
            resend_at: cluster.now.mono + rpc_timeout,
            expires_at: cluster.now.mono + rpc_timeout * 8,
        };
        if let Some(replaced) = self.running.insert(slot, repair) {
            self.rpcs.remove(&(replica, replaced.rpc));
        }
        self.rpcs.insert((replica, rpc), record_key.clone());
        out.emit_event(Event::ReadRepair { replica, blocking: waiter.is_some() });
        let message = cluster.build_replicate_message(record_key, rpc, bytes, gc_epoch, None);
        out.send(replica, TrafficClass::Data, message);
    }

    /// Handles a replica's acknowledgement of a repair. False if `rpc` belongs to no repair that is in
    /// progress or awaited.
    pub fn on_repair_ack(
        &mut self,
        out: &mut Outbox,
        from: MemberId,
        rpc: RpcId,
        verdict: &WriteAck,
    ) -> bool {
        if let Some(record_key) = self.rpcs.remove(&(from, rpc)) {
            self.running.remove(&(record_key, from));
        } else if self.waiters.of_rpc(from, rpc).next().is_none() {
            return false;
        }
        let rejection = match verdict {
            WriteAck::Durable | WriteAck::Stored => None,
            WriteAck::Overloaded(limit) => Some(RepairFailure::Limit(*limit)),
            WriteAck::Failed(reason) => Some(RepairFailure::Other(reason.clone())),
        };
        notify_waiters(out, from, self.waiters.of_rpc(from, rpc), rejection.as_ref());
        true
    }

    /// Resends a repair that got no response or was rejected for a stale epoch. False if `rpc` belongs to no
    /// repair in progress.
    ///
    /// The repair fails if the recipient no longer owns the key: after its cleanup has ended, nothing would
    /// move the record from there to an owner.
    pub fn resend(
        &mut self,
        cluster: &Cluster,
        out: &mut Outbox,
        to: MemberId,
        rpc: RpcId,
        rpc_timeout: Duration,
    ) -> bool {
        let Some(record_key) = self.rpcs.get(&(to, rpc)).cloned() else {
            return false;
        };
        if !cluster.is_owned_by(to, &record_key) {
            return self.on_repair_ack(
                out,
                to,
                rpc,
                &WriteAck::Failed("no longer a replica".to_owned()),
            );
        }
        let resend_at = cluster.now.mono + rpc_timeout;
        if let Some(repair) = self.running.get_mut(&(record_key.clone(), to)) {
            repair.resend_at = resend_at;
            let record = Record::from_version_set(repair.version_set.clone());
            let gc_epoch = repair.gc_epoch;
            let bytes = format::encode(&record_key, &record);
            let message = cluster.build_replicate_message(&record_key, rpc, &bytes, gc_epoch, None);
            out.send(to, TrafficClass::Data, message);
        }
        true
    }

    /// Fails the repairs that got no response in time.
    pub fn fail_timed_out_repairs(&mut self, out: &mut Outbox, now: Instant) {
        let stale = self.running.extract_if(.., |_, repair| repair.expires_at <= now);
        let stale: Vec<_> = stale.map(|((_, node), repair)| (node, repair)).collect();
        for (node, repair) in stale {
            self.rpcs.remove(&(node, repair.rpc));
            notify_waiters(
                out,
                node,
                self.waiters.of_rpc(node, repair.rpc),
                Some(&RepairFailure::Other("no response".to_owned())),
            );
        }
    }

    /// Stops notifying a read of its repairs. A read must call this when it ends or restarts.
    pub fn remove_waiter(&mut self, read: OpHandle) {
        let RepairWaiters { by_rpc, by_read } = &mut self.waiters;
        let first = (read, MemberId::new(0), RpcId(0));
        while let Some(&(_, replica, rpc)) = by_read.range(first..).next().filter(|of| of.0 == read)
        {
            by_read.remove(&(read, replica, rpc));
            by_rpc.remove(&(replica, rpc, read));
        }
    }

    /// Drops the read repairs of keys in `slot`, a token range in which tombstones were just purged.
    /// These repairs may carry deleted values.
    pub fn cancel_in_gc_slot(&mut self, slot: u8) {
        let first = RecordKey::token_lower_bound(u64::from_be_bytes([slot, 0, 0, 0, 0, 0, 0, 0]));
        let repairs = self.running.range((first, MemberId::new(0))..);
        let old = repairs.take_while(|((key, _), _)| slot_of_token(key.token) == slot);
        let rpcs: Vec<_> = old.map(|((_, node), repair)| (*node, repair.rpc)).collect();
        for (node, rpc) in rpcs {
            if let Some(key) = self.rpcs.remove(&(node, rpc)) {
                self.running.remove(&(key, node));
            }
        }
    }
}

fn notify_waiters(
    out: &mut Outbox,
    replica: MemberId,
    waiting: impl IntoIterator<Item = OpHandle>,
    rejection: Option<&RepairFailure>,
) {
    for op in waiting {
        let rejection = rejection.cloned();
        let repaired = RepairOutcome { replica, rejection };
        out.notify_operation(op, LocalWorkResult::Repaired(repaired));
    }
}

#[cfg(test)]
mod tests;
