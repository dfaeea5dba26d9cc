//! Sends read repairs to stale replicas, and reports the outcome to the reads that are waiting.
//!
//! Identical repairs for the same replica are coalesced into one message, so that a frequently read key
//! does not flood a stale replica.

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
use quorate_ring::NodeId;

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
    waiters: BTreeSet<OpHandle>,
    /// After this instant the repair message may be lost, so the next read that needs this repair
    /// resends it.
    resend_at: Instant,
    expires_at: Instant,
}

/// The repairs in progress.
#[derive(Debug, Default)]
pub struct ReadRepairs {
    running: BTreeMap<(RecordKey, NodeId), PendingRepair>,
    rpcs: BTreeMap<(NodeId, RpcId), RecordKey>,
}

impl ReadRepairs {
    /// Returns the number of repairs in progress, one for each pair of record and replica.
    pub fn count(&self) -> usize {
        self.running.len()
    }

    /// Brings one replica up to date. Operations that need the same repair share one message. The
    /// waiting operation, if any, is notified of the outcome.
    pub fn start_replica_repair(
        &mut self,
        cluster: &Cluster,
        out: &mut Outbox,
        replica: NodeId,
        record: MergedRecordForRepair<'_>,
        waiter: Option<OpHandle>,
        rpc_timeout: Duration,
    ) {
        let MergedRecordForRepair { record_key, merged, bytes, mut gc_epoch } = record;
        let slot = (record_key.clone(), replica);
        if let Some(repair) = self.running.get_mut(&slot)
            && repair.version_set.subsumes_state(merged)
        {
            repair.waiters.extend(waiter);
            let rpc = repair.rpc;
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
        let mut waiting = BTreeSet::new();
        let mut version_set = merged.clone();
        let mut bytes = bytes.clone();
        if let Some(old) = self.running.remove(&slot) {
            self.rpcs.remove(&(replica, old.rpc));
            // This repair replaces an earlier one that reads still wait for. Merge the earlier repair's
            // data into it, so that it serves those reads too.
            version_set.merge(&old.version_set);
            gc_epoch = gc_epoch.min(old.gc_epoch);
            waiting = old.waiters;
            bytes = format::encode(record_key, &Record::from_version_set(version_set.clone()));
        }
        waiting.extend(waiter);
        let repair = PendingRepair {
            version_set,
            gc_epoch,
            rpc,
            waiters: waiting,
            resend_at: cluster.now.mono + rpc_timeout,
            expires_at: cluster.now.mono + rpc_timeout * 8,
        };
        self.running.insert(slot, repair);
        self.rpcs.insert((replica, rpc), record_key.clone());
        out.emit_event(Event::ReadRepair { replica, blocking: waiter.is_some() });
        let message = cluster.build_replicate_message(record_key, rpc, &bytes, gc_epoch);
        out.send(replica, TrafficClass::Data, message);
    }

    /// Handles a replica's acknowledgement of a repair. False if `rpc` belongs to no repair in progress.
    pub fn on_repair_ack(
        &mut self,
        out: &mut Outbox,
        from: NodeId,
        rpc: RpcId,
        verdict: &WriteAck,
    ) -> bool {
        let Some(record_key) = self.rpcs.remove(&(from, rpc)) else {
            return false;
        };
        let Some(repair) = self.running.remove(&(record_key, from)) else {
            return true;
        };
        let rejection = match verdict {
            WriteAck::Durable | WriteAck::Stored => None,
            WriteAck::Overloaded(limit) => Some(RepairFailure::Limit(*limit)),
            WriteAck::Failed(reason) => Some(RepairFailure::Other(reason.clone())),
        };
        notify_waiters(out, from, repair.waiters, rejection.as_ref());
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
        to: NodeId,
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
            let message = cluster.build_replicate_message(&record_key, rpc, &bytes, gc_epoch);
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
                repair.waiters,
                Some(&RepairFailure::Other("no response".to_owned())),
            );
        }
    }

    /// Removes an operation from the waiters of all repairs of its key.
    pub fn remove_waiter(&mut self, key: &RecordKey, op: OpHandle) {
        let repairs = self.running.range_mut((key.clone(), NodeId::new(0))..);
        for (_, repair) in repairs.take_while(|((other, _), _)| other == key) {
            repair.waiters.remove(&op);
        }
    }

    /// Drops the read repairs of keys in `slot`, a token range in which tombstones were just purged.
    /// These repairs may carry deleted values.
    pub fn cancel_in_gc_slot(&mut self, slot: u8) {
        let first = RecordKey::token_lower_bound(u64::from_be_bytes([slot, 0, 0, 0, 0, 0, 0, 0]));
        let repairs = self.running.range((first, NodeId::new(0))..);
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
    replica: NodeId,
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
