//! Tests of cluster time and of last-write-wins timestamps.

use std::time::Duration;

use quorate_gossip::Instant;

use super::*;

const HOUR_MS: u64 = 3_600_000;
const START_MS: u64 = 1_750_000_000_000;

fn at(mono_ms: u64, wall_ms: u64) -> ClockReading {
    let mono = Instant::from_nanos(0) + Duration::from_millis(mono_ms);
    ClockReading { mono, wall_ms }
}

fn peer(id: u64) -> MemberId {
    MemberId::new(id)
}

#[test]
fn clock_skew_between_sites_is_detected_although_own_site_agrees() {
    let now = at(0, START_MS);
    let mut clock = HybridClock::new();
    clock.set_ring_members((2..=6).map(peer).collect());
    clock.set_site_members(vec![peer(2), peer(3)]);
    clock.record_peer_clock(peer(2), START_MS, now);
    assert!(clock.all_sites_agree_on_time(now), "the other site has not reported");
    clock.record_peer_clock(peer(3), START_MS, now);
    for far in 4..=6 {
        clock.record_peer_clock(peer(far), START_MS + HOUR_MS, now);
    }
    assert_eq!(clock.majority_confirmed_time_ms(now), Some(START_MS));
    assert!(!clock.all_sites_agree_on_time(now));
}

/// Returns a clock that may issue timestamps, with two peers whose clocks show `START_MS`.
fn clock() -> HybridClock {
    let mut clock = HybridClock::new();
    let now = at(0, START_MS);
    clock.record_peer_clock(peer(2), START_MS, now);
    clock.record_peer_clock(peer(3), START_MS, now);
    clock.begin_timestamp_bound_read(IoId(1));
    assert!(clock.on_timestamp_bound_read(IoId(1), &Ok(None), now));
    assert!(clock.extend_timestamp_bound(now, IoId(2)).is_some());
    assert!(clock.extend_timestamp_bound(now, IoId(3)).is_none(), "one at a time");
    assert!(clock.on_timestamp_bound_written(IoId(2), true));
    clock
}

#[test]
fn clock_skewed_by_hours_is_outvoted() {
    let mut clock = clock();
    for wall in [START_MS + HOUR_MS, START_MS - HOUR_MS] {
        let timestamp = clock.next_timestamp(at(100, wall)).unwrap();
        assert_eq!(timestamp.unix_ms(), START_MS + 100);
    }
    let ahead = HlcTimestamp::from_unix_ms(START_MS + HOUR_MS);
    assert!(!clock.advance_past_timestamp(ahead, at(100, START_MS + HOUR_MS)));
}

#[test]
fn time_estimate_uses_earlier_of_two_clocks() {
    let mut clock = HybridClock::new();
    let now = at(0, START_MS + HOUR_MS);
    clock.record_peer_clock(peer(2), START_MS, now);
    assert_eq!(clock.estimated_time_ms(now), START_MS);
}

#[test]
fn message_delay_does_not_lower_time_estimate() {
    let mut clock = clock();
    for mono_ms in [1_000, 2_000] {
        let now = at(mono_ms, START_MS + mono_ms - 5_000);
        clock.record_peer_clock(peer(2), START_MS + mono_ms - 30, now);
        clock.record_peer_clock(peer(3), START_MS + mono_ms - 20, now);
        assert!(START_MS + mono_ms - 2 <= clock.estimated_time_ms(now));
    }
    let now = at(3_000, START_MS - 2_000);
    clock.record_peer_clock(peer(2), START_MS + 1_000, now);
    clock.record_peer_clock(peer(3), START_MS + 1_000, now);
    assert_eq!(clock.estimated_time_ms(now), START_MS + 1_000, "clocks were put back");
}

#[test]
fn monotonic_clock_drift_does_not_skew_rare_samples() {
    let mut clock = clock();
    for minute in 1..=60 {
        let wall_ms = START_MS + minute * 60_000;
        let now = at(minute * 60_012, wall_ms);
        clock.record_peer_clock(peer(2), wall_ms, now);
        clock.record_peer_clock(peer(3), wall_ms, now);
        assert_eq!(clock.majority_confirmed_time_ms(now), Some(wall_ms));
    }
}

#[test]
fn timestamps_require_majority_of_clocks() {
    let mut clock = clock();
    clock.confirmed_offset = None;
    clock.set_ring_members((2..=6).map(peer).collect());
    assert_eq!(clock.next_timestamp(at(1, START_MS)), Err(Limit::ClocksCompared));
    clock.set_ring_members((2..=5).map(peer).collect());
    assert!(clock.next_timestamp(at(1, START_MS)).is_ok());
}

#[test]
fn cluster_time_is_unconfirmed_until_third_clock_breaks_tie() {
    for wrong in [START_MS - 120_000, START_MS - 2_000, START_MS + 2_000] {
        let mut clock = HybridClock::new();
        let now = at(0, wrong);
        clock.set_ring_members(vec![peer(2), peer(3)]);
        assert_eq!(clock.majority_confirmed_time_ms(now), None);
        clock.record_peer_clock(peer(2), START_MS, now);
        assert!(clock.knows_majority_of_clocks());
        assert_eq!(clock.majority_confirmed_time_ms(now), None);
        clock.record_peer_clock(peer(3), START_MS, now);
        assert_eq!(clock.majority_confirmed_time_ms(now), Some(START_MS));
    }
}

#[test]
fn confirmed_time_advances_when_one_of_two_clocks_jumps() {
    let mut clock = HybridClock::new();
    clock.set_ring_members(vec![peer(2)]);
    clock.record_peer_clock(peer(2), START_MS, at(0, START_MS));
    let now = at(5_000, START_MS - HOUR_MS);
    clock.record_peer_clock(peer(2), START_MS + 5_000, now);
    assert_eq!(clock.majority_confirmed_time_ms(now), Some(START_MS + 5_000));
}

/// Returns the clock of a node in a ring of `members` correct clocks, whose wall clock has just gained
/// `gain_ms` on its monotonic clock.
fn after_wall_clock_gain(members: u64, gain_ms: u64) -> (HybridClock, ClockReading) {
    let mut clock = HybridClock::new();
    clock.set_ring_members((2..=members).map(peer).collect());
    assert!(!clock.detect_suspend(at(0, START_MS)));
    for id in 2..=members {
        clock.record_peer_clock(peer(id), START_MS, at(0, START_MS));
    }
    let now = at(0, START_MS + gain_ms);
    assert_eq!(clock.majority_confirmed_time_ms(now), None, "even before the next input");
    assert!(clock.detect_suspend(now));
    clock.discard_samples(now);
    assert!(!clock.detect_suspend(now));
    assert_eq!(clock.estimated_time_ms(now), now.wall_ms);
    assert_eq!(clock.earliest_estimate_ms(now), START_MS);
    assert_eq!(clock.majority_confirmed_time_ms(now), None);
    (clock, now)
}

#[test]
fn peer_that_was_suspended_too_does_not_confirm_old_time() {
    let (mut clock, now) = after_wall_clock_gain(3, 12_000);
    clock.record_peer_clock(peer(2), START_MS, now);
    assert_eq!(clock.majority_confirmed_time_ms(now), None);
    clock.record_peer_clock(peer(3), now.wall_ms, now);
    assert_eq!(clock.majority_confirmed_time_ms(now), Some(now.wall_ms));
}

#[test]
fn old_time_returns_if_clocks_have_only_stepped_apart() {
    for (others_ms, expected) in [(START_MS, Some(START_MS)), (START_MS + HOUR_MS, None)] {
        let (mut clock, now) = after_wall_clock_gain(4, 5_000);
        for (id, wall_ms) in [(2, others_ms), (3, others_ms), (4, now.wall_ms)] {
            clock.record_peer_clock(peer(id), wall_ms, now);
        }
        assert_eq!(clock.majority_confirmed_time_ms(now), expected);
    }
}

#[test]
fn small_steps_keep_time_until_they_add_up_to_second_without_confirmation() {
    let mut clock = HybridClock::new();
    clock.set_ring_members(vec![peer(2)]);
    let mut step_to = |gain_ms, is_peer_up| {
        let now = at(0, START_MS + gain_ms);
        if clock.detect_suspend(now) {
            clock.discard_samples(now);
        }
        if is_peer_up {
            clock.record_peer_clock(peer(2), now.wall_ms, now);
        }
        clock.majority_confirmed_time_ms(now).map(|ms| ms - START_MS)
    };
    assert_eq!(step_to(0, true), Some(0));
    assert_eq!(step_to(900, true), Some(900));
    for gain_ms in [1_200, 1_500, 1_800] {
        assert_eq!(step_to(gain_ms, false), Some(900));
    }
    assert_eq!(step_to(2_000, false), None);
    assert_eq!(step_to(2_000, true), Some(2_000));
}

#[test]
fn doubt_is_refuted_only_if_old_time_is_confirmed_again() {
    for (peers_ms, is_refuted) in [(START_MS, true), (START_MS + 5_000, false)] {
        let (mut clock, now) = after_wall_clock_gain(3, 5_000);
        assert!(!clock.is_doubt_refuted());
        for id in [2, 3] {
            clock.record_peer_clock(peer(id), peers_ms, now);
        }
        assert_eq!(clock.is_doubt_refuted(), is_refuted);
    }
}

#[test]
fn slow_response_counts_only_if_its_delay_cannot_explain_it() {
    let now = at(900, START_MS + 900);
    let is_slow = |wall_ms, rtt_ms| clock().is_sample_merely_slow(peer(2), wall_ms, rtt_ms, now);
    assert!(is_slow(START_MS, 900));
    assert!(!is_slow(START_MS, 10), "the clock was put back");
    assert!(!is_slow(START_MS + 2_000, 900));
}

#[test]
fn short_suspends_add_up() {
    let mut clock = HybridClock::new();
    let detected = [0, 200, 400].map(|slept| clock.detect_suspend(at(0, START_MS + slept)));
    assert_eq!(detected, [false, false, true]);
}

proptest::proptest! {
    /// A time that a majority confirms is correct, whatever the other clocks show and whichever
    /// have reported.
    #[test]
    fn confirmed_time_is_correct_despite_minority_of_wrong_clocks(
        errors in proptest::collection::vec(-5_000_i64..5_000, 0..4),
        more in 1_usize..3,
        order in proptest::collection::vec(0_u32..100, 9),
    ) {
        let right = vec![0; errors.len() + more];
        let mut clocks: Vec<_> = order.iter().zip([errors, right].concat()).collect();
        clocks.sort_by_key(|(position, _)| **position);
        let wall = |at: usize| START_MS.saturating_add_signed(clocks[at].1);
        let mut clock = HybridClock::new();
        let now = at(0, wall(0));
        clock.set_ring_members((1..clocks.len() as u64).map(peer).collect());
        for other in 1..clocks.len() {
            clock.record_peer_clock(peer(other as u64), wall(other), now);
            let error = clock.majority_confirmed_time_ms(now).map_or(0, |ms| ms.abs_diff(START_MS));
            assert!(error <= CLOCK_AGREEMENT_TOLERANCE_MS);
        }
        assert_eq!(clock.majority_confirmed_time_ms(now), Some(START_MS));
    }
}

#[test]
fn timestamps_increase_when_clocks_go_back() {
    let mut clock = clock();
    let mut before = clock.next_timestamp(at(500, START_MS + 500)).unwrap();
    for wall in [START_MS + 500, START_MS, START_MS - 5_000] {
        let now = at(500, wall);
        clock.record_peer_clock(peer(2), wall, now);
        let timestamp = clock.next_timestamp(now).unwrap();
        assert!(before < timestamp);
        before = timestamp;
    }
}

#[test]
fn timestamps_increase_across_restart() {
    let mut first = clock();
    let timestamp = first.next_timestamp(at(900, START_MS + 900)).unwrap();
    let write = first.extend_timestamp_bound(at(3_000, START_MS + 3_000), IoId(4)).unwrap();
    let Write::Put { value, .. } = write else { unreachable!("a bound is put") };
    let mut second = HybridClock::new();
    let now = at(0, START_MS - 19_000);
    assert_eq!(second.next_timestamp(now), Err(Limit::StampLease), "nothing is known yet");
    second.begin_timestamp_bound_read(IoId(1));
    second.on_timestamp_bound_read(IoId(1), &Ok(Some(value)), now);
    assert_eq!(second.next_timestamp(now), Err(Limit::ClockSkew), "the clock is too far behind");
    let now = at(0, START_MS);
    assert_eq!(
        second.next_timestamp(now),
        Err(Limit::StampLease),
        "all timestamps below the bound may have been issued"
    );
    second.extend_timestamp_bound(now, IoId(2)).unwrap();
    assert!(second.on_timestamp_bound_written(IoId(2), true));
    assert!(timestamp < second.next_timestamp(now).unwrap());
}

/// Sets all clocks an hour ahead for a moment, in which `clock` issues a timestamp and raises
/// its bound.
fn jump_clocks_ahead(clock: &mut HybridClock) -> Write {
    let now = at(1_000, START_MS + HOUR_MS);
    for id in [2, 3] {
        clock.record_peer_clock(peer(id), now.wall_ms, now);
    }
    let write = clock.extend_timestamp_bound(now, IoId(7)).unwrap();
    assert!(clock.on_timestamp_bound_written(IoId(7), true));
    assert!(START_MS + HOUR_MS <= clock.next_timestamp(now).unwrap().unix_ms());
    write
}

#[test]
fn timestamps_rewind_after_fast_clocks_are_corrected() {
    let mut clock = clock();
    let before = clock.next_timestamp(at(900, START_MS + 900)).unwrap();
    jump_clocks_ahead(&mut clock);
    let now = at(5_000, START_MS + 5_000);
    assert_eq!(clock.rewind_if_ahead(now), None, "the peers have not reported yet");
    clock.record_peer_clock(peer(2), now.wall_ms, now);
    assert_eq!(clock.next_timestamp(now), Err(Limit::ClockSkew));
    assert_eq!(clock.rewind_if_ahead(now), Some(HOUR_MS - 5_000));
    assert_eq!(clock.rewind_if_ahead(now), None, "once");
    let timestamp = clock.next_timestamp(now).unwrap();
    assert!(before < timestamp && timestamp.unix_ms() <= now.wall_ms + SKEW_MAX_MS);
    let of_then = HlcTimestamp::from_unix_ms(START_MS + HOUR_MS);
    assert!(!clock.advance_past_timestamp(of_then, now));
    assert!(clock.next_timestamp(now).unwrap() < of_then);
}

#[test]
fn timestamps_rewind_after_restart_once_two_peers_confirm_earlier_time() {
    let Write::Put { value, .. } = jump_clocks_ahead(&mut clock()) else {
        unreachable!("a bound is put")
    };
    let mut second = HybridClock::new();
    let now = at(0, START_MS + 9_000);
    second.begin_timestamp_bound_read(IoId(1));
    second.on_timestamp_bound_read(IoId(1), &Ok(Some(value)), now);
    second.record_peer_clock(peer(2), START_MS - HOUR_MS, now);
    assert_eq!(second.rewind_if_ahead(now), None, "two clocks that differ");
    second.record_peer_clock(peer(3), now.wall_ms, now);
    assert!(second.rewind_if_ahead(now).is_some());
    assert!(second.next_timestamp(now).unwrap().unix_ms() <= now.wall_ms + SKEW_MAX_MS);
}

#[test]
fn repeated_restarts_do_not_push_timestamps_ahead() {
    let mut stored = None;
    for start in 0..100 {
        let now = at(0, START_MS + start * 1_000);
        let mut clock = HybridClock::new();
        clock.begin_timestamp_bound_read(IoId(1));
        assert!(clock.on_timestamp_bound_read(IoId(1), &Ok(stored), now));
        let Some(Write::Put { value, .. }) = clock.extend_timestamp_bound(now, IoId(2)) else {
            unreachable!("all timestamps up to the bound may have been issued")
        };
        assert!(clock.on_timestamp_bound_written(IoId(2), true));
        let timestamp = clock.next_timestamp(now).unwrap();
        assert!(timestamp.unix_ms() <= now.wall_ms + TIMESTAMP_BOUND_LEAD_MS);
        stored = Some(value);
    }
}

#[test]
fn timestamps_are_issued_only_below_upper_bound_stored_on_disk() {
    let mut clock = clock();
    let late = at(TIMESTAMP_BOUND_LEAD_MS, START_MS + TIMESTAMP_BOUND_LEAD_MS);
    assert_eq!(clock.next_timestamp(late), Err(Limit::StampLease));
    clock.extend_timestamp_bound(late, IoId(5)).unwrap();
    assert!(clock.on_timestamp_bound_written(IoId(5), false), "rejected by the disk");
    assert_eq!(clock.next_timestamp(late), Err(Limit::StampLease));
    clock.extend_timestamp_bound(late, IoId(6)).unwrap();
    assert!(clock.on_timestamp_bound_written(IoId(6), true));
    assert!(clock.next_timestamp(late).is_ok());
}

#[test]
fn timestamp_bound_corruption_is_detected() {
    let good = encode_timestamp_bound(START_MS);
    assert_eq!(decode_timestamp_bound(&good), Some(START_MS));
    for bit in 0..good.len() * 8 {
        let mut bad = good.to_vec();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(decode_timestamp_bound(&bad), None);
    }
}
