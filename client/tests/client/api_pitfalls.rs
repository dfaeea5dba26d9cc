//! Tests of API calls that look harmless, but could lose or hide data.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_client::{BoxError, Bucket, Client, ErrorCode, Retry, Update, admin::BucketSettings};
use quorate_wire::{GetReply, OpIdParts, Request, Response, Version, WriteRequest};

use super::{
    LONG_TIMEOUT, handler,
    support::mock_cluster::{MockCluster, Reaction, error},
    write_ack,
};

/// A mock node on which every key has the siblings `1` and `2`. It cannot list keys, and never responds to
/// writes of the key `silent`.
struct TwoSiblingsNode {
    client: Client,
    bucket: Bucket,
    writes: Arc<Mutex<Vec<WriteRequest>>>,
    _cluster: MockCluster,
}

impl TwoSiblingsNode {
    async fn start() -> Self {
        let writes = Arc::new(Mutex::new(Vec::new()));
        let recorded = writes.clone();
        let version =
            |value: &'static str| Version { value: Some(value.into()), ..Version::default() };
        let react = handler(move |_, request| match request {
            Request::Get(get) if get.key == "hang up" => Reaction::HangUp,
            Request::Get(_) => Reaction::Respond(Response::Got(GetReply {
                siblings: vec![version("1"), version("2")],
                context: Some("both".into()),
                ..GetReply::default()
            })),
            Request::Put(write) | Request::Delete(write) if write.key == "silent" => {
                Reaction::Ignore
            }
            Request::Put(write) | Request::Delete(write) => {
                recorded.lock().unwrap().push(write.clone());
                write_ack()
            }
            _ => Reaction::Respond(error(ErrorCode::UnknownBucket)),
        });
        let cluster = MockCluster::start(1, react);
        let client = cluster.client(LONG_TIMEOUT).await;
        Self { bucket: client.bucket("b"), client, writes, _cluster: cluster }
    }

    fn pop_write(&self) -> Option<WriteRequest> {
        self.writes.lock().unwrap().pop()
    }
}

#[tokio::test]
async fn ttl_rounds_up_so_even_zero_does_not_disable_expiry() {
    let node = TwoSiblingsNode::start().await;
    let put = node.bucket.put("k", "v");
    for (micros, ms) in [(0, 1), (1, 1), (999, 1), (1_000, 1), (1_001, 2)] {
        put.clone().ttl(Duration::from_micros(micros)).await.unwrap();
        assert_eq!(node.pop_write().unwrap().ttl_ms, Some(ms));
    }
    let long_ago = SystemTime::UNIX_EPOCH - LONG_TIMEOUT;
    put.clone().ttl(LONG_TIMEOUT).expires_at(long_ago).await.unwrap();
    let sent = node.pop_write().unwrap();
    assert_eq!((sent.ttl_ms, sent.expires_at_ms), (None, Some(1)));
    put.never_expires().await.unwrap();
    assert_eq!(node.pop_write().unwrap().ttl_ms, Some(0));
    let zero = BucketSettings::new().ttl(Duration::ZERO);
    let error = node.client.admin().set_bucket("b", zero).await.unwrap_err();
    assert!(error.to_string().contains("never_expires"), "{error}");
}

#[tokio::test]
async fn value_accessor_returns_conflict_for_siblings() {
    let node = TwoSiblingsNode::start().await;
    let got = node.bucket.get("k").await.unwrap();
    let conflict = got.value().unwrap_err();
    assert_eq!((conflict.siblings.len(), &conflict.context), (2, &got.context));
    let unmerged = node.bucket.json::<u8>().get("k").await.unwrap_err();
    assert_eq!(unmerged.code(), ErrorCode::Conflict);
    assert!(unmerged.to_string().contains("merge_with"), "{unmerged}");
}

#[tokio::test]
async fn delete_without_context_reads_key_first() {
    let node = TwoSiblingsNode::start().await;
    let delete = node.bucket.delete("k");
    let id = delete.clone().await.unwrap().op_id;
    assert_eq!(node.pop_write().unwrap().context, Some(Bytes::from("both")));
    delete.clone().blind().await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
    delete.clone().blind().context(None).await.unwrap();
    assert!(!node.pop_write().unwrap().blind, "a reader that saw nothing deletes nothing");
    // A retry of the delete would read again, and delete values that the first attempt had not seen.
    let again = delete.op_id(id).await.unwrap_err();
    assert_eq!((again.code(), node.pop_write()), (ErrorCode::InvalidArgument, None));
}

#[tokio::test]
async fn update_writes_nothing_on_type_mismatch() {
    let node = TwoSiblingsNode::start().await;
    let update = node.bucket.json::<String>().update("k", |_| Update::Delete);
    let code = update.await.unwrap_err().code();
    assert_eq!((code, node.pop_write()), (ErrorCode::Undecodable, None));
    let numbers = node.bucket.json::<f64>().merge_with(f64::max);
    let unreadable = numbers.update("k", |_| Update::Put(f64::NAN)).await;
    assert!(unreadable.is_err() && numbers.put("k", f64::NAN).await.is_err());
    assert_eq!(node.pop_write(), None);
}

#[tokio::test]
async fn error_carries_op_id_only_for_repeatable_writes() {
    let node = TwoSiblingsNode::start().await;
    let bucket = &node.bucket;
    let short = Duration::from_secs(2);
    let (put, delete, update) = tokio::join!(
        bucket.put("silent", "v").timeout(short),
        bucket.delete("silent").timeout(short),
        bucket.json().merge_with(u8::max).update("silent", |_| Update::Put(3)).timeout(short),
    );
    assert!(matches!(put.unwrap_err().retry(), Retry::SameOperation(_)));
    assert_eq!(delete.unwrap_err().retry(), Retry::Resolve);
    assert_eq!(update.unwrap_err().retry(), Retry::Resolve);
}

#[tokio::test]
async fn key_stream_ends_after_first_error() {
    let node = TwoSiblingsNode::start().await;
    let listed: Vec<_> = node.bucket.keys().stream().collect().await;
    assert!(matches!(listed[..], [Err(_)]));
}

#[tokio::test]
async fn operations_can_be_spawned_and_accept_maximum_timeout() {
    let node = TwoSiblingsNode::start().await;
    let bucket = &node.bucket;
    let endless = Duration::MAX;
    let get = tokio::spawn(bucket.get("k").timeout(endless).into_future());
    let update = tokio::spawn(
        bucket
            .json()
            .merge_with(u8::max)
            .update("k", |_| Update::Put(3))
            .timeout(endless)
            .into_future(),
    );
    let delete = tokio::spawn(bucket.delete("k").timeout(endless).into_future());
    let batch = tokio::spawn(bucket.put_many([("k", "v")]).into_future());
    get.await.unwrap().unwrap();
    update.await.unwrap().unwrap();
    delete.await.unwrap().unwrap();
    batch.await.unwrap().unwrap();
}

#[tokio::test]
async fn typed_calls_that_borrow_can_run_in_a_task() {
    let node = TwoSiblingsNode::start().await;
    let (client, numbers) = (node.client.clone(), node.bucket.json().merge_with(u8::max));
    let task = tokio::spawn(async move {
        let (key, mut calls) = (String::from("k"), 0);
        let update = numbers.try_update(&key, |number| {
            calls += 1;
            Ok::<_, BoxError>(Update::Put(number.ok_or("missing")? + 1))
        });
        let updated = update.await.unwrap();
        let watched = numbers.watch(&key).next().await.unwrap().unwrap().value;
        let error = numbers.scan().next().await.unwrap().unwrap_err();
        assert_eq!(client.resolve(&error).await, Err(error));
        (calls, updated, watched)
    });
    assert_eq!(task.await.unwrap(), (1, Some(3), Some(2)));
}

#[tokio::test]
async fn contradictory_write_conditions_are_rejected() {
    let node = TwoSiblingsNode::start().await;
    let context = node.bucket.get("k").await.unwrap().context;
    let put = node.bucket.put("k", "v");
    for put in [
        put.clone().if_match(&context).context(None),
        put.clone().context(None).if_match(&context),
        put.clone().context(&context).if_match(None),
        put.clone().if_exists().if_absent(),
        put.if_absent().if_match(&context),
    ] {
        let code = put.await.unwrap_err().code();
        assert_eq!((code, node.pop_write()), (ErrorCode::InvalidArgument, None));
    }
}

#[tokio::test]
async fn session_put_sends_no_context_after_failed_update_or_if_caller_passes_none() {
    let node = TwoSiblingsNode::start().await;
    let bucket = node.client.session().bucket("b");
    let failing = bucket.json::<String>().update("unseen", |_| Update::Keep);
    failing.await.unwrap_err();
    bucket.put("unseen", "v").await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
    bucket.get("seen").await.unwrap();
    bucket.put("seen", "v").context(None).await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
}

#[tokio::test]
async fn session_put_replaces_only_values_that_a_typed_read_returned() {
    let node = TwoSiblingsNode::start().await;
    let session = node.client.session();
    let texts = node.bucket.json::<String>().in_session(&session);
    texts.get("undecodable").await.unwrap_err();
    texts.put("undecodable", "v").await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);

    let numbers = node.bucket.json().merge_with(u8::max).in_session(&session);
    numbers.get("read").await.unwrap();
    numbers.update("kept", |_| Update::Keep).await.unwrap();
    for key in ["read", "kept"] {
        numbers.put(key, 3).await.unwrap();
        assert_eq!(node.pop_write().unwrap().context, Some(Bytes::from("both")));
    }
}

#[tokio::test]
async fn debug_output_is_short_and_omits_values() {
    let node = TwoSiblingsNode::start().await;
    let typed = node.client.session().bucket("b").json::<String>();
    let put = typed.put("k", "secret".repeat(1_000));
    let update = typed.update("k", |_| Update::Keep);
    let (get, watch, many) = (typed.get("k"), typed.watch("k"), typed.get_many(["k"; 100]));
    let text = format!("{:?} {typed:?} {put:?} {update:?} {get:?} {watch:?} {many:?}", node.bucket);
    assert!(text.len() < 400 && !text.contains("secret"), "{text}");
}

#[tokio::test]
async fn session_retry_reuses_context_of_first_attempt() {
    let node = TwoSiblingsNode::start().await;
    let bucket = node.client.session().bucket("b");
    let put = bucket.put("k", "v").op_id(node.client.op_id());
    put.clone().await.unwrap();
    bucket.get("k").await.unwrap();
    put.await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
}

#[tokio::test]
async fn closed_client_error_is_not_retryable() {
    let node = TwoSiblingsNode::start().await;
    node.client.clone().close().await;
    let error = node.bucket.put("k", "v").await.unwrap_err();
    assert_eq!((error.code(), error.retry()), (ErrorCode::Closed, Retry::Never));
}

#[tokio::test]
async fn writer_is_not_reused_after_the_connection_was_lost() {
    let node = TwoSiblingsNode::start().await;
    let writer = async || {
        let id = node.bucket.put("k", "v").await.unwrap().op_id;
        match OpIdParts::from_op_id(u128::from_be_bytes(*id.as_bytes())) {
            OpIdParts::Sequenced { writer, .. } => writer,
            other @ (OpIdParts::UuidV7 { .. } | OpIdParts::Opaque) => panic!("{other:?}"),
        }
    };
    let before = writer().await;
    node.bucket.get("hang up").timeout(Duration::from_millis(500)).await.unwrap_err();
    assert_ne!(writer().await, before);
}
