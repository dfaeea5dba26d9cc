//! The table of Redis commands.

use std::{collections::BTreeSet, fmt, sync::Arc};

use bytes::Bytes;

use crate::{
    commands::{Apply, Env, hashes, integer, keys, lists, sets, sorted, strings},
    resp::{ARGUMENT_BYTES_MAX, Reply, Words, held_by},
    value::{KeyState, Value},
};

/// How a multi-key command combines the replies for its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    /// The sum of the keys' replies.
    Sum,
    /// An array of the keys' replies.
    Array,
    /// A single `OK`.
    Ok,
}

/// What a Redis command operates on.
#[derive(Clone, Copy, Debug)]
pub enum Scope {
    /// One key: the first argument.
    Key(Apply),
    /// Several independent keys. The number is the arguments per key: 1 as in `DEL`, 2 as in `MSET`.
    Each(Apply, usize, Joined),
    /// The connection, the database or several keys at once. The server executes such a command itself.
    Server,
    /// Several keys that would have to change atomically. Such commands are refused.
    Several,
}

/// The table entry of a Redis command.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec {
    /// The command's name in lower case.
    pub name: &'static str,
    /// The number of words including the name, as in Redis. A negative number -n means at least n.
    pub arity: i32,
    /// True if the command may write.
    pub writes: bool,
    /// What the command operates on.
    pub scope: Scope,
}

const fn reads(name: &'static str, arity: i32, apply: Apply) -> CommandSpec {
    CommandSpec {
        name,
        arity,
        writes: false,
        scope: Scope::Key(apply),
    }
}

const fn writes(name: &'static str, arity: i32, apply: Apply) -> CommandSpec {
    CommandSpec {
        writes: true,
        ..reads(name, arity, apply)
    }
}

const fn each(
    name: &'static str,
    arity: i32,
    writes: bool,
    apply: Apply,
    stride: usize,
    joined: Joined,
) -> CommandSpec {
    CommandSpec {
        name,
        arity,
        writes,
        scope: Scope::Each(apply, stride, joined),
    }
}

const fn server(name: &'static str, arity: i32, writes: bool) -> CommandSpec {
    CommandSpec {
        name,
        arity,
        writes,
        scope: Scope::Server,
    }
}

const fn several(name: &'static str) -> CommandSpec {
    CommandSpec {
        name,
        arity: -3,
        writes: true,
        scope: Scope::Several,
    }
}

/// All commands, by name.
pub static COMMANDS: &[CommandSpec] = &[
    writes("append", 3, strings::append),
    server("asking", 1, false),
    server("auth", -2, false),
    reads("bitcount", -2, strings::bitcount),
    several("blmove"),
    server("blpop", -3, true),
    server("brpop", -3, true),
    several("brpoplpush"),
    server("bzpopmax", -3, true),
    server("bzpopmin", -3, true),
    server("client", -2, false),
    server("cluster", -2, false),
    server("command", -1, false),
    server("config", -2, false),
    server("copy", -3, true),
    server("dbsize", 1, false),
    writes("decr", 2, strings::decr),
    writes("decrby", 3, strings::decrby),
    each("del", -2, true, keys::del, 1, Joined::Sum),
    writes("delifeq", 3, strings::delifeq),
    server("discard", 1, false),
    server("echo", 2, false),
    server("eval", -3, true),
    server("eval_ro", -3, false),
    server("evalsha", -3, true),
    server("evalsha_ro", -3, false),
    server("exec", 1, false),
    each("exists", -2, false, keys::exists, 1, Joined::Sum),
    writes("expire", -3, keys::expire),
    writes("expireat", -3, keys::expireat),
    reads("expiretime", 2, keys::expiretime),
    server("flushall", -1, true),
    server("flushdb", -1, true),
    server("function", -2, false),
    reads("get", 2, strings::get),
    reads("getbit", 3, strings::getbit),
    writes("getdel", 2, strings::getdel),
    writes("getex", -2, strings::getex),
    reads("getrange", 4, strings::getrange),
    writes("getset", 3, strings::getset),
    writes("hdel", -3, hashes::hdel),
    server("hello", -1, false),
    reads("hexists", 3, hashes::hexists),
    reads("hget", 3, hashes::hget),
    reads("hgetall", 2, hashes::hgetall),
    writes("hincrby", 4, hashes::hincrby),
    writes("hincrbyfloat", 4, hashes::hincrbyfloat),
    reads("hkeys", 2, hashes::hkeys),
    reads("hlen", 2, hashes::hlen),
    reads("hmget", -3, hashes::hmget),
    writes("hmset", -4, hashes::hmset),
    reads("hrandfield", -2, hashes::hrandfield),
    reads("hscan", -3, hashes::hscan),
    writes("hset", -4, hashes::hset),
    writes("hsetnx", 4, hashes::hsetnx),
    reads("hstrlen", 3, hashes::hstrlen),
    reads("hvals", 2, hashes::hvals),
    writes("incr", 2, strings::incr),
    writes("incrby", 3, strings::incrby),
    writes("incrbyfloat", 3, strings::incrbyfloat),
    server("info", -1, false),
    server("keys", 2, false),
    reads("lindex", 3, lists::lindex),
    writes("linsert", 5, lists::linsert),
    reads("llen", 2, lists::llen),
    several("lmove"),
    writes("lpop", -2, lists::lpop),
    reads("lpos", -3, lists::lpos),
    writes("lpush", -3, lists::lpush),
    writes("lpushx", -3, lists::lpushx),
    reads("lrange", 4, lists::lrange),
    writes("lrem", 4, lists::lrem),
    writes("lset", 4, lists::lset),
    writes("ltrim", 4, lists::ltrim),
    server("memory", -2, false),
    each("mget", -2, false, strings::get_any, 1, Joined::Array),
    each("mset", -3, true, strings::set_plain, 2, Joined::Ok),
    several("msetnx"),
    server("multi", 1, false),
    server("object", -2, false),
    writes("persist", 2, keys::persist),
    writes("pexpire", -3, keys::pexpire),
    writes("pexpireat", -3, keys::pexpireat),
    reads("pexpiretime", 2, keys::pexpiretime),
    server("ping", -1, false),
    writes("psetex", 4, strings::psetex),
    server("psubscribe", -2, false),
    reads("pttl", 2, keys::pttl),
    server("publish", 3, true),
    server("pubsub", -2, false),
    server("punsubscribe", -1, false),
    server("quit", -1, false),
    server("quorate.get", 2, false),
    server("quorate.put", -3, true),
    server("randomkey", 1, false),
    server("readonly", 1, false),
    server("readwrite", 1, false),
    several("rename"),
    several("renamenx"),
    server("reset", 1, false),
    server("role", 1, false),
    writes("rpop", -2, lists::rpop),
    several("rpoplpush"),
    writes("rpush", -3, lists::rpush),
    writes("rpushx", -3, lists::rpushx),
    writes("sadd", -3, sets::sadd),
    server("scan", -2, false),
    reads("scard", 2, sets::scard),
    server("script", -2, false),
    server("sdiff", -2, false),
    several("sdiffstore"),
    server("select", 2, false),
    server("sentinel", -2, false),
    writes("set", -3, strings::set),
    writes("setbit", 4, strings::setbit),
    writes("setex", 4, strings::setex),
    writes("setnx", 3, strings::setnx),
    writes("setrange", 4, strings::setrange),
    server("sinter", -2, false),
    server("sintercard", -3, false),
    several("sinterstore"),
    reads("sismember", 3, sets::sismember),
    reads("smembers", 2, sets::smembers),
    reads("smismember", -3, sets::smismember),
    several("smove"),
    writes("spop", -2, sets::spop),
    server("spublish", 3, true),
    reads("srandmember", -2, sets::srandmember),
    writes("srem", -3, sets::srem),
    reads("sscan", -3, sets::sscan),
    server("ssubscribe", -2, false),
    reads("strlen", 2, strings::strlen),
    server("subscribe", -2, false),
    reads("substr", 4, strings::getrange),
    server("sunion", -2, false),
    several("sunionstore"),
    server("sunsubscribe", -1, false),
    server("time", 1, false),
    each("touch", -2, false, keys::exists, 1, Joined::Sum),
    reads("ttl", 2, keys::ttl),
    reads("type", 2, keys::kind),
    each("unlink", -2, true, keys::del, 1, Joined::Sum),
    server("unsubscribe", -1, false),
    server("unwatch", 1, false),
    server("wait", 3, false),
    server("watch", -2, false),
    writes("zadd", -4, sorted::zadd),
    reads("zcard", 2, sorted::zcard),
    reads("zcount", 4, sorted::zcount),
    writes("zincrby", 4, sorted::zincrby),
    reads("zlexcount", 4, sorted::zlexcount),
    reads("zmscore", -3, sorted::zmscore),
    writes("zpopmax", -2, sorted::zpopmax),
    writes("zpopmin", -2, sorted::zpopmin),
    reads("zrandmember", -2, sorted::zrandmember),
    reads("zrange", -4, sorted::zrange),
    reads("zrangebylex", -4, sorted::zrangebylex),
    reads("zrangebyscore", -4, sorted::zrangebyscore),
    reads("zrank", -3, sorted::zrank),
    writes("zrem", -3, sorted::zrem),
    writes("zremrangebylex", 4, sorted::zremrangebylex),
    writes("zremrangebyrank", 4, sorted::zremrangebyrank),
    writes("zremrangebyscore", 4, sorted::zremrangebyscore),
    reads("zrevrange", -4, sorted::zrevrange),
    reads("zrevrangebylex", -4, sorted::zrevrangebylex),
    reads("zrevrangebyscore", -4, sorted::zrevrangebyscore),
    reads("zrevrank", -3, sorted::zrevrank),
    reads("zscan", -3, sorted::zscan),
    reads("zscore", 3, sorted::zscore),
];

/// Commands with a source and a destination key, which are supported only if both are the same key.
static WITHIN_ONE_KEY: &[CommandSpec] = &[
    writes("lmove", 5, lists::lmove),
    writes("rpoplpush", 3, lists::rpoplpush),
];

/// Looks up the Redis command that a client's words (name and arguments) call.
///
/// # Errors
///
/// If there is no such command, or it needs another number of arguments.
pub fn find(words: &[Bytes]) -> Result<&'static CommandSpec, Reply> {
    let text = |word: &Bytes| String::from_utf8_lossy(word).into_owned();
    let name = words.first().map(text).unwrap_or_default();
    let lower = name.to_ascii_lowercase();
    let Ok(at) = COMMANDS.binary_search_by(|command| command.name.cmp(lower.as_str())) else {
        let shown =
            |word: &Bytes| format!("'{}' ", text(word).chars().take(128).collect::<String>());
        let rest: String = words.iter().skip(1).take(8).map(shown).collect();
        let name: String = name.chars().take(128).collect();
        return Err(Reply::error(&format!(
            "unknown command '{name}', with args beginning with: {rest}"
        )));
    };
    let same = WITHIN_ONE_KEY.iter().find(|command| command.name == lower);
    let same = same.filter(|_| words.get(1) == words.get(2));
    let command = same.unwrap_or(&COMMANDS[at]);
    let count = i32::try_from(words.len()).unwrap_or(i32::MAX);
    let fits = if command.arity < 0 {
        -command.arity <= count
    } else {
        command.arity == count
    };
    let pairs = match command.scope {
        Scope::Each(_, step, _) => (words.len() - 1).is_multiple_of(step),
        Scope::Several if command.name == "msetnx" => !words.len().is_multiple_of(2),
        Scope::Key(_) | Scope::Server | Scope::Several => true,
    };
    if fits && pairs {
        Ok(command)
    } else {
        Err(Reply::wrong_number(command.name))
    }
}

/// Combines the replies for the keys of a multi-key command. The first error wins. If other keys may
/// have been written, it is reported as `UNKNOWN`.
#[must_use]
pub fn join(mut replies: Vec<Reply>, joined: Joined, writes: bool) -> Reply {
    let is_error = |reply: &Reply| matches!(reply, Reply::Error(_));
    if let Some(first) = replies.iter().position(is_error) {
        let some_changed = replies.iter().any(|r| !is_error(r) || r.is_unknown());
        let error = replies.swap_remove(first);
        if let Reply::Error(error) = &error
            && writes
            && some_changed
        {
            let message = format!("UNKNOWN some of the keys may have changed. One said: {error}");
            return Reply::Error(message);
        }
        return error;
    }
    match joined {
        Joined::Array => Reply::Array(replies),
        Joined::Ok => Reply::OK,
        Joined::Sum => {
            let number = |reply| {
                if let Reply::Integer(number) = reply {
                    number
                } else {
                    0
                }
            };
            Reply::Integer(replies.into_iter().map(number).sum())
        }
    }
}

/// Computes `SDIFF`, `SINTER` or `SUNION` from the members of each set; at most `most` members.
///
/// # Errors
///
/// If one of the sets could not be read.
pub fn unite(name: &str, sets: Vec<Reply>, most: usize) -> Result<Reply, Reply> {
    let text = |reply| {
        if let Reply::Bulk(bytes) = reply {
            Some(bytes)
        } else {
            None
        }
    };
    let mut all = Vec::with_capacity(sets.len());
    for set in sets {
        let Reply::Set(members) = set else {
            return Err(set);
        };
        all.push(
            members
                .into_iter()
                .filter_map(text)
                .collect::<BTreeSet<_>>(),
        );
    }
    let mut all = all.into_iter();
    let mut result = all.next().unwrap_or_default();
    for set in all {
        match name {
            "sdiff" => result.retain(|member| !set.contains(member)),
            "sinter" => result.retain(|member| set.contains(member)),
            _ => result.extend(set),
        }
    }
    Ok(Reply::Set(
        result.into_iter().take(most).map(Reply::Bulk).collect(),
    ))
}

/// A command with its arguments, ready to be applied to one key.
#[derive(Clone, Debug)]
pub struct KeyCommand {
    action: KeyAction,
    /// True if the command may write.
    pub writes: bool,
    /// The command's effect, if it can be carried out without reading the key first.
    pub(crate) known: Shortcut,
    /// An estimate of the bytes that this command has to process, not counting the key's stored value.
    pub(crate) bytes: usize,
    /// True if the command's reply must be wrapped in a one-element array.
    is_listed: bool,
    /// True if a count can make the reply far larger than the value.
    pub(crate) repeats: bool,
}

type Function = dyn Fn(&mut KeyState, &mut Env) -> Reply + Send + Sync;

#[derive(Clone)]
enum KeyAction {
    /// A command of the table, with the arguments after the key.
    Listed(Apply, Words),
    Custom(Arc<Function>),
}

impl fmt::Debug for KeyAction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Listed(_, rest) => rest.fmt(out),
            Self::Custom(_) => out.write_str("custom"),
        }
    }
}

/// The effect of a command that does not depend on the key's present value, so that the queue can skip
/// the read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortcut {
    /// No shortcut: the command must read the key's present value.
    Nothing,
    /// The command overwrites the key, whatever its present value is.
    Replaces,
    /// The command deletes the key, whatever its present value is.
    Deletes,
    /// The command needs to know only whether the key has a value, so siblings do not stop it.
    Presence,
    /// The command changes only when the value expires.
    Renews,
    /// The command adds this amount to a number.
    Adds(i64),
}

impl KeyCommand {
    /// Returns the part of a Redis command that applies to one of its keys.
    #[must_use]
    pub fn new(command: &CommandSpec, apply: Apply, rest: Words) -> Self {
        let by = |by: Option<i64>| by.map_or(Shortcut::Nothing, Shortcut::Adds);
        let number = || integer(rest.first()?).ok();
        // `SET` may skip reading the key only if its expiry time is certainly valid. With an invalid
        // time the command fails, and the old value stays.
        let is_ttl = |word| integer(word).is_ok_and(|time| (1..1 << 40).contains(&time));
        let is_unit = |word: &Bytes| matches!(&word.to_ascii_lowercase()[..], b"ex" | b"px");
        let known = match (command.name, rest.len()) {
            ("set", 1) | ("mset", _) => Shortcut::Replaces,
            ("set", 3) if is_unit(&rest[1]) && is_ttl(&rest[2]) => Shortcut::Replaces,
            ("setex" | "psetex", _) if is_ttl(&rest[0]) => Shortcut::Replaces,
            ("del" | "unlink", _) => Shortcut::Deletes,
            ("expire" | "expireat" | "pexpire" | "pexpireat" | "persist" | "getex", _) => {
                Shortcut::Renews
            }
            ("incr", _) => Shortcut::Adds(1),
            ("decr", _) => Shortcut::Adds(-1),
            ("incrby", _) => by(number()),
            ("decrby", _) => by(number().and_then(i64::checked_neg)),
            _ => Shortcut::Nothing,
        };
        let bytes = match command.name {
            // Assume the maximum cost for these commands: a tiny offset, count or pattern argument
            // can cause any amount of work.
            "setrange" | "setbit" | "hrandfield" | "srandmember" | "zrandmember" | "hscan"
            | "sscan" | "zscan" => ARGUMENT_BYTES_MAX,
            _ => held_by(&rest),
        };
        Self {
            action: KeyAction::Listed(apply, rest),
            writes: command.writes,
            known,
            bytes,
            is_listed: false,
            repeats: matches!(command.name, "hrandfield" | "srandmember" | "zrandmember"),
        }
    }

    /// Returns a step that is not in the table, such as a script. `function` runs again if the write of its
    /// result loses a race. `bytes` estimates its work.
    pub fn custom(
        writes: bool,
        bytes: usize,
        function: impl Fn(&mut KeyState, &mut Env) -> Reply + Send + Sync + 'static,
    ) -> Self {
        Self {
            action: KeyAction::Custom(Arc::new(function)),
            writes,
            known: Shortcut::Nothing,
            bytes,
            is_listed: false,
            repeats: false,
        }
    }

    /// Returns the step of `COPY` on its destination. `stored` is the source's value as the bucket holds it.
    #[must_use]
    pub fn copy_of(stored: Bytes, expires_at_ms: Option<u64>, replaces: bool) -> Self {
        Self::custom(true, stored.len(), move |entry, _| {
            if entry.value.is_some() && !replaces {
                return Reply::flag(false);
            }
            let Some(value) = Value::decode(&stored) else {
                return Reply::error("the source looks like a collection, but is damaged");
            };
            entry.store(value);
            entry.expires_at_ms = expires_at_ms;
            Reply::flag(true)
        })
    }

    /// Returns the command of this name on one key. `None` if there is no such command.
    #[must_use]
    pub fn named(name: &str, rest: Words) -> Option<Self> {
        let command = COMMANDS.iter().find(|command| command.name == name)?;
        let (Scope::Key(apply) | Scope::Each(apply, ..)) = command.scope else {
            return None;
        };
        Some(Self::new(command, apply, rest))
    }

    /// Builds a command that names only one key and is not split per key, as in a transaction. `MGET`
    /// still replies with an array.
    #[must_use]
    pub fn whole(command: &CommandSpec, apply: Apply, rest: Words) -> Self {
        Self {
            is_listed: matches!(command.scope, Scope::Each(.., Joined::Array)),
            ..Self::new(command, apply, rest)
        }
    }

    /// Applies the command to the key's state, and returns its reply.
    pub fn run(&self, entry: &mut KeyState, env: &mut Env) -> Reply {
        let replied = match &self.action {
            KeyAction::Listed(apply, rest) => apply(entry, rest, env),
            KeyAction::Custom(function) => Ok(function(entry, env)),
        };
        // The node would add this expiry too, but only after the later commands of the same write.
        if entry.changed && entry.value.is_some() && entry.expires_at_ms.is_none() {
            let times = env.time_ms.zip(env.ttl_ms);
            entry.expires_at_ms = times.map(|(now_ms, ttl_ms)| now_ms.saturating_add(ttl_ms));
        }
        match replied {
            Ok(reply) if self.is_listed => Reply::Array(vec![reply]),
            Ok(reply) | Err(reply) => reply,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_for_one_key_does_not_deny_what_happened_to_others() {
        let error = || Reply::Error("CLUSTERDOWN nothing was applied".to_owned());
        let some = join(vec![Reply::OK, error()], Joined::Ok, true);
        assert!(some.is_unknown(), "{some:?}");
        assert_eq!(join(vec![error(), error()], Joined::Ok, true), error());
        let read = vec![Reply::Nil, error()];
        assert_eq!(join(read, Joined::Array, false), error());
    }

    #[test]
    fn the_table_is_sorted_and_knows_how_many_arguments_there_are() {
        assert!(COMMANDS.is_sorted_by(|a, b| a.name < b.name));
        let words = |text: &'static str| -> Words {
            text.split(' ').map(|word| word.as_bytes().into()).collect()
        };
        assert_eq!(find(&words("GeT a")).unwrap().name, "get");
        let error = |text| match find(&words(text)) {
            Err(Reply::Error(error)) => error,
            other => panic!("{other:?}"),
        };
        assert_eq!(
            error("mset a 1 b"),
            "ERR wrong number of arguments for 'mset' command"
        );
        assert_eq!(
            error("xadd x 0"),
            "ERR unknown command 'xadd', with args beginning with: 'x' '0' "
        );
    }

    #[test]
    fn a_list_can_be_turned_but_not_moved_to_another_key() {
        let words = |text: &str| -> Words {
            let words = text.split(' ');
            words.map(|word| word.as_bytes().to_vec().into()).collect()
        };
        let elements = ["a", "b", "c"].map(Bytes::from);
        let mut entry = KeyState::default();
        entry.store(Value::List(elements.into()));
        let mut run = |text: &str| {
            let words = words(text);
            let Scope::Key(apply) = find(&words).unwrap().scope else {
                panic!("{text} changes two keys");
            };
            apply(&mut entry, &words[2..], &mut Env::new(0))
        };
        assert_eq!(run("RPOPLPUSH l l"), Ok(Reply::text("c")));
        assert_eq!(run("LMOVE l l LEFT right"), Ok(Reply::text("c")));
        assert_eq!(run("LMOVE l l right RIGHT"), Ok(Reply::text("c")));
        assert!(run("LMOVE l l up down").is_err());
        assert_eq!(
            run("LRANGE l 0 -1"),
            Ok(Reply::strings(&["a", "b", "c"].map(Bytes::from)))
        );
        assert!(matches!(
            find(&words("RPOPLPUSH l m")).unwrap().scope,
            Scope::Several
        ));
        assert!(find(&words("LMOVE l l LEFT")).is_err());
    }
}
