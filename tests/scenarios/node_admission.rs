//! Nodes that no admin has staged, and nodes that were removed, may only ask to join.

use quorate_core::{
    cluster::pending_members::JoinResponse,
    effect::api::Output,
    message::{Message, RpcId, ring::RingMessage},
};
use quorate_ring::{NodeId, Ring};
use quorate_sim::{
    story::{
        Story,
        admin::{NodeChange, commit},
    },
    world::key_layout::KeyLayout,
};
use quorate_wire::{Request, Response, RingRequest};

fn request_join(story: &mut Story, through: usize, name: &str) -> JoinResponse {
    let process = &mut story.world.processes[through];
    let moment = process.clock.moment(story.world.now);
    let machine = process.machine.as_mut().expect("it runs");
    let welcome = machine.handle_join_request(moment, &KeyLayout::member(name));
    story.world.handle_outputs(through);
    welcome.expect("anybody may ask")
}

fn deliver_join_reply(story: &mut Story, node: usize, from: &str, welcome: &JoinResponse) {
    let process = &mut story.world.processes[node];
    let moment = process.clock.moment(story.world.now);
    let machine = process.machine.as_mut().expect("it runs");
    machine.handle_join_response(moment, NodeId::of_name(from), welcome);
    story.world.handle_outputs(node);
    story.wait(1_000);
}

/// Returns what a node does about a message.
fn outputs_for_message(story: &mut Story, node: usize, from: &str, message: RingMessage) -> Vec<Output> {
    let process = &mut story.world.processes[node];
    let moment = process.clock.moment(story.world.now);
    let machine = process.machine.as_mut().expect("it runs");
    let message = Message::Ring {
        id: RpcId(0),
        message,
    };
    machine.handle_message(moment, NodeId::of_name(from), message);
    std::iter::from_fn(|| machine.poll_output()).collect()
}

/// Asserts that n1 to n4 have no link to `name`, and neither answer it nor take its configuration.
fn assert_ignored(story: &mut Story, name: &str) {
    let forged = story.config().with_directories(&[], "forged".to_owned()).to_bytes();
    for node in 0..4 {
        assert!(
            !story.world.processes[node]
                .peer_addresses
                .contains_key(&NodeId::of_name(name))
        );
        for message in [
            RingMessage::FetchConfig,
            RingMessage::ClusterConfig(forged.clone().into()),
        ] {
            let effects = outputs_for_message(story, node, name, message);
            assert!(effects.is_empty(), "{effects:?}");
        }
    }
}

fn restart(story: &mut Story, node: usize) {
    story.world.crash(node, None);
    story.world.start(node);
    story.wait(5_000);
}

#[test]
fn a_new_node_is_heard_only_while_its_join_is_staged() {
    let mut story = Story::begin(590);
    request_join(&mut story, 0, "n6");
    story.wait(1_000);
    restart(&mut story, 1);
    assert_ignored(&mut story, "n6");

    story.stage(2, &[(NodeChange::Join, 5)]);
    restart(&mut story, 1);
    for node in 0..5 {
        let effects = outputs_for_message(&mut story, node, "n6", RingMessage::FetchConfig);
        let is_response = |output: &Output| {
            matches!(
                output,
                Output::Send {
                    message: Message::Ring {
                        message: RingMessage::ClusterConfig(_),
                        ..
                    },
                    ..
                }
            )
        };
        assert!(effects.iter().any(is_response), "{effects:?}");
    }

    story
        .ring_request(3, RingRequest::Unstage)
        .expect("it is withdrawn");
    assert_ignored(&mut story, "n6");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn a_removed_node_stays_out_until_it_is_staged_and_then_delivers_its_records() {
    const KEYS: usize = 40;
    let mut story = Story::begin(591);
    story.fill_bucket(0, "b0", 1, KEYS as u128);
    let records_on_others = |story: &Story| -> usize {
        let others = story.world.processes[..4].iter();
        others
            .map(|process| process.disk.objects().expect("it is readable").len())
            .sum()
    };

    // The node goes on running, as a stolen one does.
    let digest = story.stage(0, &[(NodeChange::Remove, 4)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    let Some(Response::Ring(reply)) = story.request(0, Request::Ring, 1_000) else {
        panic!("no ring");
    };
    let ring = Ring::from_bytes(&reply.ring).expect("a ring");
    let listed = ring
        .member(NodeId::of_name("n5"))
        .expect("its data still moves");
    assert_ne!(listed.address, story.world.processes[4].address);
    story.wait(20_000);
    assert_ignored(&mut story, "n5");

    // After one more change, neither ring names it.
    let digest = story.stage(0, &[(NodeChange::Weight, 0)]);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.wait(20_000);
    let mut welcome = request_join(&mut story, 0, "n5");
    deliver_join_reply(&mut story, 4, "n1", &welcome);
    restart(&mut story, 1);
    assert_ignored(&mut story, "n5");
    let agreed = story.config();
    welcome.config = agreed.with_directories(&[], "forged".to_owned()).to_bytes().into();
    deliver_join_reply(&mut story, 1, "n5", &welcome);
    assert_eq!(story.config(), agreed);
    assert!(records_on_others(&story) < KEYS);

    let digest = story.stage(0, &[(NodeChange::Join, 4)]);
    story.wait(30_000);
    assert_eq!(records_on_others(&story), KEYS);
    story.ring_request(0, commit(&digest)).expect("it is agreed on");
    story.wait_until_settled();
    assert!(story.config().removed.is_empty());
}

#[test]
fn a_member_that_hears_none_of_its_peers_catches_up_by_asking_to_join() {
    let mut story = Story::begin(592);
    for peer in 0..4 {
        story.world.network.set_cut(peer, 4, true);
        story.world.network.set_cut(4, peer, true);
    }
    story.wait(20_000);
    story.fill_bucket(0, "b0", 3, 0);
    let welcome = request_join(&mut story, 0, "n5");
    deliver_join_reply(&mut story, 4, "n9", &welcome);
    let machine = story.world.processes[4].machine.as_ref().expect("it runs");
    assert_eq!(*machine.view().config(), story.config());
}
