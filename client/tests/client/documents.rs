//! Patches, edits and conflicts of documents.

use std::sync::mpsc::{Receiver, sync_channel};

use quorate_client::{Conflicts, Update};
use quorate_wire::{GetReply, Request, Response, UpdateKind, Version, WriteReply, WriteRequest};
use serde_json::{Value, json};

use super::{
    LONG_TIMEOUT, handler,
    support::mock_cluster::{MockCluster, Reaction},
};

const DOCUMENT: &str = r#"{"city":"Oslo","price":1.10}"#;

/// Starts a mock node that returns [`DOCUMENT`] for every request, and reports the writes it receives.
fn start() -> (MockCluster, Receiver<WriteRequest>) {
    let (sender, writes) = sync_channel(16);
    let react = handler(move |_, request| {
        let siblings = vec![Version {
            value: Some(DOCUMENT.into()),
            op_id: vec![0; 16].into(),
            conflicts: Conflicts::from([("/city".to_owned(), vec![r#""Bergen""#.into()])]),
            ..Version::default()
        }];
        Reaction::Respond(if let Request::Put(write) = request {
            sender.send(write.clone()).unwrap();
            Response::Written(WriteReply {
                siblings,
                context: "written".into(),
                own_context: Some("own".into()),
                number: (write.update == UpdateKind::Patch).then_some(1),
                ..WriteReply::default()
            })
        } else {
            Response::Got(GetReply {
                siblings,
                context: Some("read".into()),
                ..GetReply::default()
            })
        })
    });
    (MockCluster::start(1, react), writes)
}

#[tokio::test]
async fn patch_sends_one_request_and_returns_merged_document() {
    let (cluster, writes) = start();
    let bucket = cluster.client(LONG_TIMEOUT).await.bucket("b");
    let patch = bucket.json::<Value>().patch("k", &json!({"phone": null}));
    let written = patch.sort("s").await.unwrap();
    let sent = writes.try_recv().unwrap();
    assert_eq!((sent.update, sent.context, sent.content_type), (UpdateKind::Patch, None, None));
    assert_eq!([sent.sort.unwrap(), sent.value.unwrap()], ["s", r#"{"phone":null}"#]);
    assert_eq!(written.document().unwrap().value, DOCUMENT);
    assert!(written.context().is_err() && written.sum.is_none());

    let twice = bucket.patch_many([("k", "{}"), ("k", "{}")]).await;
    assert!(twice.unwrap_err().errors().count() == 2 && writes.try_recv().is_err());
}

#[tokio::test]
async fn document_with_conflicts_can_be_read_and_edited() {
    let (cluster, writes) = start();
    let bucket = cluster.client(LONG_TIMEOUT).await.bucket("b");
    let got = bucket.get("k").await.unwrap();
    assert_eq!(got.value().unwrap().unwrap(), DOCUMENT);
    assert_eq!(got.conflicts()["/city"], [r#""Bergen""#]);
    let edit = bucket.json::<Value>().update("k", |user| {
        let mut user = user.unwrap();
        user["city"] = json!("Rome");
        Update::Put(user)
    });
    edit.await.unwrap();
    let sent = writes.try_recv().unwrap();
    assert_eq!(sent.value.unwrap(), r#"{"city":"Rome","price":1.10}"#);
    assert_eq!(sent.context.unwrap(), "read");
}

#[tokio::test]
async fn only_put_without_session_or_context_option_overwrites_unread_fields() {
    let (cluster, writes) = start();
    let client = cluster.client(LONG_TIMEOUT).await;
    let session = client.session().bucket("b");
    for (put, has_context, blind) in [
        (client.bucket("b").put("k", "{}"), false, false),
        (client.bucket("b").put("k", "{}").context(None), false, true),
        (session.put("k", r#"{"price": 1.10, "city": "Oslo"}"#), false, true),
        (session.put("k", r#"{"city":"Oslo"}"#), true, false),
    ] {
        put.await.unwrap();
        let sent = writes.try_recv().unwrap();
        assert_eq!((sent.context.is_some(), sent.blind), (has_context, blind));
    }
    session.get("k").await.unwrap();
    for (write, context) in
        [(session.patch("k", "{}"), None), (session.put("k", "{}"), Some("own".into()))]
    {
        write.await.unwrap();
        let sent = writes.try_recv().unwrap();
        assert_eq!((sent.context, sent.blind), (context, false));
    }
}
