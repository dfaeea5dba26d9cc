//! The acceptor's side of strong keys: passes `Prepare` and `Accept` to the local replica, and
//! sends its votes.

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::{RecordKey, format},
    versions::strong::Round,
};
use quorate_ring::MemberId;
use quorate_runtime::{
    context::Cx,
    effect::observability_event::Event,
    message::{
        Message, RpcId, TrafficClass,
        strong_paxos::{StrongRequest, StrongVote},
    },
    replica::{AcceptorVote, Job, JobRequester, JobResult, PaxosResult, Rejection},
};

/// Handles a proposer's request. A node that may not vote yet does not respond, so the proposer retries.
pub(crate) fn on_paxos_request(cx: &mut Cx<'_>, from: MemberId, id: RpcId, request: StrongRequest) {
    let (record_key, round, job) = match request {
        StrongRequest::Prepare { key, round } => (key, Some(round), Job::Promise(round)),
        StrongRequest::Accept { key, record, gc_epoch } => {
            match format::decode_record_or_delta(&key, &record) {
                Ok((decoded, base)) => {
                    let round = decoded.version_set.ballot().map(|ballot| ballot.round);
                    let job = Job::Accept(decoded.version_set, base, gc_epoch);
                    (key, round, job)
                }
                Err(_) => return cx.out.emit_event(Event::CorruptMessage { from }),
            }
        }
    };

    let Some(round) = round.filter(|_| cx.may_vote_in_paxos(&record_key)) else {
        return;
    };
    if !cx.is_paxos_round_valid(&record_key, round) {
        // A ring change has ended the proposer's Paxos round.
        let first = Round::lowest_with_sequence(
            GcEpoch::first_in_ring_epoch(cx.cluster.ring.epoch()).get(),
        );
        return send_vote(cx, from, id, AcceptorVote::Rejected(first), &record_key);
    }
    // A reader also sends `Accept`, when it writes back the state of another node's round.
    if matches!(job, Job::Accept(..))
        && cx.cluster.config.voter_data_dir_id(from) == Some(round.actor.uuid)
    {
        cx.latencies.health.record_paxos_proposer(from, record_key.token, cx.now.mono);
    }
    cx.submit_job_for_requester(JobRequester::Proposer(from, id), &record_key, job);
}

/// Sends this replica's vote to the proposer, once the vote is on disk.
pub(crate) fn on_vote_stored(
    cx: &mut Cx<'_>,
    to: MemberId,
    id: RpcId,
    record_key: &RecordKey,
    done: JobResult,
) {
    match done {
        JobResult::Strong(PaxosResult::Voted(voted)) if cx.may_vote_in_paxos(record_key) => {
            send_vote(cx, to, id, voted, record_key);
        }
        JobResult::Rejected(Rejection::StaleGcEpoch) => {
            cx.reject_stale_gc_epoch(to, record_key.token);
        }
        JobResult::Rejected(Rejection::BaseMissing) => {
            let key = record_key.clone();
            cx.out.send(to, TrafficClass::Data, Message::BaseMissing { id, key });
        }
        JobResult::Rejected(Rejection::Limit(limit)) => {
            cx.out.emit_event(Event::Rejected { limit });
        }
        JobResult::Read(_)
        | JobResult::Coordinated { .. }
        | JobResult::Stored { .. }
        | JobResult::GcStarted(_)
        | JobResult::Strong(_)
        | JobResult::Rejected(_) => {}
    }
}

fn send_vote(
    cx: &mut Cx<'_>,
    to: MemberId,
    id: RpcId,
    voted: AcceptorVote,
    record_key: &RecordKey,
) {
    let vote = match voted {
        AcceptorVote::Promised(stored) => StrongVote::Promised {
            record: stored.bytes.clone(),
            gc_epoch: cx.replica.gc_epoch(record_key.token),
        },
        AcceptorVote::Accepted(ballot) => StrongVote::accepted(ballot),
        AcceptorVote::Rejected(promised) => StrongVote::Rejected { promised },
    };
    cx.out.send(to, TrafficClass::Data, Message::StrongVoted { id, vote });
}
