//! The receiving side of a handoff: merges a page of records, syncs them to disk in one write, and
//! returns a receipt.
//!
//! The sender may include a record's hash instead of its contents. If the local record has that hash,
//! it is checked and synced as though it had been received. A receipt is valid only under the cluster
//! configuration in which the handoff started.

use std::collections::BTreeSet;

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::Limit;

use super::{RECORD_TIMEOUT, record_hash};
use crate::{
    effect::{event::Event, notice::Notice},
    message::{
        Class, Message, RpcId, Verdict,
        handoff::{HANDOFF_RECORDS_MAX, Handoff, HandoffRecord, Receipt},
    },
    model::versions::VersionVector,
    replica::{Caller, Done, Held, Job, Merge, OpHandle, Refusal},
    runtime::{
        context::Cx,
        operation::{Flow, Input, Operation, Operations},
    },
    storage::{format, gc_epochs::slot_of},
};

/// Maximum number of pages that a node receives at once.
const PAGES_MAX: usize = 32;

/// Starts to merge a page that `holder` hands off.
pub(crate) fn begin(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    holder: NodeId,
    id: RpcId,
    page: Handoff,
) {
    let count = page.records.len();
    if count > HANDOFF_RECORDS_MAX {
        return cx.out.event(Event::DamagedMessage { from: holder });
    }
    let running = operations.handles_of_type::<ReceiveOp>();
    let is_same = |op: &mut ReceiveOp| op.holder == holder && op.id == id;
    if running
        .iter()
        .any(|other| operations.get::<ReceiveOp>(*other).is_some_and(is_same))
    {
        return;
    }
    let mut op = ReceiveOp {
        handle: cx.out.new_handle(),
        holder,
        id,
        records: page.records,
        verdicts: vec![(Verdict::Durable, VersionVector::new()); count],
        is_merging: false,
        open_jobs: 0,
        stale_slots: BTreeSet::new(),
        deadline: cx.now.mono + RECORD_TIMEOUT,
    };
    if running.len() >= PAGES_MAX {
        op.refuse_all(Limit::StoreQueueBytes);
    } else {
        cx.together(|cx| op.read_hashed(cx));
    }
    if op.advance(cx) != Flow::Over {
        operations.register(op.handle, op);
    }
}

#[derive(Debug)]
struct ReceiveOp {
    handle: OpHandle,
    holder: NodeId,
    id: RpcId,
    records: Vec<HandoffRecord>,
    /// The receipt. A verdict stays `Durable` unless something fails, so it holds only once no job is open.
    verdicts: Vec<(Verdict, VersionVector)>,
    /// False while the records that came as hashes are read.
    is_merging: bool,
    open_jobs: usize,
    /// The slots whose GC epoch the holder has been sent.
    stale_slots: BTreeSet<u8>,
    deadline: Instant,
}

impl ReceiveOp {
    fn read_hashed(&mut self, cx: &mut Cx<'_>) {
        for (number, sent) in (0..).zip(&self.records) {
            if sent.hash.is_some() {
                cx.submit_for(Caller::Item(self.handle, number), &sent.key, Job::Read);
                self.open_jobs += 1;
            }
        }
    }

    fn advance(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.open_jobs == 0 && !self.is_merging {
            self.is_merging = true;
            cx.together(|cx| self.merge(cx));
        }
        if self.open_jobs > 0 {
            return self.wait();
        }
        if !cx.may_acknowledge() {
            self.refuse_all(Limit::Unregistered);
        }
        let reply = Receipt {
            verdicts: std::mem::take(&mut self.verdicts),
            share: cx.governor.grant_share_to_peer(),
        };
        cx.out.send(
            self.holder,
            Class::Data,
            Message::Receipt { id: self.id, reply },
        );
        Flow::Over
    }

    fn refuse_all(&mut self, limit: Limit) {
        self.verdicts
            .fill((Verdict::Overloaded(limit), VersionVector::new()));
    }

    fn merge(&mut self, cx: &mut Cx<'_>) {
        for ((number, sent), (verdict, _)) in (0..).zip(&mut self.records).zip(&mut self.verdicts) {
            if *verdict != Verdict::Durable {
                continue;
            }
            let record = std::mem::take(&mut sent.record);
            match format::decode(&sent.key, &record) {
                Err(_) => {
                    cx.out.event(Event::DamagedMessage { from: self.holder });
                    *verdict = failed("the record was corrupt on arrival");
                }
                Ok(_) if !cx.cluster.is_owned_here(&sent.key) => {
                    *verdict = failed("this node does not own the key");
                }
                Ok(decoded) => {
                    let caller = Caller::Item(self.handle, number);
                    let job = Job::MergeSynced(Merge::of(decoded, record, sent.gc_epoch));
                    cx.submit_for(caller, &sent.key, job);
                    // The receipt must carry the version vector that the merge stores, not the one that
                    // was sent.
                    cx.submit_for(caller, &sent.key, Job::ReadLatest);
                    self.open_jobs += 2;
                }
            }
        }
    }

    fn on_job_done(&mut self, cx: &mut Cx<'_>, number: usize, done: Done) {
        self.open_jobs -= 1;
        let sent = &mut self.records[number];
        let (verdict, vector) = &mut self.verdicts[number];
        let refusal = match done {
            Done::Read(Held::Present(stored)) if self.is_merging => {
                return vector.clone_from(stored.record.version_set.version_vector());
            }
            Done::Read(Held::Present(stored))
                if sent.hash == Some(record_hash(cx.cluster, &sent.key, &stored.bytes)) =>
            {
                return sent.record.clone_from(&stored.bytes);
            }
            Done::Read(_) => failed("this node lacks the record"),
            Done::Stored { durable: true } => return,
            Done::Stored { durable: false }
            | Done::Coordinated { .. }
            | Done::GcRequest(_)
            | Done::Strong(_) => Verdict::Stored,
            Done::Refused(Refusal::StaleGcEpoch) => {
                if self.stale_slots.insert(slot_of(sent.key.token)) {
                    cx.send_gc_epoch(self.holder, sent.key.token);
                }
                Verdict::Overloaded(Limit::GcEpoch)
            }
            Done::Refused(Refusal::Limit(limit)) => {
                cx.out.event(Event::Refused { limit });
                Verdict::Overloaded(limit)
            }
            Done::Refused(refusal) => {
                if refusal == Refusal::EqualDotsDiffer {
                    cx.out.event(Event::EqualDotsDiffer {
                        key: sent.key.clone(),
                        from: self.holder,
                    });
                }
                Verdict::Failed(refusal.name())
            }
        };
        if *verdict == Verdict::Durable {
            *verdict = refusal;
        }
    }
}

impl Operation for ReceiveOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> Flow {
        match input {
            Input::Notice(Notice::Item(number, done)) => {
                self.on_job_done(cx, number as usize, done);
                self.advance(cx)
            }
            // This node may have lost the keys, or its copies may no longer count.
            Input::Replan => {
                cx.refuse_stale_epoch(self.holder, self.id);
                Flow::Over
            }
            // The holder has given up.
            Input::Timeout if self.deadline <= cx.now.mono => Flow::Over,
            Input::Timeout
            | Input::Reply(_)
            | Input::Notice(_)
            | Input::Cancel
            | Input::Refresh => self.wait(),
        }
    }

    fn wait(&self) -> Flow {
        Flow::Until(self.deadline)
    }
}

fn failed(why: &str) -> Verdict {
    Verdict::Failed(why.to_owned())
}
