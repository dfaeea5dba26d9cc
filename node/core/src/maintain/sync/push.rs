//! Moves one record from a node that does not own it to all owners, then deletes it here.
//!
//! The record is deleted only after every owner has confirmed that it has merged and synced it, and
//! only if neither the record nor the ring has changed meanwhile. Otherwise it stays for the next
//! cleanup.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::Limit;

use crate::{
    effect::notice::{InternalEvent, Notice},
    message::{Class, Message, RpcId, Verdict},
    model::gc_epoch::GcEpoch,
    replica::{Job, OpHandle},
    runtime::{
        context::Cx,
        operation::{Flow, Input, Operation, Reply, ReplyBody},
        resend::Resend,
    },
    storage::RecordKey,
};

/// How long the cleanup after a ring change tries to deliver one record to its owners.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct PushOp {
    key: OpHandle,
    record_key: RecordKey,
    record: Bytes,
    /// The GC epoch when the record was read.
    gc_epoch: GcEpoch,
    silent: BTreeSet<NodeId>,
    dropping: bool,
    resend: Resend,
    deadline: Instant,
}

impl PushOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        record_key: RecordKey,
        owners: Vec<NodeId>,
        record: Bytes,
        gc_epoch: GcEpoch,
    ) -> Self {
        let mut op = Self {
            key,
            record_key,
            record,
            gc_epoch,
            silent: owners.into_iter().collect(),
            dropping: false,
            resend: Resend::new(cx.limits.replica_limit_max / 4),
            deadline: cx.now.mono + TIMEOUT,
        };
        op.send(cx);
        op.resend.start(cx.now.mono);
        op
    }

    fn send(&self, cx: &mut Cx<'_>) {
        for node in &self.silent {
            let id = RpcId(self.key.0);
            let message = cx
                .cluster
                .replicate(&self.record_key, id, &self.record, self.gc_epoch);
            cx.out.send(*node, Class::Bulk, message);
        }
    }

    fn end(&self, cx: &mut Cx<'_>) -> Flow {
        // The deletion may still wait for the disk, and this node may own the key again by then.
        cx.replica.withdraw(&self.record_key, self.key);
        cx.out.emit(InternalEvent::Pushed(self.key));
        Flow::Over
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice) -> Flow {
        match notice {
            Notice::Local(_) => self.end(cx),
            Notice::Read(_)
            | Notice::Repaired(_)
            | Notice::MissingBase(_)
            | Notice::Rows(..)
            | Notice::Feed(..)
            | Notice::Due
            | Notice::Answered(..)
            | Notice::Page(_) => self.wait(),
        }
    }

    fn on_replicated(&mut self, cx: &mut Cx<'_>, from: NodeId, verdict: Verdict) -> Flow {
        match verdict {
            // An owner must confirm that the record is synced to disk. If the cluster runs without
            // durable writes, `Stored` is enough.
            Verdict::Durable => {
                self.silent.remove(&from);
            }
            Verdict::Stored if !cx.replica.writes_are_durable() => {
                self.silent.remove(&from);
            }
            Verdict::Failed(_) => return self.end(cx),
            // The record was read before a tombstone collection, so the owner will refuse every resend.
            // Give up; the next cleanup pass reads the record again.
            Verdict::Overloaded(Limit::GcEpoch) if !self.dropping => {
                return self.end(cx);
            }
            Verdict::Stored | Verdict::Overloaded(_) => return self.wait(),
        }
        if self.silent.is_empty() && !self.dropping {
            self.dropping = true;
            // The replica deletes its record only if it still equals the record that the owners received.
            let job = Job::Drop(self.record.clone());
            cx.submit(self.key, &self.record_key, job);
        }
        self.wait()
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.deadline <= cx.now.mono {
            return self.end(cx);
        }
        if self.resend.is_due(cx.now.mono) && !self.dropping {
            self.send(cx);
            self.resend.back_off(cx.now.mono);
        }
        self.wait()
    }

    /// Ends the delivery, because the new ring may give the record other owners.
    fn replan(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.dropping {
            // Too late to stop: the local deletion is submitted, and every owner of the old ring has
            // the record.
            return self.wait();
        }
        self.end(cx)
    }
}

impl Operation for PushOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Reply(Reply {
                from,
                body: ReplyBody::Message(Message::Replicated { verdict, .. }),
                ..
            }) => self.on_replicated(cx, from, verdict),
            Input::Notice(notice) => self.notice(cx, notice),
            Input::Timeout => self.timeout(cx),
            Input::Replan => self.replan(cx),
            Input::Reply(_) | Input::Cancel | Input::Refresh => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        if self.dropping {
            return Flow::Until(self.deadline);
        }
        Flow::Until(self.resend.due().min(self.deadline))
    }
}
