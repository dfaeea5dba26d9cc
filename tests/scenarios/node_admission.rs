//! Members ignore everything except join requests from nodes that are not staged or were removed.

use quorate_ring::{MemberId, Ring};
use quorate_runtime::{
    cluster::pending_members::JoinResponse,
    effect::node_io::NodeOutput,
    message::{Message, RpcId, ring_change::RingMessage},
};
use quorate_sim::{
    test_cluster::{
        TestCluster,
        admin::{NodeChange, commit},
    },
    world::key_owners::KeyLayout,
};
use quorate_wire::{Request, Response, RingRequest};

fn request_join(cluster: &mut TestCluster, through: usize, name: &str) -> JoinResponse {
    let process = &mut cluster.world.processes[through];
    let moment = process.clock.moment(cluster.world.now);
    let machine = process.machine.as_mut().expect("it runs");
    let response = machine.handle_join_request(moment, &KeyLayout::member(name));
    cluster.world.handle_outputs(through);
    response.expect("any node may request to join")
}

fn deliver_join_response(
    cluster: &mut TestCluster,
    node: usize,
    from: &str,
    response: &JoinResponse,
) {
    let process = &mut cluster.world.processes[node];
    let moment = process.clock.moment(cluster.world.now);
    let machine = process.machine.as_mut().expect("it runs");
    machine.handle_join_response(moment, MemberId::from_name(from), response);
    cluster.world.handle_outputs(node);
    cluster.wait(1_000);
}

/// Delivers a ring message to `node`, and returns the node's outputs.
fn outputs_for_message(
    cluster: &mut TestCluster,
    node: usize,
    from: &str,
    message: RingMessage,
) -> Vec<NodeOutput> {
    let process = &mut cluster.world.processes[node];
    let moment = process.clock.moment(cluster.world.now);
    let machine = process.machine.as_mut().expect("it runs");
    let message = Message::Ring { id: RpcId(0), message };
    machine.handle_message(moment, MemberId::from_name(from), message);
    std::iter::from_fn(|| machine.poll_output()).collect()
}

/// Asserts that n1 to n4 have no link to `name`, and neither respond to it nor adopt its configuration.
fn assert_ignored(cluster: &mut TestCluster, name: &str) {
    let forged = cluster.config().with_data_dir_ids(&[], "forged".to_owned()).to_bytes();
    for node in 0..4 {
        assert!(
            !cluster.world.processes[node].peer_addresses.contains_key(&MemberId::from_name(name))
        );
        for message in [RingMessage::FetchConfig, RingMessage::ClusterConfig(forged.clone().into())]
        {
            let outputs = outputs_for_message(cluster, node, name, message);
            assert!(outputs.is_empty(), "{outputs:?}");
        }
    }
}

fn restart(cluster: &mut TestCluster, node: usize) {
    cluster.world.crash(node, None);
    cluster.world.start(node);
    cluster.wait(5_000);
}

#[test]
fn new_node_is_ignored_unless_its_join_is_staged() {
    let mut cluster = TestCluster::new(590);
    request_join(&mut cluster, 0, "n6");
    cluster.wait(1_000);
    restart(&mut cluster, 1);
    assert_ignored(&mut cluster, "n6");

    cluster.stage(2, &[(NodeChange::Join, 5)]);
    restart(&mut cluster, 1);
    for node in 0..5 {
        let outputs = outputs_for_message(&mut cluster, node, "n6", RingMessage::FetchConfig);
        let is_response = |output: &NodeOutput| {
            matches!(
                output,
                NodeOutput::Send {
                    message: Message::Ring { message: RingMessage::ClusterConfig(_), .. },
                    ..
                }
            )
        };
        assert!(outputs.iter().any(is_response), "{outputs:?}");
    }

    cluster.ring_request(3, RingRequest::Unstage).expect("it is withdrawn");
    assert_ignored(&mut cluster, "n6");
}

#[test]
#[cfg_attr(unoptimised, ignore = "second tier")]
fn removed_node_is_ignored_until_staged_and_quarantines_its_records() {
    const KEYS: usize = 40;
    let mut cluster = TestCluster::new(591);
    cluster.fill_bucket(0, "b0", 1, KEYS as u128);
    let records_on_others = |cluster: &TestCluster| -> usize {
        let others = cluster.world.processes[..4].iter();
        others.map(|process| process.disk.objects().expect("it is readable").len()).sum()
    };

    // The removed node keeps running, and is only cut off until the commit.
    let set_cut = |cluster: &mut TestCluster, is_cut| {
        for peer in 0..4 {
            cluster.world.network.set_cut(peer, 4, is_cut);
            cluster.world.network.set_cut(4, peer, is_cut);
        }
    };
    set_cut(&mut cluster, true);
    cluster.wait(15_000);
    let digest = cluster.stage(0, &[(NodeChange::Remove, 4)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    set_cut(&mut cluster, false);
    let Some(Response::Ring(reply)) = cluster.request(0, Request::Ring, 1_000) else {
        panic!("no ring");
    };
    let ring = Ring::from_bytes(&reply.ring).expect("a ring");
    let listed = ring.member(MemberId::from_name("n5")).expect("its data still moves");
    assert_ne!(listed.address, cluster.world.processes[4].address);
    cluster.wait(20_000);
    assert_ignored(&mut cluster, "n5");

    // After one more ring change, neither the current nor the previous ring lists n5.
    let digest = cluster.stage(0, &[(NodeChange::Weight, 0)]);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait(20_000);
    let mut response = request_join(&mut cluster, 0, "n5");
    deliver_join_response(&mut cluster, 4, "n1", &response);
    restart(&mut cluster, 1);
    assert_ignored(&mut cluster, "n5");
    let agreed = cluster.config();
    response.config = agreed.with_data_dir_ids(&[], "forged".to_owned()).to_bytes().into();
    deliver_join_response(&mut cluster, 1, "n5", &response);
    assert_eq!(cluster.config(), agreed);
    let survived = records_on_others(&cluster);
    assert!(survived < KEYS);

    let digest = cluster.stage(0, &[(NodeChange::Join, 4)]);
    cluster.wait(30_000);
    assert_eq!(records_on_others(&cluster), survived);
    cluster.ring_request(0, commit(&digest)).expect("the commit succeeds");
    cluster.wait_until_settled();
    assert!(cluster.config().removed.is_empty());
    let returned = cluster.world.processes[4].machine.as_ref().expect("it runs");
    assert_eq!(returned.state_view().quarantine_totals().0, (KEYS - survived) as u64);
}

#[test]
fn isolated_member_catches_up_through_join_request() {
    let mut cluster = TestCluster::new(592);
    for peer in 0..4 {
        cluster.world.network.set_cut(peer, 4, true);
        cluster.world.network.set_cut(4, peer, true);
    }
    cluster.wait(20_000);
    cluster.fill_bucket(0, "b0", 3, 0);
    let response = request_join(&mut cluster, 0, "n5");
    deliver_join_response(&mut cluster, 4, "n9", &response);
    let machine = cluster.world.processes[4].machine.as_ref().expect("it runs");
    assert_eq!(*machine.state_view().config(), cluster.config());
}
