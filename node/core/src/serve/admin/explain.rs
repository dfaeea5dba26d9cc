//! Reports what each replica of a key holds, and which hints exist for it. Nothing is merged or
//! repaired.

use std::collections::BTreeMap;

use quorate_gossip::Instant;
use quorate_ring::{NodeId, Partition, Placement};
use quorate_wire::{
    AgreementReport, CopyState, Explanation, HintReport, ReplicaReport, Response, RoundReport,
    Version,
};

use crate::{
    effect::notice::Notice,
    message::{Class, Message, ReplicaState, RpcId, hint::HintMessage},
    model::versions::{VersionSet, strong::Round},
    replica::{Done, Held, Job, OpHandle},
    runtime::{
        context::{Cx, Origin},
        operation::{FetchAnswer, Flow, Operation, Spawned},
    },
    serve::version,
    storage::{
        RecordKey,
        format::{self, Record},
    },
};

#[derive(Debug)]
pub(crate) struct ExplainOp {
    origin: Origin,
    record_key: RecordKey,
    partition: Partition,
    replicas: Vec<NodeId>,
    reports: BTreeMap<NodeId, ReplicaReport>,
    /// All members of the cluster; each is asked for its hints for the key.
    others: Vec<NodeId>,
    hints: BTreeMap<NodeId, Vec<HintReport>>,
    deadline: Instant,
}

impl ExplainOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        key: OpHandle,
        origin: Origin,
        record_key: RecordKey,
        deadline: Instant,
    ) -> Self {
        let replicas = cx.cluster.owners(&record_key);
        let token = quorate_ring::Token::new(record_key.token);
        let partition = cx.cluster.ring.partitions().of(token);
        for node in replicas.clone() {
            if node == cx.cluster.me {
                cx.submit(key, &record_key, Job::Read);
                continue;
            }
            let message = Message::Fetch {
                id: RpcId(key.0),
                epoch: cx.cluster.ring.epoch(),
                key: record_key.clone(),
                // Ask for no values: the report shows only the versions.
                full_max: Some(0),
                known: None,
            };
            cx.out.send(node, Class::Data, message);
        }
        let members = cx.cluster.ring.members().iter();
        let others: Vec<NodeId> = members.map(|member| member.id).collect();
        for node in &others {
            let body = HintMessage::Ask {
                key: record_key.clone(),
            };
            let id = RpcId(key.0);
            cx.out.send(*node, Class::Data, Message::Hint { id, body });
        }
        let deadline = deadline.min(cx.now.mono + cx.limits.status_wait);
        Self {
            origin,
            record_key,
            partition,
            replicas,
            reports: BTreeMap::new(),
            others,
            hints: BTreeMap::new(),
            deadline,
        }
    }

    fn took(&mut self, cx: &mut Cx<'_>, node: NodeId, report: ReplicaReport) -> Flow {
        if self.replicas.contains(&node) {
            self.reports.insert(node, report);
        }
        self.check(cx)
    }

    fn check(&mut self, cx: &mut Cx<'_>) -> Flow {
        let silent = |node: &NodeId| cx.cluster.reaches(*node) && !self.hints.contains_key(node);
        if self.reports.len() < self.replicas.len() || self.others.iter().any(silent) {
            return self.wait();
        }
        self.end(cx)
    }

    fn end(&mut self, cx: &mut Cx<'_>) -> Flow {
        let mut replicas = Vec::with_capacity(self.replicas.len());
        for node in &self.replicas {
            let found = self.reports.remove(node);
            replicas.push(found.unwrap_or_else(|| report(cx, *node, CopyState::Silent, None)));
        }
        let placement = cx.cluster.catalogue.placement(self.record_key.bucket);
        let placement = placement.unwrap_or(Placement::ALL);
        let fallbacks = cx.cluster.ring.fallbacks(self.partition, placement);
        let reply = Explanation {
            token: self.record_key.token,
            partition: self.partition.0,
            replicas,
            fallbacks: fallbacks.map(|node| cx.cluster.name(node)).collect(),
            hints: std::mem::take(&mut self.hints)
                .into_values()
                .flatten()
                .collect(),
        };
        cx.reply(self.origin, Response::Explained(reply));
        Flow::Over
    }
}

impl Operation for ExplainOp {
    fn wait(&self) -> Flow {
        Flow::Until(self.deadline)
    }

    fn notice(&mut self, cx: &mut Cx<'_>, notice: Notice, _: &mut Spawned) -> Flow {
        let me = cx.cluster.me;
        let report = match notice {
            Notice::Local(Done::Read(Held::Absent)) => report(cx, me, CopyState::Absent, None),
            Notice::Local(Done::Read(Held::Unreadable)) => {
                report(cx, me, CopyState::Unreadable, None)
            }
            Notice::Local(Done::Read(Held::Present(stored))) => {
                report(cx, me, CopyState::Present, Some(&stored.record))
            }
            Notice::Local(_)
            | Notice::Read(_)
            | Notice::Repaired(_)
            | Notice::SlowRead
            | Notice::Rows(..)
            | Notice::Feed(..)
            | Notice::Due
            | Notice::Answered(..)
            | Notice::Page(_) => {
                return self.wait();
            }
        };
        self.took(cx, me, report)
    }

    fn on_hint(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: HintMessage) -> Flow {
        if let HintMessage::Held { hints, .. } = answer
            && self.others.contains(&from)
        {
            let kept = hints.iter().filter_map(|(owner, bytes)| {
                let record = format::decode(&self.record_key, bytes);
                record.ok().map(|record| HintReport {
                    holder: cx.cluster.name(from),
                    owner: cx.cluster.name(*owner),
                    versions: shown(Some(&record.version_set)),
                    clock: clock(Some(&record.version_set)),
                })
            });
            let kept = kept.collect();
            self.hints.insert(from, kept);
        }
        self.check(cx)
    }

    fn on_fetched(&mut self, cx: &mut Cx<'_>, from: NodeId, answer: FetchAnswer) -> Flow {
        let report = match answer.state {
            ReplicaState::Absent => report(cx, from, CopyState::Absent, None),
            // `Known` is never the answer, because the request names no record.
            ReplicaState::Known | ReplicaState::Unreadable => {
                report(cx, from, CopyState::Unreadable, None)
            }
            ReplicaState::Present(bytes) => match format::decode(&self.record_key, &bytes) {
                Ok(record) => report(cx, from, CopyState::Present, Some(&record)),
                Err(_) => report(cx, from, CopyState::Unreadable, None),
            },
        };
        self.took(cx, from, report)
    }

    fn timeout(&mut self, cx: &mut Cx<'_>) -> Flow {
        if cx.now.mono < self.deadline {
            return self.wait();
        }
        self.end(cx)
    }
}

fn report(cx: &Cx<'_>, node: NodeId, state: CopyState, record: Option<&Record>) -> ReplicaReport {
    let suspect = record.is_some_and(|record| record.suspect);
    let version_set = record.map(|record| &record.version_set);
    ReplicaReport {
        node: cx.cluster.name(node),
        state: if suspect { CopyState::Suspect } else { state },
        versions: shown(version_set),
        clock: clock(version_set),
        agreement: record.and_then(|record| agreement(cx, record)),
    }
}

fn agreement(cx: &Cx<'_>, record: &Record) -> Option<AgreementReport> {
    let version_set = &record.version_set;
    let vote = record.vote?;
    Some(AgreementReport {
        version: version_set.strong()?.version,
        round: round(cx, version_set.ballot()?.round),
        accepted: vote.accepted,
        promised: round(cx, vote.promised),
    })
}

fn round(cx: &Cx<'_>, round: Round) -> RoundReport {
    let mut voters = cx.cluster.config.voters.iter();
    let voter = voters.find(|voter| voter.uuid == round.actor.uuid);
    RoundReport {
        epoch: round.epoch().get(),
        number: round.number(),
        node: voter.map_or_else(
            || round.actor.uuid.to_string(),
            |voter| cx.cluster.name(voter.node),
        ),
    }
}

fn shown(version_set: Option<&VersionSet>) -> Vec<Version> {
    let versions = version_set.into_iter().flat_map(VersionSet::siblings);
    let is_counter = version_set.and_then(VersionSet::counter).is_some();
    versions
        .map(|(dot, sibling)| version(dot, sibling, is_counter))
        .collect()
}

fn clock(version_set: Option<&VersionSet>) -> Vec<(String, u64)> {
    let clock = version_set.into_iter().flat_map(|c| c.clock().iter());
    // The base of a counter has an entry that belongs to no node.
    let clock = clock.filter(|(actor, _)| actor.uuid != quorate_ring::NodeUuid::ANY);
    clock.map(|(actor, n)| (actor.to_string(), n)).collect()
}
