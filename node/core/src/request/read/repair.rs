//! Read repair: decides which replicas are repaired, and whether the read waits for that.
//!
//! A majority read waits if a later majority read might otherwise miss its result. It then answers
//! when enough replicas hold the result, no matter which: if one refuses the repair (its disk is
//! full) or is silent, another replica is asked, which may hold the result already. The local
//! damaged record is recovered only if all other replicas have answered since the damage was found.
//! A repair is always a merge.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_ring::NodeId;
use quorate_wire::{ErrorBody, ErrorCode};

use super::{Asked, Phase, ReadOp, known::Known};
use crate::{
    cluster::show_key,
    replica::{Caller, Job, Merge},
    runtime::{
        context::Cx,
        event::Event,
        operation::{Flow, Operation as _},
    },
    storage::{format, format::Record},
    versions::Container,
};

impl ReadOp {
    /// Repairs the replicas that answered with less than `merged`. Waits for that if a later
    /// majority read might otherwise miss the result.
    pub(super) fn repair_stale(&mut self, cx: &mut Cx<'_>, merged: Container) -> Flow {
        let behind = |known: &Known| match known.outline() {
            Some(outline) => !same(outline, &merged),
            None => !merged.clock().is_empty(),
        };
        let mut holders = BTreeSet::new();
        let mut stale = Vec::new();
        for (node, asked) in &self.asked {
            if let Asked::Answered { known, .. } = asked
                && !self.fallbacks.contains(node)
            {
                if behind(known) {
                    stale.push(*node);
                } else {
                    holders.insert(*node);
                }
            }
        }
        let recovery =
            self.own_suspect && self.damage.is_some() && self.others_answered(cx.cluster.me);
        if recovery && !stale.contains(&cx.cluster.me) {
            holders.remove(&cx.cluster.me);
            stale.push(cx.cluster.me);
        }
        if stale.is_empty() {
            return self.end(cx, Ok(&merged));
        }
        // An answer that needs fallbacks makes no promise about later reads. It does not matter if
        // fallbacks were asked, but enough replicas answered before them.
        let replicas = self.replicas_answered();
        let quorum = usize::from(self.quorum);
        let majority = self.replicas.len() < 2 * quorum && quorum <= replicas;
        let blocking = majority && holders.len() < self.holders_needed();
        let record = Record::of(merged.clone());
        let bytes = format::encode(&self.address, &record);
        let patience = stale.iter().map(|node| cx.patience(*node)).max();
        let patience = patience.unwrap_or(cx.limits.replica_limit_max);
        for node in stale {
            self.repair(cx, node, &merged, &bytes, blocking, recovery);
        }
        if blocking {
            self.phase = Phase::Repairing {
                merged,
                holders,
                refusals: BTreeMap::new(),
            };
            self.late = cx.now.mono + patience;
            self.wake = self.late;
            return self.wait();
        }
        self.end(cx, Ok(&merged))
    }

    pub(super) fn repair(
        &mut self,
        cx: &mut Cx<'_>,
        node: NodeId,
        merged: &Container,
        bytes: &Bytes,
        blocking: bool,
        recovery: bool,
    ) {
        if node != cx.cluster.me {
            cx.repair(
                &self.address,
                node,
                (merged, bytes, self.generation),
                blocking.then_some(self.key),
            );
            return;
        }
        let job = Job::Merge(Merge {
            incoming: merged.clone(),
            bytes: Some(bytes.clone()),
            recovers: self.damage.filter(|_| recovery),
            generation: self.generation,
            may_vote: false,
        });
        cx.out.event(Event::ReadRepair {
            replica: node,
            blocking,
        });
        let caller = if blocking {
            self.own_repairs += 1;
            Caller::Op(self.key)
        } else {
            Caller::Nobody
        };
        cx.submit_for(caller, &self.address, job);
    }

    pub(super) fn others_answered(&self, me: NodeId) -> bool {
        let counts = |node: &NodeId| {
            matches!(
                self.asked.get(node),
                Some(Asked::Answered { counts: true, .. })
            ) && !self.fallbacks.contains(node)
        };
        self.replicas.iter().filter(|node| **node != me).all(counts)
    }

    /// The number of replicas that must hold the result, so that every later majority read asks at
    /// least one of them. It does not depend on the size of this read's quorum.
    pub(super) fn holders_needed(&self) -> usize {
        self.replicas.len() - self.replicas.len() / 2
    }

    /// A repair of the local record is stored.
    pub(super) fn repaired_here(&mut self, cx: &mut Cx<'_>) -> Flow {
        self.own_repairs = self.own_repairs.saturating_sub(1);
        if self.outdated_repairs > 0 {
            self.outdated_repairs -= 1;
            return self.wait();
        }
        self.repaired(cx, cx.cluster.me)
    }

    pub(super) fn repaired(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Flow {
        let needed = self.holders_needed();
        let Phase::Repairing {
            merged, holders, ..
        } = &mut self.phase
        else {
            return self.wait();
        };
        holders.insert(node);
        if holders.len() < needed {
            return self.wait();
        }
        let merged = std::mem::take(merged);
        self.end(cx, Ok(&merged))
    }

    /// A replica refused the repair: another one may hold the result instead.
    pub(super) fn not_repaired(&mut self, cx: &mut Cx<'_>, node: NodeId, why: String) -> Flow {
        if let Phase::Repairing { refusals, .. } = &mut self.phase {
            refusals.insert(node, why);
            self.ask_another_replica(cx);
        }
        self.wait()
    }

    /// Asks the best replica that has not been asked yet. False if there is none.
    pub(super) fn ask_another_replica(&mut self, cx: &mut Cx<'_>) -> bool {
        let next = self.next(cx);
        if let Some(node) = next {
            self.ask(cx, node, false);
        }
        next.is_some()
    }

    /// Another replica answers during a repair. If it lacks the result, it is repaired as well.
    pub(super) fn may_hold(&mut self, cx: &mut Cx<'_>, node: NodeId) -> Flow {
        let Phase::Repairing { merged, .. } = &self.phase else {
            return self.wait();
        };
        if self.fallbacks.contains(&node) {
            return self.wait();
        }
        let known = self.asked.get(&node).and_then(Asked::known);
        let outline = known.and_then(Known::outline);
        if outline.is_some_and(|outline| outline.clock().dominates(merged.clock())) {
            return self.repaired(cx, node);
        }
        self.bring(cx, &[node]);
        self.wait()
    }

    /// All replicas have been asked, and too few hold the result. Sends the repairs again: messages
    /// may have been lost, and a replica that refused may have room by now.
    pub(super) fn repair_again(&mut self, cx: &mut Cx<'_>) {
        self.ask_again(cx);
        let Phase::Repairing { holders, .. } = &self.phase else {
            return;
        };
        let lacks = |node: &&NodeId| self.has_answered(**node) && !holders.contains(node);
        let lacking: Vec<NodeId> = self.replicas.iter().filter(lacks).copied().collect();
        let pause = lacking.iter().map(|node| cx.patience(*node) * 2).max();
        if let Some(pause) = pause {
            self.late = cx.now.mono + pause + cx.jitter(pause);
        }
        self.bring(cx, &lacking);
    }

    /// Sends the result to these replicas.
    fn bring(&mut self, cx: &mut Cx<'_>, nodes: &[NodeId]) {
        let Phase::Repairing { merged, .. } = &self.phase else {
            return;
        };
        let record = Record::of(merged.clone());
        let bytes = format::encode(&self.address, &record);
        for node in nodes {
            self.repair(cx, *node, &record.container, &bytes, true, false);
        }
    }

    /// The error if too few replicas held the result by the deadline.
    pub(super) fn not_spread(&self, cx: &Cx<'_>, refusals: &BTreeMap<NodeId, String>) -> ErrorBody {
        let refused = refusals
            .iter()
            .map(|(node, why)| format!("{}: {why}", cx.cluster.name(*node)));
        let mut troubles: Vec<String> = refused.collect();
        let down = self
            .replicas
            .iter()
            .filter(|node| !cx.cluster.reaches(**node));
        troubles.extend(down.map(|node| format!("{}: out of reach", cx.cluster.name(*node))));
        let message = format!(
            "replicas of key {} differ, and fewer than {} of {} could be brought up to date in time \
             ({}). Try again, or ask for fewer with --r",
            show_key(&self.address.key),
            self.holders_needed(),
            self.replicas.len(),
            troubles.join(", "),
        );
        ErrorBody::new(ErrorCode::Unavailable, message)
    }
}

/// True if two states have the same versions and the same clock.
fn same(a: &Container, b: &Container) -> bool {
    let dots = |(dot, _)| dot;
    a.clock() == b.clock() && a.siblings().map(dots).eq(b.siblings().map(dots))
}
