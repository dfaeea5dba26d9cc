//! The exhaustive search over histories, as deep as a quick test allows; `quorate-sim search` goes deeper.
//!
//! Without any one of the four rules that keep dots unique, the search finds a shortest history that loses an
//! acknowledged write. With all rules, it finds none.

use quorate_model::versions::NewActorReason;
use quorate_sim::model_check::{
    self, Reports, gc,
    ring_change::{OwnerChange, TransitionRule},
};

/// Returns the length of the shortest history that loses a write if this rule for unique dots is left out.
fn shortest_loss_without(rule: NewActorReason) -> usize {
    let reports = model_check::dot_allocation(9, &[rule]);
    let lost = reports.lost_write();
    lost.unwrap_or_else(|| panic!("nothing is lost without {rule:?}:\n{reports}")).steps.len()
}

fn assert_no_violation(reports: &Reports) {
    if let Some(finding) = reports.violation() {
        panic!("{finding}\n{reports}");
    }
}

#[test]
fn search_finds_lost_write_if_actor_id_is_reused_after_restart() {
    assert_eq!(shortest_loss_without(NewActorReason::Restart), 7);
}

#[test]
fn search_finds_lost_write_if_actor_id_is_reused_for_absent_key() {
    assert_eq!(shortest_loss_without(NewActorReason::Absent), 6);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn search_finds_lost_write_if_actor_id_is_reused_after_record_loss() {
    assert_eq!(shortest_loss_without(NewActorReason::LostWrites), 9);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn search_finds_lost_write_if_actor_id_is_reused_after_receiving_own_lost_write() {
    assert_eq!(shortest_loss_without(NewActorReason::ReceivedOwnDot), 9);
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn search_finds_no_lost_write_or_reused_dot_with_all_rules() {
    assert_no_violation(&model_check::dot_allocation(9, &[]));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn retry_on_other_node_applies_once_in_all_short_histories() {
    assert_no_violation(&model_check::retries(9));
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn search_finds_double_apply_if_retries_get_new_timestamps() {
    let reports = model_check::retries_with_new_timestamps(8);
    let violation = reports.violation().expect("a late request wins");
    assert_eq!(violation.guarantee, "request applied twice");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn ring_change_keeps_acked_writes_visible_in_all_histories() {
    for (r, w) in [(2, 2), (3, 1), (1, 3)] {
        let change = OwnerChange { r, w, replaced: 1, loss: true, omitted_rule: None };
        let outcome = change.search();
        assert!(outcome.violation.is_none(), "{outcome}");
    }
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn every_ring_change_rule_is_necessary() {
    let breaks = |rule: &TransitionRule| {
        [(2, 2), (3, 1), (1, 3)].into_iter().any(|(r, w)| {
            let change = OwnerChange { r, w, replaced: 1, loss: true, omitted_rule: Some(*rule) };
            change.search().violation.is_some()
        })
    };
    let needless: Vec<TransitionRule> =
        TransitionRule::ALL.into_iter().filter(|rule| !breaks(rule)).collect();
    assert!(needless.is_empty(), "nothing breaks without {needless:?}");
}

#[test]
fn gc_resurrects_no_deleted_value_in_any_history() {
    let outcome = gc::gc(2, None);
    assert!(outcome.violation.is_none(), "{outcome}");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn every_gc_rule_is_necessary() {
    for rule in gc::GcRule::ALL {
        let mut few = 2..=3;
        let found = few.find(|writes| gc::gc(*writes, Some(rule)).violation.is_some());
        assert!(found.is_some(), "nothing breaks without {rule:?}");
    }
}
