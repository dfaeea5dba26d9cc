//! Tests of sending and receiving handoff batches, and of when a cleanup runs.

#![expect(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of message")]

use bytes::Bytes;
use quorate_ring::{ClusterConfig, MemberId, Placement, Token};
use quorate_wire::{Limit, MaintenanceReply, MaintenanceRequest, Response};

mod digests;

use quorate_model::{
    gc_epoch::GcEpoch,
    storage::Table,
    versions::fixtures::{dot_allocator, put},
};
use quorate_runtime::{
    fixtures::{member_id, ring_change_config, stable_config},
    message::{
        Message, RpcId, WriteAck,
        handoff::{Handoff, HandoffReceipt, HandoffRecord},
        hint::HintMessage,
        ring_change::RingMessage,
    },
};

use crate::node::fixture::Fixture;

/// How many records of a batch an overloaded owner accepts.
const ACCEPTED_PER_BATCH: usize = 4;

/// Returns a node, a configuration in which `n5` has left, and 200 keys that the node does not own there.
fn with_unowned_keys() -> (Fixture, ClusterConfig, Vec<String>) {
    let fixture = Fixture::new(5);
    let config = stable_config(&fixture.config(), &[1, 2, 3, 4]);
    let is_unowned = |key: &String| {
        let token = Token::new(fixture.record_key(key).token);
        !config.ring.owners(token, Placement::new(3)).contains(&member_id(1))
    };
    let keys = (0..10_000).map(|number| format!("key-{number}"));
    let keys = keys.filter(is_unowned).take(200).collect();
    (fixture, config, keys)
}

fn take_batches(fixture: &mut Fixture) -> Vec<(MemberId, (RpcId, Vec<HandoffRecord>))> {
    fixture.reject_digest_requests();
    fixture.take_sent_messages(|message| match message {
        Message::Handoff { id, request, .. } => Some((*id, request.records.clone())),
        _ => None,
    })
}

fn send_receipt(fixture: &mut Fixture, owner: MemberId, id: RpcId, verdicts: Vec<WriteAck>) {
    let written = put(None, &mut dot_allocator(9), 9, &[], Some("value"));
    let verdicts =
        verdicts.into_iter().map(|verdict| (verdict, written.version_vector().clone())).collect();
    let reply = HandoffReceipt { verdicts, time_share: 1_000 };
    fixture.receive_from(owner, Message::Receipt { id, reply });
}

/// Simulates overloaded owners for 30 seconds. Each accepts a different small part of every batch.
fn run_overloaded_owners(fixture: &mut Fixture) {
    for _ in 0..600 {
        fixture.advance_ms(50);
        for (number, (owner, (id, records))) in take_batches(fixture).into_iter().enumerate() {
            let mut verdicts = vec![WriteAck::Durable; ACCEPTED_PER_BATCH];
            verdicts.resize(records.len(), WriteAck::Overloaded(Limit::StoreQueueBytes));
            verdicts.rotate_right(number % 3 * records.len() / 3);
            send_receipt(fixture, owner, id, verdicts);
        }
    }
}

/// Returns a node that holds 200 records with this value, and has just ceased to own them.
fn former_owner(value: &str) -> Fixture {
    let (mut fixture, config, keys) = with_unowned_keys();
    for key in &keys {
        fixture.store_raw_record(key, fixture.record_written_by_peer(key, value));
    }
    fixture.adopt_config(&config);
    fixture
}

/// Hands off records with these keys to the node.
fn hand_off(fixture: &mut Fixture, keys: std::ops::Range<u32>) {
    let records = keys.map(|key| {
        let key = key.to_string();
        HandoffRecord {
            key: fixture.record_key(&key),
            record: fixture.record_written_by_peer(&key, "value"),
            hash: None,
            gc_epoch: GcEpoch::ZERO,
        }
    });
    let request = Handoff { records: records.collect() };
    let epoch = fixture.config().epoch;
    fixture.receive(2, Message::Handoff { id: RpcId(1), epoch, request });
}

/// Takes the node's receipts, and returns for each record whether it is confirmed.
fn take_confirmations(fixture: &mut Fixture) -> Vec<bool> {
    let receipts = fixture.take_sent_messages(|message| match message {
        Message::Receipt { reply, .. } => Some(reply.verdicts.clone()),
        _ => None,
    });
    receipts
        .into_iter()
        .flat_map(|(_, verdicts)| verdicts)
        .map(|(verdict, _)| verdict == WriteAck::Durable)
        .collect()
}

#[test]
fn handoff_batch_deletes_only_confirmed_records_in_one_write() {
    let mut fixture = former_owner("value");
    let batches = take_batches(&mut fixture);
    assert_eq!(batches.len(), 3);
    fixture.hold_disk_completions();
    for (number, (owner, (id, _))) in batches.into_iter().enumerate() {
        let mut verdicts = vec![WriteAck::Durable; 199];
        verdicts[number] = WriteAck::Stored;
        send_receipt(&mut fixture, owner, id, verdicts);
    }
    fixture.release_one_completion();
    assert_eq!(fixture.drop_held_completions(), 0);
    assert_eq!(fixture.table_contents(Table::Objects).len(), 4);
}

#[test]
fn owner_stores_handoff_batch_in_one_write() {
    let mut fixture = Fixture::new(3);
    fixture.hold_disk_completions();
    hand_off(&mut fixture, 0..200);
    assert!(take_confirmations(&mut fixture).is_empty());
    fixture.release_one_completion();
    assert_eq!(take_confirmations(&mut fixture), [true; 200]);
}

#[test]
fn handoff_is_not_confirmed_if_ring_changes_before_it_is_on_disk() {
    let mut fixture = Fixture::new(3);
    fixture.hold_disk_completions();
    fixture.adopt_config(&ring_change_config(&fixture.config(), &[2, 3, 4]));
    hand_off(&mut fixture, 0..3);
    fixture.release_disk_completions();
    assert!(take_confirmations(&mut fixture).is_empty());
}

#[test]
fn node_rescans_for_unowned_records_only_if_ring_may_have_changed() {
    let (mut fixture, config, keys) = with_unowned_keys();
    fixture.adopt_config(&config);
    // Only a scan would find this record.
    fixture.store_raw_record(&keys[0], fixture.record_written_by_peer(&keys[0], "value"));
    let next = |config: &ClusterConfig| config.with_data_dir_ids(&[], String::new());
    fixture.adopt_config(&next(&fixture.config()));
    fixture.adopt_config(&next(&next(&fixture.config())));
    fixture.restart();
    fixture.advance_ms(2_000);
    assert_eq!(fixture.take_handoffs(), []);
    let aborted = ring_change_config(&fixture.config(), &[1, 2, 3])
        .abort_ring_change(|_| quorate_ring::NodeUuid::ANY);
    fixture.adopt_config(&aborted.unwrap());
    assert_eq!(fixture.take_handoffs().len(), 3);
}

#[test]
fn transfer_throttle_setting_spreads_and_persists_without_config_change() {
    let mut fixture = Fixture::new(1);
    fixture.advance_ms(5_000);
    let config = fixture.config();
    let mut set = |percent| {
        fixture
            .request(MaintenanceRequest::TransferShare { percent: Some(percent) }.with_timeout(0))
    };
    let [_, good, bad] = [set(70), set(60), set(0)];
    assert_eq!(
        fixture.reply_for(good),
        Some(&Response::Maintenance(MaintenanceReply::TransferShare(60)))
    );
    assert_eq!(fixture.error_code(bad), "invalid_argument");
    assert_eq!(fixture.config(), config);
    let mut peer = Fixture::new(3);
    let older = peer.node.state_view().ring_change_progress();
    for report in [fixture.node.state_view().ring_change_progress(), older] {
        peer.receive(
            2,
            Message::Ring { id: RpcId(0), message: RingMessage::ProgressReport(report) },
        );
    }
    peer.restart();
    assert_eq!(peer.node.shared.governor.transfer_share.percent, 60);
}

#[test]
fn cleanup_completes_despite_overloaded_owners() {
    let mut fixture = former_owner("value");
    assert_eq!(fixture.table_contents(Table::Objects).len(), 200);
    run_overloaded_owners(&mut fixture);
    assert_eq!(fixture.table_contents(Table::Objects).len(), 0);
}

#[test]
fn hints_reach_new_owners_despite_overload() {
    let (mut fixture, config, keys) = with_unowned_keys();
    for key in &keys {
        let body = HintMessage::Store {
            epoch: fixture.config().epoch,
            key: fixture.record_key(key),
            owner: member_id(5),
            record: fixture.record_written_by_peer(key, "value"),
            gc_epoch: GcEpoch::ZERO,
        };
        fixture.receive(2, Message::Hint { id: RpcId(1), body });
    }
    fixture.adopt_config(&config);
    assert_eq!(fixture.table_contents(Table::Hints).len(), 200);
    run_overloaded_owners(&mut fixture);
    assert_eq!(fixture.table_contents(Table::Hints).len(), 0);
}
