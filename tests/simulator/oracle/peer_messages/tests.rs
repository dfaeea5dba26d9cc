//! Tests of the oracle for messages between nodes.

use quorate_model::storage::scan::StoreRange;
use quorate_runtime::message::range_read::{RangePage, ReadRange};

use super::*;
use crate::test_cluster::{
    TestCluster,
    admin::{NodeChange, commit},
};

/// Delivers a digest request, runs `meanwhile`, and returns the guarantee that confirming it violates.
fn confirm_digest_after(meanwhile: fn(&mut TestCluster, usize)) -> Option<&'static str> {
    let mut cluster = TestCluster::new(1);
    let owner = cluster.owner(0, 0);
    let holder = cluster.world.processes[cluster.owner(0, 1)].id;
    let id = RpcId(u64::MAX);
    let kind = RangeReadPurpose::Digest { expected: 0, only_bucket: None };
    let keys = StoreRange {
        start: cluster.world.layout.record_keys[0].store_key(),
        ..StoreRange::default()
    };
    let request = Box::new(ReadRange::new(kind, keys, 1));
    let epoch = cluster.config().epoch;
    cluster.world.record_received(owner, holder, &Message::ReadRange { id, epoch, request });
    meanwhile(&mut cluster, owner);
    let page = Box::new(Ok(RangePage {
        extra: Some(PageExtra::Digest { hashes: vec![0], time_share: 0 }),
        ..RangePage::default()
    }));
    let machine = cluster.world.processes[owner].machine.take().unwrap();
    cluster.world.check_sent_message(owner, &machine, holder, &Message::RangePage { id, page });
    cluster.world.violation.as_ref().map(|violation| violation.guarantee)
}

#[test]
fn digest_reply_is_checked_as_replica_ack() {
    assert_eq!(confirm_digest_after(|cluster, _| cluster.wait(100)), None);
    let after_leaving = confirm_digest_after(|cluster, owner| {
        let digest = cluster.stage(owner, &[(NodeChange::Leave, owner)]);
        cluster.ring_request(owner, commit(&digest)).unwrap();
        cluster.wait_until_settled();
    });
    assert_eq!(after_leaving, Some(replica_acks::GUARANTEE));
    let unregistered =
        confirm_digest_after(|cluster, owner| cluster.world.record_process_start(owner));
    assert_eq!(unregistered, Some(replica_acks::GUARANTEE));
}
