//! Tests which replies a `ScatterGather` counts, and when it resends requests.

use super::*;
use crate::{
    context::SharedState,
    fixtures::{member_id, sent_messages, shared_state},
    message::{
        Message,
        maintenance::{DiscardQuarantined, MaintenanceMessage},
    },
};

const OPERATION: OpHandle = OpHandle(5);
const CALL: DiscardQuarantined = DiscardQuarantined { keys: Vec::new() };
const PAUSE: Duration = Duration::from_millis(10);

/// Returns a round in which nodes 2 and 3 are pending.
fn pending_round() -> (SharedState, ScatterGather<DiscardQuarantined>) {
    let mut shared = shared_state(4);
    let mut gather = ScatterGather::new(OPERATION);
    gather.call_all(&mut shared.cx(), [member_id(2), member_id(3)], &CALL);
    gather.start_resend_timer(&shared.cx(), ResendTimer::new(PAUSE));
    assert_eq!(recipients(&mut shared), [member_id(2), member_id(3)]);
    (shared, gather)
}

fn recipients(shared: &mut SharedState) -> Vec<MemberId> {
    sent_messages(&mut shared.out).into_iter().map(|(to, _)| to).collect()
}

fn reply(from: usize, id: RpcId, count: u64) -> Reply {
    let body = MaintenanceMessage::Discarded { count };
    Reply { from: member_id(from), id, body: ReplyBody::Message(Message::Maintenance { id, body }) }
}

#[test]
fn gather_ignores_duplicate_and_unrequested_replies() {
    let (mut shared, mut gather) = pending_round();
    for (from, count) in [(2, 7), (2, 8), (4, 9)] {
        gather.unpack_and_record_reply(&mut shared.cx(), reply(from, gather.id, count));
    }
    assert!(gather.pending_nodes().eq([member_id(3)]));
    assert_eq!(gather.take_responses(), LiteMap::from_iter([(member_id(2), 7)]));
}

#[test]
fn gather_ignores_reply_of_wrong_type() {
    let (mut shared, gather) = pending_round();
    let mut other = reply(2, gather.id, 0);
    other.body = ReplyBody::Message(Message::Status { id: gather.id });
    assert_eq!(gather.unpack_awaited_reply(&mut shared.cx(), other), None);
}

#[test]
fn gather_ignores_replies_from_earlier_rounds() {
    let (mut shared, mut gather) = pending_round();
    let cx = &mut shared.cx();
    let first = gather.id;
    let secondary = ScatterGather::<DiscardQuarantined>::new_with_separate_rpc_ids(OPERATION).id;
    assert_eq!(OpHandle::from_rpc_id(secondary), OPERATION);
    for _ in 0..1_000 {
        gather.begin_next_round();
        gather.call(cx, member_id(2), CALL);
        gather.unpack_and_record_reply(cx, reply(2, first, 1));
        gather.unpack_and_record_reply(cx, reply(2, secondary, 2));
        gather.unpack_and_record_reply(cx, reply(2, gather.id, 3));
        assert_eq!(gather.response(member_id(2)), Some(&3));
        assert_eq!(OpHandle::from_rpc_id(gather.id), OPERATION);
    }
}

#[test]
fn gather_resends_with_backoff_until_response_is_recorded() {
    let (mut shared, mut gather) = pending_round();
    gather.unpack_and_record_reply(&mut shared.cx(), reply(2, gather.id, 0));
    assert!(gather.unpack_awaited_reply(&mut shared.cx(), reply(3, gather.id, 0)).is_some());
    let mut resent = Vec::new();
    for pauses in 1..10 {
        shared.cluster.now.mono = shared.cluster.now.mono + PAUSE;
        gather.resend_if_due(&mut shared.cx());
        resent.extend(recipients(&mut shared).into_iter().map(|to| (pauses, to)));
    }
    assert_eq!(resent, [1, 3, 7].map(|pauses| (pauses, member_id(3))));
}

#[test]
fn gather_resends_pending_call_after_stale_epoch() {
    let (mut shared, mut gather) = pending_round();
    gather.record_response(member_id(2), 0);
    for from in 2..=4 {
        let mut rejection = reply(from, gather.id, 0);
        rejection.body = ReplyBody::StaleEpoch;
        gather.unpack_and_record_reply(&mut shared.cx(), rejection);
    }
    assert_eq!(recipients(&mut shared), [member_id(3)]);
    assert!(!gather.is_complete());
}

#[test]
fn gather_restart_cancels_calls_and_timer() {
    let (mut shared, mut gather) = pending_round();
    let now = shared.cluster.now.mono;
    let deadline = now + 5 * PAUSE;
    assert_eq!(gather.next_wakeup(deadline), StepOutcome::WaitUntil(now + PAUSE));
    gather.begin_next_round();
    gather.resend(&mut shared.cx());
    assert_eq!(recipients(&mut shared), []);
    assert_eq!(gather.next_wakeup(deadline), StepOutcome::WaitUntil(deadline));
}
