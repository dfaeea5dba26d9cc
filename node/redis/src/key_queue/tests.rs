//! Tests of the Redis command queues of two nodes that share one key of a strong bucket.

mod documents;
mod memory_accounting;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::BytesMut;
use proptest::prelude::*;
use quorate_wire::{ErrorBody, Version};

use super::*;
use crate::{ExecutionDeadline, command::lookup_and_check_arity, resp::Encoder};

const VALUE_BYTES_MAX: usize = 10_000;

/// A model of one key of a strong bucket, which stands in for the cluster.
#[derive(Default)]
struct FakeStrongKey {
    value: Option<Bytes>,
    expires_at_ms: Option<u64>,
    version: u64,
}

impl FakeStrongKey {
    fn respond(&mut self, request: &Request) -> Response {
        match request {
            Request::Get(_) => {
                let sibling = self.value.clone().map(|value| Version {
                    value: Some(value),
                    expires_at_ms: self.expires_at_ms,
                    ..Version::default()
                });
                Response::Got(GetReply {
                    siblings: sibling.into_iter().collect(),
                    version: Some(self.version),
                    ..GetReply::default()
                })
            }
            Request::Put(write) | Request::Delete(write) => self.write(write),
            Request::Keys(_)
            | Request::Query(_)
            | Request::Wait(_)
            | Request::Feed(_)
            | Request::Restore(_)
            | Request::WriteBatch(_)
            | Request::Explain(_)
            | Request::Bucket(_)
            | Request::Ring
            | Request::Status
            | Request::Maintenance(_)
            | Request::Access(_)
            | Request::RingChange(_) => panic!("a queue does not send {request:?}"),
        }
    }

    fn write(&mut self, write: &WriteRequest) -> Response {
        let conflict = || Response::Error(ErrorBody::new(ErrorCode::Conflict, "no"));
        if write.if_version.is_some_and(|version| version != self.version) {
            return conflict();
        }
        if VALUE_BYTES_MAX < write.value.as_ref().map_or(0, Bytes::len) {
            return Response::Error(ErrorBody::new(ErrorCode::InvalidArgument, "too large"));
        }
        let mut number = None;
        if write.update == UpdateKind::Increment {
            let parse = |value: &Bytes| String::from_utf8_lossy(value).parse::<i64>().ok();
            let stored = self.value.as_ref().map_or(Some(0), parse);
            let by = write.value.as_ref().and_then(parse);
            let Some(sum) = stored.zip(by).and_then(|(stored, by)| stored.checked_add(by)) else {
                return conflict();
            };
            number = Some(sum);
            self.value = Some(sum.to_string().into());
        } else {
            self.value.clone_from(&write.value);
            self.expires_at_ms = write.expires_at_ms;
        }
        self.version += 1;
        Response::Written(WriteReply {
            version: Some(self.version),
            number,
            ..WriteReply::default()
        })
    }
}

fn job(waiter: usize, text: &str) -> AtomicCommandGroup<usize> {
    let words: Vec<Bytes> = text.split(' ').map(|word| word.to_owned().into()).collect();
    let command = lookup_and_check_arity(&words).unwrap();
    AtomicCommandGroup {
        waiter,
        steps: vec![command.to_key_command(&words[2..]).unwrap()],
        watched_version: None,
    }
}

#[test]
fn expiry_change_in_siblings_bucket_is_sent_as_renewal() {
    for (command, update) in [
        ("expire k 9", UpdateKind::Renew),
        ("getex k ex 9", UpdateKind::Renew),
        ("persist k", UpdateKind::Renew),
        ("set k v ex 9", UpdateKind::Set),
    ] {
        let mut register = FakeStrongKey::default();
        run(&mut register, &["set k v ex 5"]);
        let mut env = CommandEnv::new(1);
        env.time_ms = Some(1_000);
        let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Siblings);
        queue.push(job(0, command));
        let read = queue.advance(None, &mut env).request.unwrap();
        let write = queue.advance(Some(register.respond(&read)), &mut env).request;
        assert!(matches!(write, Some(Request::Put(put)) if put.update == update));
        let deleted = Response::Error(ErrorBody::new(ErrorCode::NotFound, "no value"));
        assert_eq!(queue.advance(Some(deleted), &mut env).request, Some(read));
    }
}

#[test]
fn put_with_context_is_sent_unbatched_in_queue_order() {
    let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    queue.push(job(0, "set k a"));
    queue.push(AtomicCommandGroup {
        waiter: 1,
        steps: vec![KeyCommand::put_with_causal_context("b".into(), Some("seen".into()))],
        watched_version: None,
    });
    queue.push(job(2, "append k c"));
    let mut register = FakeStrongKey::default();
    let mut puts = Vec::new();
    let mut response = None;
    while let Some(request) = queue.advance(response, &mut CommandEnv::new(1)).request {
        response = Some(register.respond(&request));
        if let Request::Put(put) = request {
            puts.push((put.value.unwrap(), put.context));
        }
    }
    let seen = Some("seen".into());
    assert_eq!(puts, [("a".into(), None), ("b".into(), seen), ("bc".into(), None)]);
}

/// Runs commands one after the other.
fn run(register: &mut FakeStrongKey, commands: &[&str]) -> Vec<Reply> {
    let mut env = CommandEnv::new(1);
    env.time_ms = Some(1_000);
    let mut replies = Vec::new();
    for command in commands {
        let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
        queue.push(job(0, command));
        let mut progress = queue.advance(None, &mut env);
        loop {
            for (_, results) in progress.done {
                replies.extend(results.unwrap().unwrap());
            }
            let Some(request) = progress.request else {
                break;
            };
            progress = queue.advance(Some(register.respond(&request)), &mut env);
        }
    }
    replies
}

/// Queues all commands together and runs them. Returns their replies, and the number of node requests.
fn run_batch(register: &mut FakeStrongKey, commands: &[&str]) -> (Vec<CommandReplies>, usize) {
    run_batch_at(Some(1_000), register, commands)
}

fn run_batch_at(
    time_ms: Option<u64>,
    register: &mut FakeStrongKey,
    commands: &[&str],
) -> (Vec<CommandReplies>, usize) {
    let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    for command in commands {
        queue.push(job(0, command));
    }
    let mut env = CommandEnv::new(1);
    let mut results = Vec::new();
    let mut requests = 0;
    let mut response = None;
    env.time_ms = time_ms;
    env.value_bytes_max = VALUE_BYTES_MAX;
    loop {
        let progress = queue.advance(response, &mut env);
        results.extend(progress.done.into_iter().map(|(_, results)| results));
        let Some(request) = progress.request else {
            return (results, requests);
        };
        requests += 1;
        response = Some(register.respond(&request));
    }
}

#[test]
fn oversized_value_fails_only_its_command() {
    let mut register = FakeStrongKey::default();
    let commands = ["append k a", "setrange k 20000 x", "append k b", "get k"];
    let (results, _) = run_batch(&mut register, &commands);
    let passed: Vec<bool> = results.iter().map(Result::is_ok).collect();
    assert_eq!(passed, [true, false, true, true]);
    assert_eq!(register.value.unwrap(), "ab");
}

#[test]
fn read_trusts_replicas_on_expiry_over_local_clock() {
    let get = |expires_at_ms| {
        let mut register = FakeStrongKey { value: Some("v".into()), expires_at_ms, version: 1 };
        run(&mut register, &["get k"])
    };
    assert_eq!(get(Some(999)), get(None), "this node's clock may be ahead");
}

#[test]
fn set_with_valid_ttl_skips_read() {
    let mut register = FakeStrongKey::default();
    for command in ["set k a EX 10", "psetex k 10 a", "setex k 1099511627775 a"] {
        let done = vec![Ok(Some(vec![Reply::OK]))];
        assert_eq!(run_batch(&mut register, &[command]), (done, 1));
    }
    run_batch(&mut register, &["set k x EX 0", "append k b"]);
    assert_eq!(register.value.unwrap(), "ab");
}

#[test]
fn large_batches_large_values_and_glob_patterns_are_not_run_inline() {
    let is_cheap = |command, times, bytes| {
        let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
        (0..times).for_each(|_| queue.push(job(0, command)));
        let read = queue.advance(None, &mut CommandEnv::new(1)).request.unwrap();
        let mut register =
            FakeStrongKey { value: Some(vec![0; bytes].into()), ..FakeStrongKey::default() };
        queue.can_advance_on_request_thread(Some(&register.respond(&read)))
    };
    assert!(is_cheap("bitcount k", 1, 10_000));
    assert!(!is_cheap("bitcount k", 100, 10_000));
    assert!(!is_cheap("bitcount k", 1, 1_000_000));
    assert!(!is_cheap("sscan k 0 match *a", 1, 10));
}

#[test]
fn siblings_and_corrupt_values_allow_only_delete() {
    let value = |bytes: &'static [u8]| Version {
        value: Some(Bytes::from_static(bytes)),
        ..Version::default()
    };
    let both = [value(b"a"), value(b"b")];
    let corrupt = [value(b"\xc1Rh")];
    let mut env = CommandEnv::new(1);
    env.time_ms = Some(1_000);
    let mut run = |command: &str, siblings: &[Version]| {
        let mut queue = KeyQueue::new("redis-2".to_owned(), "k".into(), Mode::Siblings);
        queue.push(job(0, command));
        assert!(matches!(queue.advance(None, &mut env).request, Some(Request::Get(_))));
        let found = GetReply { siblings: siblings.to_vec(), ..GetReply::default() };
        queue.advance(Some(Response::Got(found)), &mut env)
    };
    for command in ["get k", "set k c", "append k c"] {
        for (siblings, start) in [(&both[..], "-SIBLINGS"), (&corrupt, "-ERR")] {
            let progress = run(command, siblings);
            let error = progress.done[0].1.clone().unwrap_err();
            assert!(
                progress.request.is_none() && format_reply(&error).starts_with(start),
                "{command}"
            );
        }
    }
    for siblings in [&both[..], &corrupt] {
        assert!(matches!(run("del k", siblings).request, Some(Request::Delete(_))));
    }
}

/// Formats a reply as one line of simplified RESP.
fn format_reply(reply: &Reply) -> String {
    let mut out = BytesMut::new();
    Encoder::new(reply.clone(), 2).encode_next_chunk(&mut out, usize::MAX);
    let text = String::from_utf8_lossy(&out).into_owned();
    let lines = text.split_terminator("\r\n");
    // Omit the RESP length lines, except for those that mean nil.
    let lines = lines.filter(|line| !line.starts_with(['$', '*']) || line.ends_with("-1"));
    lines.collect::<Vec<_>>().join(" ")
}

#[test]
fn command_replies_match_redis() {
    let not_a_number = "-ERR value is not an integer or out of range";
    let wrong = "-WRONGTYPE Operation against a key holding the wrong kind of value";
    for (commands, expected) in [
        ("set k a, append k b, get k, strlen k", "+OK, :2, ab, :2"),
        ("incr k, incrby k 5, decr k, get k", ":1, :6, :5, 5"),
        ("set k x, incr k", &format!("+OK, {not_a_number}")),
        ("set k 1, set k 2 nx, set k 3 xx get, get k", "+OK, $-1, 1, 3"),
        ("set k 1 px 500, pttl k, persist k, ttl k", "+OK, :500, :1, :-1"),
        ("set k 1 ex 0", "-ERR invalid expire time in 'set' command"),
        ("incrbyfloat k 0.1, incrbyfloat k 0.2, incrbyfloat k -1.4", "0.1, 0.3, -1.1"),
        ("incrbyfloat k 1e30, incrbyfloat k .5", &format!("1{0}, 1{0}.5", "0".repeat(30))),
        ("incrbyfloat k 1e-999999999", "-ERR value is not a valid float"),
        ("incrbyfloat k +inf", "-ERR increment would produce NaN or Infinity"),
        ("hset k a 1 b 2, hincrby k a 4, hget k a, hgetall k", ":2, :5, 5, a 5 b 2"),
        ("hset k a 1, get k, incr k", &format!(":1, {wrong}, {wrong}")),
        ("sadd k b a b, srem k b, smembers k, srem k a, type k", ":2, :1, a, :1, +none"),
        ("zadd k 2 b 1 a, zrange k 0 -1, zincrby k 5 a, zrank k a", ":2, a b, 6, :1"),
        ("zadd k 2 b 1 a, zrange k 0 -1 withscores, zpopmax k", ":2, a 1 b 2, b 2"),
        ("rpush k a b c, lpop k, lrange k 0 -1, ltrim k 5 9, llen k", ":3, a, b c, +OK, :0"),
        ("setbit k 1 1, getbit k 1, bitcount k, setrange k 1 x, get k", ":0, :1, :1, :2, @x"),
        ("set k 1, expire k -1, type k", "+OK, :1, +none"),
    ] {
        let commands: Vec<&str> = commands.split(", ").collect();
        let replies = run(&mut FakeStrongKey::default(), &commands);
        let replies: Vec<String> = replies.iter().map(format_reply).collect();
        assert_eq!(replies.join(", "), expected, "{commands:?}");
    }
}

#[test]
fn transaction_aborts_if_watched_version_changed() {
    let mut register = FakeStrongKey::default();
    let mut env = CommandEnv::new(1);
    run(&mut register, &["set k 1"]);
    let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    for watched in [1, 1] {
        let mut transaction = job(0, "append k x");
        transaction.watched_version = Some(watched);
        queue.push(transaction);
    }
    let read = queue.advance(None, &mut env).request.unwrap();
    let written = queue.advance(Some(register.respond(&read)), &mut env).request.unwrap();
    let done = queue.advance(Some(register.respond(&written)), &mut env).done;
    let results: Vec<CommandReplies> = done.into_iter().map(|(_, results)| results).collect();
    assert_eq!(results, [Ok(Some(vec![Reply::Integer(2)])), Ok(None)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    /// Includes corrupt values, values that grow too large, and an unsynchronized clock.
    #[test]
    fn batched_commands_equal_sequential_execution(
        first in prop::sample::select(vec![&b"7"[..], b"9223372036854775806", b"\xc1Rh"]),
        time_ms in prop::option::of(Just(1_000)),
        commands in prop::collection::vec(prop::sample::select(vec![
            "set k 1", "setex k 9 2", "append k 3", "setrange k 9999 x", "incr k", "del k", "strlen k",
            "rpush k a", "ttl k",
        ]), 2..6),
    ) {
        let register = || FakeStrongKey { value: Some(first.into()), ..FakeStrongKey::default() };
        let mut shared = register();
        let mut single = register();
        let (replies, _) = run_batch_at(time_ms, &mut shared, &commands);
        let alone = commands.chunks(1).flat_map(|one| run_batch_at(time_ms, &mut single, one).0);
        prop_assert_eq!(replies, alone.collect::<Vec<_>>());
        prop_assert_eq!(shared.value, single.value);
        prop_assert_eq!(shared.expires_at_ms, single.expires_at_ms);
    }

    /// Two nodes push to the same list concurrently, and responses may be lost.
    #[test]
    fn commands_from_two_nodes_apply_at_most_once(choices in proptest::collection::vec(0_u8..12, 1..200)) {
        let mut register = FakeStrongKey::default();
        let mut env = CommandEnv::new(3);
        let mut queues: Vec<KeyQueue<usize>> =
            (0..2).map(|_| KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong)).collect();
        let mut pending: [Option<Request>; 2] = [None, None];
        let mut sent = 0;
        let mut acknowledged = Vec::new();
        let mut unknown = Vec::new();
        for choice in choices.into_iter().chain([9, 10].repeat(10)) {
            let node = usize::from(choice % 2);
            let progress = if choice < 7 {
                queues[node].push(job(sent, &format!("rpush k {sent}")));
                sent += 1;
                if pending[node].is_some() {
                    continue;
                }
                queues[node].advance(None, &mut env)
            } else if let Some(request) = pending[node].take() {
                let mut response = register.respond(&request);
                if choice == 8 && matches!(response, Response::Written(_)) {
                    response = Response::Error(ErrorBody::new(ErrorCode::UnknownOutcome, "lost"));
                }
                queues[node].advance(Some(response), &mut env)
            } else {
                continue;
            };
            pending[node] = progress.request;
            for (waiter, results) in progress.done {
                match results {
                    Ok(_) => acknowledged.push(waiter),
                    Err(_) => unknown.push(waiter),
                }
            }
        }
        let stored = register.value.as_ref().map(|bytes| Value::decode(bytes).unwrap());
        let Some(Value::List(stored)) = stored else {
            prop_assert!(acknowledged.is_empty());
            return Ok(());
        };
        let mut stored: Vec<usize> =
            stored.iter().map(|item| String::from_utf8_lossy(item).parse().unwrap()).collect();
        stored.sort_unstable();
        acknowledged.extend(unknown.iter().filter(|waiter| stored.contains(waiter)));
        acknowledged.sort_unstable();
        prop_assert_eq!(stored, acknowledged);
    }
}

#[test]
fn set_with_ttl_fails_until_clock_is_synchronized() {
    let mut queue = KeyQueue::new("b".to_owned(), "k".into(), Mode::Strong);
    let mut register = FakeStrongKey::default();
    let mut env = CommandEnv::new(1);
    queue.push(job(0, "set k a EX 10"));
    let mut progress = queue.advance(None, &mut env);
    while let Some(request) = progress.request {
        progress = queue.advance(Some(register.respond(&request)), &mut env);
    }
    assert_eq!(progress.done, [(0, Ok(Some(vec![crate::clock_unsynced_error()])))]);
    assert_eq!(register.value, None);
}

#[test]
fn endless_write_conflicts_end_with_tryagain() {
    for (step_ms, attempts) in [(0, CONFLICT_RETRIES_MAX + 1), (2_000, 4)] {
        let mut register = FakeStrongKey::default();
        let mut env = CommandEnv::new(1);
        env.time_ms = Some(1_000);
        let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
        queue.push(job(0, "RPUSH k a"));
        let mut progress = queue.advance(None, &mut env);
        while let Some(request) = progress.request {
            if let Request::Put(_) = request {
                register.version += 1;
                env.time_ms = env.time_ms.map(|now_ms| now_ms + step_ms);
            }
            progress = queue.advance(Some(register.respond(&request)), &mut env);
        }
        let error = format_reply(progress.done[0].1.as_ref().unwrap_err());
        assert!(error.contains("TRYAGAIN") && error.contains("nothing was applied"));
        assert_eq!((queue.conflict_count(), register.value), (attempts, None));
    }
}

#[test]
fn unsent_write_is_recomputed_after_new_read() {
    let mut register = FakeStrongKey::default();
    let mut env = CommandEnv::new(1);
    let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    queue.push(job(0, "RPUSH k b"));
    let read = queue.advance(None, &mut env).request.unwrap();
    queue.advance(Some(register.respond(&read)), &mut env);
    run(&mut register, &["RPUSH k a"]);
    let read = queue.discard_write_and_reread().unwrap();
    let write = queue.advance(Some(register.respond(&read)), &mut env);
    let progress = queue.advance(Some(register.respond(&write.request.unwrap())), &mut env);
    assert_eq!(progress.done, [(0, Ok(Some(vec![Reply::Integer(2)])))]);
}

#[test]
fn reply_limit_aborts_transaction_and_splits_batch() {
    let mebibyte = Bytes::from(vec![b'x'; 1 << 20]);
    let large = KeyCommand::from_closure(false, 0, move |_, _| Reply::Bulk(mebibyte.clone()));
    let count = (REPLIES_BYTES_MAX >> 20) + 2;
    let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    let mut transaction = job(0, "append k lost");
    transaction.steps.extend(vec![large.clone(); count]);
    queue.push(transaction);
    for waiter in 1..=count {
        queue.push(AtomicCommandGroup {
            waiter,
            steps: vec![large.clone()],
            watched_version: None,
        });
    }
    let mut register = FakeStrongKey::default();
    let mut env = CommandEnv::new(1);
    let mut progress = queue.advance(None, &mut env);
    let mut done = Vec::new();
    while let Some(request) = progress.request {
        progress = queue.advance(Some(register.respond(&request)), &mut env);
        let large = progress.done.iter().filter(|(_, replies)| replies.is_ok());
        assert!(large.count() <= REPLIES_BYTES_MAX >> 20);
        done.append(&mut progress.done);
    }
    assert!(done.iter().map(|(waiter, _)| *waiter).eq(0..=count));
    assert!(
        matches!(&done[0].1, Err(Reply::Error(error)) if error.contains("nothing was applied"))
    );
    assert!(done[1..].iter().all(|(_, replies)| replies.is_ok()));
    assert_eq!((register.value, register.version), (None, 0));
}

/// A deadline that the test triggers explicitly.
#[derive(Debug, Default)]
struct ManualDeadline(AtomicBool);

impl ExecutionDeadline for ManualDeadline {
    fn has_passed(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

type FinishedJobs = Vec<(usize, CommandReplies)>;

/// Runs the queue until it is idle or defers a submission. Returns the finished jobs and the deferred read.
fn until_deferred(
    queue: &mut KeyQueue<usize>,
    register: &mut FakeStrongKey,
    mut response: Option<Response>,
    deadline: Option<&Arc<ManualDeadline>>,
) -> (FinishedJobs, Option<(DeferralReason, Request)>) {
    let mut env = CommandEnv::new(1);
    let mut done = Vec::new();
    loop {
        env.deadline = deadline.map(|deadline| {
            deadline.0.store(false, Ordering::Relaxed);
            deadline.clone() as _
        });
        let progress = queue.advance(response, &mut env);
        done.extend(progress.done);
        match (progress.request, queue.take_deferred_command_group()) {
            (None, _) => return (done, None),
            (Some(read), Some((_, reason))) => return (done, Some((reason, read))),
            (Some(request), None) => response = Some(register.respond(&request)),
        }
    }
}

#[test]
fn slow_transaction_is_rolled_back_and_retried_in_order() {
    let deadline = Arc::new(ManualDeadline::default());
    let mut register = FakeStrongKey::default();
    let mut slow = job(1, "append k b");
    let trigger = deadline.clone();
    slow.steps.push(KeyCommand::from_closure(false, 0, move |_, _| {
        trigger.0.store(true, Ordering::Relaxed);
        Reply::OK
    }));
    let mut queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    for job in [job(0, "append k a"), slow, job(2, "append k c")] {
        queue.push(job);
    }
    let (done, deferred) = until_deferred(&mut queue, &mut register, None, Some(&deadline));
    let (reason, read) = deferred.unwrap();
    assert_eq!((done.len(), reason), (1, DeferralReason::Time));
    assert_eq!(register.value, Some("a".into()));

    let response = Some(register.respond(&read));
    let (done, _) = until_deferred(&mut queue, &mut register, response, None);
    assert!(done.iter().map(|(waiter, _)| *waiter).eq([1, 2]));
    assert_eq!(register.value, Some("abc".into()));
}

#[test]
fn transaction_without_reply_memory_fails_alone() {
    let mut greedy = job(0, "append k lost");
    let mut register = FakeStrongKey::default();
    greedy.steps.extend(job(0, "get k").steps);
    let queue = KeyQueue::new("redis".to_owned(), "k".into(), Mode::Strong);
    let mut queue = queue.with_memory_reserver(|_, _| false);
    queue.push(greedy);
    queue.push(job(1, "append k kept"));
    let (_, deferred) = until_deferred(&mut queue, &mut register, None, None);
    assert_eq!(deferred.unwrap().0, DeferralReason::Memory(2 * size_of::<Reply>() + 4));

    let rejection = Response::Error(ErrorBody::new(ErrorCode::Overloaded, "full"));
    let (done, _) = until_deferred(&mut queue, &mut register, Some(rejection), None);
    assert_eq!(done[0], (0, Err(Reply::Error("TRYAGAIN full".to_owned()))));
    assert_eq!(register.value, Some("kept".into()));
}

/// Runs the commands as one batch, and returns the last reply.
fn last_reply(commands: &[&str]) -> Reply {
    let (mut results, _) = run_batch(&mut FakeStrongKey::default(), commands);
    results.pop().unwrap().unwrap().unwrap().remove(0)
}

#[test]
fn past_expiry_deletes_key_before_next_command() {
    assert_eq!(last_reply(&["set k 5 pxat 1000", "incr k"]), Reply::Integer(1));
    assert_eq!(last_reply(&["set k 5 pxat 1001", "incr k"]), Reply::Integer(6));
    assert_eq!(last_reply(&["set k v", "getex k pxat 1", "get k"]), Reply::Nil);
}

#[test]
fn zadd_equates_signed_zeros_and_rejects_overflow() {
    assert_eq!(last_reply(&["zadd k 0 a -0 b", "zrank k a"]), Reply::Integer(0));
    assert_eq!(last_reply(&["zadd k -inf a"]), Reply::Integer(1));
    assert!(matches!(last_reply(&["zadd k 1e400 a"]), Reply::Error(_)));
}
