//! Handles the messages of tombstone GC rounds, and decides whether this node accepts a round's fence.
//!
//! A fence raises the write generation of a slot (1/256 of the key space), so that the node refuses
//! records that were read earlier. The node answers the fence once the new generation is durable.
//!
//! Not decided here: how generations are stored and put into force (`lifecycle::generations`).

use quorate_ring::NodeId;

use super::{
    round::TombstoneGc,
    rules::holds_hint,
    voter::{readiness, send},
};
use crate::{
    effect::outbox::Raise,
    message::{
        RpcId,
        gc::{GcMessage, GcReadiness},
    },
    runtime::context::Cx,
};

impl TombstoneGc {
    /// Handles a tombstone GC message. If it is an acceptable fence (a request to refuse records
    /// read before now), returns the new write generation that the caller must store. `clean` is
    /// true if this node holds only records that it owns.
    pub(crate) fn message(
        &mut self,
        cx: &mut Cx<'_>,
        clean: bool,
        from: NodeId,
        id: RpcId,
        body: GcMessage,
    ) -> Option<Raise> {
        match body {
            GcMessage::Vote { epoch, .. } | GcMessage::Commit { epoch, .. } => {
                let readiness = readiness(cx, epoch, clean);
                self.voter.begin(cx, from, id, body, readiness);
            }
            GcMessage::Fence {
                epoch,
                slot,
                generation,
            } => {
                let readiness = readiness(cx, epoch, clean);
                match self.voter.may_fence(cx, from, slot, generation, readiness) {
                    Ok(true) => {
                        let fence = Some((from, id, epoch));
                        return Some(Raise {
                            slot,
                            generation,
                            fence,
                        });
                    }
                    Ok(false) => answer_fence(cx, from, id, GcReadiness::Good),
                    Err(readiness) => answer_fence(cx, from, id, readiness),
                }
            }
            // The node passes `Behind` messages to the `lifecycle` module, so none arrives here.
            GcMessage::Behind { .. } => {}
            GcMessage::Voted { .. } | GcMessage::Fenced { .. } | GcMessage::Committed { .. } => {
                self.answer(cx, from, id, body);
            }
        }
        None
    }

    /// Answers a GC request to raise the write generation (the fencing token of tombstone GC), once
    /// the new value is on disk. `first` is true if this disk write is the one that raised it.
    pub(crate) fn raised(&mut self, cx: &mut Cx<'_>, clean: bool, raise: Raise, first: bool) {
        let Raise {
            slot, generation, ..
        } = raise;
        if let Some((from, id, epoch)) = raise.fence {
            let readiness = readiness(cx, epoch, clean);
            // A concurrent GC round may have stored a higher write generation for the same key
            // range. Then this round's request is refused.
            let current = first || cx.replica.generations.of(slot) == generation;
            let hints = holds_hint(cx, slot);
            let readiness = if readiness != GcReadiness::Good {
                readiness
            } else if !current {
                GcReadiness::Behind
            } else if hints {
                GcReadiness::Hints
            } else {
                GcReadiness::Good
            };
            if readiness == GcReadiness::Good {
                self.voter.fenced(from, slot, generation);
            }
            answer_fence(cx, from, id, readiness);
        }
    }
}

fn answer_fence(cx: &mut Cx<'_>, to: NodeId, id: RpcId, readiness: GcReadiness) {
    send(cx, to, id, GcMessage::Fenced { readiness });
}
