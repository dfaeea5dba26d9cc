//! Tests of API calls that look harmless, but could lose or hide data.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::StreamExt as _;
use quorate_client::{Bucket, Client, ErrorCode, Retry};
use quorate_wire::{GetReply, Request, Response, Version, WriteRequest};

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
async fn ttl_rounds_up_so_only_zero_disables_expiry() {
    let node = TwoSiblingsNode::start().await;
    let put = node.bucket.put("k", "v");
    for (micros, ms) in [(0, 0), (1, 1), (999, 1), (1_000, 1), (1_001, 2)] {
        put.clone().ttl(Duration::from_micros(micros)).send().await.unwrap();
        assert_eq!(node.pop_write().unwrap().ttl_ms, Some(ms));
    }
    let long_ago = SystemTime::UNIX_EPOCH - LONG_TIMEOUT;
    put.clone().ttl(LONG_TIMEOUT).expires_at(long_ago).send().await.unwrap();
    let sent = node.pop_write().unwrap();
    assert_eq!((sent.ttl_ms, sent.expires_at_ms), (None, Some(1)));
    put.never_expires().send().await.unwrap();
    assert_eq!(node.pop_write().unwrap().ttl_ms, Some(0));
}

#[tokio::test]
async fn value_accessor_returns_conflict_for_siblings() {
    let node = TwoSiblingsNode::start().await;
    let got = node.bucket.get("k").send().await.unwrap();
    let conflict = got.value().unwrap_err();
    assert_eq!((conflict.siblings.len(), &conflict.context), (2, &got.context));
    assert_eq!(got.json::<u8>().unwrap_err().code(), ErrorCode::Conflict);
}

#[tokio::test]
async fn delete_without_context_reads_key_first() {
    let node = TwoSiblingsNode::start().await;
    let delete = node.bucket.delete("k");
    let id = delete.clone().send().await.unwrap().op_id;
    assert_eq!(node.pop_write().unwrap().context, Some(Bytes::from("both")));
    delete.clone().blind().send().await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
    // A retry of the delete would read again, and delete values that the first attempt had not seen.
    let again = delete.op_id(id).send().await.unwrap_err();
    assert_eq!((again.code(), node.pop_write()), (ErrorCode::InvalidArgument, None));
}

#[tokio::test]
async fn update_json_writes_nothing_on_type_mismatch() {
    let node = TwoSiblingsNode::start().await;
    let update = node.bucket.update_json("k", |texts: Vec<String>| texts.concat());
    let code = update.send().await.unwrap_err().code();
    assert_eq!((code, node.pop_write()), (ErrorCode::InvalidArgument, None));
    let unreadable = node.bucket.update_json("k", |_| f64::NAN).send().await;
    assert!(unreadable.is_err() && node.pop_write().is_none());
}

#[tokio::test]
async fn error_carries_op_id_only_for_repeatable_writes() {
    let node = TwoSiblingsNode::start().await;
    let bucket = &node.bucket;
    let short = Duration::from_secs(2);
    let (put, delete, update) = tokio::join!(
        bucket.put("silent", "v").timeout(short).send(),
        bucket.delete("silent").timeout(short).send(),
        bucket.update("silent", |_| "v").timeout(short).send(),
    );
    assert!(matches!(put.unwrap_err().retry(), Retry::SameOperation(_)));
    assert_eq!(delete.unwrap_err().retry(), Retry::AfterReading);
    assert_eq!(update.unwrap_err().retry(), Retry::AfterReading);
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
    let get = tokio::spawn(bucket.get("k").timeout(endless).send());
    let update = tokio::spawn(bucket.update("k", |_| "v").timeout(endless).send());
    let delete = tokio::spawn(bucket.delete("k").timeout(endless).send());
    let batch = tokio::spawn(bucket.put_many([("k", "v")]).send());
    get.await.unwrap().unwrap();
    update.await.unwrap().unwrap();
    delete.await.unwrap().unwrap();
    assert!(batch.await.unwrap()[0].is_ok());
}

#[tokio::test]
async fn contradictory_write_conditions_are_rejected() {
    let node = TwoSiblingsNode::start().await;
    let context = node.bucket.get("k").send().await.unwrap().context;
    let put = node.bucket.put("k", "v");
    for put in [put.clone().if_match(&context).context(None), put.if_absent().if_match(&context)] {
        let code = put.send().await.unwrap_err().code();
        assert_eq!((code, node.pop_write()), (ErrorCode::InvalidArgument, None));
    }
}

#[tokio::test]
async fn session_put_sends_no_context_after_failed_update_or_if_caller_passes_none() {
    let node = TwoSiblingsNode::start().await;
    let bucket = node.client.session().bucket("b");
    let failing = bucket.update_json("unseen", |texts: Vec<String>| texts.concat());
    failing.send().await.unwrap_err();
    bucket.put("unseen", "v").send().await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
    bucket.get("seen").send().await.unwrap();
    bucket.put("seen", "v").context(None).send().await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
}

#[tokio::test]
async fn session_retry_reuses_context_of_first_attempt() {
    let node = TwoSiblingsNode::start().await;
    let bucket = node.client.session().bucket("b");
    let put = bucket.put("k", "v").op_id(node.client.op_id());
    put.clone().send().await.unwrap();
    bucket.get("k").send().await.unwrap();
    put.send().await.unwrap();
    assert_eq!(node.pop_write().unwrap().context, None);
}

#[tokio::test]
async fn closed_client_error_is_not_retryable() {
    let node = TwoSiblingsNode::start().await;
    node.client.clone().close().await;
    let error = node.bucket.put("k", "v").send().await.unwrap_err();
    assert_eq!(error.retry(), Retry::Never);
}
