//! Handles the messages of tombstone GC rounds, and decides whether this node accepts a round's fence.
//!
//! A fence raises the GC epoch of a slot, so that the node rejects records that were read earlier. The node
//! acknowledges the fence once the new GC epoch is durable.
//!
//! Not decided here: how GC epochs are stored and put into force (`data_directory::gc_epochs`).

use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::outbox::PendingGcEpochRaise,
    message::{
        Message, RpcId,
        gc::{GcMessage, GcReadiness},
    },
    operation_table::{Reply, ReplyBody},
};

use super::{
    eligibility::holds_hint_in_slot,
    round::TombstoneGcInitiator,
    voter::{local_gc_readiness, send_gc_message},
};

impl TombstoneGcInitiator {
    /// Handles a tombstone GC message. Returns the GC epoch that the caller must store, if any: a new one for
    /// an acceptable fence (a request to reject records read before now), or the current one to test a disk
    /// that was full. `clean` is true if this node holds only records that it owns.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Cx<'_>,
        clean: bool,
        from: MemberId,
        id: RpcId,
        body: GcMessage,
    ) -> Option<PendingGcEpochRaise> {
        match body {
            // The round would raise the GC epoch of all other members in one more slot, and then fail.
            // The initiator repeats an outstanding vote.
            GcMessage::Vote { slot, .. } if self.voter.is_disk_full => {
                return Some(PendingGcEpochRaise {
                    slot,
                    gc_epoch: cx.replica.gc_epochs.epoch_of_slot(slot),
                    fence: None,
                });
            }
            GcMessage::Vote { epoch, .. } | GcMessage::Commit { epoch, .. } => {
                let readiness = local_gc_readiness(cx, epoch, clean);
                self.voter.on_vote_or_commit(cx, from, id, body, readiness);
            }
            GcMessage::Fence { epoch, slot, gc_epoch } => {
                let readiness = local_gc_readiness(cx, epoch, clean);
                match self.voter.check_gc_epoch_raise(cx, from, slot, gc_epoch, readiness) {
                    Ok(true) => {
                        let fence = Some((from, id, epoch));
                        return Some(PendingGcEpochRaise { slot, gc_epoch, fence });
                    }
                    Ok(false) => respond_to_fence(cx, from, id, GcReadiness::Ready),
                    Err(readiness) => respond_to_fence(cx, from, id, readiness),
                }
            }
            // The node routes this message to the `data_directory` module, so it never arrives here.
            GcMessage::StaleGcEpoch { .. } => {}
            GcMessage::Voted { .. } | GcMessage::Fenced { .. } | GcMessage::Committed { .. } => {
                let body = ReplyBody::Message(Message::Gc { id, body });
                self.on_reply(cx, Reply { from, id, body });
            }
        }
        None
    }

    /// Withholds this node's votes until it can store its GC epochs again.
    pub(crate) const fn on_gc_epoch_disk_full(&mut self) {
        self.voter.is_disk_full = true;
    }

    /// Responds to a request to raise the GC epoch, once the new value is on disk. `first` is true if this
    /// disk write is the one that raised it.
    pub(crate) fn on_raised_gc_epoch_stored(
        &mut self,
        cx: &mut Cx<'_>,
        clean: bool,
        raise: PendingGcEpochRaise,
        first: bool,
    ) {
        self.voter.is_disk_full = false;
        let PendingGcEpochRaise { slot, gc_epoch, .. } = raise;
        if let Some((from, id, epoch)) = raise.fence {
            let readiness = local_gc_readiness(cx, epoch, clean);
            // A concurrent GC round may have stored a higher GC epoch for the same key
            // range. Then this round's request is rejected.
            let current = first || cx.replica.gc_epochs.epoch_of_slot(slot) == gc_epoch;
            let hints = holds_hint_in_slot(cx, slot);
            let readiness = if readiness != GcReadiness::Ready {
                readiness
            } else if !current {
                GcReadiness::StaleGcEpoch
            } else if hints {
                GcReadiness::HasHints
            } else {
                GcReadiness::Ready
            };
            if readiness == GcReadiness::Ready {
                self.voter.record_gc_epoch_raise(from, slot, gc_epoch);
            }
            respond_to_fence(cx, from, id, readiness);
        }
    }
}

fn respond_to_fence(cx: &mut Cx<'_>, to: MemberId, id: RpcId, readiness: GcReadiness) {
    send_gc_message(cx, to, id, GcMessage::Fenced { readiness });
}
