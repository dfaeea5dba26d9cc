//! Operations on many keys, sessions, and the blocking client.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use quorate_client::{Batch, Client, Outcome, Retry, Update, blocking};
use quorate_wire::{ErrorCode, GetReply, Request, Response, WriteReply};

use super::{
    LONG_TIMEOUT, SHORT_TIMEOUT, handler, store_handler,
    support::mock_cluster::{MockCluster, Reaction, error},
};

#[tokio::test]
async fn batch_operations_succeed_or_fail_individually() {
    let recorded = Arc::new(Mutex::new(Vec::new()));
    let ids = recorded.clone();
    let busy = Arc::new(AtomicUsize::new(0));
    let cluster = MockCluster::start(
        3,
        handler(move |_, request| match request {
            Request::Put(put) => {
                ids.lock().unwrap().push((put.op_id.clone(), put.retry));
                match &put.key[..] {
                    b"conflict" => Reaction::Respond(error(ErrorCode::Conflict)),
                    b"silence" => Reaction::Ignore,
                    _ => Reaction::Respond(Response::Written(WriteReply::default())),
                }
            }
            Request::Get(get) if get.key == "absent" => {
                Reaction::Respond(error(ErrorCode::UnknownBucket))
            }
            Request::Get(_) => {
                busy.fetch_add(1, Ordering::SeqCst);
                Reaction::Respond(Response::Got(GetReply::default()))
            }
            _ => Reaction::Ignore,
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let bucket = client.bucket("b");
    let explicit_id = client.op_id();
    let puts = ["a", "conflict", "silence", "b"].map(|key| bucket.put(key, "v"));
    let [a, conflict, no_response, b] = puts;
    let no_response = no_response.timeout(SHORT_TIMEOUT);
    let puts = [a, conflict, no_response, b, bucket.put("named", "v").op_id(explicit_id)];
    let many = Batch::from_iter(puts).concurrency(2).await.unwrap_err().results;
    let outcomes: Vec<_> = many.iter().map(Result::is_ok).collect();
    assert_eq!(outcomes, [true, false, false, true, true]);
    let error = |at: usize| many[at].clone().unwrap_err();
    assert_eq!(error(1).code(), ErrorCode::Conflict);
    assert_eq!(error(2).outcome(), Outcome::Unknown);
    let ids = many.iter().map(|result| match result {
        Ok(written) => written.op_id,
        Err(error) => error.op_id().unwrap(),
    });
    let mut ids: Vec<_> = ids.collect();
    assert_eq!(error(2).retry(), Retry::SameOperation(ids[2]));
    let op = |id: quorate_client::OpId| Bytes::copy_from_slice(id.as_bytes());
    {
        let recorded = recorded.lock().unwrap();
        // Only an operation id that the caller has chosen is flagged as possibly used before.
        assert!(recorded.contains(&(op(explicit_id), true)));
        assert!(recorded.contains(&(op(ids[0]), false)));
    }
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), 5);
    let got = client.bucket("b").get_many(["x", "absent", "y"]).await;
    let succeeded: Vec<_> = got.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true]);
}

#[tokio::test]
async fn large_batch_returns_results_in_request_order() {
    let cluster = MockCluster::start(3, store_handler());
    let client = cluster.client(LONG_TIMEOUT).await;
    let items = (0..1000_u32).map(|n| (n.to_be_bytes(), n.to_string()));
    let written = client.bucket("b").put_many(items).await;
    assert_eq!(written.unwrap().len(), 1000);
    let keys = (0..1000_u32).map(u32::to_be_bytes);
    let got = client.bucket("b").get_many(keys).concurrency(300).await;
    for (n, got) in got.into_iter().enumerate() {
        assert_eq!(got.unwrap().value().unwrap().unwrap(), &n.to_string());
    }
    assert!(client.bucket("b").get_many([""; 0]).await.is_empty());
}

#[tokio::test]
async fn session_sends_observed_contexts_with_requests() {
    let sent_contexts = Arc::new(Mutex::new(Vec::new()));
    let recorded = sent_contexts.clone();
    let count = AtomicUsize::new(0);
    let cluster = MockCluster::start(
        3,
        handler(move |_, request| {
            let number = count.fetch_add(1, Ordering::SeqCst);
            let context = Bytes::from(number.to_string());
            match request {
                Request::Get(get) => {
                    recorded.lock().unwrap().push(get.session_contexts.clone());
                    Reaction::Respond(match number {
                        3 => error(ErrorCode::Stale),
                        6 => error(ErrorCode::BadContext),
                        _ => Response::Got(GetReply {
                            context: (number != 5).then_some(context),
                            ..GetReply::default()
                        }),
                    })
                }
                Request::Put(put) => {
                    let sent = put.context.clone();
                    recorded.lock().unwrap().push(sent.into_iter().collect());
                    Reaction::Respond(Response::Written(WriteReply {
                        context,
                        ..WriteReply::default()
                    }))
                }
                _ => Reaction::Ignore,
            }
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let session = client.session();
    let get = async || session.bucket("b").get("k").await;
    get().await.unwrap();
    session.bucket("b").put("k", "v").await.unwrap();
    get().await.unwrap();
    // The first attempt is rejected as stale, and the retry succeeds.
    get().await.unwrap();
    assert_eq!(session.len(), 1);
    // No replica has the key, as if it was deleted and its tombstone purged.
    get().await.unwrap();
    assert!(session.is_empty());
    let other = client.session();
    session.bucket("b").put("k", "v").await.ok();
    other.merge_token(&session.to_text()).unwrap();
    assert!(other.merge_token("AAAA").is_err() && other.merge_token("!").is_err());
    let sent_contexts = sent_contexts.lock().unwrap();
    let texts: Vec<Vec<&str>> = sent_contexts
        .iter()
        .map(|recorded| recorded.iter().map(|s| std::str::from_utf8(s).unwrap()).collect())
        .collect();
    let expected: [&[&str]; 7] = [&[], &["0"], &["1"], &["2"], &["2"], &["4"], &[]];
    assert_eq!(texts, expected);
}

#[tokio::test]
async fn session_read_fails_as_stale_if_no_replica_has_its_write() {
    let cluster = MockCluster::start(
        3,
        handler(|_, request| match request {
            Request::Put(_) => Reaction::Respond(Response::Written(WriteReply {
                hinted: 1,
                ..WriteReply::default()
            })),
            Request::Get(get) if get.key == "hinted" => {
                Reaction::Respond(Response::Got(GetReply::default()))
            }
            _ => Reaction::Respond(error(ErrorCode::Stale)),
        }),
    );
    let client = cluster.client(LONG_TIMEOUT).await;
    let session = client.session();
    for key in ["hinted", "lost"] {
        session.bucket("b").put(key, "v").await.unwrap();
        let get = session.bucket("b").get(key).timeout(SHORT_TIMEOUT);
        let error = get.await.unwrap_err();
        assert!(error.code() == ErrorCode::Stale, "{error:?}");
        assert_eq!(error.retry(), Retry::AfterPause);
    }
    session.forget("b", "hinted");
    session.bucket("b").get("hinted").await.unwrap();
}

#[test]
fn blocking_client_works_from_multiple_threads() {
    let cluster = MockCluster::start(3, store_handler());
    let builder = Client::builder(&cluster.profile).timeout(LONG_TIMEOUT);
    let client = blocking::Client::from(builder.connect_lazy().unwrap());
    let bucket = client.bucket("b").json::<Vec<u8>>();
    client.wait(bucket.put("k", vec![1, 2])).unwrap();
    let rejected = client.wait(bucket.put("k", &[9][..]).if_absent());
    assert_eq!(rejected.unwrap_err().code(), ErrorCode::Conflict);
    let longer = |old: Option<Vec<u8>>| Update::Put([old.unwrap(), vec![3]].concat());
    client.wait(bucket.update("k", longer)).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let got = client.wait(bucket.get("k")).unwrap();
                assert_eq!(got.value, Some(vec![1, 2, 3]));
            });
        }
    });
    client.close();
}
