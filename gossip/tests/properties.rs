//! Properties of a single failure detector for any input, and of the membership table exchange.

#![allow(clippy::unwrap_used, reason = "a test may fail")]

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;
use quorate_gossip::{
    Config, Gossip, Instant, MemberState, MemberUpdate, Message, MessageKind, Output,
    SYNC_UPDATES_MAX,
};
use quorate_ring::{MemberId, NodeUuid};

const MEMBERS: u64 = 150;

fn member_update(node: u64, incarnation: u64, state: MemberState) -> MemberUpdate {
    MemberUpdate {
        node: MemberId::new(node),
        uuid: NodeUuid::new(u128::from(node)),
        boot: 1,
        incarnation,
        state,
    }
}

fn detector(node: u64, members: u64) -> Gossip {
    let process = (NodeUuid::new(u128::from(node)), 1);
    let peers = (1..=members).map(MemberId::new);
    let config = Config::for_localhost();
    Gossip::new(config, MemberId::new(node), process, peers, node, Instant::START)
}

fn any_state() -> impl Strategy<Value = MemberState> {
    prop_oneof![Just(MemberState::Up), Just(MemberState::Suspect), Just(MemberState::Down)]
}

fn any_kind() -> impl Strategy<Value = MessageKind> {
    prop_oneof![
        any::<u64>().prop_map(MessageKind::Ping),
        any::<u64>().prop_map(MessageKind::Ack),
        any::<u64>().prop_map(MessageKind::Nack),
        (any::<u64>(), 0..20_u64).prop_map(|(number, target)| MessageKind::PingRequest {
            number,
            target: MemberId::new(target)
        }),
        (0..200_u64, any::<u64>()).prop_map(|(first, last)| MessageKind::Push {
            first: MemberId::new(first),
            last: MemberId::new(last)
        }),
        Just(MessageKind::Pull),
    ]
}

#[derive(Clone, Debug)]
enum DetectorInput {
    Receive(u64, MessageKind, Vec<(u64, u64, MemberState)>),
    Wait(u64),
}

fn any_input() -> impl Strategy<Value = DetectorInput> {
    let updates = prop::collection::vec((0..20_u64, any::<u64>(), any_state()), 0..100);
    prop_oneof![
        3 => (0..20_u64, any_kind(), updates)
            .prop_map(|(from, kind, updates)| DetectorInput::Receive(from, kind, updates)),
        2 => (0..3_000_u64).prop_map(DetectorInput::Wait),
    ]
}

proptest! {
    /// For any input: nothing panics, messages and timeouts keep their limits, the detector always
    /// reports itself as up, and no member goes back to an older state.
    #[test]
    fn failure_detector_keeps_invariants_under_arbitrary_input(
        steps in prop::collection::vec(any_input(), 1..60),
    ) {
        let mut detector = detector(3, 12);
        let mut now = Instant::START;
        let mut known: BTreeMap<u64, (u64, MemberState)> = BTreeMap::new();
        for step in steps {
            match step {
                DetectorInput::Receive(from, kind, updates) => {
                    let updates = updates.into_iter().map(|(n, i, s)| member_update(n, i, s));
                    let message = Message {
                        kind,
                        me: member_update(from, 1, MemberState::Up),
                        updates: updates.collect(),
                    };
                    detector.handle_message(now, MemberId::new(from), message);
                }
                DetectorInput::Wait(ms) => {
                    now = now + Duration::from_millis(ms);
                    detector.handle_timeout(now);
                }
            }
            while let Some(output) = detector.poll_output() {
                if let Output::Send { to, message } = output {
                    prop_assert!(message.updates.len() <= message.kind.updates_max());
                    prop_assert_eq!(message.me.state, MemberState::Up);
                    prop_assert_ne!(to, MemberId::new(3));
                }
            }
            prop_assert!(detector.local_health_score() <= Config::for_localhost().health_score_max);
            for node in (1..=12).filter(|node| *node != 3) {
                let update = detector.latest_member_update(MemberId::new(node)).unwrap().0;
                let row = (update.incarnation, update.state);
                let before = known.insert(node, row);
                prop_assert!(before.is_none_or(|before| before <= row));
            }
        }
    }

    /// The number of messages that carry one membership update grows only logarithmically with the
    /// cluster size.
    #[test]
    fn update_retransmissions_are_logarithmic_in_cluster_size(members in 2_u64..600) {
        let mut detector = detector(1, members);
        while detector.poll_output().is_some() {}
        let update = member_update(members, 9, MemberState::Suspect);
        let mut transmissions = 0;
        for number in 0..400 {
            let message = Message {
                kind: MessageKind::Ping(number),
                me: member_update(2, 1, MemberState::Up),
                updates: if number == 0 { vec![update] } else { Vec::new() },
            };
            detector.handle_message(Instant::START, MemberId::new(2), message);
            while let Some(output) = detector.poll_output() {
                if let Output::Send { to, message } = output {
                    let carries = message.updates.contains(&update);
                    transmissions += u32::from(carries && to != update.node);
                }
            }
        }
        let bits = members.bit_width();
        prop_assert!(members == 2 || transmissions > 0);
        prop_assert!(transmissions <= 3 * bits + 3);
    }
}

/// Delivers one detector's table sync messages to the other, and drops all other messages. Returns the number
/// of rows in the largest sync message.
fn deliver_sync_messages(now: Instant, one: &mut Gossip, other: &mut Gossip) -> Option<usize> {
    let mut largest = None;
    while let Some(output) = one.poll_output() {
        if let Output::Send { message, .. } = output
            && matches!(message.kind, MessageKind::Push { .. } | MessageKind::Pull)
        {
            largest = largest.max(Some(message.updates.len()));
            // There are only two detectors, so the receiver is always the other one.
            other.handle_message(now, message.me.node, message);
        }
    }
    largest
}

#[test]
fn membership_table_sync_recovers_lost_updates() {
    let mut a = detector(1, MEMBERS);
    let mut b = detector(2, MEMBERS);
    for node in 3..=MEMBERS {
        let states = [MemberState::Up, MemberState::Suspect, MemberState::Down];
        let update = member_update(node, node, states[usize::try_from(node % 3).unwrap()]);
        let message = Message {
            kind: MessageKind::Ack(0),
            me: member_update(2, 1, MemberState::Up),
            updates: vec![update],
        };
        a.handle_message(Instant::START, MemberId::new(2), message);
    }
    let mut now = Instant::START;
    let mut largest = 0;
    for _ in 0..6_000 {
        now = now + Duration::from_millis(100);
        a.handle_timeout(now);
        b.handle_timeout(now);
        loop {
            let there = deliver_sync_messages(now, &mut a, &mut b);
            let back = deliver_sync_messages(now, &mut b, &mut a);
            largest = largest.max(there.max(back).unwrap_or(0));
            if there.is_none() && back.is_none() {
                break;
            }
        }
    }
    assert!(largest > 0 && largest <= SYNC_UPDATES_MAX);
    for node in (3..=MEMBERS).map(MemberId::new) {
        let incarnation =
            |detector: &Gossip| detector.latest_member_update(node).unwrap().0.incarnation;
        assert_eq!(incarnation(&a), incarnation(&b), "{node}");
    }
}

#[test]
fn membership_table_sync_spreads_down_state_of_member_that_was_never_heard_from() {
    let (mut a, mut b) = (detector(1, 3), detector(2, 3));
    let mut now = Instant::START + Duration::from_mins(1);
    let dead = member_update(3, 0, MemberState::Down);
    let from_b =
        |kind, updates| Message { kind, me: member_update(2, 1, MemberState::Up), updates };
    a.handle_message(now, MemberId::new(2), from_b(MessageKind::Ack(0), vec![dead]));

    while deliver_sync_messages(now, &mut a, &mut b).is_none() {
        now = now + Duration::from_millis(10);
        a.handle_message(now, MemberId::new(2), from_b(MessageKind::Ping(0), Vec::new()));
        a.handle_timeout(now);
    }
    assert_eq!(b.member_state(dead.node), Some(MemberState::Down), "in a push");

    let mut b = detector(2, 3);
    let push = MessageKind::Push { first: MemberId::new(1), last: dead.node };
    a.handle_message(now, MemberId::new(2), from_b(push, Vec::new()));
    deliver_sync_messages(now, &mut a, &mut b);
    assert_eq!(b.member_state(dead.node), Some(MemberState::Down), "in the response to a push");
}
