//! Runs every Redis write command in every kind of bucket. It must either store the expected value, or be
//! rejected and change nothing. A pipeline must give the same results as individual commands.

use std::{collections::BTreeSet, thread};

use quorate_harness::{
    DevCluster,
    redis::{RedisClient, encode, has_prefix},
    wait_until, words,
};
use serde_json::{Value, json};

/// The kinds of bucket, each with its letter in [`CASES`]. A capital letter stands for a sorted bucket.
const BUCKET_KINDS: [(char, &str); 8] = [
    ('t', "strong"),
    ('s', "siblings"),
    ('l', "lww"),
    ('c', "counter"),
    ('T', "strong --sorted"),
    ('S', "siblings --sorted"),
    ('L', "lww --sorted"),
    ('C', "counter --sorted"),
];

/// Columns: the bucket kinds that support the command, the [`fixture`], the command, its reply, and the key's
/// value afterwards. `@` stands for the key, and `@2` for a second key.
const CASES: &str = "
    tslcTSLC | number | FLUSHDB | +OK | null
    tslTSL   | number | APPEND @ 1 | 2 | 51
    tsl      | pair   | COPY @2 @ | 0 | [5,7]
    tsl      | pair   | COPY @2 @ REPLACE | 1 | [7,7]
    tsl      | gone   | COPY @2 @ | 1 | 7
    tslcTSLC | number | DECR @ | 4 | 4
    tslcTSLC | number | DECRBY @ 2 | 3 | 3
    tslcTSLC | number | DEL @ | 1 | null
    tslcTSLC | pair   | UNLINK @ @2 | 2 | [null,null]
    tslTSL   | number | DELIFEQ @ 5 | 1 | null
    tsl      | number | EVAL return(redis.call('incr',KEYS[1])) 1 @ | 6 | 6
    tsl      | script | EVALSHA a79a73d4efb6d4d8861290b54f6770d6422c2144 1 @ | 6 | 6
    tslTSL   | number | GETDEL @ | 5 | null
    tslTSL   | number | GETSET @ a | 5 | a
    tslcTSLC | number | INCR @ | 6 | 6
    tslcTSLC | gone   | INCRBY @ 2 | 2 | 2
    tslTSL   | number | INCRBYFLOAT @ 0.5 | 5.5 | 5.5
    tslTSL   | pair   | MSET @ a @2 b | +OK | [a,b]
    tslTSL   | number | PSETEX @ 9000000 a | +OK | a
    tslTSL   | gone   | QUORATE.PUT @ a | 1 | a
    tslTSL   | number | SET @ a | +OK | a
    tslTSL   | number | SET @ a NX | null | 5
    tslTSL   | number | SET @ a IFEQ 5 GET | 5 | a
    tslTSL   | number | SET @ a PXAT 1 | +OK | null
    tslTSL   | number | SETBIT @ 6 1 | 0 | 7
    tslTSL   | number | SETEX @ 9000 a | +OK | a
    tslTSL   | gone   | SETNX @ a | 1 | a
    tslTSL   | number | SETRANGE @ 1 a | 2 | 5a
    -        | number | SETRANGE @ 2000000 a | - | -
    tsl      | number | EXPIRE @ 9000 | 1 | 5
    tsl      | number | PEXPIRE @ -1 | 1 | null
    tsl      | expiry | EXPIREAT @ 5000000000 | 1 | 5000000000
    tsl      | expiry | PEXPIREAT @ 5000000000000 | 1 | 5000000000
    tsl      | expiry | GETEX @ EXAT 5000000000 | 5 | 5000000000
    tsl      | expiry | PERSIST @ | 1 | -1
    tslTSLC  | hash   | HDEL @ f | 1 | []
    tslTC    | hash   | HINCRBY @ f 2 | 7 | [f,7]
    tslT     | hash   | HINCRBYFLOAT @ f 0.5 | 5.5 | [f,5.5]
    tslTSL   | hash   | HMSET @ f a g b | +OK | [f,a,g,b]
    tslTSL   | hash   | HSET @ f a g b g c | 1 | [f,a,g,c]
    tslT     | hash   | HSETNX @ g a | 1 | [f,5,g,a]
    tslTSL   | set    | SADD @ a b | 1 | [a,b]
    tsl      | set    | SPOP @ | a | []
    tslTSL   | set    | SREM @ a b | 1 | []
    tsl      | list   | BLPOP @ 1 | [@,a] | [b]
    tsl      | list   | BRPOP @ 1 | [@,b] | [a]
    tsl      | list   | LINSERT @ BEFORE b c | 3 | [a,c,b]
    tsl      | list   | LMOVE @ @ LEFT RIGHT | a | [b,a]
    tsl      | list   | LPOP @ | a | [b]
    tsl      | list   | LPUSH @ c | 3 | [c,a,b]
    tsl      | list   | LPUSHX @ c | 3 | [c,a,b]
    tsl      | list   | LREM @ 0 a | 1 | [b]
    tsl      | list   | LSET @ 0 c | +OK | [c,b]
    tsl      | list   | LTRIM @ 1 1 | +OK | [b]
    tsl      | list   | RPOP @ | b | [a]
    tsl      | list   | RPOPLPUSH @ @ | b | [b,a]
    tsl      | list   | RPUSH @ c | 3 | [a,b,c]
    tsl      | list   | RPUSHX @ c | 3 | [a,b,c]
    tsl      | zset   | BZPOPMAX @ 1 | [@,b,2] | [a,1]
    tsl      | zset   | BZPOPMIN @ 1 | [@,a,1] | [b,2]
    tsl      | zset   | ZADD @ 3 c | 1 | [a,1,b,2,c,3]
    tsl      | zset   | ZINCRBY @ 2 a | 3 | [b,2,a,3]
    tsl      | zset   | ZPOPMAX @ | [b,2] | [a,1]
    tsl      | zset   | ZPOPMIN @ | [a,1] | [b,2]
    tsl      | zset   | ZREM @ a | 1 | [b,2]
    tsl      | zset   | ZREMRANGEBYLEX @ - + | 2 | []
    tsl      | zset   | ZREMRANGEBYRANK @ 0 0 | 1 | [b,2]
    tsl      | zset   | ZREMRANGEBYSCORE @ 2 2 | 1 | [a,1]
    tslcTSLC | number | PUBLISH @ a | 0 | 5
    tslcTSLC | number | SPUBLISH @ a | 0 | 5
    -        | list   | BLMOVE @ @2 LEFT LEFT 1 | - | -
    -        | list   | BRPOPLPUSH @ @2 1 | - | -
    -        | list   | LMOVE @ @2 LEFT LEFT | - | -
    -        | gone   | MSETNX @ a | - | -
    -        | pair   | RENAME @ @2 | - | -
    -        | number | RENAMENX @ @2 | - | -
    -        | set    | SDIFFSTORE @ @2 | - | -
    -        | set    | SINTERSTORE @ @2 | - | -
    -        | set    | SMOVE @ @2 a | - | -
    -        | set    | SUNIONSTORE @ @2 | - | -";

/// This row empties the other databases too, so it runs alone.
const FLUSHALL_CASE: &str = "tslcTSLC | number | FLUSHALL | +OK | null";

/// Returns the commands that prepare a key, which some buckets may reject, and the command that reads it.
fn fixture(name: &str) -> (&'static str, &'static str) {
    match name {
        "number" => ("INCRBY @ 5", "GET @"),
        "pair" => ("INCRBY @2 7; INCRBY @ 5", "MGET @ @2"),
        "gone" => ("INCRBY @2 7; INCR @; DEL @", "GET @"),
        "script" => ("SCRIPT LOAD return(redis.call('incr',KEYS[1])); INCRBY @ 5", "GET @"),
        "expiry" => ("SET @ 5 EXAT 4000000000", "EXPIRETIME @"),
        "hash" => ("HINCRBY @ f 5; HSET @ f 5", "HGETALL @"),
        "set" => ("SADD @ a", "SMEMBERS @"),
        "list" => ("RPUSH @ a b", "LRANGE @ 0 -1"),
        "zset" => ("ZADD @ 1 a 2 b", "ZRANGE @ 0 -1 WITHSCORES"),
        _ => panic!("there is no fixture {name}"),
    }
}

fn columns(row: &str) -> [&str; 5] {
    let columns: Vec<_> = row.split('|').map(str::trim).collect();
    columns.try_into().unwrap()
}

/// A connection to one Redis database. Each case uses new keys.
struct Database {
    redis: RedisClient,
    bucket_kind: char,
    case_count: usize,
}

impl Database {
    /// Runs the commands one by one, and as a pipeline on other keys. Both must give the same replies.
    fn run_single_and_pipelined(&mut self, commands: &str) -> Vec<String> {
        let single = self.run(commands, 1);
        assert_eq!(self.run(commands, usize::MAX), single, "{}: {commands}", self.bucket_kind);
        single
    }

    fn run(&mut self, commands: &str, pipeline_length: usize) -> Vec<String> {
        self.case_count += 1;
        let key = format!("key{}.", self.case_count);
        let commands = commands.replace('@', &key);
        let frames: Vec<_> = commands.split("; ").map(|one| encode(one.split(' '))).collect();
        let mut replies = Vec::new();
        for pipeline in frames.chunks(pipeline_length) {
            self.redis.write(&pipeline.concat()).unwrap();
            replies.extend(pipeline.iter().map(|_| self.redis.read()));
        }
        let shown = |reply: &Value| reply.to_string().replace('"', "").replace(&key, "@");
        replies.iter().map(shown).collect()
    }

    fn check(&mut self, row: &str) {
        let [kinds, name, command, expected_reply, expected_value] = columns(row);
        let (prepare, read) = fixture(name);
        let replies = self.run_single_and_pipelined(&format!(
            "{prepare}; {read}; {command}; {read}; DEL @; EXISTS @"
        ));
        let [before, reply, after, _, exists] = replies.last_chunk().unwrap();
        let case = format!("{}: {command}: {replies:?}", self.bucket_kind);
        if kinds.contains(self.bucket_kind) {
            assert_eq!([reply, after], [expected_reply, expected_value], "{case}");
        } else {
            assert!(reply.starts_with("-ERR") && after == before, "{case}");
        }
        assert_eq!(exists, "0", "{case}");
    }

    /// Runs a case on a key with siblings. Only a delete may remove them, and later commands must see that.
    fn check_on_siblings(&mut self, row: &str) {
        let command = columns(row)[2];
        let replies = self.run_single_and_pipelined(&format!(
            "SET @2 7; QUORATE.PUT @ x; QUORATE.PUT @ y; {command}; GET @; DEL @; SET @ new; GET @"
        ));
        let [reply, after, _, _, last] = replies.last_chunk().unwrap();
        let is_kept = after.starts_with("-SIBLINGS the key has 2");
        let is_right = match words(command)[0] {
            "DEL" | "UNLINK" | "FLUSHDB" => after == "null",
            "QUORATE.PUT" => after.starts_with("-SIBLINGS the key has 3"),
            "PUBLISH" | "SPUBLISH" => is_kept,
            // Member commands may succeed in a sorted bucket, where each member is a separate record.
            _ => is_kept && (reply.starts_with('-') || self.bucket_kind == 'S'),
        };
        assert!(is_right && last == "new", "{}: {command}: {replies:?}", self.bucket_kind);
    }
}

#[test]
fn write_commands_apply_or_are_rejected_in_every_bucket_mode() {
    let dev = DevCluster::with_nodes(1);
    let rows = || CASES.trim().lines();

    let commands = RedisClient::open_ready(&dev, 1).call("COMMAND");
    let writing: BTreeSet<_> = (commands.as_array().unwrap().iter())
        .filter(|command| command[2].as_array().unwrap().contains(&json!("+write")))
        .map(|command| command[0].as_str().unwrap().to_uppercase())
        .collect();
    let listed = rows().chain([FLUSHALL_CASE]).map(|row| words(columns(row)[2])[0].to_owned());
    assert_eq!(writing, listed.collect(), "each command that writes needs a row");

    let mut databases = Vec::new();
    for (number, (bucket_kind, mode)) in (1..).zip(BUCKET_KINDS) {
        dev.retry(&words(&format!("bucket create redis-{number} --mode {mode}")));
        let mut redis = RedisClient::open_ready(&dev, 1);
        wait_until("the node knows the time", || !has_prefix(&redis.call("TTL k"), "-"));
        redis.call(&format!("SELECT {number}"));
        databases.push(Database { redis, bucket_kind, case_count: 0 });
    }
    for database in &mut databases {
        database.check(FLUSHALL_CASE);
    }
    thread::scope(|scope| {
        for database in &mut databases {
            scope.spawn(|| {
                for row in rows() {
                    database.check(row);
                    if matches!(database.bucket_kind, 's' | 'S') {
                        database.check_on_siblings(row);
                    }
                }
                // Pipelined increments are combined into one request, even if one of them overflows.
                database.run_single_and_pipelined(
                    "INCRBY @ 9223372036854775805; GET @; INCR @; INCRBY @ 2; INCR @; GET @",
                );
            });
        }
    });
}
