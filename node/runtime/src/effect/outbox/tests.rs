//! Tests the order of a node's outputs, and which outputs wait for a disk write.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of output")]

use std::sync::Arc;

use quorate_ring::Phase;
use quorate_wire::Limit;

use super::*;
use crate::{
    fixtures::{member_id, ring_change_config, shared_state},
    message::ring_change::RingMessage,
};

fn outbox() -> Outbox {
    Outbox::new(member_id(1), 7)
}

fn config_request() -> Message {
    let id = RpcId(0);
    let message = RingMessage::FetchConfig;
    Message::Ring { id, message }
}

#[test]
fn outbox_preserves_output_order() {
    let mut out = outbox();
    out.emit_event(Event::Ready);
    out.send(member_id(2), TrafficClass::Control, config_request());
    out.persist_node_state(Vec::new(), AfterPersistAction::Nothing);
    assert!(matches!(out.poll_output(), Some(NodeOutput::Event(_))));
    assert!(matches!(out.poll_output(), Some(NodeOutput::Send { .. })));
    assert!(matches!(out.poll_output(), Some(NodeOutput::Store(_))));
    assert!(out.poll_output().is_none());
}

#[test]
fn message_to_self_uses_loopback() {
    let mut out = outbox();
    out.send(member_id(1), TrafficClass::Control, config_request());
    assert!(out.poll_output().is_none(), "the network never sees it");
    assert!(out.poll_message_to_self().is_some());
}

#[test]
fn action_to_run_after_disk_write_is_returned_only_once() {
    let mut out = outbox();
    out.persist_node_state(Vec::new(), AfterPersistAction::TimestampLease);
    let Some(NodeOutput::Store(command)) = out.poll_output() else {
        panic!("expected a store command");
    };
    let io_id = command.io_id();
    assert!(out.has_pending_store_write(|then| matches!(then, AfterPersistAction::TimestampLease)));
    assert!(out.take_after_persist_action(IoId(io_id.0 + 1)).is_none());
    assert!(matches!(
        out.take_after_persist_action(io_id),
        Some(AfterPersistAction::TimestampLease)
    ));
    assert!(out.take_after_persist_action(io_id).is_none(), "returned twice");
}

#[test]
fn outbox_reports_newest_of_configs_being_written_to_disk() {
    let mut shared = shared_state(3);
    let first = ring_change_config(&shared.cluster.config, &[1, 2]);
    let second =
        first.switch_reads_to_new_ring(|node| first.voter_data_dir_id(node).expect("it votes"));
    let out = &mut shared.out;
    out.persist_node_state(Vec::new(), AfterPersistAction::AdoptConfig(Arc::new(second)));
    out.persist_node_state(Vec::new(), AfterPersistAction::AdoptConfig(Arc::new(first)));
    let newest = out.config_being_stored().expect("two are being written");
    assert_eq!(newest.phase, Phase::Switched);
}

#[test]
fn withheld_write_ack_is_delivered_only_when_released() {
    let mut out = outbox();
    let durable = true;
    out.delay_local_write_ack(OpHandle(1), JobResult::Stored { durable });
    assert!(out.poll_local_work_result().is_none());
    out.release_delayed_acks();
    let notice = out.poll_local_work_result();
    assert!(matches!(
        notice,
        Some((OpHandle(1), LocalWorkResult::JobDone(JobResult::Stored { .. })))
    ));
}

#[test]
fn withheld_write_ack_becomes_rejection_when_node_sets_records_aside() {
    let mut out = outbox();
    let durable = true;
    out.delay_local_write_ack(OpHandle(1), JobResult::Stored { durable });
    out.fail_delayed_acks(Limit::Quarantining);
    let notice = out.poll_local_work_result();
    assert!(matches!(
        notice,
        Some((OpHandle(1), LocalWorkResult::JobDone(JobResult::Rejected(_))))
    ));
    out.release_delayed_acks();
    assert!(out.poll_local_work_result().is_none(), "it is reported once");
}
