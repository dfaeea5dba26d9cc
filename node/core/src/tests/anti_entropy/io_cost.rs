//! Counts the reads, writes and round trips of a repair.

use quorate_model::storage::{Command, Table};
use quorate_ring::{Placement, RingEpoch};
use quorate_runtime::{fixtures::encoded_record, message::anti_entropy::KeyRange};

use super::*;

/// Lets `n2` push a record for each token.
fn push(fixture: &mut Fixture, tokens: impl Iterator<Item = u64>) {
    let sample = fixture.record_key("cart");
    let state = put(None, &mut dot_allocator(9), 9, &[], Some("theirs"));
    let records = tokens.map(|token| {
        let key = RecordKey { token, ..sample.clone() };
        let bytes = encoded_record(&key, state.clone());
        (key, bytes, GcEpoch::ZERO)
    });
    let id = RpcId(7);
    let body = TreeMessage::Push { records: records.collect() };
    fixture.receive(2, Message::Tree { id, body });
    assert!(
        take_tree_messages(fixture)
            .contains(&(member_id(2), (id, TreeMessage::Pushed { failed: 0 })))
    );
}

#[test]
fn pushed_records_are_read_and_written_in_batches() {
    let mut fixture = Fixture::new(3);
    fixture.store_log = Some(Vec::new());
    push(&mut fixture, (0..1_024).map(|number| number << 50));
    let log = fixture.store_log.take().expect("it was begun");
    let writes = log.iter().filter(|command| matches!(command, Command::Write { .. }));
    assert_eq!((writes.count(), log.len()), (4, 8));
}

#[test]
fn pushes_to_fast_peer_are_pipelined() {
    let mut fixture = Fixture::new(3);
    push(&mut fixture, (0..4_096).map(|number| number << 43));
    let mut pending = vec![run_until_transfer(&mut fixture, None, false)];
    let mut batches = Vec::new();
    let mut most_batches = 0;
    let mut pushed = 0;
    // The peer responds to pushes last, as if its disk were the bottleneck.
    for _ in 0..200 {
        let sent =
            take_tree_messages(&mut fixture).into_iter().filter(|(to, _)| *to == member_id(2));
        pending.extend(sent.map(|(_, request)| request));
        let (id, body) = match pending.pop() {
            Some((id, TreeMessage::Push { records })) => {
                pushed += records.len();
                batches.push(id);
                most_batches = most_batches.max(batches.len());
                continue;
            }
            Some((_, TreeMessage::Agreed { .. })) => continue,
            Some((id, request)) => {
                (id, peer_response(request, None, false).expect("nothing is pulled"))
            }
            None if batches.is_empty() => break,
            None => (batches.remove(0), TreeMessage::Pushed { failed: 0 }),
        };
        fixture.receive(2, Message::Tree { id, body });
        fixture.advance_ms(1);
    }
    assert_eq!(most_batches, 4);
    assert!(pushed >= 4_096, "{pushed}");
}

#[test]
fn each_tree_level_cuts_repair_reads_sixteenfold() {
    let mut fixture = Fixture::new(3);
    push(&mut fixture, (0..512).map(|number| number << 35));
    for (deepens_at, expected) in [([4, 4], 512), ([3, 4], 32), ([3, 3], 2), ([4, 4], 512)] {
        fixture.deepen_trees_at(deepens_at);
        fixture.advance_ms(5_000);
        let view = fixture.node.state_view();
        let objects = fixture.table_contents(Table::Objects);
        let stored = fixture.table_contents(Table::Trees);
        assert!(view.is_merkle_tree_ready());
        assert_eq!(stored.len(), 512 / expected + 1, "the leaves and the seal");
        assert_eq!(
            view.audit_merkle_tree(&objects)
                .or_else(|| view.audit_stored_merkle_tree(&objects, stored)),
            None
        );
        let body = TreeMessage::AskLeaves {
            epoch: fixture.config().epoch,
            placement: Placement::new(3),
            leaves: vec![0],
            range: KeyRange::default(),
        };
        fixture.scanned.clear();
        fixture.receive(2, Message::Tree { id: RpcId(8), body });
        assert_eq!(fixture.scanned.values().sum::<usize>(), expected);
    }
}

#[test]
fn leaf_listing_is_rejected_for_other_ring_epoch() {
    let mut fixture = Fixture::new(3);
    let body = TreeMessage::AskLeaves {
        epoch: RingEpoch::new(99),
        placement: Placement::new(3),
        leaves: vec![0],
        range: KeyRange::default(),
    };
    fixture.receive(2, Message::Tree { id: RpcId(8), body });
    let mut responses = take_tree_messages(&mut fixture).into_iter();
    assert!(!responses.any(|(_, (_, response))| matches!(response, TreeMessage::Leaves { .. })));
}
