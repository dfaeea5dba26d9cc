//! Handles hint messages: stores hints for other nodes, merges hints that are delivered to this node,
//! and tells peers which hints this node keeps.

use quorate_ring::NodeId;
use quorate_wire::{Limit, frame::ANSWER_BYTES_MAX};

use super::Hints;
use crate::{
    effect::event::Event,
    maintain::hints::{
        deliver::DeliverOp,
        inquiry::{INQUIRIES_MAX, Inquiry},
    },
    message::{
        Class, Message, RpcId, Verdict,
        hint::{FetchHints, HeldHints, HintCounts, HintMessage},
    },
    model::{gc_epoch::GcEpoch, versions::VersionSet},
    replica::{Caller, Done, Held, Job, Location, Merge, Refusal},
    runtime::{context::Cx, operation::Operations},
    storage::{RecordKey, format},
};

/// Maximum size of the hints in one answer. All hints of a key have to fit, or a read cannot rely
/// on the answer.
const HELD_BYTES_MAX: usize = ANSWER_BYTES_MAX / 2;

impl Hints {
    pub(crate) fn message(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        from: NodeId,
        id: RpcId,
        body: HintMessage,
    ) {
        match body {
            HintMessage::Store {
                key,
                owner,
                record,
                gc_epoch,
                ..
            } => {
                store_hint(cx, from, id, Location::hint(key, owner), &record, gc_epoch);
            }
            HintMessage::Deliver {
                key,
                record,
                gc_epoch,
                ..
            } => {
                receive_hint(cx, from, id, &key, &record, gc_epoch);
            }
            HintMessage::Ask(FetchHints { key }) => {
                self.inquire(cx, from, id, &key);
            }
            HintMessage::Count => {
                let body = HintMessage::Counted(HintCounts {
                    complete: cx.replica.hints().is_complete(),
                    kept: self.kept(cx.cluster, cx.replica),
                });
                let message = Message::Hint { id, body };
                cx.out.send(from, Class::Control, message);
            }
            HintMessage::Delivered { .. } | HintMessage::Held(_) | HintMessage::Counted(_) => {
                operations.reply(cx, from, id, Message::Hint { id, body });
            }
        }
    }

    fn inquire(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, record_key: &RecordKey) {
        let index = cx.replica.hints();
        let owners = index.of_key(record_key);
        let crowded = self.inquiries.open.len() >= INQUIRIES_MAX;
        let inquiry = Inquiry {
            to: from,
            id,
            left: owners.len(),
            bytes: 0,
            complete: index.is_complete() && !crowded,
            hints: Vec::new(),
            gc_epoch: cx.replica.gc_epoch(record_key.token),
        };
        if owners.is_empty() || crowded {
            return inform(cx, inquiry);
        }
        self.inquiries.next += 1;
        let number = self.inquiries.next;
        self.inquiries.open.insert(number, inquiry);
        for owner in owners {
            let caller = Caller::Inquiry(number);
            cx.submit_for(caller, Location::hint(record_key.clone(), owner), Job::Read);
        }
    }

    pub(crate) fn inquired(&mut self, cx: &mut Cx<'_>, number: u64, hint: &Location, done: Done) {
        let Some(inquiry) = self.inquiries.open.get_mut(&number) else {
            return;
        };
        inquiry.left -= 1;
        match (done, hint.hint_for) {
            (Done::Read(Held::Present(stored)), Some(owner)) => {
                inquiry.bytes += stored.bytes.len();
                if inquiry.bytes <= HELD_BYTES_MAX {
                    inquiry.hints.push((owner, stored.bytes.clone()));
                } else {
                    inquiry.complete = false;
                }
            }
            (Done::Read(Held::Absent), _) => {}
            (..) => inquiry.complete = false,
        }
        if inquiry.left == 0
            && let Some(inquiry) = self.inquiries.open.remove(&number)
        {
            inform(cx, inquiry);
        }
    }

    /// Starts the hint deliveries that are due.
    pub(crate) fn deliver_hints(&mut self, cx: &mut Cx<'_>, operations: &mut Operations) {
        for (owner, record_key) in self.due(cx) {
            let key = cx.out.op_key();
            let op = DeliverOp::start(cx, key, owner, record_key);
            self.began(key, owner);
            operations.run(key, op);
        }
    }
}

/// Stores a hint for a replica that is down.
fn store_hint(
    cx: &mut Cx<'_>,
    from: NodeId,
    id: RpcId,
    hint: Location,
    record: &bytes::Bytes,
    gc_epoch: GcEpoch,
) {
    let refused = match format::decode(&hint.key, record) {
        Err(_) => {
            cx.out.event(Event::DamagedMessage { from });
            Verdict::Failed("the record arrived damaged".to_owned())
        }
        Ok(_) if hint.hint_for == Some(cx.cluster.me) => {
            Verdict::Failed("a node keeps no hints for itself".to_owned())
        }
        Ok(decoded) if cx.cluster.host_status.disk_low && !is_deleted(&decoded.version_set) => {
            let limit = Limit::DiskFull;
            cx.out.event(Event::Refused { limit });
            Verdict::Overloaded(limit)
        }
        Ok(decoded) => {
            let job = Job::Merge(Merge::of(decoded, record.clone(), gc_epoch));
            cx.submit_for(Caller::Peer(from, id), hint, job);
            return;
        }
    };
    let verdict = refused;
    cx.out
        .send(from, Class::Data, Message::Replicated { id, verdict });
}

/// Merges a hint that another node has kept for this one.
fn receive_hint(
    cx: &mut Cx<'_>,
    from: NodeId,
    id: RpcId,
    record_key: &RecordKey,
    record: &bytes::Bytes,
    gc_epoch: GcEpoch,
) {
    let verdict = match format::decode(record_key, record) {
        Err(_) => {
            cx.out.event(Event::DamagedMessage { from });
            Verdict::Failed("the record arrived damaged".to_owned())
        }
        Ok(_) if !cx.cluster.belongs_here(record_key) => {
            Verdict::Failed("this node does not own the key".to_owned())
        }
        Ok(decoded) => {
            let job = Job::MergeSynced(Merge::of(decoded, record.clone(), gc_epoch));
            cx.submit_for(Caller::Holder(from, id), record_key, job);
            return;
        }
    };
    receipt(cx, from, id, verdict, None);
}

fn inform(cx: &mut Cx<'_>, inquiry: Inquiry) {
    let body = HintMessage::Held(HeldHints {
        complete: inquiry.complete,
        hints: inquiry.hints,
        gc_epoch: inquiry.gc_epoch,
    });
    let id = inquiry.id;
    cx.out
        .send(inquiry.to, Class::Data, Message::Hint { id, body });
}

/// Sends the receipt for a delivered hint to the node that holds the hint.
pub(crate) fn answer_holder(
    cx: &mut Cx<'_>,
    node: NodeId,
    id: RpcId,
    record_key: &RecordKey,
    done: Done,
) {
    let verdict = match done {
        Done::Stored { .. } if !cx.may_acknowledge() => Verdict::Overloaded(Limit::Unregistered),
        Done::Stored { durable: true } => {
            // Read the record back: the receipt must carry the clock that is on disk, not the one
            // that was sent.
            let caller = Caller::Receipt(node, id);
            return cx.submit_for(caller, record_key, Job::Read);
        }
        Done::Stored { durable: false } => Verdict::Stored,
        Done::Read(Held::Present(stored)) => {
            let record = &stored.record.version_set;
            return receipt(cx, node, id, Verdict::Durable, Some(record));
        }
        Done::Read(Held::Absent | Held::Unreadable) => {
            Verdict::Failed("the record cannot be read back".to_owned())
        }
        Done::Refused(Refusal::StaleGcEpoch) => {
            // Tombstone GC has run since the sender read the hint, so it must read the hint again
            // and resend it.
            cx.send_gc_epoch(node, record_key.token);
            Verdict::Overloaded(Limit::GcEpoch)
        }
        Done::Refused(Refusal::Limit(limit)) => {
            cx.out.event(Event::Refused { limit });
            Verdict::Overloaded(limit)
        }
        Done::Refused(refusal) => {
            if refusal == Refusal::EqualDotsDiffer {
                cx.out.event(Event::EqualDotsDiffer {
                    key: record_key.clone(),
                    from: node,
                });
            }
            Verdict::Failed(format!("{refusal:?}"))
        }
        Done::Coordinated { .. } | Done::GcRequest(_) | Done::Strong(_) => return,
    };
    receipt(cx, node, id, verdict, None);
}

/// True if no version has a value.
fn is_deleted(version_set: &VersionSet) -> bool {
    version_set
        .siblings()
        .all(|(_, version)| version.value.is_none())
}

fn receipt(cx: &mut Cx<'_>, to: NodeId, id: RpcId, verdict: Verdict, record: Option<&VersionSet>) {
    let clock = record.map(|record| record.clock().clone());
    let clock = clock.unwrap_or_default();
    let body = HintMessage::Delivered { verdict, clock };
    cx.out.send(to, Class::Data, Message::Hint { id, body });
}
