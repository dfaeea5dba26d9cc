//! Recovers the damaged record of a strong key.
//!
//! The damaged record has also lost this node's Paxos promise, on which a proposer may still rely.
//! So all other owners first promise a new round, which ends every earlier round. Then the newest
//! state among them replaces the record.

use std::{collections::BTreeSet, time::Duration};

use quorate_gossip::Instant;
use quorate_ring::{NodeId, Phase};

use crate::{
    message::{Class, Message, strong::StrongMessage},
    model::{
        gc_epoch::GcEpoch,
        quorum::Quorum,
        versions::{VersionSet, strong::Round},
    },
    replica::{Caller, DamageId, Job, OpHandle},
    runtime::{
        context::Cx,
        operation::{Flow, Operation},
        resend::Resend,
    },
    storage::{RecordKey, format},
};

/// The time limit of one attempt. The next access to the key starts another attempt.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct RecoveryOp {
    key: OpHandle,
    record_key: RecordKey,
    damage: DamageId,
    /// All owners except this node.
    others: Quorum,
    round: Round,
    promised: BTreeSet<NodeId>,
    newest: VersionSet,
    gc_epoch: GcEpoch,
    rpc: u8,
    resend: Resend,
    deadline: Instant,
}

impl RecoveryOp {
    /// Starts a recovery. None if there is no other owner, if one is out of reach, or during a ring
    /// change.
    pub(crate) fn start(cx: &mut Cx<'_>, key: OpHandle, record_key: RecordKey) -> Option<Self> {
        let mut others = cx.cluster.owners(&record_key);
        others.retain(|node| *node != cx.cluster.me);
        let ready = cx.cluster.config.phase == Phase::Stable && cx.may_vote(&record_key);
        if others.is_empty() || !ready || !others.iter().all(|node| cx.cluster.reaches(*node)) {
            return None;
        }
        let damage = cx.replica.damage(&record_key)?;
        let rpc_timeout = others.iter().map(|node| cx.rpc_timeout(*node)).max()?;
        let mut op = Self {
            key,
            damage,
            others: Quorum::all_of(others),
            round: Round::first(cx.replica.gc_epoch(record_key.token).get()),
            record_key,
            promised: BTreeSet::new(),
            newest: VersionSet::new(),
            gc_epoch: GcEpoch::ZERO,
            rpc: 0,
            resend: Resend::new(rpc_timeout * 2),
            deadline: cx.now.mono + TIMEOUT,
        };
        op.prepare(cx, op.round);
        Some(op)
    }

    fn prepare(&mut self, cx: &mut Cx<'_>, above: Round) {
        if let Ok(round) = cx.replica.next_round(above, cx.cluster.ring.epoch()) {
            self.round = round;
        }
        self.gc_epoch = cx.replica.gc_epoch(self.record_key.token);
        self.rpc = self.rpc.wrapping_add(1);
        self.promised.clear();
        self.newest = VersionSet::new();
        self.ask(cx);
    }

    fn ask(&mut self, cx: &mut Cx<'_>) {
        self.resend.start(cx.now.mono);
        for node in self.others.missing(|node| self.promised.contains(&node)) {
            let key = self.record_key.clone();
            let body = StrongMessage::Prepare {
                epoch: cx.cluster.ring.epoch(),
                key,
                round: self.round,
            };
            let id = self.key.rpc(self.rpc);
            cx.out.send(node, Class::Data, Message::Strong { id, body });
        }
    }
}

impl Operation for RecoveryOp {
    fn wait(&self) -> Flow {
        Flow::Until(self.resend.due().min(self.deadline))
    }

    fn on_strong(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: StrongMessage) -> Flow {
        match answer {
            StrongMessage::Promised { record, gc_epoch } => {
                if gc_epoch < cx.replica.gc_epoch(self.record_key.token) {
                    cx.send_gc_epoch(from, self.record_key.token);
                } else if let Ok(decoded) = format::decode(&self.record_key, &record) {
                    self.promised.insert(from);
                    self.newest.sync(&decoded.version_set).ok();
                }
            }
            StrongMessage::Refused { promised } => self.prepare(cx, promised),
            StrongMessage::Prepare { .. }
            | StrongMessage::Accept { .. }
            | StrongMessage::Accepted { .. } => {}
        }
        if !self.others.is_met(|node| self.promised.contains(&node)) {
            return self.wait();
        }
        let state = std::mem::take(&mut self.newest);
        let job = Job::Recover(self.damage, self.round, state);
        cx.submit_for(Caller::Nobody, &self.record_key, job);
        Flow::Over
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if self.deadline <= cx.now.mono {
            return Flow::Over;
        }
        if self.resend.is_due(cx.now.mono) {
            self.resend.double();
            self.ask(cx);
        }
        self.wait()
    }

    /// Gives up after a ring change, because the promises may come from former owners.
    fn replan(&mut self, _: &mut Cx<'_>) -> Flow {
        Flow::Over
    }

    fn refresh(&mut self, _: &mut Cx<'_>, slot: u8) -> Flow {
        if crate::storage::gc_epochs::slot_of(self.record_key.token) == slot {
            return Flow::Over;
        }
        self.wait()
    }

    fn expects(&self, round: u8) -> bool {
        round == self.rpc
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::node::fixture::{Fixture, node, record, record_key};

    #[test]
    fn a_record_is_recovered_only_when_all_other_owners_have_promised() {
        let mut fixture = Fixture::new(3);
        fixture.plant("lock", Bytes::from_static(b"rotten"));
        fixture.get("lock", 1);
        let cx = &mut fixture.node.shared.cx();
        let key = cx.out.op_key();
        let record_key = record_key(cx.cluster, "lock");
        let record = record(&record_key, VersionSet::new());
        let mut recover = RecoveryOp::start(cx, key, record_key).expect("the damage is known");
        for (owner, is_over) in [(2, false), (2, false), (3, true)] {
            let body = StrongMessage::Promised {
                record: record.clone(),
                gc_epoch: GcEpoch::ZERO,
            };
            assert_eq!(
                recover.on_strong(cx, node(owner), body) == Flow::Over,
                is_over
            );
        }
    }
}
