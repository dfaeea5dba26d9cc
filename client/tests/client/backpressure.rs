//! Tests of request bursts, and of callers whose runtime is idle or shuts down.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::join_all};
use quorate_client::{Client, ErrorCode, Limit, Outcome, Retry};
use quorate_wire::{BucketInfo, Mode, Request, Response, WriteReply};
use tokio::runtime::{Builder, Runtime};

use super::{
    LONG_TIMEOUT, handler, store_handler,
    support::{
        mock_cluster::{MockCluster, Reaction, error},
        wait_until,
    },
    write_ack,
};

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

#[tokio::test]
async fn full_queue_blocks_writes_but_not_lock_release() {
    let cluster = MockCluster::start(
        1,
        handler(|_, request| match request {
            Request::Bucket(_) => Reaction::Respond(Response::Bucket(BucketInfo {
                mode: Mode::Strong,
                ..BucketInfo::default()
            })),
            Request::Get(_) | Request::Wait(_) => Reaction::Ignore,
            _ => write_ack(),
        }),
    );
    let client = Client::builder(&cluster.profile).max_in_flight(1).connect().await.unwrap();
    let mut waiter =
        Box::pin(client.bucket("b").get("k").unless(&None).wait(LONG_TIMEOUT).into_future());
    assert!((&mut waiter).now_or_never().is_none());
    client.bucket("b").put("k", "v").timeout(Duration::from_secs(4)).await.unwrap();
    let lock = client.bucket("b").lock("lock").lease(LONG_TIMEOUT).acquire().await.unwrap();
    let mut stuck = Box::pin(client.bucket("b").get("k").timeout(LONG_TIMEOUT).into_future());
    assert!((&mut stuck).now_or_never().is_none());
    let put = client.bucket("b").put("k", "v");
    for queued in [put.clone().timeout(Duration::from_millis(50)), put.clone()] {
        let error = queued.await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotApplied);
        assert_eq!(error.limit(), Some(Limit::ClientOperations));
    }
    lock.release().await.unwrap();
    drop(stuck);
    put.await.unwrap();
}

#[tokio::test]
async fn default_timeout_excludes_wait_in_progressing_queue() {
    let response = Response::Written(WriteReply::default());
    let cluster = MockCluster::start(
        1,
        handler(move |_, _| Reaction::RespondAfter(Duration::from_millis(100), response.clone())),
    );
    let client = Client::builder(&cluster.profile).max_in_flight(1).connect().await.unwrap();
    for result in
        join_all((0..60_u8).map(|key| client.bucket("b").put([key], "v").into_future())).await
    {
        result.unwrap();
    }
}

#[tokio::test]
async fn writes_survive_overload_that_exhausts_retry_budget() {
    let requests = AtomicUsize::new(0);
    let cluster = MockCluster::start(
        3,
        handler(move |_, _| match requests.fetch_add(1, Ordering::SeqCst) {
            0..1_300 => Reaction::Respond(error(ErrorCode::Overloaded)),
            _ => write_ack(),
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    for result in
        join_all((0..1_000).map(|key| client.bucket("b").put(format!("{key}"), "v").into_future()))
            .await
    {
        result.unwrap();
    }
}

#[test]
fn client_outlives_creating_runtime_and_closes_on_drop() {
    let contacted = Arc::new(Mutex::new(BTreeSet::new()));
    let recorded = contacted.clone();
    let cluster = MockCluster::start(
        3,
        handler(move |node, _| {
            // Routing may never choose a node whose handshake was slow. So each node accepts only one write,
            // which forces the client to connect to the next.
            if recorded.lock().unwrap().insert(node) {
                write_ack()
            } else {
                Reaction::Respond(error(ErrorCode::Unavailable))
            }
        }),
    );
    let first = runtime();
    let client = first.block_on(cluster.client(LONG_TIMEOUT));
    let put = async || client.bucket("b").put("k", "v").await;
    runtime().block_on(put()).unwrap();
    drop(first);
    for _ in 0..2 {
        runtime().block_on(wait_until("another node has accepted a write", async || {
            put().await.is_ok()
        }));
    }
    assert_eq!(contacted.lock().unwrap().len(), 3);
    drop(client);
    let all_closed = async || {
        cluster.nodes.iter().all(|node| node.closed_connections.load(Ordering::SeqCst) > 0)
    };
    runtime().block_on(wait_until("all nodes see the close", all_closed));
}

#[test]
fn client_closes_when_supplied_runtime_shuts_down() {
    let cluster = MockCluster::start(1, store_handler());
    let borrowed = runtime();
    let builder =
        Client::builder(&cluster.profile).timeout(LONG_TIMEOUT).runtime(borrowed.handle().clone());
    let client = borrowed.block_on(builder.connect()).unwrap();
    drop(borrowed);
    let error = runtime().block_on(client.bucket("b").put("k", "v").into_future()).unwrap_err();
    assert_eq!(error.retry(), Retry::Never);
}
