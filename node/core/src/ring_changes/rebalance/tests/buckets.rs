//! How the buckets change.

use quorate_runtime::{
    cluster::buckets::Catalogue,
    fixtures::{member, member_id, ring_for},
    message::{
        Message, RpcId,
        ring_change::{ConfirmEpoch, RingMessage},
    },
};
use quorate_wire::{BucketChange, BucketOptions, Response};

use crate::node::fixture::Fixture;

/// Makes the node propose to drop a bucket, and then learn that another node dropped it first. The node
/// learns this from a configuration `later` epochs after that drop. Returns its response to the client.
fn race_bucket_drop(later: usize) -> &'static str {
    let mut fixture = Fixture::new(3);
    let config = fixture.config();
    let mut catalogue = Catalogue::with_default_bucket(3);
    let options = BucketOptions::default();
    catalogue.create(member_id(2), "carts", &options, &ring_for(3)).unwrap();
    let created = config.with_buckets(catalogue.to_bytes().into(), "created".to_owned());
    fixture.adopt_config(&created);
    let drop = fixture.request(BucketChange::Drop.for_bucket("carts").with_timeout(0));
    assert!(fixture.reply_for(drop).is_none(), "nobody has voted yet");
    let next_epoch = quorate_ring::RingEpoch::new(created.epoch.get() + 1);
    catalogue = crate::agreement::strong_version_floors::catalogue_for_epoch(
        &fixture.node.shared.cx(),
        next_epoch,
    );
    catalogue.drop_bucket("carts").unwrap();
    let mut newest = created.with_buckets(catalogue.to_bytes().into(), "dropped".to_owned());
    for _ in 0..later {
        newest = newest.with_buckets(catalogue.to_bytes().into(), "something else".to_owned());
    }
    fixture.adopt_config(&newest);
    fixture.advance_ms(60_000);
    fixture.error_code(drop)
}

#[test]
fn bucket_drop_that_loses_race_to_identical_drop_does_not_report_success() {
    assert_eq!(race_bucket_drop(0), "unknown_bucket");
    assert_eq!(race_bucket_drop(1), "unknown_bucket");
    assert_eq!(race_bucket_drop(2), "unknown_outcome");
}

/// The replication factor that a new bucket gets in a ring of `nodes` nodes.
fn new_bucket_replicas(nodes: usize, n: Option<u8>) -> Result<u8, &'static str> {
    let mut fixture = Fixture::new(nodes);
    let create = fixture.request(
        BucketChange::Create(BucketOptions { n, ..BucketOptions::default() })
            .for_bucket("carts")
            .with_timeout(0),
    );
    match fixture.reply_for(create) {
        Some(Response::Bucket(bucket)) => Ok(bucket.n),
        Some(Response::Error(error)) => Err(error.code.as_str()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn replication_factor_may_exceed_node_count() {
    assert_eq!(new_bucket_replicas(1, None), Ok(3));
    assert_eq!(new_bucket_replicas(1, Some(1)), Ok(1));
    assert_eq!(new_bucket_replicas(1, Some(3)), Ok(3));
    assert_eq!(new_bucket_replicas(1, Some(4)), Err("invalid_argument"));
}

#[test]
fn bucket_change_waits_for_confirmation_from_live_node_outside_ring() {
    let mut fixture = Fixture::new(1);
    let shared = &mut fixture.node.shared;
    shared.cluster.add_pending_member(&mut shared.out, member(2));
    let create = fixture.request(
        BucketChange::Create(BucketOptions::default()).for_bucket("carts").with_timeout(0),
    );
    let confirms = fixture.take_sent_messages(|message| {
        let Message::Ring { id, message: RingMessage::Confirm(ConfirmEpoch { epoch }) } = message
        else {
            return None;
        };
        Some((*id, *epoch))
    });
    let [(to, (id, epoch))] = confirms[..] else {
        panic!("{confirms:?}");
    };
    assert_eq!((to, epoch), (member_id(2), fixture.config().epoch));
    assert!(fixture.reply_for(create).is_none(), "n2 does not know the bucket");
    let message = RingMessage::Confirmed;
    fixture.receive(2, Message::Ring { id, message });
    assert!(matches!(fixture.reply_for(create), Some(Response::Bucket(_))));
}

#[test]
fn bucket_change_is_confirmed_once_config_is_durable() {
    let mut fixture = Fixture::new(3);
    let mut catalogue = Catalogue::with_default_bucket(3);
    catalogue.create(member_id(2), "carts", &BucketOptions::default(), &ring_for(3)).unwrap();
    let config = fixture.config().with_buckets(catalogue.to_bytes().into(), String::new());
    let id = RpcId(7);
    let ring = |message| Message::Ring { id, message };
    fixture.receive(2, ring(RingMessage::Confirm(ConfirmEpoch { epoch: config.epoch })));
    fixture.hold_disk_completions();
    fixture.adopt_config(&config);
    let confirmed = (member_id(2), ring(RingMessage::Confirmed));
    assert!(!fixture.sent.contains(&confirmed));
    fixture.release_disk_completions();
    assert!(fixture.sent.contains(&confirmed));
    assert_eq!(fixture.node.state_view().buckets(), catalogue.list());
}
