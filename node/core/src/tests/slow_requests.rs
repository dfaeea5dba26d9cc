//! Tests that `quorate slow` names the replica or the disk that a request has waited for.

use quorate_wire::{MaintenanceReply, MaintenanceRequest, SlowReport};

use super::*;

/// Requests the slow request log. Only the node under test responds.
fn slow_report(fixture: &mut Fixture) -> SlowReport {
    let request = fixture.request(MaintenanceRequest::Slow { limit: 10 }.with_timeout(5_000));
    fixture.advance_ms(1_100);
    let Some(Response::Maintenance(MaintenanceReply::Slow(report))) = fixture.reply_for(request)
    else {
        panic!("{:?}", fixture.reply_for(request));
    };
    report.clone()
}

#[test]
fn slow_log_blames_late_replica() {
    let mut fixture = Fixture::new(3);
    let request = fixture.put("k", |write| write.w = Some(3));
    let id = fixture.take_replicate_messages()[0].1;
    fixture.advance_ms(1);
    fixture.ack_durable(member_id(2), id);
    fixture.advance_ms(199);
    fixture.ack_durable(member_id(3), id);
    fixture.expect_written(request);
    let report = slow_report(&mut fixture);
    let [found] = &report.requests[..] else {
        panic!("{report:?}");
    };
    assert_eq!([&found.op, &found.node], ["put", "n1"]);
    assert_eq!(found.waited_for, ["n3"]);
    assert_eq!(found.micros, 200_000);
    assert_eq!(report.silent, ["n2", "n3"]);
}

#[test]
fn slow_log_ignores_unneeded_unresponsive_replica() {
    let mut fixture = Fixture::new(3);
    let request = fixture.put("k", |write| write.w = Some(2));
    let id = fixture.take_replicate_messages()[0].1;
    fixture.advance_ms(200);
    fixture.ack_durable(member_id(2), id);
    fixture.expect_written(request);
    assert_eq!(slow_report(&mut fixture).requests[0].waited_for, ["n2"]);
}

#[test]
fn slow_log_blames_late_disk() {
    let mut fixture = Fixture::new(1);
    fixture.hold_disk_completions();
    let request = fixture.put("k", |_| ());
    fixture.advance_ms(50);
    fixture.release_disk_completions();
    fixture.expect_written(request);
    assert_eq!(slow_report(&mut fixture).requests[0].waited_for, ["disk of n1"]);
}

#[test]
fn slow_log_omits_immediately_cancelled_read() {
    let mut fixture = Fixture::new(3);
    let request = fixture.get("k", 3);
    fixture.cancel(request);
    assert_eq!(fixture.error_code(request), "unavailable");
    assert_eq!(slow_report(&mut fixture).requests, []);
}

#[test]
fn slow_log_ignores_reply_after_read_quorum() {
    let mut fixture = Fixture::new(3);
    let request = fixture.put("k", |write| write.retry = true);
    let mut sent = take_fetches(&mut fixture);
    while sent.len() < 2 {
        assert_eq!(fixture.reply_for(request), None);
        fixture.advance_ms(1);
        sent.extend(take_fetches(&mut fixture));
    }
    fixture.hold_disk_completions();
    for (peer, id) in sent {
        fixture.receive_from(peer, fetch_reply(id, ReplicaKeyState::Absent));
    }
    let (peer, id) = fixture.take_replicate_messages()[0];
    fixture.ack_durable(peer, id);
    let other = if peer == member_id(2) { member_id(3) } else { member_id(2) };
    let verdict = WriteAck::Failed(String::new());
    fixture.receive_from(other, Message::Replicated { id, verdict });
    fixture.advance_ms(3_000);
    fixture.release_disk_completions();
    fixture.expect_written(request);
    assert_eq!(slow_report(&mut fixture).requests[0].waited_for, ["disk of n1"]);
}
