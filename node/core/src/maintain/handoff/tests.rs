//! Handoffs to owners whose queues are shorter than a batch.

use std::collections::BTreeMap;

use quorate_ring::{ClusterConfig, NodeId, Placement, Token};
use quorate_wire::Limit;

use crate::{
    message::{Message, RpcId, Verdict, hint::HintMessage},
    model::{
        gc_epoch::GcEpoch,
        versions::tests::sample::{minter, put},
    },
    node::fixture::{Fixture, node, settled},
    storage::Table,
};

/// How many records of a burst an owner takes.
const QUEUE: usize = 4;

/// Returns a node, a configuration in which `n5` has left, and 200 keys that the node does not own there.
fn holder() -> (Fixture, ClusterConfig, Vec<String>) {
    let fixture = Fixture::new(5);
    let config = settled(&fixture.config(), &[1, 2, 3, 4]);
    let is_unowned = |key: &String| {
        let token = Token::new(fixture.record_key(key).token);
        !config
            .ring
            .owners(token, Placement::new(3))
            .contains(&node(1))
    };
    let keys = (0..10_000).map(|number| format!("key-{number}"));
    let keys = keys.filter(is_unowned).take(200).collect();
    (fixture, config, keys)
}

/// Plays the owners for 30 seconds. Each sees a burst in another order, and refuses all but its beginning.
fn take_few_of_each_burst(fixture: &mut Fixture) {
    let written = put(None, &mut minter(9), 9, &[], Some("value"));
    for _ in 0..600 {
        fixture.pass(50);
        let mut bursts: BTreeMap<NodeId, Vec<RpcId>> = BTreeMap::new();
        for (owner, id) in fixture.handoffs() {
            bursts.entry(owner).or_default().push(id);
        }
        for (number, (owner, mut burst)) in bursts.into_iter().enumerate() {
            let shift = number * burst.len() / 3;
            burst.rotate_left(shift);
            for (position, id) in burst.into_iter().enumerate() {
                let verdict = if position < QUEUE {
                    Verdict::Durable
                } else {
                    Verdict::Overloaded(Limit::StoreQueueBytes)
                };
                fixture.receipt(owner, id, verdict, written.clock());
            }
        }
    }
}

#[test]
fn a_cleanup_ends_although_the_owners_refuse_most_of_a_full_batch() {
    let (mut fixture, config, keys) = holder();
    for key in &keys {
        fixture.plant(key, fixture.record(key, "value"));
    }
    fixture.adopt(&config);
    assert_eq!(fixture.table(Table::Objects).len(), 200);
    take_few_of_each_burst(&mut fixture);
    assert_eq!(fixture.table(Table::Objects).len(), 0);
}

#[test]
fn hints_reach_all_new_owners_although_those_refuse_most_of_a_full_batch() {
    let (mut fixture, config, keys) = holder();
    for key in &keys {
        let body = HintMessage::Store {
            epoch: fixture.config().epoch,
            key: fixture.record_key(key),
            owner: node(5),
            record: fixture.record(key, "value"),
            gc_epoch: GcEpoch::ZERO,
        };
        fixture.hear(2, Message::Hint { id: RpcId(1), body });
    }
    fixture.adopt(&config);
    assert_eq!(fixture.table(Table::Hints).len(), 200);
    take_few_of_each_burst(&mut fixture);
    assert_eq!(fixture.table(Table::Hints).len(), 0);
}
