//! Tests that `top` finds hot keys among many cold ones, and that the slow log stays bounded.

use quorate_wire::{ErrorBody, ErrorCode, GetReply, GetRequest, SlowRequest, WriteReply};

use super::{
    slow_log::{self, ENTRIES_PER_LATENCY_CLASS},
    timeline::truncate_for_report,
    top_keys::{self, LARGEST_KEYS_PERIOD, REQUEST_RATE_PERIOD},
    *,
};
use crate::{fixtures::member_id, message::Role};

const ID: RequestId = RequestId(1);

fn at(time: Duration) -> ClockReading {
    ClockReading { mono: Instant::START + time, wall_ms: time.as_millis().try_into().unwrap() }
}

fn user() -> Principal {
    Principal::for_internal_request("shop", Role::Write)
}

fn get(key: &str) -> Request {
    Request::Get(GetRequest {
        bucket: "b".to_owned(),
        key: key.to_owned().into(),
        ..GetRequest::default()
    })
}

/// Runs a get from `began` for `ms` milliseconds.
fn serve(activity: &mut RequestTracker, began: Duration, ms: u64, key: &str, response: &Response) {
    activity.begin_client_request(at(began), ID, &user(), &get(key));
    activity.attach_op_to_request(OpHandle(1));
    activity.set_current_request(at(began + Duration::from_millis(ms)), OpHandle(1));
    activity.on_client_reply(ID, response);
    activity.clear_current_request();
}

fn slow_requests(activity: &RequestTracker, now: Duration, limit: u32) -> Vec<SlowRequest> {
    let name = |node: MemberId| node.to_string();
    activity.slow.report(at(now).mono, limit, member_id(1), name)
}

#[test]
fn top_ranks_hot_key_first_within_one_period() {
    let got = Response::Got(GetReply::default());
    for per_second in [100_u32, 20_000] {
        let mut activity = RequestTracker::new(member_id(1));
        // The key becomes hot after 7 s, and all others are read once.
        for number in 0..12 * per_second {
            let is_hot = number >= 7 * per_second && number % 20 == 0;
            let key = if is_hot { 0 } else { number + 1 }.to_string();
            let began = Duration::from_secs(number.into()) / per_second;
            serve(&mut activity, began, 0, &key, &got);
        }
        let now = at(Duration::from_secs(12)).mono;
        let report = activity.top.report(now);
        let per_minute = 60 * u64::from(per_second);
        let hot = per_minute / 20 * 5 / 7;
        assert_eq!(report.keys[0].key, "0");
        assert!(report.keys[0].per_minute.abs_diff(hot) < hot / 4);
        assert!(report.users[0].per_minute.abs_diff(per_minute) < per_minute / 50);
        let both = top_keys::merge_node_reports(&[&report, &report], Vec::new());
        assert_eq!(both.keys[0].per_minute, 2 * report.keys[0].per_minute);
        assert_eq!(activity.top.report(now + 2 * REQUEST_RATE_PERIOD).keys, []);
        assert!(activity.open.is_empty() && activity.by_operation.is_empty());
    }
}

#[test]
fn top_reports_largest_value() {
    let mut activity = RequestTracker::new(member_id(1));
    for number in 0..5_000_usize {
        let bytes = if number == 3_000 { 9_000 } else { number };
        let put = Request::Put(WriteRequest {
            key: number.to_string().into(),
            value: Some(vec![0; bytes].into()),
            ..WriteRequest::default()
        });
        activity.begin_client_request(at(Duration::ZERO), ID, &user(), &put);
        activity.on_client_reply(ID, &Response::Written(WriteReply::default()));
    }
    let largest = activity.top.report(at(LARGEST_KEYS_PERIOD).mono).largest;
    assert_eq!(largest[0].key, "3000");
    assert_eq!([largest[0].bytes, largest[1].bytes], [9_000, 4_999]);
    assert_eq!(activity.top.report(at(2 * LARGEST_KEYS_PERIOD).mono).largest, []);
}

#[test]
fn slow_log_keeps_slowest_request_despite_flood() {
    let mut activity = RequestTracker::new(member_id(1));
    let got = Response::Got(GetReply::default());
    let error = |code| Response::Error(ErrorBody::new(code, "why"));
    let rejected = error(ErrorCode::Overloaded);
    let conflict = error(ErrorCode::Conflict);
    serve(&mut activity, Duration::ZERO, 2_000, "very", &got);
    for second in 2..200 {
        let now = Duration::from_secs(second);
        serve(&mut activity, now, 0, "failed", &rejected);
        serve(&mut activity, now, 0, "own fault", &conflict);
        serve(&mut activity, now, 9, "quick", &got);
        serve(&mut activity, now, 10, "slightly", &got);
    }
    let now = Duration::from_secs(200);
    let three = slow_requests(&activity, now, 3);
    assert_eq!(three[2].message.as_deref(), Some("why"));
    let keys: Vec<_> = three.into_iter().map(|request| request.key).collect();
    assert_eq!(keys, ["very", "slightly", "failed"]);
    let all = slow_requests(&activity, now, u32::MAX);
    assert_eq!(all.len(), 1 + 2 * ENTRIES_PER_LATENCY_CLASS);
    assert_eq!(slow_requests(&activity, now + slow_log::REPORTED_ENTRY_AGE_MAX, 9), []);
}

#[test]
fn dropped_bucket_leaves_top_and_slow_even_with_request_in_progress() {
    let mut activity = RequestTracker::new(member_id(1));
    let failed = Response::Error(ErrorBody::new(ErrorCode::Overloaded, "why"));
    serve(&mut activity, Duration::ZERO, 0, "finished", &failed);
    activity.begin_client_request(at(Duration::ZERO), ID, &user(), &get("open"));
    activity.forget_bucket("bb");
    assert_eq!(slow_requests(&activity, Duration::ZERO, 9).len(), 1);
    activity.forget_bucket("b");
    activity.on_client_reply(ID, &failed);
    assert_eq!(slow_requests(&activity, Duration::ZERO, 9), []);
    let report = activity.top.report(at(Duration::ZERO).mono);
    assert!(report.keys.is_empty() && report.buckets.is_empty());
}

#[test]
fn tracking_data_of_request_that_never_finishes_is_freed() {
    let mut activity = RequestTracker::new(member_id(1));
    let write = WriteRequest::default();
    activity.begin_forwarded_write(
        at(Duration::ZERO),
        member_id(2),
        RpcId(7),
        &user(),
        &write,
        None,
    );
    activity.attach_op_to_request(OpHandle(9));
    let got = Response::Got(GetReply::default());
    serve(&mut activity, TIMELINE_AGE_MAX + LEAKED_TIMELINE_SWEEP_INTERVAL, 0, "k", &got);
    assert!(activity.open.is_empty() && activity.by_operation.is_empty());
}

#[test]
fn long_key_label_is_truncated_at_char_boundary_with_hash() {
    let expected = "€".repeat(85) + "…";
    assert!(truncate_for_report("€".repeat(99).as_bytes()).starts_with(expected.as_bytes()));
    assert_eq!(truncate_for_report(&[0x80; 999]).len(), 256 + "…01234567".len());
    assert_ne!(truncate_for_report(&[b'k'; 300]), truncate_for_report(&[b'k'; 301]));
    assert_eq!(&truncate_for_report(b"short")[..], b"short");
}

#[test]
fn timeline_blames_unresponsive_replica_replaced_by_fallback() {
    let after = |ms| at(Duration::from_millis(ms));
    let summary = RequestSummary::from_forwarded_write(&WriteRequest::default(), &user());
    let mut timeline = Timeline::new(summary, after(0));
    timeline.record_call(member_id(2), CallKind::Write, after(0).mono);
    timeline.record_call(member_id(4), CallKind::Write, after(90).mono);
    timeline.record_response(member_id(4), CallKind::Write, after(100).mono);
    timeline.end(after(100).mono, &Response::Written(WriteReply::default()));
    assert_eq!(timeline.slowest_awaited_nodes(), [member_id(2)]);
}

#[test]
fn forwarded_slow_write_reports_coordinator_wait_causes() {
    let waited = |node: &str, causes: &[&str], micros| SlowRequest {
        node: node.to_owned(),
        waited_for: causes.iter().map(ToString::to_string).collect(),
        micros,
        ..SlowRequest::default()
    };
    let forwarded = waited("n1", &["n2", "n3"], 2_000_000);
    let mut attempt = waited("n2", &["n3"], 1_900_000);
    attempt.forwarded_by = Some("n1".to_owned());
    let merged = slow_log::merge_node_logs(&[&forwarded, &attempt], 1);
    assert_eq!(merged, [waited("n1", &["n3"], 2_000_000)]);
    attempt.ended_ms = 60_000;
    assert_eq!(slow_log::merge_node_logs(&[&forwarded, &attempt], 2)[0], forwarded);
}
