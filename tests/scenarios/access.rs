//! Revocations while nodes are down, cut off or joining, and across a forced commit.

use quorate_core::{
    cluster::access::{AccessTable, GRANT_PATTERNS_MAX, PATTERNS_MAX},
    storage::Table,
};
use quorate_ring::Phase;
use quorate_sim::story::{
    Story,
    admin::{NodeChange, commit},
};
use quorate_wire::{
    AccessChange, AccessRequest, ErrorCode, Grant, Request, Response, RingRequest, Subject,
};

use crate::buckets::with_long_timeouts;

const TIMEOUT_MS: u32 = 5_000;

fn revocation(user: &str) -> AccessChange {
    AccessChange::Revoke {
        subject: Subject::User(user.to_owned()),
        even_own: false,
    }
}

fn revoke_request(user: &str) -> Request {
    AccessRequest::Change(revocation(user)).with_timeout(TIMEOUT_MS)
}

/// Returns the nodes that have not confirmed.
fn revoke(story: &mut Story, node: usize, user: &str) -> Result<Vec<String>, ErrorCode> {
    match story.request(node, revoke_request(user), TIMEOUT_MS) {
        Some(Response::Access(reply)) => Ok(reply.unconfirmed),
        Some(Response::Error(error)) => Err(error.code),
        other => panic!("{other:?}"),
    }
}

fn wait_for(story: &mut Story, is_reached: impl Fn(&Story) -> bool) {
    let reached = (0..600_000).any(|_| {
        story.wait(1);
        is_reached(story)
    });
    assert!(reached);
}

fn revoked_users(story: &Story, node: usize) -> Vec<String> {
    let machine = story.world.processes[node]
        .machine
        .as_ref()
        .expect("the node runs");
    machine
        .view()
        .access()
        .rules()
        .revoked_users
        .iter()
        .cloned()
        .collect()
}

#[test]
fn a_revocation_names_the_nodes_that_miss_it_and_reaches_them_later() {
    let mut story = with_long_timeouts(590, 0);
    story.world.crash(3, None);
    story.world.isolate(4);
    assert_eq!(revoke(&mut story, 0, "ann").unwrap(), ["n4", "n5"]);
    assert_eq!(revoked_users(&story, 2), ["ann"]);
    story.wait(60_000);
    assert_eq!(revoke(&mut story, 4, "bob"), Err(ErrorCode::Unavailable));
    story.world.crash(2, None);
    story.world.start(2);
    assert_eq!(
        revoked_users(&story, 2),
        ["ann"],
        "it is known before any message arrives"
    );
    story.world.network.restore_links();
    story.world.start(3);
    story.wait(20_000);
    for node in 0..5 {
        assert_eq!(revoked_users(&story, node), ["ann"]);
    }
    story.end();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn concurrent_revocations_all_hold_and_harm_no_step_of_a_ring_change() {
    for (seed, phase) in (591..597).zip([Phase::Moving, Phase::Switched].into_iter().cycle()) {
        let mut story = with_long_timeouts(seed, 1);
        let (written, _) = story.put(0, 0, None);
        let digest = story.stage(0, &[(NodeChange::Join, 5), (NodeChange::Leave, 4)]);
        story.start_ring(0, commit(&digest));
        wait_for(&mut story, |story| story.config().phase == phase);
        // The ring change cannot go on without this node.
        story.world.isolate(5);
        let first = story.start_admin(1, revoke_request("ann"), TIMEOUT_MS);
        assert_eq!(revoke(&mut story, 2, "bob").unwrap(), ["n6"]);
        story.await_result(first);
        assert_eq!(story.config().phase, phase);
        story.world.network.restore_links();
        story.wait_until_settled();
        for node in 0..6 {
            assert_eq!(revoked_users(&story, node), ["ann", "bob"]);
        }
        assert_eq!(story.get(5, 0, 3).ops(), [written]);
        story.end();
    }
}

/// The survivor has voted for the second revocation, and has not heard that it was chosen.
#[test]
fn a_forced_commit_keeps_the_revocations() {
    let mut story = with_long_timeouts(597, 0);
    story.wait(20_000);
    revoke(&mut story, 0, "ann").unwrap();
    story.world.crash(3, None);
    story.world.crash(4, None);
    // On slow links, the votes are on their way for longer than one step of `wait_for`.
    story.world.network.slow_down(Some(2), 50);
    story.start_admin(0, revoke_request("bob"), TIMEOUT_MS);
    wait_for(&mut story, |story| has_voted_to_revoke(story, 2, b"bob"));
    story.world.crash(0, None);
    story.world.crash(1, None);
    story.world.network.slow_down(None, 1);
    story.wait(60_000);
    assert_eq!(revoked_users(&story, 2), ["ann"]);
    let digest = story.stage(2, &[0, 1, 3, 4].map(|node| (NodeChange::Remove, node)));
    let force = Some("simulated".to_owned());
    story
        .ring_request(2, RingRequest::Commit { digest, force })
        .expect("it needs no majority");
    assert_eq!(revoked_users(&story, 2), ["ann", "bob"]);
}

fn has_voted_to_revoke(story: &Story, node: usize, user: &[u8]) -> bool {
    let vote = story.world.processes[node]
        .disk
        .synced(Table::Meta, b"decree-vote");
    vote.is_some_and(|vote| vote.windows(user.len()).any(|part| part == user))
}

#[test]
fn grants_are_bounded_and_leave_room_for_revocations() {
    let grant = |user: usize, patterns| AccessChange::Grant {
        user: user.to_string(),
        grant: Grant {
            read: vec!["b".to_owned(); patterns],
            write: Vec::new(),
        },
    };
    let mut table = AccessTable::default();
    assert!(table.with_change(&grant(0, GRANT_PATTERNS_MAX + 1)).is_err());
    for user in 1..=PATTERNS_MAX / GRANT_PATTERNS_MAX {
        table = table.with_change(&grant(user, GRANT_PATTERNS_MAX)).unwrap();
    }
    assert!(table.with_change(&grant(0, 1)).is_err());
    assert!(table.with_change(&revocation("ann")).is_ok());
}
