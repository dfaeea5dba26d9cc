//! Handles requests from peers to store a hint on this node, or to look up the hints that it holds.

use quorate_ring::NodeId;
use quorate_wire::{Limit, frame::ANSWER_BYTES_MAX};

use super::Hints;
use crate::{
    effect::event::Event,
    maintain::hints::inquiry::{INQUIRIES_MAX, Inquiry},
    message::{
        Class, Message, RpcId, Verdict,
        hint::{FetchHints, HeldHints, HintCounts, HintMessage},
    },
    model::{gc_epoch::GcEpoch, versions::VersionSet},
    replica::{Caller, Done, Held, Job, Location, Merge},
    runtime::{context::Cx, operation::Operations},
    storage::{RecordKey, format},
};

/// Maximum size of the hints in one answer. All hints of a key have to fit, or a read cannot rely
/// on the answer.
const HELD_BYTES_MAX: usize = ANSWER_BYTES_MAX / 2;

impl Hints {
    pub(crate) fn on_message(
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
            HintMessage::Ask(FetchHints { key }) => {
                self.on_fetch_hints(cx, from, id, &key);
            }
            HintMessage::Count => {
                let body = HintMessage::Counted(HintCounts {
                    complete: cx.replica.hints().is_complete(),
                    kept: self.totals_by_owner(cx.cluster, cx.replica),
                });
                let message = Message::Hint { id, body };
                cx.out.send(from, Class::Control, message);
            }
            HintMessage::Held(_) | HintMessage::Counted(_) => {
                operations.deliver_reply(cx, from, id, Message::Hint { id, body });
            }
        }
    }

    fn on_fetch_hints(&mut self, cx: &mut Cx<'_>, from: NodeId, id: RpcId, record_key: &RecordKey) {
        let index = cx.replica.hints();
        let owners = index.owners_hinted_for(record_key);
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
            return send_held_hints(cx, inquiry);
        }
        self.inquiries.next += 1;
        let number = self.inquiries.next;
        self.inquiries.open.insert(number, inquiry);
        for owner in owners {
            let caller = Caller::Inquiry(number);
            cx.submit_for(caller, Location::hint(record_key.clone(), owner), Job::Read);
        }
    }

    pub(crate) fn on_hint_read(
        &mut self,
        cx: &mut Cx<'_>,
        number: u64,
        hint: &Location,
        done: Done,
    ) {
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
            send_held_hints(cx, inquiry);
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
    let verdict = match format::decode(&hint.key, record) {
        Err(_) => {
            cx.out.event(Event::DamagedMessage { from });
            Verdict::Failed("the record was corrupt on arrival".to_owned())
        }
        Ok(_) if hint.hint_for == Some(cx.cluster.me) => {
            Verdict::Failed("a node cannot store hints for itself".to_owned())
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
    cx.out
        .send(from, Class::Data, Message::Replicated { id, verdict });
}

fn send_held_hints(cx: &mut Cx<'_>, inquiry: Inquiry) {
    let body = HintMessage::Held(HeldHints {
        complete: inquiry.complete,
        hints: inquiry.hints,
        gc_epoch: inquiry.gc_epoch,
    });
    let id = inquiry.id;
    cx.out
        .send(inquiry.to, Class::Data, Message::Hint { id, body });
}

/// True if no version has a value.
fn is_deleted(version_set: &VersionSet) -> bool {
    version_set
        .siblings()
        .all(|(_, version)| version.value.is_none())
}
