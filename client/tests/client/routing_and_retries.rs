//! Routing, cancellation and retries of requests.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use quorate_client::{ErrorCode, Outcome, Update, raw};
use quorate_ring::{Placement, Token};
use quorate_wire::{FeedReply, KeysReply, QueryItem, QueryReply, Request, Response};

use super::{
    LONG_TIMEOUT, SHORT_TIMEOUT, handler, store_handler,
    support::{
        mock_cluster::{MockCluster, MockStore, Reaction},
        wait_until,
    },
};

/// The number of gets that each of these tests sends.
const READS: usize = 1000;

#[tokio::test]
async fn dropped_request_is_cancelled_on_node() {
    let requests = Arc::new(AtomicUsize::new(0));
    let count = requests.clone();
    let cluster = MockCluster::start(
        1,
        handler(move |_, _| {
            count.fetch_add(1, Ordering::SeqCst);
            Reaction::Ignore
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..10_u8 {
        let client = client.clone();
        tasks.spawn(async move { client.bucket("b").put([n], "v").await });
    }
    wait_until("all requests have arrived", async || requests.load(Ordering::SeqCst) == 10).await;
    tasks.shutdown().await;
    wait_until("all requests are cancelled", async || cluster.cancelled() == 10).await;
}

#[tokio::test]
async fn dropped_watch_scan_and_update_release_the_client() {
    let requests = Arc::new(AtomicUsize::new(0));
    let count = requests.clone();
    let cluster = MockCluster::start(
        1,
        handler(move |_, request| {
            if matches!(request, Request::Get(_)) {
                return Reaction::Respond(MockStore::default().respond(request));
            }
            count.fetch_add(1, Ordering::SeqCst);
            Reaction::Ignore
        }),
    );
    let numbers = cluster.client(LONG_TIMEOUT).await.bucket("b").json::<u8>();
    let (mut watch, mut scan) = (numbers.watch("k"), numbers.scan());
    assert_eq!(watch.next().await.unwrap().unwrap().value, None);
    let update = numbers.update("k", |_| Update::Put(1));
    drop(numbers);
    tokio::select! {
        _ = async move { tokio::join!(watch.next(), scan.next(), update) } => panic!("no response"),
        () = wait_until("all have arrived", async || requests.load(Ordering::SeqCst) >= 3) => {}
    }
    let node = &cluster.nodes[0];
    wait_until("nothing keeps the client connected", async || {
        node.closed_connections.load(Ordering::SeqCst) == node.connections.load(Ordering::SeqCst)
    })
    .await;
}

#[tokio::test]
async fn completed_request_sends_no_cancel() {
    // Use a single node. With several, the client might hedge a slow get and cancel the slower request.
    let cluster = MockCluster::start(1, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    for n in 0..50_u8 {
        client.bucket("b").put([n], "v").await.unwrap();
        client.bucket("b").get([n]).await.unwrap();
    }
    client.close().await;
    assert_eq!(cluster.cancelled(), 0);
}

#[tokio::test]
async fn routing_follows_ring_update_pushed_by_node() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let recorded = requests.clone();
    let store = MockStore::default();
    let cluster = MockCluster::start(
        3,
        handler(move |node, request| {
            recorded.lock().unwrap().push(node);
            Reaction::Respond(store.respond(request))
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    client.bucket("b").put("k", "v").await.unwrap();
    // One of the three nodes leaves, and sends the new ring itself.
    let ring = raw::ring(&client).await.unwrap().ring;
    let token = Token::for_key(ring.seed(), "b", b"k");
    let leaving = ring.owners(token, Placement::new(1))[0];
    let name = &ring.member(leaving).unwrap().name;
    let number = name[1..].parse::<usize>().unwrap() - 1;
    let rest = ring.members().iter().filter(|member| member.id != leaving);
    let next = ring.next_ring_for_members(rest.cloned().collect()).unwrap();
    let mut in_a_row = 0;
    wait_until("20 puts in a row avoid the node", async || {
        // A client that has just connected may have missed the first announcement of the ring.
        cluster.push_ring(number, &next);
        requests.lock().unwrap().clear();
        client.bucket("b").put("k", "v").await.unwrap();
        let avoided = !requests.lock().unwrap().contains(&number);
        in_a_row = if avoided { in_a_row + 1 } else { 0 };
        in_a_row == 20
    })
    .await;
}

#[tokio::test]
async fn routing_avoids_slow_node() {
    let slow = Arc::new(Mutex::new(None));
    let counts = Arc::new([const { AtomicUsize::new(0) }; 3]);
    let chosen = slow.clone();
    let counted = counts.clone();
    let store = MockStore::default();
    let cluster = MockCluster::start(
        3,
        handler(move |node, request| {
            counted[node].fetch_add(1, Ordering::SeqCst);
            let response = store.respond(request);
            if *chosen.lock().unwrap() == Some(node) {
                Reaction::RespondAfter(Duration::from_millis(150), response)
            } else {
                Reaction::Respond(response)
            }
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    for n in 0..100_u8 {
        client.bucket("b").get([n]).await.unwrap();
    }
    *slow.lock().unwrap() = Some(1);
    for n in 0..20_u8 {
        client.bucket("b").put([n], "v").await.unwrap();
    }
    let before = counts[1].load(Ordering::SeqCst);
    for n in 0..100_u8 {
        client.bucket("b").put([n], "v").await.unwrap();
        client.bucket("b").get([n]).await.unwrap();
    }
    let requests = counts[1].load(Ordering::SeqCst) - before;
    assert!(requests < 30, "the slow node was asked {requests} times");
}

#[tokio::test]
async fn stalled_reads_are_hedged_and_then_cancelled() {
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    let store = MockStore::default();
    let cluster = MockCluster::start(
        3,
        handler(move |_, request| {
            // One read in fifty gets no response, on any node.
            match counter.fetch_add(1, Ordering::SeqCst) % 50 {
                49 => Reaction::Ignore,
                _ => Reaction::Respond(store.respond(request)),
            }
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    for n in 0..READS {
        client.bucket("b").get(n.to_string()).await.unwrap();
    }
    let extra = count.load(Ordering::SeqCst) - READS;
    assert!((10..=READS / 20 + 64).contains(&extra), "{extra} extra");
    wait_until("the cancellations have arrived", async || cluster.cancelled() >= 10).await;
}

#[tokio::test]
async fn feed_fails_over_from_stalled_nodes() {
    let cluster = MockCluster::start(
        5,
        handler(|node, _| {
            Reaction::Respond(Response::Feed(FeedReply {
                stalled: node != 4,
                ..FeedReply::default()
            }))
        }),
    );
    let mut feed = cluster.client(LONG_TIMEOUT).await.bucket("b").feed();
    let mut stalled = 0;
    for _ in 0..100 {
        stalled += usize::from(feed.next().await.unwrap().stalled);
    }
    // Each of the four stalled nodes is tried once, or several times on a slow machine.
    assert!(stalled <= 20, "{stalled}");
}

#[tokio::test]
async fn slow_key_listing_is_not_hedged() {
    let listings = Arc::new(AtomicUsize::new(0));
    let count = listings.clone();
    let store = MockStore::default();
    let cluster = MockCluster::start(
        3,
        handler(move |_, request| {
            if !matches!(request, Request::Keys(_)) {
                return Reaction::Respond(store.respond(request));
            }
            count.fetch_add(1, Ordering::SeqCst);
            let page = Response::Keys(KeysReply::default());
            Reaction::RespondAfter(Duration::from_millis(500), page)
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    // Send many fast gets first, so that the client expects a low latency from the nodes.
    for n in 0..READS {
        client.bucket("b").get(n.to_string()).await.unwrap();
    }
    assert!(client.bucket("b").keys().page().await.unwrap().next.is_none());
    assert_eq!(listings.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn query_skips_empty_pages_and_count_includes_items_already_fetched() {
    let store = MockStore::default();
    let cluster = MockCluster::start(
        1,
        handler(move |_, request| {
            let Request::Query(query) = request else {
                return Reaction::Respond(store.respond(request));
            };
            let mut page = QueryReply::default();
            if query.cursor.is_empty() {
                page.cursor = Some("behind deleted items".into());
            } else {
                page.items = vec![QueryItem::default(); 3];
            }
            Reaction::Respond(Response::Query(page))
        }),
    );
    let mut items = cluster.client(LONG_TIMEOUT).await.bucket("b").items("k");
    items.next().await.unwrap().unwrap();
    assert_eq!(items.count().await.unwrap(), 2);
}

#[tokio::test]
async fn large_writes_to_unresponsive_node_end_unknown_or_not_applied() {
    // Responses never arrive, so all requests stay unfinished.
    let cluster = MockCluster::start(1, handler(|_, _| Reaction::Ignore));
    let client = cluster.client(LONG_TIMEOUT).await;
    let value = Bytes::from(vec![7; 3 << 20]);
    let mut tasks = tokio::task::JoinSet::new();
    for n in 0..30_u8 {
        let client = client.clone();
        let value = value.clone();
        tasks.spawn(async move {
            let put = client.bucket("b").put([n], value);
            put.timeout(SHORT_TIMEOUT).await
        });
    }
    let mut unknown = 0;
    while let Some(done) = tasks.join_next().await {
        match done.unwrap().unwrap_err() {
            // The write was sent.
            error if error.code() == ErrorCode::UnknownOutcome => {
                assert_eq!(error.outcome(), Outcome::Unknown);
                unknown += 1;
            }
            // The write was not sent.
            error => assert_eq!(error.outcome(), Outcome::NotApplied, "{error:?}"),
        }
    }
    assert!(unknown > 0);
}
