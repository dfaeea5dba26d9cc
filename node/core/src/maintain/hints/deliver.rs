//! The delivery of one hint.
//!
//! Reads the hint, sends it to its receivers, and deletes it once each receiver's receipt proves that
//! it has the data: the receipt says *durable*, and its clock covers the hint's clock. If the hint or
//! the ring has changed since the hint was sent, the hint stays, and is delivered again later.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::Limit;

use super::targets;
use crate::{
    effect::notice::{HintOutcome, InternalEvent, Notice},
    message::{Class, Message, RpcId, Verdict, hint::HintMessage},
    model::gc_epoch::GcEpoch,
    replica::{Done, Held, Job, Location, OpHandle, Stored},
    runtime::{
        context::Cx,
        operation::{Flow, Input, Operation, Reply, ReplyBody},
        resend::Resend,
    },
    storage::{RecordKey, gc_epochs::slot_of},
};

/// How long to wait for a receiver that does not answer.
const TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Debug)]
enum DeliveryStep {
    Reading,
    /// The hint was sent. Holds the hint, the receivers that have not confirmed it, and the GC epoch under
    /// which it was read.
    Sent(Arc<Stored>, BTreeSet<NodeId>, GcEpoch),
    Deleting(HintOutcome),
}

#[derive(Debug)]
pub(crate) struct DeliverOp {
    key: OpHandle,
    owner: NodeId,
    /// The key of the hinted record.
    record_key: RecordKey,
    step: DeliveryStep,
    resend: Resend,
    deadline: Instant,
}

impl DeliverOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        owner: NodeId,
        record_key: RecordKey,
    ) -> Self {
        cx.submit(key, Location::hint(record_key.clone(), owner), Job::Read);
        let now = cx.now.mono;
        let mut resend = Resend::new(cx.limits.replica_limit_max / 2);
        // Nothing is sent until the store has read the hint.
        resend.set_due(now + TIMEOUT);
        Self {
            key,
            owner,
            record_key,
            step: DeliveryStep::Reading,
            resend,
            deadline: now + TIMEOUT,
        }
    }

    fn location(&self) -> Location {
        Location::hint(self.record_key.clone(), self.owner)
    }

    fn send(&self, cx: &mut Cx<'_>) {
        let DeliveryStep::Sent(stored, silent, gc_epoch) = &self.step else {
            return;
        };
        for node in silent {
            let body = HintMessage::Deliver {
                epoch: cx.cluster.ring.epoch(),
                key: self.record_key.clone(),
                record: stored.bytes.clone(),
                gc_epoch: *gc_epoch,
            };
            let id = RpcId(self.key.0);
            cx.out.send(*node, Class::Bulk, Message::Hint { id, body });
        }
    }

    fn end_unless_deleting(&mut self, cx: &mut Cx<'_>, outcome: HintOutcome) -> Flow {
        if matches!(self.step, DeliveryStep::Deleting(_)) {
            // The hint's receivers have confirmed it and its deletion is under way, so let that finish.
            return self.wait();
        }
        self.end(cx, outcome)
    }

    fn end(&self, cx: &mut Cx<'_>, outcome: HintOutcome) -> Flow {
        cx.out.emit(InternalEvent::Hint(self.key, outcome));
        Flow::Over
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice) -> Flow {
        let Notice::Local(done) = notice else {
            return self.wait();
        };
        match (&self.step, done) {
            (DeliveryStep::Reading, Done::Read(Held::Present(stored))) => {
                let to = targets(cx, self.owner, &self.record_key).unwrap_or_default();
                if to.is_empty() && cx.cluster.catalogue.is_dropped(self.record_key.bucket) {
                    self.step = DeliveryStep::Deleting(HintOutcome::Changed);
                    cx.submit(self.key, self.location(), Job::Drop(stored.bytes.clone()));
                    return self.wait();
                }
                if to.is_empty() {
                    return self.end(cx, HintOutcome::Changed);
                }
                let gc_epoch = cx.replica.gc_epoch(self.record_key.token);
                self.step = DeliveryStep::Sent(stored, to.into_iter().collect(), gc_epoch);
                self.send(cx);
                self.resend.start(cx.now.mono);
                self.wait()
            }
            (DeliveryStep::Reading, Done::Read(Held::Absent | Held::Unreadable)) => {
                // The hint is damaged, or was deleted while the node was indexing its hints.
                self.step = DeliveryStep::Deleting(HintOutcome::Gone);
                cx.submit(self.key, self.location(), Job::Drop(bytes::Bytes::new()));
                self.wait()
            }
            (DeliveryStep::Deleting(outcome), Done::Stored { .. }) => {
                let outcome = outcome.clone();
                self.end(cx, outcome)
            }
            (DeliveryStep::Reading | DeliveryStep::Deleting(_), Done::Refused(_)) => {
                self.end(cx, HintOutcome::Changed)
            }
            (..) => self.wait(),
        }
    }

    fn on_stale(&mut self, cx: &mut Cx<'_>, _: NodeId, _: RpcId) -> Flow {
        self.end_unless_deleting(cx, HintOutcome::Changed)
    }

    fn on_hint(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: HintMessage) -> Flow {
        let HintMessage::Delivered { verdict, clock } = answer else {
            return self.wait();
        };
        let DeliveryStep::Sent(stored, silent, _) = &mut self.step else {
            return self.wait();
        };
        let refused = match verdict {
            Verdict::Durable if stored.record.version_set.is_confirmed_by(&clock) => {
                silent.remove(&from);
                if silent.is_empty() {
                    let record = stored.bytes.clone();
                    self.step = DeliveryStep::Deleting(HintOutcome::Delivered);
                    // This deletes the hint only if it is still the one that was sent.
                    cx.submit(self.key, self.location(), Job::Drop(record));
                }
                return self.wait();
            }
            Verdict::Durable => "its record does not cover the hint".to_owned(),
            Verdict::Stored => "the hint is not synced".to_owned(),
            // The receiver refused the hint, because tombstone GC has run since this node read it.
            // Normally a later delivery reads and sends it again. But if GC ran while this node was
            // out of the ring, no node will ever accept the hint, so set it aside (quarantine it).
            Verdict::Overloaded(Limit::GcEpoch) => {
                if !cx
                    .replica
                    .gc_epochs
                    .is_refused(slot_of(self.record_key.token))
                {
                    return self.end(cx, HintOutcome::Changed);
                }
                let job = cx.quarantine(stored.bytes.clone());
                self.step = DeliveryStep::Deleting(HintOutcome::Changed);
                cx.submit(self.key, self.location(), job);
                return self.wait();
            }
            Verdict::Overloaded(limit) => format!("limit {limit} is reached"),
            Verdict::Failed(reason) => reason,
        };
        self.end(cx, HintOutcome::Refused(from, refused))
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        let now = cx.now.mono;
        if let DeliveryStep::Sent(_, silent, _) = &self.step {
            if self.deadline <= now {
                let node = silent.first().copied().unwrap_or(self.owner);
                return self.end(cx, HintOutcome::Silent(node));
            }
            if self.resend.is_due(now) {
                self.send(cx);
                self.resend.back_off(now);
            }
        } else if self.deadline <= now {
            // The store is slow, but it always completes the job.
            self.deadline = now + TIMEOUT;
            self.resend.set_due(self.deadline);
        }
        self.wait()
    }

    /// Ends the delivery, because the new ring may give the hint other receivers.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.end_unless_deleting(cx, HintOutcome::Changed)
    }
}

impl Operation for DeliverOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(Reply {
                from,
                body: ReplyBody::Message(Message::Hint { body, .. }),
                ..
            }) => self.on_hint(cx, from, body),
            Input::Reply(Reply {
                from,
                id,
                body: ReplyBody::Stale,
            }) => self.on_stale(cx, from, id),
            Input::Notice(notice) => self.notice(cx, notice),
            Input::Timeout => self.timeout(cx),
            Input::Replan => self.replan(cx),
            Input::Reply(_) | Input::Cancel | Input::Refresh => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        Flow::Until(self.resend.due().min(self.deadline))
    }
}
