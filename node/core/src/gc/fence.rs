//! Decides when the write generations of this node rise, and answers the rounds of tombstone GC.
//!
//! A generation rises because a GC round fences it, or because another node refuses the records of
//! this one as too old. It is in force once it is durable. Then every operation that holds older
//! states reads them again.

use quorate_ring::NodeId;

use super::{
    round::TombstoneGc,
    rules::holds_hint,
    voter::{readiness, send},
};
use crate::{
    context::Cx,
    generations::META_GENERATIONS_KEY,
    message::{
        RpcId,
        gc::{GcMessage, GcReadiness},
    },
    operation::Operations,
    outbox::{Raise, Then},
    storage::Write,
};

/// What tombstone GC has to know of this node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Facts {
    /// Enough members have registered this process.
    pub(crate) accepted: bool,
    /// This node holds no records of other owners.
    pub(crate) clean: bool,
}

impl TombstoneGc {
    pub(crate) fn message(
        &mut self,
        cx: &mut Cx<'_>,
        facts: Facts,
        from: NodeId,
        id: RpcId,
        body: GcMessage,
    ) {
        match body {
            GcMessage::Vote { epoch, .. } | GcMessage::Commit { epoch, .. } => {
                let readiness = readiness(cx, epoch, facts.clean);
                self.voter.begin(cx, (from, id), body, readiness);
            }
            GcMessage::Fence {
                epoch,
                slot,
                generation,
            } => self.fence(
                cx,
                facts,
                Raise {
                    slot,
                    generation,
                    fence: Some((from, id, epoch)),
                },
            ),
            GcMessage::Behind { slot, generation } => catch_up(cx, facts, slot, generation),
            GcMessage::Voted { .. } | GcMessage::Fenced { .. } | GcMessage::Committed { .. } => {
                self.answer(cx, from, id, body);
            }
        }
    }

    fn fence(&mut self, cx: &mut Cx<'_>, facts: Facts, raise: Raise) {
        let Some((from, id, epoch)) = raise.fence else {
            return;
        };
        let Raise {
            slot, generation, ..
        } = raise;
        let readiness = readiness(cx, epoch, facts.clean);
        let may = self.voter.may_fence(cx, from, slot, generation, readiness);
        match may {
            Ok(true) => store_generation(cx, raise),
            Ok(false) => answer_fence(cx, from, id, GcReadiness::Good),
            Err(readiness) => answer_fence(cx, from, id, readiness),
        }
    }

    /// A generation is durable. From now on, older records are neither merged nor sent.
    pub(crate) fn raised(
        &mut self,
        cx: &mut Cx<'_>,
        operations: &mut Operations,
        facts: Facts,
        raise: Raise,
    ) {
        let Raise {
            slot, generation, ..
        } = raise;
        let first = cx.replica.generations.raise(slot, generation);
        if let Some((from, id, epoch)) = raise.fence {
            let clean = facts.clean;
            let readiness = readiness(cx, epoch, clean);
            // Two fences may have been written at the same time. Only the higher one holds.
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
        if first {
            operations.refresh(cx, slot);
        }
    }
}

/// Handles the report of another node that refuses our records, because its write generation is
/// higher.
///
/// This node may adopt that generation if it knows the configuration under which it was agreed
/// on, and if no tombstone was collected since it left the ring: then none was collected without its
/// vote. The same holds after it has lost or quarantined its directory. It voted in an earlier
/// incarnation, no tombstone is collected until it has been rebuilt, and it received its
/// present records since.
fn catch_up(cx: &mut Cx<'_>, facts: Facts, slot: u8, generation: u64) {
    let known = generation >> 32 <= cx.cluster.config.epoch.get();
    // A directory that may still turn out to be outdated must not adopt it.
    if !facts.accepted || cx.replica.is_quarantining() {
        return;
    }
    let concerned = cx.replica.generations.concerns(generation);
    // Tombstones of this slot may have been collected while this node was out of the ring.
    if known && !concerned {
        cx.replica.generations.refuse(slot, generation);
    }
    if !concerned || !known || generation <= cx.replica.generations.of(slot) {
        return;
    }
    store_generation(
        cx,
        Raise {
            slot,
            generation,
            fence: None,
        },
    );
}

fn store_generation(cx: &mut Cx<'_>, raise: Raise) {
    let record = cx.replica.generations.plan(raise.slot, raise.generation);
    let write = Write::meta(META_GENERATIONS_KEY, record);
    cx.out.persist(vec![write], Then::Raised(raise));
}

fn answer_fence(cx: &mut Cx<'_>, to: NodeId, id: RpcId, readiness: GcReadiness) {
    send(cx, to, id, GcMessage::Fenced { readiness });
}
