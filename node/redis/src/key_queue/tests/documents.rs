//! Tests how Redis commands on a document are translated into node requests.

use super::*;
use crate::{command::COMMANDS, command_plan::BucketKind};

const DOCUMENTS: BucketKind = BucketKind { mode: Mode::Document, is_sorted: false };

fn read_response(json: &'static str) -> Response {
    Response::Got(GetReply {
        siblings: vec![Version {
            value: Some(json.into()),
            expires_at_ms: Some(9_000),
            ..Version::default()
        }],
        context: Some("seen".into()),
        ..GetReply::default()
    })
}

/// Runs the commands, responding to every read with `read`. Returns the writes and each command's reply.
fn run_commands(read: &Response, commands: &[&str]) -> (Vec<WriteRequest>, Vec<Reply>) {
    let mut env = CommandEnv::new(1);
    env.time_ms = Some(1_000);
    let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Document);
    for (waiter, command) in commands.iter().enumerate() {
        queue.push(job(waiter, command));
    }
    let mut writes = Vec::new();
    let mut replies = vec![Reply::Nil; commands.len()];
    let mut response = None;
    loop {
        let progress = queue.advance(response, &mut env);
        for (waiter, done) in progress.done {
            replies[waiter] = done.map_or_else(|error| error, |all| all.unwrap().remove(0));
        }
        response = Some(match progress.request {
            None => return (writes, replies),
            Some(Request::Put(write) | Request::Delete(write)) => {
                writes.push(write);
                Response::Written(WriteReply::default())
            }
            Some(_) => read.clone(),
        });
    }
}

#[test]
fn batched_hsets_become_one_patch_of_named_fields() {
    let read = read_response(r#"{"a":"x","n":1.10}"#);
    let (writes, replies) = run_commands(&read, &["hset k a x b 1", "hlen k", "hset k b \""]);
    assert_eq!(replies, [1, 3, 0].map(Reply::Integer));
    assert_eq!(writes.len(), 1);
    assert_eq!(writes[0].value, Some(r#"{"a":"x","b":"\""}"#.into()));
    assert_eq!((writes[0].update, writes[0].expires_at_ms), (UpdateKind::Patch, None));
}

#[test]
fn hdel_and_expire_are_not_batched() {
    let read = read_response(r#"{"a":1,"b":2}"#);
    let commands = ["hdel k c", "hdel k a", "expire k 5", "hset k a 1", "hdel k a b"];
    let (writes, replies) = run_commands(&read, &commands);
    assert_eq!(replies, [0, 1, 1, 0, 2].map(Reply::Integer));
    let updates: Vec<_> = writes.iter().map(|write| write.update).collect();
    assert_eq!(updates, [UpdateKind::Patch, UpdateKind::Renew, UpdateKind::Patch, UpdateKind::Set]);
    assert_eq!(writes[0].value, Some(r#"{"a":null}"#.into()));
    assert_eq!((&writes[3].value, &writes[3].context), (&None, &Some("seen".into())));
}

#[test]
fn only_hset_proceeds_when_read_is_unavailable() {
    let read = Response::Error(ErrorBody::new(ErrorCode::Unavailable, "no"));
    let (writes, replies) = run_commands(&read, &["hset k a 1", "hgetall k", "hdel k a"]);
    let down = Reply::Error("CLUSTERDOWN no".to_owned());
    assert_eq!(replies, [Reply::Integer(1), down.clone(), down]);
    assert_eq!(writes.len(), 1);
}

#[test]
fn document_bucket_rejects_unsupported_and_binary_writes() {
    let words = ["name", "k", "1", "1"].map(Bytes::from);
    let accepted = COMMANDS.iter().filter(|command| command.may_write());
    let accepted = accepted.filter(|command| DOCUMENTS.plan_command(command, &words).is_ok());
    let names: Vec<_> = accepted.map(|command| command.name).collect();
    assert_eq!(
        names.join(" "),
        "del expire expireat getex hdel hmset hset persist pexpire pexpireat unlink"
    );
    for line in [&b"hset k a \xff"[..], b"hset k \xff a", b"hset k a 1 b"] {
        let words: Vec<_> = line.split(|byte| *byte == b' ').map(Bytes::copy_from_slice).collect();
        assert!(DOCUMENTS.plan_command(lookup_and_check_arity(&words).unwrap(), &words).is_err());
    }
}
