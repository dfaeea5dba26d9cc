//! Tests the client against mock nodes, whose behaviour each test defines.

#![allow(clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]

mod support;

#[path = "client/api_pitfalls.rs"]
mod api_pitfalls;
#[path = "client/backpressure.rs"]
mod backpressure;
#[path = "client/batches_and_sessions.rs"]
mod batches_and_sessions;
#[path = "client/connecting.rs"]
mod connecting;
#[path = "client/documents.rs"]
mod documents;
#[path = "client/routing_and_retries.rs"]
mod routing_and_retries;

use std::{
    collections::BTreeSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_client::{Client, ConnectError, Context, Outcome, Update, admin::BucketSettings, raw};
use quorate_wire::{
    BucketInfo, BucketRequest, ErrorCode, KeyItem, KeysReply, Request, Response, WriteReply,
};
use support::{
    mock_cluster::{Handler, MockCluster, MockStore, Reaction, error},
    wait_until,
};
use tokio::time::Instant;

/// A timeout that is long enough on any machine. No test waits until it expires.
const LONG_TIMEOUT: Duration = Duration::from_mins(1);
/// A timeout that a test lets expire. Even a loaded machine must be able to send the request before it does.
const SHORT_TIMEOUT: Duration = Duration::from_secs(2);

fn handler(react: impl Fn(usize, &Request) -> Reaction + Send + Sync + 'static) -> Handler {
    Arc::new(react)
}

fn store_handler() -> Handler {
    let store = MockStore::default();
    handler(move |_, request| Reaction::Respond(store.respond(request)))
}

fn write_ack() -> Reaction {
    Reaction::Respond(Response::Written(WriteReply::default()))
}

#[tokio::test]
async fn reads_spread_over_as_many_replicas_as_get_response_reports() {
    let contacted = Arc::new(Mutex::new(BTreeSet::new()));
    let record = contacted.clone();
    let react = handler(move |node, _| {
        record.lock().unwrap().insert(node);
        Reaction::Respond(Response::Got(quorate_wire::GetReply {
            replicas: Some(5),
            ..Default::default()
        }))
    });
    let cluster = MockCluster::start(5, react);
    let client = cluster.client(LONG_TIMEOUT).await;
    wait_until("all five nodes get reads", async || {
        client.bucket("b").get("k").await.unwrap();
        contacted.lock().unwrap().len() == 5
    })
    .await;
}

#[tokio::test]
async fn get_returns_value_and_context_of_put() {
    let cluster = MockCluster::start(3, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    let none = client.bucket("b").get("k").await.unwrap();
    assert_eq!((none.value().unwrap(), &none.context), (None, &None));
    let written = client.bucket("b").put("k", "v").await.unwrap();
    let got = client.bucket("b").get("k").await.unwrap();
    assert_eq!(got.value().unwrap(), Some(&Bytes::from("v")));
    assert_eq!(got.context, Some(written.context().unwrap().clone()));
    client.close().await;
}

#[tokio::test]
async fn client_learns_cluster_time_from_ring_response() {
    let cluster = MockCluster::start(1, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    raw::ring(&client).await.unwrap();
    assert_eq!(raw::cluster_time_ms(&client), 0);
    // Let the node report a time in 1970, which the client cannot have taken from its own clock.
    cluster.nodes[0].time_ms.store(1_000, Ordering::SeqCst);
    raw::ring(&client).await.unwrap();
    assert!((1_000..1_000_000).contains(&raw::cluster_time_ms(&client)));
}

#[tokio::test]
async fn concurrent_callers_share_one_connection_per_node() {
    let store = MockStore::default();
    let count = AtomicUsize::new(0);
    // Delay every third response, so that responses arrive out of order.
    let cluster = MockCluster::start(
        3,
        handler(move |_, request| {
            let response = store.respond(request);
            match count.fetch_add(1, Ordering::SeqCst) % 3 {
                0 => Reaction::RespondAfter(Duration::from_millis(2), response),
                _ => Reaction::Respond(response),
            }
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let mut callers = tokio::task::JoinSet::new();
    for caller in 0..256_u32 {
        let client = client.clone();
        callers.spawn(async move {
            for round in 0..10_u32 {
                let key = caller.to_be_bytes();
                let value = vec![7; ((caller * 97 + round * 1013) % 5000) as usize];
                client.bucket("b").put(key, value.clone()).await.unwrap();
                let got = client.bucket("b").get(key).await.unwrap();
                assert_eq!(got.value().unwrap().unwrap(), &value);
            }
        });
    }
    while let Some(done) = callers.join_next().await {
        done.unwrap();
    }
    // If the machine stalls, the client replaces a connection that seems dead.
    for node in &cluster.nodes {
        assert!(node.connections.load(Ordering::SeqCst) <= 8);
    }
}

#[tokio::test]
async fn largest_value_round_trips_and_oversized_value_is_rejected() {
    let cluster = MockCluster::start(1, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    let value = Bytes::from(vec![9; 4 << 20]);
    client.bucket("b").put("k", value.clone()).await.unwrap();
    let got = client.bucket("b").get("k").await.unwrap();
    assert_eq!(got.value().unwrap(), Some(&value));
    let larger = client.bucket("b").put("k", vec![9; 5 << 20]).await;
    assert!(larger.is_err_and(|error| error.code() == ErrorCode::InvalidArgument));
}

#[tokio::test]
async fn write_is_retried_with_same_op_id_after_node_restart() {
    let retries = Arc::new(Mutex::new(Vec::new()));
    let recorded = retries.clone();
    let mut cluster = MockCluster::start(
        1,
        handler(move |_, request| {
            let Request::Put(put) = request else {
                return Reaction::Ignore;
            };
            let mut recorded = recorded.lock().unwrap();
            recorded.push((put.op_id.clone(), put.retry));
            if recorded.len() == 1 { Reaction::Ignore } else { write_ack() }
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let writer = client.clone();
    let put = tokio::spawn(async move { writer.bucket("b").put("k", "v").await });
    wait_until("the put has arrived", async || !retries.lock().unwrap().is_empty()).await;
    cluster.kill(0);
    cluster.restart(0);
    let written = put.await.unwrap().unwrap();
    let recorded = retries.lock().unwrap();
    let id = Bytes::copy_from_slice(written.op_id.as_bytes());
    assert_eq!(recorded[..], [(id.clone(), false), (id, true)]);
}

#[tokio::test]
async fn client_fails_over_from_unresponsive_node() {
    let mut cluster = MockCluster::start(3, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    for n in 0..50_u8 {
        client.bucket("b").put([n], "v").await.unwrap();
    }
    cluster.kill(1);
    for n in 0..50_u8 {
        client.bucket("b").put([n], "w").await.unwrap();
        let got = client.bucket("b").get([n]).await.unwrap();
        assert_eq!(got.value().unwrap(), Some(&Bytes::from("w")));
    }
}

#[tokio::test]
async fn write_without_response_has_unknown_outcome() {
    let cluster = MockCluster::start(3, handler(|_, _| Reaction::Ignore));
    let client = cluster.client(LONG_TIMEOUT).await;
    let put = client.bucket("b").put("k", "v").timeout(SHORT_TIMEOUT);
    let error = put.await.unwrap_err();
    assert_eq!(error.code(), ErrorCode::UnknownOutcome);
    assert_eq!(error.outcome(), Outcome::Unknown);
    let get = client.bucket("b").get("k").timeout(Duration::from_millis(100));
    assert!(get.await.is_err_and(|error| error.code() == ErrorCode::Unavailable));
}

#[tokio::test]
async fn rejected_write_reports_not_applied() {
    for code in [
        ErrorCode::Conflict,
        ErrorCode::Denied,
        ErrorCode::UnknownBucket,
        ErrorCode::Unavailable,
        ErrorCode::Overloaded,
    ] {
        let cluster = MockCluster::start(3, handler(move |_, _| Reaction::Respond(error(code))));
        let client = cluster.client(LONG_TIMEOUT).await;
        let put = client.bucket("b").put("k", "v").timeout(Duration::from_secs(5));
        let error = put.await.unwrap_err();
        assert_eq!(error.outcome(), Outcome::NotApplied, "{error:?}");
        assert_eq!(error.code(), code);
    }
}

#[tokio::test]
async fn slow_read_is_hedged_to_another_node() {
    let first = Arc::new(Mutex::new(None));
    let store = MockStore::default();
    let cluster = MockCluster::start(
        3,
        handler(move |node, request| {
            let slow = *first.lock().unwrap().get_or_insert(node);
            if slow == node { Reaction::Ignore } else { Reaction::Respond(store.respond(request)) }
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    client.bucket("b").get("k").await.unwrap();
}

#[tokio::test]
async fn client_fails_over_after_invalid_frame() {
    let tries = AtomicUsize::new(0);
    let cluster = MockCluster::start(
        3,
        handler(move |_, _| match tries.fetch_add(1, Ordering::SeqCst) {
            0 => Reaction::SendInvalidBytes,
            _ => write_ack(),
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    client.bucket("b").put("k", "v").await.unwrap();
}

#[tokio::test]
async fn pinned_client_contacts_only_one_node() {
    let contacted = Arc::new(Mutex::new(BTreeSet::new()));
    let recorded = contacted.clone();
    let store = MockStore::default();
    let cluster = MockCluster::start(
        3,
        handler(move |node, request| {
            recorded.lock().unwrap().insert(node);
            Reaction::Respond(store.respond(request))
        }),
    );
    let builder = Client::builder(&cluster.profile).timeout(LONG_TIMEOUT);
    let pinned = builder.pin(cluster.nodes[2].address.to_string());
    let client = pinned.connect().await.unwrap();
    for n in 0..30_u8 {
        client.bucket("b").put([n], "v").await.unwrap();
        client.bucket("b").get([n]).await.unwrap();
    }
    assert_eq!(*contacted.lock().unwrap(), BTreeSet::from([2]));
    assert_eq!(cluster.nodes[0].connections.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn update_retries_after_concurrent_write() {
    let cluster = MockCluster::start(3, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let client = client.clone();
        writers.spawn(async move {
            for _ in 0..5 {
                let longer = |old: Option<Bytes>| {
                    Update::Put([&old.unwrap_or_default()[..], b"x"].concat().into())
                };
                client.bucket("b").bytes().update("k", longer).await.unwrap();
            }
        });
    }
    while let Some(done) = writers.join_next().await {
        done.unwrap();
    }
    let got = client.bucket("b").get("k").await.unwrap();
    assert_eq!(got.value().unwrap().unwrap().len(), 20);
}

#[tokio::test]
async fn key_listing_follows_cursors_up_to_limit() {
    let cluster = MockCluster::start(
        1,
        handler(|_, request| {
            let Request::Keys(keys) = request else {
                return Reaction::Ignore;
            };
            assert_eq!((&keys.bucket[..], &keys.prefix[..]), ("b", &b"p"[..]));
            let from = keys.cursor.first().copied().unwrap_or(0);
            let until = (from + u8::try_from(keys.limit.min(3)).unwrap()).min(10);
            let key = |n: u8| KeyItem {
                sort: <_>::default(),
                key: Bytes::copy_from_slice(&[b'p', n]),
                digest: None,
                ..KeyItem::default()
            };
            Reaction::Respond(Response::Keys(KeysReply {
                items: (from..until).map(key).collect(),
                cursor: (until < 10).then(|| Bytes::copy_from_slice(&[until])),
                ..KeysReply::default()
            }))
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let list = async |limit| {
        let mut keys = client.bucket("b").keys().prefix("p").limit(limit).stream();
        let mut listed = Vec::new();
        while let Some(key) = keys.next().await {
            listed.push(key.unwrap()[1]);
        }
        listed
    };
    assert_eq!(list(u64::MAX).await, (0..10).collect::<Vec<u8>>());
    assert_eq!(list(4).await, [0, 1, 2, 3]);
    assert!(list(0).await.is_empty());
}

#[tokio::test]
async fn create_bucket_is_not_retried_after_lost_connection() {
    let creations = Arc::new(AtomicUsize::new(0));
    let count = creations.clone();
    let cluster = MockCluster::start(
        3,
        handler(move |_, request| match request {
            Request::Bucket(bucket) if matches!(bucket.action, BucketRequest::Change { .. }) => {
                count.fetch_add(1, Ordering::SeqCst);
                Reaction::HangUp
            }
            Request::Bucket(_) => Reaction::Respond(Response::Bucket(BucketInfo {
                name: request.op_and_bucket().1.to_owned(),
                ..BucketInfo::default()
            })),
            _ => Reaction::Ignore,
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let created = client.admin().create_bucket("b", BucketSettings::new()).await;
    assert!(created.is_err_and(|error| error.code() == ErrorCode::UnknownOutcome));
    assert_eq!(creations.load(Ordering::SeqCst), 1);
    assert_eq!(client.admin().bucket("b").await.unwrap().name, "b");
}

#[tokio::test]
async fn connect_succeeds_with_one_live_seed_node() {
    let mut cluster = MockCluster::start(3, store_handler());
    cluster.kill(0);
    cluster.kill(1);
    let client = cluster.client(LONG_TIMEOUT).await;
    client.bucket("b").put("k", "v").await.unwrap();
}

/// Each client has its own runtime, as in a command that sends one request and ends.
#[test]
fn close_notifies_nodes_without_waiting_for_response() {
    let cluster = MockCluster::start(1, store_handler());
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let once = || {
        runtime().block_on(async {
            let client = cluster.client(LONG_TIMEOUT).await;
            client.bucket("b").put("k", "v").await.unwrap();
            let began = Instant::now();
            client.close().await;
            began.elapsed()
        })
    };
    // QUIC keeps a closed connection for at least 75 ms. So one faster attempt proves that the client does
    // not wait, however many attempts a loaded machine needs.
    let began = Instant::now();
    let mut fastest = (0..20).map(|_| once()).min().unwrap();
    while fastest >= Duration::from_millis(50) {
        assert!(began.elapsed() < LONG_TIMEOUT, "{fastest:?}");
        fastest = fastest.min(once());
    }
    // Check that the node received every close. Otherwise it would notice only at its idle timeout,
    // after half a minute.
    let node = &cluster.nodes[0];
    let all_closed = async || node.closed_connections.load(Ordering::SeqCst) >= 20;
    runtime().block_on(wait_until("all connections are closed", all_closed));
}

#[tokio::test]
async fn node_error_takes_precedence_over_connection_errors() {
    let mut cluster =
        MockCluster::start(3, handler(|_, _| Reaction::Respond(error(ErrorCode::Unavailable))));
    cluster.kill(1);
    cluster.kill(2);
    let client = cluster.client(LONG_TIMEOUT).await;
    for _ in 0..10 {
        let got = client.bucket("b").get("k").await;
        assert_eq!(got.unwrap_err().to_string(), "the test says unavailable");
    }
}

#[tokio::test]
async fn delete_advises_passing_context_if_its_own_read_of_key_fails() {
    let cluster = MockCluster::start(
        1,
        handler(|_, _| {
            let error = quorate_wire::ErrorBody::new(ErrorCode::Unavailable, "n2 is down");
            Reaction::Respond(Response::Error(error.with_cause(quorate_wire::Cause::ReadQuorum)))
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let rejection = client.bucket("b").delete("k").await.unwrap_err();
    assert!(rejection.to_string().contains("delete with that context"), "{rejection}");
}

#[tokio::test]
async fn connect_fails_fast_on_closed_ports() {
    let mut cluster = MockCluster::start(3, store_handler());
    for number in 0..3 {
        cluster.kill(number);
    }
    let Err(ConnectError::Unreachable { tried }) =
        Client::builder(&cluster.profile).timeout(LONG_TIMEOUT).connect().await
    else {
        panic!("expected all nodes to be unreachable");
    };
    assert_eq!(tried.len(), 3);
    assert!(tried.iter().all(|why| why.contains("refused")), "{tried:?}");
}

#[tokio::test]
async fn client_of_other_cluster_is_denied() {
    let cluster = MockCluster::start(1, store_handler());
    let other = MockCluster::start(1, store_handler());
    let mut profile = cluster.profile.clone();
    profile.nodes = other.profile.nodes.clone();
    let client = Client::builder(&profile).timeout(LONG_TIMEOUT).connect().await;
    assert!(matches!(client, Err(ConnectError::Denied(_))), "{client:?}");
}

#[tokio::test]
async fn context_parsed_from_text_works_in_conditional_put() {
    let cluster = MockCluster::start(3, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    let first = client.bucket("b").put("k", "1").await.unwrap();
    let text = first.context().unwrap().to_text();
    let context = Context::from_text(&text).unwrap();
    let put = client.bucket("b").put("k", "2").if_match(&context);
    put.clone().await.unwrap();
    assert!(put.await.is_err_and(|error| error.code() == ErrorCode::Conflict));
}
