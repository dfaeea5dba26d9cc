//! Cancelled requests, and ring updates that nodes push to clients.

use bytes::BytesMut;
use quorate_client::tls::Role;
use quorate_harness::embedded_cluster::{EmbeddedCluster, start_node};
use quorate_ring::Member;
use quorate_wire::{
    GetRequest, Request, Response, RingRequest, StagedChange, frame::append_cancel,
};

fn get(key: &'static [u8]) -> Request {
    Request::Get(GetRequest {
        bucket: "default".to_owned(),
        key: key.into(),
        r: Some(1),
        timeout_ms: super::TIMEOUT_MS,
        ..GetRequest::default()
    })
}

#[tokio::test]
async fn cancelled_request_gets_no_response() {
    let cluster = EmbeddedCluster::new(1);
    let _node = cluster.start(0);
    let mut client = cluster.client(0, Role::Write).await;
    let mut out = BytesMut::new();
    get(b"one").append_to(&mut out, 101).unwrap();
    get(b"two").append_to(&mut out, 102).unwrap();
    append_cancel(&mut out, 101);
    // Cancel a request id that was never used. The node must ignore that.
    append_cancel(&mut out, 7);
    client.write(&out).await.unwrap();
    assert_eq!(client.read().await.unwrap().id, 102);
    let mut out = BytesMut::new();
    append_cancel(&mut out, 102);
    // The id of a finished request may be used again.
    get(b"three").append_to(&mut out, 101).unwrap();
    client.write(&out).await.unwrap();
    assert_eq!(client.read().await.unwrap().id, 101);
}

#[tokio::test]
async fn node_pushes_new_ring_to_clients() {
    let cluster = EmbeddedCluster::new(1);
    let _node = cluster.start(0);
    let mut listener = cluster.client(0, Role::Read).await;
    let mut operator = cluster.client(0, Role::Admin).await;
    // Wait for the new cluster's automatic first ring change, which would invalidate the plan.
    super::wait_for_readiness(&cluster, 200).await;
    let mut ask = async |request: RingRequest| match operator
        .call(&request.with_timeout(super::TIMEOUT_MS))
        .await
    {
        Response::Error(error) => panic!("{error:?}"),
        response => response,
    };
    let node = "n1".to_owned();
    ask(RingRequest::Stage(StagedChange::Weight { node, weight: 3 })).await;
    let Response::Plan(plan) = ask(RingRequest::Plan).await else { panic!("no plan") };
    let digest = plan.digest;
    ask(RingRequest::Commit { digest, force: None }).await;
    listener.wait_for_ring(|ring| ring.members()[0].weight == 3).await;
}

#[tokio::test]
async fn node_pushes_changed_member_address_to_clients() {
    let cluster = EmbeddedCluster::new(2);
    let _node = cluster.start(0);
    let moves = cluster.start(1);
    let mut listener = cluster.client(0, Role::Read).await;
    // Connect once, to be sure that the second node was up at its first address before it moves.
    drop(cluster.client(1, Role::Read).await);
    drop(moves);
    let mut config = cluster.config(1);
    config.listen = cluster.address(2).to_string();
    let address = config.listen.clone();
    let _moved = start_node(config);
    let is_there = |member: &Member| member.name == "n2" && member.address == address;
    listener.wait_for_ring(|ring| ring.members().iter().any(is_there)).await;
}
