//! Reports what each replica of a key holds, and which hints exist for it. Nothing is merged or
//! repaired.

use quorate_dynamo::interface::client_version::to_version_with_conflicts;
use quorate_gossip::Instant;
use quorate_model::{
    storage::{
        RecordKey,
        format::{self, Record},
    },
    versions::{VersionSet, strong::Round},
};
use quorate_ring::{MemberId, Placement, Token};
use quorate_runtime::{
    context::{Cx, Origin},
    message::{ReplicaKeyState, fetch_record::Fetch, hint::FetchHints},
    operation_table::{Input, Operation, StepOutcome},
    replica::OpHandle,
    scatter_gather::ScatterGather,
};
use quorate_wire::{
    AgreementReport, CopyState, ErrorBody, Explanation, HintReport, ReplicaReport, Response,
    RoundReport, Version,
};

/// Asks the owners of a key for their records, and all members for their hints.
#[derive(Debug)]
pub(crate) struct ExplainOp {
    origin: Origin,
    record_key: RecordKey,
    /// The owners in order of preference.
    owners: Vec<MemberId>,
    records: ScatterGather<Fetch>,
    hints: ScatterGather<FetchHints>,
    deadline: Instant,
}

impl ExplainOp {
    pub(crate) fn start(
        cx: &mut Cx<'_>,
        handle: OpHandle,
        origin: Origin,
        key: RecordKey,
        deadline: Instant,
    ) -> Self {
        let mut op = Self {
            origin,
            record_key: key.clone(),
            owners: cx.cluster.owners(&key),
            records: ScatterGather::new(handle),
            hints: ScatterGather::new_with_separate_rpc_ids(handle),
            deadline: deadline.min(cx.now.mono + cx.limits.status_wait),
        };
        // Ask for no values: the report shows only the versions.
        let fetch = Fetch { key: key.clone(), digest_threshold: Some(0), cached_hash: None };
        op.records.call_all(cx, op.owners.iter().copied(), &fetch);
        let members = cx.cluster.ring.members().iter().map(|member| member.id);
        op.hints.call_all(cx, members, &FetchHints { key });
        op
    }

    /// Charges the records and hints that have arrived.
    fn reserve_memory(&mut self, cx: &mut Cx<'_>) -> Result<(), ErrorBody> {
        let records = self.records.responses().map(|(_, fetched)| match &fetched.state {
            ReplicaKeyState::Present(bytes) => bytes.len(),
            ReplicaKeyState::Absent
            | ReplicaKeyState::NotModified
            | ReplicaKeyState::Unreadable => 0,
        });
        let hints = self.hints.responses().flat_map(|(_, response)| &response.hints);
        let bytes = records.chain(hints.map(|(_, bytes)| bytes.len())).sum();
        cx.shrink_read_result_memory(&mut self.origin, 0);
        cx.reserve_read_result_memory(&mut self.origin, bytes)
    }

    fn build_explanation(&self, cx: &Cx<'_>) -> Explanation {
        let token = self.record_key.token;
        let partition = cx.cluster.ring.partitions().partition_of_token(Token::new(token));
        let placement = cx.cluster.catalogue.placement(self.record_key.bucket);
        let placement = placement.unwrap_or(Placement::ALL_REPLICAS);
        let fallbacks = cx.cluster.ring.fallbacks(partition, placement);
        let replicas = self.owners.iter().map(|node| self.replica_report(cx, *node));
        Explanation {
            token,
            partition: partition.0,
            replicas: replicas.collect(),
            fallbacks: fallbacks.map(|node| cx.cluster.member_name(node)).collect(),
            hints: self.hint_reports(cx),
        }
    }

    fn replica_report(&self, cx: &Cx<'_>, node: MemberId) -> ReplicaReport {
        let state = match self.records.response(node).map(|fetched| &fetched.state) {
            None => CopyState::Silent,
            Some(ReplicaKeyState::Absent) => CopyState::Absent,
            Some(ReplicaKeyState::Present(bytes)) => {
                match format::decode(&self.record_key, bytes) {
                    Ok(record) => {
                        return describe_stored_copy(cx, node, CopyState::Present, Some(&record));
                    }
                    Err(_) => CopyState::Unreadable,
                }
            }
            // `NotModified` cannot occur, because the request has no `cached_hash`.
            Some(ReplicaKeyState::NotModified | ReplicaKeyState::Unreadable) => {
                CopyState::Unreadable
            }
        };
        describe_stored_copy(cx, node, state, None)
    }

    fn hint_reports(&self, cx: &Cx<'_>) -> Vec<HintReport> {
        let mut reports = Vec::new();
        for (holder, response) in self.hints.responses() {
            for (owner, bytes) in &response.hints {
                if let Ok(record) = format::decode(&self.record_key, bytes) {
                    reports.push(HintReport {
                        holder: cx.cluster.member_name(holder),
                        owner: cx.cluster.member_name(*owner),
                        versions: client_versions(Some(&record.version_set)),
                        clock: version_vector_entries(Some(&record.version_set)),
                    });
                }
            }
        }
        reports
    }
}

impl Operation for ExplainOp {
    fn step(&mut self, cx: &mut Cx<'_>, input: Input) -> StepOutcome {
        match input {
            Input::Reply(reply) if self.hints.is_current_rpc(reply.id) => {
                self.hints.unpack_and_record_reply(cx, reply);
            }
            Input::Reply(reply) => self.records.unpack_and_record_reply(cx, reply),
            Input::Notice(_)
            | Input::Timeout
            | Input::Cancel
            | Input::ConfigChanged
            | Input::GcEpochRaised => {}
        }
        if let Err(error) = self.reserve_memory(cx) {
            return cx.finish_with_error(self.origin, error);
        }
        let expects_more = !self.records.is_complete()
            || self.hints.pending_nodes().any(|node| cx.cluster.can_reach(node));
        if expects_more && cx.now.mono < self.deadline {
            return self.next_wakeup();
        }
        cx.finish_with_response(self.origin, Response::Explained(self.build_explanation(cx)))
    }

    fn next_wakeup(&self) -> StepOutcome {
        StepOutcome::WaitUntil(self.deadline)
    }
}

fn describe_stored_copy(
    cx: &Cx<'_>,
    node: MemberId,
    state: CopyState,
    record: Option<&Record>,
) -> ReplicaReport {
    let suspect = record.is_some_and(|record| record.suspect);
    let version_set = record.map(|record| &record.version_set);
    ReplicaReport {
        node: cx.cluster.member_name(node),
        state: if suspect { CopyState::Suspect } else { state },
        versions: client_versions(version_set),
        clock: version_vector_entries(version_set),
        agreement: record.and_then(|record| paxos_report(cx, record)),
    }
}

fn paxos_report(cx: &Cx<'_>, record: &Record) -> Option<AgreementReport> {
    let version_set = &record.version_set;
    let vote = record.vote?;
    Some(AgreementReport {
        version: version_set.version_number()?,
        round: paxos_round_report(cx, version_set.ballot()?.round),
        accepted: vote.accepted,
        promised: paxos_round_report(cx, vote.promised),
    })
}

fn paxos_round_report(cx: &Cx<'_>, round: Round) -> RoundReport {
    let mut voters = cx.cluster.config.voters.iter();
    let voter = voters.find(|voter| voter.uuid == round.actor.uuid);
    RoundReport {
        epoch: round.epoch().get(),
        number: round.round_number(),
        node: voter.map_or_else(
            || round.actor.uuid.to_string(),
            |voter| cx.cluster.member_name(voter.node),
        ),
    }
}

fn client_versions(version_set: Option<&VersionSet>) -> Vec<Version> {
    let Some(set) = version_set else {
        return Vec::new();
    };
    // Show the value of a computed version, such as a counter's, because its dot identifies no write.
    let with_value = set.mode_behavior().has_computed_value();
    set.siblings()
        .map(|(dot, sibling)| to_version_with_conflicts(set, dot, sibling, with_value))
        .collect()
}

fn version_vector_entries(version_set: Option<&VersionSet>) -> Vec<(String, u64)> {
    let vector = version_set.into_iter().flat_map(|c| c.version_vector().iter());
    let vector = vector.filter(|(actor, _)| !actor.is_placeholder());
    vector.map(|(actor, n)| (actor.to_string(), n)).collect()
}
