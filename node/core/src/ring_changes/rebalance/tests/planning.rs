//! Plans are computed while the node handles other inputs.

use std::collections::VecDeque;

use super::*;

/// Returns a node with a staged change whose plan it has not computed yet, and the digest of that plan.
fn node_with_held_computations() -> (Fixture, String) {
    let mut twin = Fixture::new(3);
    let mut fixture = Fixture::new(3);
    fixture.held_computations = Some(VecDeque::new());
    stage(&mut twin);
    stage(&mut fixture);
    (fixture, plan(&mut twin))
}

fn held_count(fixture: &Fixture) -> usize {
    fixture.held_computations.as_ref().map_or(0, VecDeque::len)
}

fn has_proposed(fixture: &mut Fixture) -> bool {
    let sent = take_ring_messages(fixture);
    sent.iter().any(|(_, message)| matches!(message, RingMessage::Prepare { .. }))
}

#[test]
fn requests_share_one_computation_and_staging_needs_none() {
    let (mut fixture, digest) = node_with_held_computations();
    assert_eq!(held_count(&fixture), 0);
    let wrong = commit(&mut fixture, "0000");
    commit(&mut fixture, &digest);
    assert_eq!(held_count(&fixture), 1);
    assert!(fixture.reply_for(wrong).is_none() && !has_proposed(&mut fixture));
    fixture.run_one_computation();
    assert_eq!(fixture.error_code(wrong), "conflict");
    assert!(has_proposed(&mut fixture));
}

#[test]
fn plan_that_became_outdated_during_its_computation_is_not_committed() {
    let (mut fixture, digest) = node_with_held_computations();
    let request = commit(&mut fixture, &digest);
    stage_one(&mut fixture, weight("n3"));
    fixture.run_one_computation();
    fixture.run_one_computation();
    assert_eq!(fixture.error_code(request), "conflict");
    assert!(!has_proposed(&mut fixture));
}

#[test]
fn commit_that_outlasts_its_timeout_changes_nothing_and_its_retry_finds_plan_ready() {
    let (mut fixture, digest) = node_with_held_computations();
    let request = commit(&mut fixture, &digest);
    fixture.advance_ms(6_000);
    fixture.run_one_computation();
    assert_eq!(fixture.error_code(request), "unavailable");
    assert!(!has_proposed(&mut fixture));
    commit(&mut fixture, &digest);
    assert!(has_proposed(&mut fixture));
}
