//! Decides which answers of replicas and fallbacks count for a read.
//!
//! A read ignores an answer that predates the last tombstone collection in the key's slot (its
//! share of the token space). Answers with a damaged record do not count.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quorate_ring::NodeId;

use super::{FetchState, FetchedCopy, ReadOp};
use crate::{
    effect::event::Event,
    message::{ReplicaState, hint::HintMessage},
    model::versions::VersionSet,
    replica::Stored,
    runtime::{
        context::Cx,
        operation::{FetchAnswer, Flow, Operation as _},
    },
    storage::format::{self, Record},
};

/// The time that a replica gets to learn of a tombstone collection before it is asked again.
const AFTER_BEHIND: Duration = Duration::from_millis(5);

impl ReadOp {
    pub(super) fn replica_answered(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        answer: FetchAnswer,
    ) -> Flow {
        let Some(&FetchState::Waiting { full, .. }) = self.asked.get(&from) else {
            return self.wait();
        };
        let FetchAnswer {
            state,
            suspect,
            digest,
            gc_epoch,
            ..
        } = answer;
        if gc_epoch < cx.replica.gc_epoch(self.record_key.token) {
            // Ignore the answer: it predates a tombstone collection, and may hold a deleted value.
            cx.send_gc_epoch(from, self.record_key.token);
            return self.ask_soon(cx);
        }
        if digest && full {
            // This digest answers an earlier request. The node has since been asked for its full
            // record.
            return self.wait();
        }
        self.answered(cx, from);
        if digest && suspect {
            // A suspect record (which may lack versions) does not count towards the quorum, so only
            // its values would be of use. A correct replica never sends it as a digest.
            return self.failed(cx, from);
        }
        let counts = !suspect || self.recovers_by(cx, &state);
        match state {
            ReplicaState::Absent => self.took(cx, from, FetchedCopy::Nothing, counts),
            ReplicaState::Present(bytes) => {
                if let Some(stored) = self.has_same(&bytes) {
                    return self.took(cx, from, FetchedCopy::Full(stored), counts);
                }
                match format::decode(&self.record_key, &bytes) {
                    Ok(record) => {
                        let known = if digest {
                            FetchedCopy::Digest(Box::new(record))
                        } else {
                            FetchedCopy::Full(Arc::new(Stored::new(record, bytes)))
                        };
                        self.took(cx, from, known, counts)
                    }
                    Err(_) => {
                        cx.out.event(Event::DamagedMessage { from });
                        self.failed(cx, from)
                    }
                }
            }
            ReplicaState::Known => match self.known.clone() {
                Some(stored) => self.took(cx, from, FetchedCopy::Full(stored), counts),
                None => self.failed(cx, from),
            },
            ReplicaState::Unreadable => self.failed(cx, from),
        }
    }

    /// Schedules the next request after `AFTER_BEHIND`, by when the outdated replica should have
    /// learnt of the tombstone collection.
    fn ask_soon(&mut self, cx: &Cx<'_>) -> Flow {
        self.late = self.late.min(cx.now.mono + AFTER_BEHIND);
        self.wake = self.wake.min(self.late);
        self.wait()
    }

    /// True if another replica's suspect record (which may lack versions) counts as an answer when this
    /// node recovers its own damaged record. That is safe because all replicas are asked: a lost
    /// version is on one of them, or nowhere. It is not safe during a ring change, since future owners
    /// are not asked. An unreadable record never counts, since it may become readable later.
    fn recovers_by(&self, cx: &Cx<'_>, state: &ReplicaState) -> bool {
        self.is_recovery()
            && matches!(state, ReplicaState::Present(_))
            && cx.cluster.others(&self.record_key).is_empty()
    }

    /// Handles a fallback's answer, which holds its hints for the key.
    pub(super) fn answer_of_fallback(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        answer: HintMessage,
    ) -> Flow {
        let (
            Some(FetchState::Waiting { .. }),
            HintMessage::Held {
                complete,
                hints,
                gc_epoch,
            },
        ) = (self.asked.get(&from), answer)
        else {
            return self.wait();
        };
        if gc_epoch < cx.replica.gc_epoch(self.record_key.token) {
            cx.send_gc_epoch(from, self.record_key.token);
            return self.ask_soon(cx);
        }
        let mut merged = VersionSet::new();
        for (_, bytes) in &hints {
            let decoded = format::decode(&self.record_key, bytes);
            match decoded {
                Ok(record) if merged.sync(&record.version_set).is_ok() => {}
                Ok(_) | Err(_) => {
                    cx.out.event(Event::DamagedMessage { from });
                    return self.failed(cx, from);
                }
            }
        }
        if merged.clock().is_empty() {
            return self.took(cx, from, FetchedCopy::Nothing, complete);
        }
        let record = Record::of(merged);
        let bytes = format::encode(&self.record_key, &record);
        let stored = Arc::new(Stored::new(record, bytes));
        self.took(cx, from, FetchedCopy::Full(stored), complete)
    }

    /// Returns the decoded record of an earlier answer with exactly these bytes, to avoid decoding twice.
    fn has_same(&self, bytes: &Bytes) -> Option<Arc<Stored>> {
        self.full().find(|stored| stored.has_bytes(bytes)).cloned()
    }
}
