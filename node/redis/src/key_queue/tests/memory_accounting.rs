//! Tests of the memory that a queue reports for its value and its replies.

use bytes::Bytes;
use quorate_wire::{
    ErrorBody, ErrorCode, Mode, Request, Response, WriteReply, frame::VALUE_BYTES_MAX,
};

use super::{FakeStrongKey, job, last_reply, run, until_deferred};
use crate::{
    command::KeyCommand,
    commands::CommandEnv,
    key_queue::{KeyQueue, run_atomically},
    resp::{ARGUMENT_BYTES_MAX, Reply},
    value::{KeyState, Value},
};

/// Returns a queue that has memory only for small replies.
fn queue_of(commands: &[&str]) -> KeyQueue<usize> {
    let queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    let mut queue = queue.with_reply_charger(|_, bytes| bytes < 1_000);
    for (waiter, command) in commands.iter().enumerate() {
        queue.push(job(waiter, command));
    }
    queue
}

fn key_with_list(length: usize) -> FakeStrongKey {
    let list = Value::List(vec![Bytes::from_static(b"x"); length].into());
    FakeStrongKey { value: Some(list.encode()), ..FakeStrongKey::default() }
}

#[test]
fn command_without_reply_memory_fails_alone_and_changes_nothing() {
    for greedy in ["lrange k 0 -1", "lpop k 90"] {
        let mut register = key_with_list(100);
        let mut queue = queue_of(&["rpush k a", greedy, "rpush k b"]);
        let mut env = CommandEnv::new(1);
        let mut progress = queue.advance(None, &mut env);
        while progress.done.is_empty() {
            let response = register.respond(&progress.request.unwrap());
            progress = queue.advance(Some(response), &mut env);
        }
        assert_eq!(progress.done, [(0, Ok(Some(vec![Reply::Integer(101)])))]);
        assert!(matches!(progress.request, Some(Request::Get(_))));

        let rejection = Response::Error(ErrorBody::new(ErrorCode::Overloaded, "full"));
        let (done, _) = until_deferred(&mut queue, &mut register, Some(rejection), None);
        assert_eq!(done[0], (1, Err(Reply::Error("TRYAGAIN full".to_owned()))));
        assert_eq!(done[1], (2, Ok(Some(vec![Reply::Integer(102)]))));
    }
}

#[test]
fn string_is_charged_again_only_if_copied() {
    for (command, finished) in [("get k", 1), ("getrange k 0 -1", 0)] {
        let mut register = FakeStrongKey::default();
        run(&mut register, &["setrange k 5000 x"]);
        let mut queue = queue_of(&[command]);
        let mut env = CommandEnv::new(1);
        let read = queue.advance(None, &mut env).request.unwrap();
        let progress = queue.advance(Some(register.respond(&read)), &mut env);
        assert_eq!(progress.done.len(), finished, "{command}");
    }
}

#[test]
fn decoded_list_is_counted_for_as_long_as_it_is_kept() {
    for (length, is_dropped, is_cached) in
        [(100, false, true), (100, true, false), (100_000, false, false)]
    {
        let decoded = length * size_of::<Bytes>();
        let mut queue = queue_of(&["rpush k a"]);
        let mut env = CommandEnv::new(1);
        let read = queue.advance(None, &mut env).request.unwrap();
        let response = key_with_list(length).respond(&read);
        assert!(queue.memory_bytes_to_advance(Some(&response)) > decoded);
        queue.advance(Some(response), &mut env);
        if is_dropped {
            queue.drop_cached_state();
        }
        assert_eq!(queue.retained_memory_bytes() > decoded, is_cached);

        queue.push(job(1, "rpush k b"));
        let next = queue.advance(Some(Response::Written(WriteReply::default())), &mut env);
        assert_eq!(matches!(next.request, Some(Request::Put(_))), is_cached);
    }
}

#[test]
fn offset_beyond_largest_value_is_rejected_before_allocation() {
    for command in ["setrange k 4194304 x", "setbit k 33554432 1"] {
        let reply = last_reply(&[command]);
        assert!(matches!(reply, Reply::Error(error) if error.contains("maximum allowed size")));
    }
}

#[test]
fn transaction_is_rolled_back_when_script_oversizes_value() {
    let mut steps = vec![KeyCommand::from_closure(true, ARGUMENT_BYTES_MAX, |entry, _| {
        entry.replace_value_keep_expiry(Value::String(vec![0_u8; VALUE_BYTES_MAX + 1].into()));
        Reply::OK
    })];
    steps.extend(job(0, "set k small").steps);
    let mut entry = KeyState::default();
    let ran = run_atomically(&steps, &mut entry, &mut CommandEnv::new(1), |_| true);
    assert!(matches!(ran, Ok(Err(Reply::Error(error))) if error.contains("nothing was applied")));
    assert_eq!(entry, KeyState::default());
}
