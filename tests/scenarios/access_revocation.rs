//! Revocations while nodes are down, cut off or joining, and across a forced commit.

use quorate_model::storage::Table;
use quorate_ring::Phase;
use quorate_runtime::cluster::authorization::{
    AccessTable, GRANT_PATTERNS_MAX, TOTAL_BUCKET_PATTERNS_MAX,
};
use quorate_sim::test_cluster::{
    TestCluster,
    admin::{NodeChange, commit},
};
use quorate_wire::{
    AccessChange, AccessRequest, ErrorCode, Grant, Request, Response, RingRequest, Subject,
};

use crate::buckets::with_long_timeouts;

const TIMEOUT_MS: u32 = 5_000;

fn revocation(user: &str) -> AccessChange {
    AccessChange::Revoke { subject: Subject::User(user.to_owned()), even_own: false }
}

fn revoke_request(user: &str) -> Request {
    AccessRequest::Change(revocation(user)).with_timeout(TIMEOUT_MS)
}

/// Revokes `user` through `node`. Returns the names of the nodes that have not confirmed the revocation.
fn revoke(cluster: &mut TestCluster, node: usize, user: &str) -> Result<Vec<String>, ErrorCode> {
    match cluster.request(node, revoke_request(user), TIMEOUT_MS) {
        Some(Response::Access(reply)) => Ok(reply.unconfirmed),
        Some(Response::Error(error)) => Err(error.code),
        other => panic!("{other:?}"),
    }
}

fn wait_for(cluster: &mut TestCluster, is_reached: impl Fn(&TestCluster) -> bool) {
    let reached = (0..600_000).any(|_| {
        cluster.wait(1);
        is_reached(cluster)
    });
    assert!(reached);
}

fn revoked_users(cluster: &TestCluster, node: usize) -> Vec<String> {
    let machine = cluster.world.processes[node].machine.as_ref().expect("the node runs");
    machine.state_view().access_rules().rules().revoked_users.iter().cloned().collect()
}

#[test]
fn revocation_reports_unconfirmed_nodes_and_reaches_them_later() {
    let mut cluster = with_long_timeouts(590, 0);
    cluster.world.crash(3, None);
    cluster.world.isolate(4);
    assert_eq!(revoke(&mut cluster, 0, "ann").unwrap(), ["n4", "n5"]);
    assert_eq!(revoked_users(&cluster, 2), ["ann"]);
    cluster.wait(60_000);
    assert_eq!(revoke(&mut cluster, 4, "bob"), Err(ErrorCode::Unavailable));
    cluster.world.crash(2, None);
    cluster.world.start(2);
    assert_eq!(revoked_users(&cluster, 2), ["ann"], "it is known before any message arrives");
    cluster.world.network.restore_links();
    cluster.world.start(3);
    cluster.wait(20_000);
    for node in 0..5 {
        assert_eq!(revoked_users(&cluster, node), ["ann"]);
    }
    cluster.finish();
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn concurrent_revocations_apply_during_each_ring_change_phase() {
    for (seed, phase) in (591..597).zip([Phase::Moving, Phase::Switched].into_iter().cycle()) {
        let mut cluster = with_long_timeouts(seed, 1);
        let (written, _) = cluster.put(0, 0, None);
        let digest = cluster.stage(0, &[(NodeChange::Join, 5), (NodeChange::Leave, 4)]);
        cluster.start_ring(0, commit(&digest));
        wait_for(&mut cluster, |cluster| cluster.config().phase == phase);
        // Isolating the joining node holds the ring change in its current phase.
        cluster.world.isolate(5);
        let first = cluster.start_admin(1, revoke_request("ann"), TIMEOUT_MS);
        assert_eq!(revoke(&mut cluster, 2, "bob").unwrap(), ["n6"]);
        cluster.await_result(first);
        assert_eq!(cluster.config().phase, phase);
        cluster.world.network.restore_links();
        cluster.wait_until_settled();
        for node in 0..6 {
            assert_eq!(revoked_users(&cluster, node), ["ann", "bob"]);
        }
        assert_eq!(cluster.get(5, 0, 3).ops(), [written]);
        cluster.finish();
    }
}

/// The surviving node voted for the second revocation, but never learned that it was committed.
#[test]
fn forced_commit_keeps_revocations() {
    let mut cluster = with_long_timeouts(597, 0);
    cluster.wait(20_000);
    revoke(&mut cluster, 0, "ann").unwrap();
    cluster.world.crash(3, None);
    cluster.world.crash(4, None);
    // Slow the links, so that the vote is still in flight when `wait_for` returns.
    cluster.world.network.slow_down(Some(2), 50);
    cluster.start_admin(0, revoke_request("bob"), TIMEOUT_MS);
    wait_for(&mut cluster, |cluster| has_voted_to_revoke(cluster, 2, b"bob"));
    cluster.world.crash(0, None);
    cluster.world.crash(1, None);
    cluster.world.network.slow_down(None, 1);
    cluster.wait(60_000);
    assert_eq!(revoked_users(&cluster, 2), ["ann"]);
    let digest = cluster.stage(2, &[0, 1, 3, 4].map(|node| (NodeChange::Remove, node)));
    let force = Some("simulated".to_owned());
    cluster.ring_request(2, RingRequest::Commit { digest, force }).expect("it needs no majority");
    assert_eq!(revoked_users(&cluster, 2), ["ann", "bob"]);
}

fn has_voted_to_revoke(cluster: &TestCluster, node: usize, user: &[u8]) -> bool {
    let vote = cluster.world.processes[node].disk.synced(Table::Meta, b"decree-vote");
    vote.is_some_and(|vote| vote.windows(user.len()).any(|part| part == user))
}

#[test]
fn grant_limit_does_not_block_revocations() {
    let grant = |user: usize, patterns| AccessChange::Grant {
        user: user.to_string(),
        grant: Grant { read: vec!["b".to_owned(); patterns], write: Vec::new() },
    };
    let mut table = AccessTable::default();
    assert!(table.with_change(&grant(0, GRANT_PATTERNS_MAX + 1)).is_err());
    for user in 1..=TOTAL_BUCKET_PATTERNS_MAX / GRANT_PATTERNS_MAX {
        table = table.with_change(&grant(user, GRANT_PATTERNS_MAX)).unwrap();
    }
    assert!(table.with_change(&grant(0, 1)).is_err());
    assert!(table.with_change(&revocation("ann")).is_ok());
    // A removed grant keeps its entry, which confines the user, but no longer counts.
    let table = table.with_change(&grant(1, 0)).unwrap();
    assert_eq!(table.rules().grants["1"], Grant::default());
    assert!(table.with_change(&grant(0, 1)).is_ok());
}
