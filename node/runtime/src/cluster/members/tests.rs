//! Tests of membership and address tracking.

#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks for one kind of output")]

use quorate_gossip::{MemberUpdate, MessageKind};
use quorate_model::storage::Command;

use super::*;
use crate::{
    context::SharedState,
    fixtures::{member, member_id, ring_change_config, shared_state, stable_config},
};

/// A member at another address.
fn moved_member(number: usize) -> Member {
    Member::new(&format!("n{number}"), "10.0.0.1:7400", "a", 1).expect("it is well formed")
}

/// Returns an encoded member list that describes only `member`, with this record version.
fn record(member: &Member, version: u64) -> Vec<u8> {
    let record = MemberRecord { version, ..MemberRecord::from(member) };
    records_to_bytes(&[record]).to_vec()
}

/// Delivers a gossip message from node `number`, which marks that node as up.
fn mark_up(cluster: &mut Cluster, number: usize) {
    let me = MemberUpdate {
        node: member_id(number),
        uuid: quorate_ring::NodeUuid::new(1),
        boot: 1,
        incarnation: 1,
        state: MemberState::Up,
    };
    let kind = MessageKind::Nack(0);
    let updates = Vec::new();
    let message = quorate_gossip::Message { kind, me, updates };
    cluster.gossip.handle_message(cluster.now.mono, member_id(number), message);
}

/// Drains the outbox. Returns the members that the node wants to connect to, and the member lists it sent.
fn take_outputs(out: &mut Outbox) -> (Vec<Member>, Vec<Vec<MemberRecord>>) {
    let mut connected = Vec::new();
    let mut sent_lists = Vec::new();
    while let Some(output) = out.poll_output() {
        match output {
            NodeOutput::Connect(member) => connected.push(member),
            NodeOutput::Send { message: Message::Members { members, .. }, .. } => {
                sent_lists.push(records_from_bytes(&members).unwrap());
            }
            _ => {}
        }
    }
    (connected, sent_lists)
}

#[test]
fn member_is_dialled_at_newest_address() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.merge_members(out, &record(&moved_member(2), 2));
    assert_eq!(take_outputs(out).0, [moved_member(2)]);
    cluster.merge_members(out, &record(&member(2), 1));
    assert_eq!(take_outputs(out).0, [], "the older address is ignored");
    assert_eq!(cluster.ring_for_client_routing().member(member_id(2)), Some(&moved_member(2)));
}

#[test]
fn node_corrects_wrong_gossip_about_own_address() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.set_own_address(out, member(1));
    cluster.merge_members(out, &record(&moved_member(1), 7));
    let (_, sent_lists) = take_outputs(out);
    assert_eq!(sent_lists.len(), 2, "both peers are notified");
    assert_eq!(sent_lists[0][0].address, member(1).address);
    assert_eq!(sent_lists[0][0].version, 8, "it replaces the wrong address");
}

#[test]
fn join_with_name_of_live_member_is_rejected() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    mark_up(cluster, 2);
    let rejected = cluster.on_join_request(out, &moved_member(2)).unwrap_err();
    assert_eq!(rejected.code, ErrorCode::Conflict);
    cluster.on_join_request(out, &moved_member(3)).unwrap();
    let known = cluster.ring_for_client_routing();
    assert_eq!(known.member(member_id(2)), Some(&member(2)));
    assert_eq!(known.member(member_id(3)), Some(&moved_member(3)), "n3 is not known to be up");
}

#[test]
fn malformed_address_is_accepted_only_if_ring_has_it_already() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    let malformed = |number| Member { address: "a\nb $(id):7400".to_owned(), ..member(number) };
    for number in [3, 9] {
        let rejected = cluster.on_join_request(out, &malformed(number)).unwrap_err();
        assert_eq!(rejected.code, ErrorCode::InvalidArgument);
    }
    assert!(!cluster.update_member_address(out, member_id(3), &malformed(3).address, 7));
    assert_eq!(cluster.ring_for_client_routing().member(member_id(3)), Some(&member(3)));
    cluster.handle_member_rejoin(out, &malformed(3), &malformed(3)).unwrap();
}

#[test]
fn node_that_asks_to_join_is_announced_to_all_peers() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    let response = cluster.on_join_request(out, &member(9)).unwrap();
    assert!(cluster.is_known_node(member_id(9)));
    assert!(cluster.config.member(member_id(9)).is_none(), "it owns nothing");
    let (_, sent_lists) = take_outputs(out);
    assert_eq!(sent_lists.len(), 3);
    assert_eq!(records_from_bytes(&response.members).unwrap()[0].name, "n9");
}

#[test]
fn forgotten_node_returns_by_join_request_not_gossip() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.on_join_request(out, &member(9)).unwrap();
    cluster.forget_node(out, "n9").unwrap();
    cluster.merge_members(out, &record(&member(9), 1));
    assert!(!cluster.is_known_node(member_id(9)), "gossip from before the removal is ignored");
    cluster.on_join_request(out, &member(9)).unwrap();
    assert!(cluster.is_known_node(member_id(9)));
}

#[test]
fn live_node_cannot_be_forgotten() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.add_pending_member(out, member(9));
    mark_up(cluster, 9);
    let rejected = cluster.forget_node(out, "n9").unwrap_err();
    assert_eq!(rejected.code, ErrorCode::Conflict);
    assert!(cluster.is_known_node(member_id(9)));
}

#[test]
fn unresponsive_pending_member_expires() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.add_pending_member(out, member(8));
    cluster.on_join_request(out, &member(9)).unwrap();
    mark_up(cluster, 8);
    cluster.now.mono = cluster.now.mono + cluster.limits.pending_member_ttl;
    cluster.expire_pending_members(out);
    assert!(cluster.is_known_node(member_id(8)) && !cluster.is_known_node(member_id(9)));
}

#[test]
fn node_that_left_ring_stays_known_peer_unless_removed_as_dead() {
    for dead in [false, true] {
        let mut shared = shared_state(3);
        let SharedState { cluster, out, .. } = &mut shared;
        let mut left = stable_config(&cluster.config, &[1, 2]);
        left.dead.extend(dead.then_some(member_id(3)));
        cluster.adopt_config(&Arc::new(left));
        let next = ring_change_config(&cluster.config, &[1, 2]);
        let before = cluster.adopt_config(&Arc::new(next));
        cluster.sync_pending_members_with_ring(out, &before);
        assert_eq!(cluster.is_known_node(member_id(3)), !dead);
    }
}

#[test]
fn node_that_leaves_together_with_dead_node_stays_in_stored_member_list() {
    let mut shared = shared_state(4);
    let SharedState { cluster, out, .. } = &mut shared;
    let mut left = stable_config(&cluster.config, &[1, 2]);
    left.dead = vec![member_id(4)];
    cluster.adopt_config(&Arc::new(left));
    let next = ring_change_config(&cluster.config, &[1, 2]);
    let before = cluster.adopt_config(&Arc::new(next));
    cluster.sync_pending_members_with_ring(out, &before);
    assert!(cluster.is_known_node(member_id(3)) && !cluster.is_known_node(member_id(4)));

    let stored = std::iter::from_fn(|| out.poll_output()).filter_map(|output| match output {
        NodeOutput::Store(Command::Write { writes, .. }) => Some(writes),
        _ => None,
    });
    assert_eq!(stored.last(), Some(vec![cluster.build_member_list_write(&cluster.config)]));
}

#[test]
fn once_forgotten_node_stays_known_peer_after_it_rejoins_and_leaves() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.on_join_request(out, &member(4)).unwrap();
    cluster.forget_node(out, "n4").unwrap();
    for members in [&[1, 2, 3, 4][..], &[1, 2, 3], &[1, 2, 3]] {
        let before = cluster.adopt_config(&Arc::new(stable_config(&cluster.config, members)));
        cluster.sync_pending_members_with_ring(out, &before);
    }
    assert!(cluster.is_known_node(member_id(4)), "it may still hold hints");
}

#[test]
fn pending_member_keeps_address_when_entering_ring() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.on_join_request(out, &moved_member(4)).unwrap();
    // The new ring still lists `n4` at its old address.
    let next = ring_change_config(&cluster.config, &[1, 2, 3, 4]);
    let before = cluster.adopt_config(&Arc::new(next));
    cluster.sync_pending_members_with_ring(out, &before);
    assert!(cluster.pending_members.is_empty());
    let placed = cluster.config.member(member_id(4)).expect("it joins");
    assert_eq!(cluster.member_with_current_address(placed), moved_member(4));
}

#[test]
fn stale_member_list_does_not_restore_dead_member() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    let mut before = stable_config(&cluster.config, &[1, 2, 3, 4]);
    before.dead = vec![member_id(4)];
    cluster.sync_pending_members_with_ring(out, &before);
    cluster.merge_members(out, &record(&member(4), 0));
    assert!(!cluster.is_known_node(member_id(4)));
}

#[test]
fn member_list_from_before_a_rejoin_does_not_mark_node_as_empty() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    let empty_at = |epoch: RingEpoch| {
        records_to_bytes(&[MemberRecord {
            empty_at_epoch: Some(epoch.get()),
            ..MemberRecord::from(&member(4))
        }])
    };
    let old_list = empty_at(cluster.config.epoch);
    cluster.merge_members(out, &old_list);
    assert!(cluster.is_empty_nonmember(member_id(4)));
    for members in [&[1, 2, 3, 4][..], &[1, 2, 3]] {
        let before = cluster.adopt_config(&Arc::new(stable_config(&cluster.config, members)));
        cluster.sync_pending_members_with_ring(out, &before);
        cluster.merge_members(out, &old_list);
        assert!(!cluster.is_empty_nonmember(member_id(4)));
    }
    assert_eq!(cluster.nonmember_with_data(), Some(member_id(4)));
    cluster.merge_members(out, &empty_at(cluster.config.epoch));
    assert_eq!(cluster.nonmember_with_data(), None);
}

#[test]
fn node_that_has_left_and_is_empty_is_heard_only_about_itself() {
    use crate::message::{
        RpcId,
        ring_change::{RingChangeProgress, RingMessage},
    };

    let mut shared = shared_state(4);
    let SharedState { cluster, out, .. } = &mut shared;
    let before = cluster.adopt_config(&Arc::new(stable_config(&cluster.config, &[1, 2, 3])));
    cluster.sync_pending_members_with_ring(out, &before);
    let (left, epoch) = (member_id(4), cluster.config.epoch.get());
    let ring = |message| Message::Ring { id: RpcId(0), message };
    let report = |is_cleaned_up| RingChangeProgress { epoch, is_cleaned_up, ..Default::default() };
    let claim = |is_cleaned_up| ring(RingMessage::ProgressReport(report(is_cleaned_up)));
    let privileged = [
        Message::Status { id: RpcId(1) },
        Message::Members { members: records_to_bytes(&[]) },
        ring(RingMessage::ClusterConfig(cluster.config.to_bytes().into())),
    ];
    let are_heard = |cluster: &Cluster, from| {
        privileged.clone().map(|message| cluster.trusted_part(from, message).is_some())
    };
    assert_eq!(are_heard(cluster, left), [true; 3], "it may still have to hand off data");

    cluster.record_whether_empty(out, left, &report(true));
    assert_eq!(are_heard(cluster, left), [false; 3]);
    assert_eq!(are_heard(cluster, member_id(3)), [true; 3]);
    assert_eq!(cluster.trusted_part(left, claim(false)), Some(claim(true)));
    cluster.staged_joins.insert(left);
    assert_eq!(are_heard(cluster, left), [true; 3]);
}

#[test]
fn member_list_marks_empty_nodes() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    cluster.on_join_request(out, &member(4)).unwrap();
    assert!(cluster.merge_empty_nonmember(member_id(4), cluster.config.epoch));
    assert!(cluster.member_records(&cluster.config)[0].empty_at_epoch.is_some());
}

#[test]
fn forgotten_node_with_old_configuration_learns_that_it_is_an_applicant() {
    let mut shared = shared_state(3);
    let SharedState { cluster, out, .. } = &mut shared;
    let own = MemberRecord { version: 2, applicant: true, ..MemberRecord::from(&member(1)) };
    let list = records_to_bytes(&[own]);
    for members in [[2, 3], [3, 4]] {
        cluster.merge_members(out, &list);
        assert!(!cluster.is_removed_or_applicant(cluster.me));
        let before = cluster.adopt_config(&Arc::new(stable_config(&cluster.config, &members)));
        cluster.sync_pending_members_with_ring(out, &before);
    }
    cluster.merge_members(out, &list);
    assert!(cluster.is_removed_or_applicant(cluster.me));
}
