//! Handoff: moves one record from a node that does not own it to its owners.
//!
//! The record is a hint, or was left behind by a ring change. The holder sends it, and deletes its copy once
//! every recipient has returned a receipt that proves the record durable there. If the copy or the ring
//! changes before that, or a recipient refuses, the copy stays for a later handoff.
//!
//! `receive` is the owner's side, and `window` limits how many handoffs run at once.
//!
//! Not decided here: which records are handed off, and when (`hints`, `rebalance::cleanup`).

pub(crate) mod receive;
#[cfg(test)]
mod tests;
pub(crate) mod window;

use std::time::Duration;

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::Limit;

use crate::{
    cluster::Cluster,
    effect::notice::{HandoffOutcome, InternalEvent, Notice},
    message::{
        Verdict,
        handoff::{Handoff, Receipt},
    },
    model::versions::VersionSet,
    replica::{Done, Held, Job, Location, OpHandle, Refusal},
    runtime::{
        context::Cx,
        gather::Gather,
        operation::{Flow, Input, Operation, Reply},
        resend::Resend,
    },
    storage::{RecordKey, format, gc_epochs::slot_of},
};

/// How long the handoff of a hint may take. The hints for other nodes wait meanwhile.
const HINT_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the handoff of another record may take. A failure costs one more scan of the store.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the nodes that must have a copy on disk before its holder may delete it. That is a hint's
/// intended replica, if it owns the key both before and after the current ring change. Otherwise it is every
/// owner that was not declared dead. Empty if the bucket was dropped; `None` if the copy has to wait, because
/// no recipient is known.
pub(crate) fn recipients(
    cluster: &Cluster,
    key: &RecordKey,
    hint_for: Option<NodeId>,
) -> Option<Vec<NodeId>> {
    if cluster.catalogue.is_dropped(key.bucket) {
        return Some(Vec::new());
    }
    if let Some(owner) = hint_for {
        let others = cluster.second_ring_owners(key);
        let stays =
            cluster.owners(key).contains(&owner) && (others.is_empty() || others.contains(&owner));
        if stays {
            return Some(vec![owner]);
        }
    }
    let mut owners = cluster.owners_in_both_rings(key);
    owners.retain(|node| !cluster.config.dead.contains(node));
    (!owners.is_empty()).then_some(owners)
}

/// The handoff of one record. It ends with [`InternalEvent::HandoffEnded`].
#[derive(Debug)]
pub(crate) struct HandoffOp {
    handle: OpHandle,
    location: Location,
    /// The stored bytes that are handed off. The replica deletes the copy only if it still equals them.
    record: Bytes,
    step: HandoffStep,
    /// For each recipient that has answered, the limit for which it has refused, if any.
    receipts: Gather<Handoff, Option<Limit>>,
    deadline: Instant,
}

#[derive(Debug)]
enum HandoffStep {
    Reading,
    /// Holds the versions that each receipt must confirm.
    Sending(VersionSet),
    /// Holds the outcome to report once the copy is gone.
    Deleting(HandoffOutcome),
}

impl HandoffOp {
    /// Starts the handoff of the hint that this node keeps for `owner`.
    pub(crate) fn start_for_hint(cx: &mut Cx<'_>, key: RecordKey, owner: NodeId) -> OpHandle {
        let op = Self::new(cx, Location::hint(key, owner), HINT_TIMEOUT);
        cx.submit(op.handle, op.location.clone(), Job::Read);
        op.spawn(cx)
    }

    /// Starts the handoff of a record that this node no longer owns, as a scan has read it.
    pub(crate) fn start_for_unowned(cx: &mut Cx<'_>, handoff: &Handoff) -> OpHandle {
        let mut op = Self::new(cx, Location::own(handoff.key.clone()), RECORD_TIMEOUT);
        op.record = handoff.record.clone();
        let flow = match format::decode(&handoff.key, &handoff.record) {
            // The owners have its versions from the other replicas.
            Err(_) => op.delete(cx, HandoffOutcome::Unreadable),
            Ok(_) if op.has_missed_gc(cx) => op.quarantine(cx),
            Ok(decoded) => op.send(cx, handoff, decoded.version_set),
        };
        if flow == Flow::Over {
            op.handle
        } else {
            op.spawn(cx)
        }
    }

    fn new(cx: &mut Cx<'_>, location: Location, timeout: Duration) -> Self {
        let handle = cx.out.new_handle();
        Self {
            handle,
            location,
            record: Bytes::new(),
            step: HandoffStep::Reading,
            receipts: Gather::new(handle),
            deadline: cx.now.mono + timeout,
        }
    }

    fn spawn(self, cx: &mut Cx<'_>) -> OpHandle {
        let handle = self.handle;
        cx.spawn(handle, self);
        handle
    }

    fn send(&mut self, cx: &mut Cx<'_>, handoff: &Handoff, versions: VersionSet) -> Flow {
        let Some(recipients) = recipients(cx.cluster, &handoff.key, self.location.hint_for) else {
            return self.end(cx, HandoffOutcome::Interrupted);
        };
        // A strong key's record may hold nothing but this node's Paxos promise, which no owner would store.
        let has_no_versions = versions == VersionSet::new();
        if recipients.is_empty() || has_no_versions {
            return self.delete(cx, HandoffOutcome::Discarded);
        }
        self.receipts.ask_all(cx, recipients, handoff);
        self.receipts
            .set_timer(cx, Resend::new(cx.limits.replica_limit_max / 2));
        self.step = HandoffStep::Sending(versions);
        self.wait()
    }

    fn on_receipt(&mut self, cx: &mut Cx<'_>, reply: Reply) -> Flow {
        let HandoffStep::Sending(sent) = &self.step else {
            return self.wait();
        };
        let Some((from, Receipt { verdict, clock })) = self.receipts.accept(cx, reply) else {
            return self.wait();
        };
        match verdict {
            Verdict::Durable if sent.is_confirmed_by(&clock) => self.receipts.record(from, None),
            Verdict::Durable | Verdict::Stored => {
                let why = "its disk lacks versions that were sent".to_owned();
                return self.end(cx, HandoffOutcome::Failed(from, why));
            }
            Verdict::Failed(why) => return self.end(cx, HandoffOutcome::Failed(from, why)),
            Verdict::Overloaded(Limit::GcEpoch) if self.has_missed_gc(cx) => {
                return self.quarantine(cx);
            }
            // Tombstone GC has run since the copy was read. The next handoff reads it again.
            Verdict::Overloaded(Limit::GcEpoch) => {
                return self.end(cx, HandoffOutcome::Interrupted);
            }
            // The other recipients are still awaited, so that the next batch finds their queues drained.
            Verdict::Overloaded(limit) => self.receipts.record(from, Some(limit)),
        }
        if !self.receipts.is_complete() {
            return self.wait();
        }
        let refusal = self
            .receipts
            .answers()
            .find_map(|(node, limit)| Some((node, (*limit)?)));
        match refusal {
            Some((node, limit)) => self.end(cx, HandoffOutcome::Overloaded(node, limit)),
            None => self.delete(cx, HandoffOutcome::Delivered),
        }
    }

    /// Handles the end of the local read or deletion.
    fn on_job_done(&mut self, cx: &mut Cx<'_>, done: Done) -> Flow {
        match (&self.step, done) {
            (HandoffStep::Reading, Done::Read(Held::Present(stored))) => {
                self.record = stored.bytes.clone();
                let handoff = Handoff {
                    key: self.location.key.clone(),
                    record: stored.bytes.clone(),
                    gc_epoch: cx.replica.gc_epoch(self.location.key.token),
                };
                self.send(cx, &handoff, stored.record.version_set.clone())
            }
            // The hint is damaged, or was deleted while the node was indexing its hints.
            (HandoffStep::Reading, Done::Read(_)) => self.delete(cx, HandoffOutcome::Unreadable),
            (HandoffStep::Deleting(outcome), Done::Stored { .. }) => self.end(cx, outcome.clone()),
            (_, Done::Refused(Refusal::Limit(limit))) => {
                self.end(cx, HandoffOutcome::Overloaded(cx.cluster.me, limit))
            }
            (..) => self.end(cx, HandoffOutcome::Interrupted),
        }
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if cx.now.mono < self.deadline {
            self.receipts.resend_if_due(cx);
        } else if let Some(node) = self.receipts.pending().next() {
            return self.end(cx, HandoffOutcome::TimedOut(node));
        } else if cx
            .replica
            .cancel_queued_jobs(self.location.clone(), self.handle)
        {
            // The job still waited for the disk. This node might own the key again before it ran.
            return self.end(cx, HandoffOutcome::Interrupted);
        } else {
            // The deletion is being written, and the store completes every write.
            self.deadline = cx.now.mono + RECORD_TIMEOUT;
        }
        self.wait()
    }

    /// True if tombstones near the key may have been collected while this node was out of the ring. Its copy
    /// could then bring a deleted value back.
    fn has_missed_gc(&self, cx: &Cx<'_>) -> bool {
        cx.replica
            .gc_epochs
            .is_slot_refused(slot_of(self.location.key.token))
    }

    fn delete(&mut self, cx: &mut Cx<'_>, outcome: HandoffOutcome) -> Flow {
        self.remove_copy(cx, Job::Drop(self.record.clone()), outcome)
    }

    fn quarantine(&mut self, cx: &mut Cx<'_>) -> Flow {
        let job = cx.quarantine_job(self.record.clone());
        self.remove_copy(cx, job, HandoffOutcome::Discarded)
    }

    fn remove_copy(&mut self, cx: &mut Cx<'_>, job: Job, outcome: HandoffOutcome) -> Flow {
        self.receipts.restart();
        self.step = HandoffStep::Deleting(outcome);
        cx.submit(self.handle, self.location.clone(), job);
        self.wait()
    }

    fn end(&self, cx: &mut Cx<'_>, outcome: HandoffOutcome) -> Flow {
        cx.out
            .emit(InternalEvent::HandoffEnded(self.handle, outcome));
        Flow::Over
    }
}

impl Operation for HandoffOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(reply) => self.on_receipt(cx, reply),
            Input::Notice(Notice::Local(done)) => self.on_job_done(cx, done),
            Input::Timeout => self.on_timeout(cx),
            // The new ring may name other recipients. A deletion goes on: the old ones have the record.
            Input::Replan if matches!(self.step, HandoffStep::Sending(_)) => {
                self.end(cx, HandoffOutcome::Interrupted)
            }
            Input::Replan | Input::Notice(_) | Input::Cancel | Input::Refresh => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        self.receipts.wait(self.deadline)
    }
}
