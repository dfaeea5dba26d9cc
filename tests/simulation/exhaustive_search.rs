//! The exhaustive search over histories, as deep as a quick test allows; `quorate-sim search` goes deeper.
//!
//! Without any one of the four rules that keep dots unique, the search finds a shortest history that loses an
//! acknowledged write. With all rules, it finds none.

use quorate_core::model::versions::NewActorRule;
use quorate_sim::exhaustive_search::{
    self, Reports, gc,
    ring_change::{OwnerChange, TransitionRule},
};

/// Returns the length of the shortest history that loses a write if this rule for unique dots is left out.
fn shortest_loss_without(rule: NewActorRule) -> usize {
    let reports = exhaustive_search::dot_allocation(9, &[rule]);
    let lost = reports.lost_write();
    lost.unwrap_or_else(|| panic!("nothing is lost without {rule:?}:\n{reports}"))
        .steps
        .len()
}

fn assert_no_violation(reports: &Reports) {
    if let Some(finding) = reports.violation() {
        panic!("{finding}\n{reports}");
    }
}

#[test]
fn without_rule_0_a_power_cut_loses_a_write() {
    assert_eq!(shortest_loss_without(NewActorRule::Restart), 7);
}

#[test]
fn without_rule_1_a_hand_off_loses_a_write() {
    assert_eq!(shortest_loss_without(NewActorRule::Absent), 6);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn without_rule_2_a_lost_key_loses_a_write() {
    assert_eq!(shortest_loss_without(NewActorRule::LostWrites), 9);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn without_rule_3_a_lost_key_loses_a_write() {
    assert_eq!(shortest_loss_without(NewActorRule::ReceivedOwnDot), 9);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn with_all_rules_no_short_history_loses_a_write_or_reuses_a_dot() {
    assert_no_violation(&exhaustive_search::dot_allocation(9, &[]));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_request_repeated_elsewhere_takes_effect_once_in_every_short_history() {
    assert_no_violation(&exhaustive_search::retries(9));
}

#[test]
fn a_request_stamped_by_whoever_executes_it_brings_back_what_was_replaced() {
    let reports = exhaustive_search::retries_with_new_timestamps(8);
    let violation = reports.violation().expect("a late request wins");
    assert_eq!(violation.guarantee, "request applied twice");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn no_history_of_a_ring_change_loses_or_overlooks_an_acknowledged_write() {
    for (r, w) in [(2, 2), (3, 1), (1, 3)] {
        let change = OwnerChange {
            r,
            w,
            replaced: 1,
            loss: true,
            omitted_rule: None,
        };
        let outcome = change.search();
        assert!(outcome.violation.is_none(), "{outcome}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn no_rule_of_a_ring_change_can_be_left_out() {
    let breaks = |rule: &TransitionRule| {
        [(2, 2), (3, 1), (1, 3)].into_iter().any(|(r, w)| {
            let change = OwnerChange {
                r,
                w,
                replaced: 1,
                loss: true,
                omitted_rule: Some(*rule),
            };
            change.search().violation.is_some()
        })
    };
    let needless: Vec<TransitionRule> = TransitionRule::ALL
        .into_iter()
        .filter(|rule| !breaks(rule))
        .collect();
    assert!(needless.is_empty(), "nothing breaks without {needless:?}");
}

#[test]
fn no_history_of_a_collected_key_brings_back_what_was_deleted() {
    let outcome = gc::gc(2, None);
    assert!(outcome.violation.is_none(), "{outcome}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn no_rule_of_gc_can_be_left_out() {
    for rule in gc::GcRule::ALL {
        let mut few = 2..=3;
        let found = few.find(|writes| gc::gc(*writes, Some(rule)).violation.is_some());
        assert!(found.is_some(), "nothing breaks without {rule:?}");
    }
}
