//! The acceptor's side of strong keys: passes `Prepare` and `Accept` to the local replica, and
//! sends its votes.

use quorate_ring::NodeId;

use crate::{
    effect::event::Event,
    message::{Class, Message, RpcId, strong::StrongMessage},
    model::versions::strong::Round,
    replica::{Agreed, Caller, Done, Job, Refusal, Voted},
    runtime::{context::Cx, operation::Operations},
    storage::{RecordKey, format},
};

/// Handles a proposer's request, or passes an acceptor's answer to the local proposer. A node that
/// may not vote yet stays silent, so that the proposer asks again.
pub(crate) fn message(
    cx: &mut Cx<'_>,
    operations: &mut Operations,
    from: NodeId,
    id: RpcId,
    body: StrongMessage,
) {
    let (address, round, job) = match body {
        StrongMessage::Prepare { key, round, .. } => (key, Some(round), Job::Promise(round)),
        StrongMessage::Accept {
            key,
            record,
            generation,
            ..
        } => match format::decode_with_base(&key, &record) {
            Ok((decoded, base)) => {
                let round = decoded.container.ballot().map(|ballot| ballot.round);
                let job = Job::Accept(decoded.container, base, generation);
                (key, round, job)
            }
            Err(_) => return cx.out.event(Event::DamagedMessage { from }),
        },
        StrongMessage::Promised { .. }
        | StrongMessage::Accepted { .. }
        | StrongMessage::Refused { .. } => {
            return operations.answer(id, |op| op.on_strong(cx, from, body));
        }
    };

    let Some(round) = round.filter(|_| cx.may_vote(&address)) else {
        return;
    };
    if !cx.is_current(&address, round) {
        // A ring change has ended the proposer's Paxos round.
        let first = Round::first(cx.cluster.ring.epoch().get() << 32);
        return answer(cx, from, id, Voted::Refused(first), &address);
    }
    cx.submit_for(Caller::Proposer(from, id), &address, job);
}

/// Sends this replica's vote to the proposer, once the vote is on disk.
pub(crate) fn voted(cx: &mut Cx<'_>, to: NodeId, id: RpcId, address: &RecordKey, done: Done) {
    match done {
        Done::Strong(Agreed::Voted(voted)) if cx.may_vote(address) => {
            answer(cx, to, id, voted, address);
        }
        Done::Refused(Refusal::OldGeneration) => cx.tell_behind(to, address.token),
        Done::Refused(Refusal::BaseMissing) => {
            let key = address.clone();
            cx.out
                .send(to, Class::Data, Message::BaseMissing { id, key });
        }
        Done::Refused(Refusal::Limit(limit)) => cx.out.event(Event::Refused { limit }),
        Done::Read(_)
        | Done::Coordinated { .. }
        | Done::Stored { .. }
        | Done::GcRequest(_)
        | Done::Strong(_)
        | Done::Refused(_) => {}
    }
}

fn answer(cx: &mut Cx<'_>, to: NodeId, id: RpcId, voted: Voted, address: &RecordKey) {
    let body = match voted {
        Voted::Promised(stored) => StrongMessage::Promised {
            record: stored.bytes.clone(),
            generation: cx.replica.generation(address.token),
        },
        Voted::Accepted(ballot) => StrongMessage::accepted(ballot),
        Voted::Refused(promised) => StrongMessage::Refused { promised },
    };
    cx.out.send(to, Class::Data, Message::Strong { id, body });
}
