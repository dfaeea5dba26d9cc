//! How the buckets change.

use quorate_wire::{BucketChange, BucketOptions, Response};

use crate::{
    cluster::buckets::Catalogue,
    message::{Message, RpcId, ring::RingMessage},
    node::fixture::{Bench, member, node},
};

/// A node proposes to drop a bucket that another node has dropped already. Then it learns of the
/// configuration that was agreed on so many epochs after that. Returns its answer.
fn drop_what_is_dropped(later: usize) -> &'static str {
    let mut bench = Bench::new(3);
    let config = bench.config();
    let mut catalogue = Catalogue::founding(3);
    let options = BucketOptions::default();
    catalogue.create(node(2), "carts", &options, 3).unwrap();
    let created = config.defining(catalogue.to_bytes().into(), "created".to_owned());
    bench.adopt(&created);
    let drop = bench.ask(BucketChange::Drop.of("carts").within(0));
    assert!(bench.reply(drop).is_none(), "nobody has voted yet");
    catalogue.drop_bucket("carts").unwrap();
    let mut newest = created.defining(catalogue.to_bytes().into(), "dropped".to_owned());
    for _ in 0..later {
        newest = newest.defining(catalogue.to_bytes().into(), "something else".to_owned());
    }
    bench.adopt(&newest);
    bench.pass(60_000);
    bench.code(drop)
}

#[test]
fn the_same_change_by_another_node_is_not_taken_for_ours() {
    assert_eq!(drop_what_is_dropped(0), "unknown_bucket");
    assert_eq!(drop_what_is_dropped(1), "unknown_bucket");
    assert_eq!(drop_what_is_dropped(2), "unknown_outcome");
}

/// The n of a new bucket in a ring of so many nodes.
fn replicas_of_new(nodes: usize, n: Option<u8>) -> Result<u8, &'static str> {
    let mut bench = Bench::new(nodes);
    let create = bench.ask(
        BucketChange::Create(BucketOptions {
            n,
            ..BucketOptions::default()
        })
        .of("carts")
        .within(0),
    );
    match bench.reply(create) {
        Some(Response::Bucket(bucket)) => Ok(bucket.n),
        Some(Response::Error(error)) => Err(error.code.as_str()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_bucket_may_have_more_replicas_than_the_ring_has_nodes() {
    assert_eq!(replicas_of_new(1, None), Ok(3));
    assert_eq!(replicas_of_new(1, Some(1)), Ok(1));
    assert_eq!(replicas_of_new(1, Some(3)), Ok(3));
    assert_eq!(replicas_of_new(1, Some(4)), Err("invalid_argument"));
}

#[test]
fn a_change_waits_for_a_live_node_outside_the_ring() {
    let mut bench = Bench::new(1);
    let shared = &mut bench.node.shared;
    shared.cluster.add_peer(&mut shared.out, member(2));
    let create = bench.ask(
        BucketChange::Create(BucketOptions::default())
            .of("carts")
            .within(0),
    );
    let confirms = bench.take(|message| {
        let Message::Ring {
            id,
            message: RingMessage::Confirm { epoch },
        } = message
        else {
            return None;
        };
        Some((*id, *epoch))
    });
    let [(to, (id, epoch))] = confirms[..] else {
        panic!("{confirms:?}");
    };
    assert_eq!((to, epoch), (node(2), bench.config().epoch));
    assert!(bench.reply(create).is_none(), "n2 does not know the bucket");
    let message = RingMessage::Confirmed;
    bench.hear(2, Message::Ring { id, message });
    assert!(matches!(bench.reply(create), Some(Response::Bucket(_))));
}

#[test]
fn a_node_confirms_a_change_only_once_it_knows_the_bucket() {
    let mut bench = Bench::new(3);
    let mut catalogue = Catalogue::founding(3);
    catalogue
        .create(node(2), "carts", &BucketOptions::default(), 3)
        .unwrap();
    let config = bench
        .config()
        .defining(catalogue.to_bytes().into(), String::new());
    let id = RpcId(7);
    let ring = |message| Message::Ring { id, message };
    bench.hear(
        2,
        ring(RingMessage::Confirm {
            epoch: config.epoch,
        }),
    );
    bench.hold_disk();
    bench.adopt(&config);
    let confirmed = (node(2), ring(RingMessage::Confirmed));
    assert!(!bench.sent.contains(&confirmed));
    bench.release_disk();
    assert!(bench.sent.contains(&confirmed));
    assert_eq!(bench.node.view().buckets(), catalogue.list());
}
