//! The owner's side of a handoff: merges the record, syncs it, reads it back, and returns a receipt.

use quorate_ring::NodeId;
use quorate_wire::Limit;

use crate::{
    effect::event::Event,
    message::{
        Class, Message, RpcId, Verdict,
        handoff::{Handoff, Receipt},
    },
    model::versions::Clock,
    replica::{Caller, Done, Held, Job, Merge, Refusal},
    runtime::context::Cx,
    storage::{RecordKey, format},
};

/// Starts to merge a record that `holder` hands off.
pub(crate) fn merge(cx: &mut Cx<'_>, holder: NodeId, id: RpcId, handoff: Handoff) {
    let Handoff {
        key,
        record,
        gc_epoch,
    } = handoff;
    let why = match format::decode(&key, &record) {
        Err(_) => {
            cx.out.event(Event::DamagedMessage { from: holder });
            "the record arrived damaged"
        }
        Ok(_) if !cx.cluster.is_owned_here(&key) => "this node does not own the key",
        Ok(decoded) => {
            let job = Job::MergeSynced(Merge::of(decoded, record, gc_epoch));
            return cx.submit_for(Caller::Holder(holder, id), &key, job);
        }
    };
    send_receipt(
        cx,
        holder,
        id,
        Verdict::Failed(why.to_owned()),
        Clock::new(),
    );
}

/// Handles the end of the merge, or of the read that follows it.
pub(crate) fn on_handoff_job_done(
    cx: &mut Cx<'_>,
    holder: NodeId,
    id: RpcId,
    key: &RecordKey,
    done: Done,
) {
    let verdict = match done {
        Done::Stored { .. } | Done::Read(_) if !cx.may_acknowledge() => {
            Verdict::Overloaded(Limit::Unregistered)
        }
        // The receipt must carry the clock that is on disk, not the one that was sent.
        Done::Stored { durable: true } => {
            return cx.submit_for(Caller::Receipt(holder, id), key, Job::Read);
        }
        Done::Stored { durable: false } => Verdict::Stored,
        Done::Read(Held::Present(stored)) => {
            let clock = stored.record.version_set.clock().clone();
            return send_receipt(cx, holder, id, Verdict::Durable, clock);
        }
        Done::Read(Held::Absent | Held::Unreadable) => {
            Verdict::Failed("the record cannot be read back".to_owned())
        }
        Done::Refused(Refusal::StaleGcEpoch) => {
            cx.send_gc_epoch(holder, key.token);
            Verdict::Overloaded(Limit::GcEpoch)
        }
        Done::Refused(Refusal::Limit(limit)) => {
            cx.out.event(Event::Refused { limit });
            Verdict::Overloaded(limit)
        }
        Done::Refused(refusal) => {
            if refusal == Refusal::EqualDotsDiffer {
                cx.out.event(Event::EqualDotsDiffer {
                    key: key.clone(),
                    from: holder,
                });
            }
            Verdict::Failed(refusal.name())
        }
        Done::Coordinated { .. } | Done::GcRequest(_) | Done::Strong(_) => return,
    };
    send_receipt(cx, holder, id, verdict, Clock::new());
}

fn send_receipt(cx: &mut Cx<'_>, holder: NodeId, id: RpcId, verdict: Verdict, clock: Clock) {
    let reply = Receipt { verdict, clock };
    cx.out
        .send(holder, Class::Data, Message::Receipt { id, reply });
}
