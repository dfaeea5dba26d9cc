//! Tests of whole runs, of the exhaustive search, and of the failure detector at scale.

mod exhaustive_search;
mod gossip;
mod mutants;
mod ring_changes;

use quorate_sim::{
    Options,
    run::{replay::RunSpec, soak::Summary},
};

fn assert_no_violation(summary: &Summary) {
    if let Some((spec, violation)) = summary.violations.first() {
        panic!("{violation}\n{summary}\n{spec}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn first_seeds_pass_with_and_without_message_encoding() {
    let mut summary = Summary::default();
    for seed in 0..10 {
        let spec = RunSpec { seconds: Some(10), ..RunSpec::new(seed) };
        let report = summary.run(spec, false);
        summary.rerun_unencoded(spec, &report);
    }
    assert_no_violation(&summary);
    assert!(summary.acknowledged > 1_000, "{summary}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn rings_smaller_than_n_violate_no_guarantee() {
    let mut summary = Summary::default();
    let small = (0..).filter(|seed| Options::from_seed(*seed).nodes < 3);
    for seed in small.take(6) {
        summary.run(RunSpec::new(seed), false);
    }
    assert_no_violation(&summary);
}

/// On busy, ordered links, each message waits about a second behind late ones. A forwarded retry needs three
/// round trips, which no node can fit into the timeout of 3 s.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn forwarded_writes_may_time_out_behind_late_messages() {
    let spec = RunSpec::new(14_200_376);
    let net = Options::from_seed(spec.seed).net;
    assert!(!net.reorder && net.tail_max > 1_000_000_000, "the seed has other links now");
    let mut summary = Summary::default();
    summary.run(spec, false);
    assert_no_violation(&summary);
}

/// Most of seven nodes in two sites lose power about once a second.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn faults_that_prevent_all_writes_become_rarer() {
    let mut summary = Summary::default();
    summary.run(RunSpec::new(1_099_525_929_481), false);
    assert_no_violation(&summary);
}

/// Two members are rebuilt at once, and one of them stores two configurations before it adopts the first.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn quarantine_ends_when_configurations_overtake_its_start() {
    let mut summary = Summary::default();
    summary.run(RunSpec::new(15_000_029), false);
    assert_no_violation(&summary);
}

/// Thirteen shards wait outside a ring of three, whose first node is cut off from the start.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn members_know_shards_outside_the_ring_without_the_first_node() {
    let mut summary = Summary::default();
    summary.run(RunSpec::new(15_000_175), false);
    assert_no_violation(&summary);
}

/// Property W12: shifting all wall clocks by the same amount changes no dot and no response. Skew between
/// nodes is a separate fault class, and may change the timing of responses.
///
/// Timestamps in operation ids also affect timing: an id's hash decides when a record evicts old ids, and a
/// record's size paces its transfer. With such ids, the shifted run need only violate no guarantee.
#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn shifting_all_wall_clocks_changes_no_outcome() {
    for seed in 0..5 {
        let run = |wall_shift_ms, dated_ids| {
            let mut options = Options::mixed(seed);
            options.duration = 10_000_000_000;
            options.classes.clock = false;
            options.wall_shift_ms = wall_shift_ms;
            options.dated_ids = dated_ids;
            quorate_sim::run(options, false)
        };
        let shift_ms = -4_000_000_000;
        assert_eq!(run(0, false).history_hash, run(shift_ms, false).history_hash, "seed {seed}");
        let violation = run(shift_ms, true).violation;
        assert!(violation.is_none(), "seed {seed}: {violation:?}");
    }
}

#[test]
fn same_seed_gives_identical_run() {
    let spec = RunSpec { seconds: Some(5), ..RunSpec::new(4) };
    let mut summary = Summary::default();
    let first = summary.run(spec, false);
    let second = summary.run(spec, false);
    assert_no_violation(&summary);
    assert_eq!((first.hash, first.events), (second.hash, second.events));
}
