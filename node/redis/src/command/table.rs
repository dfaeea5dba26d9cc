//! The table of Redis commands. Each row gives the name, arity, flags and handler, followed by builder calls
//! that override the defaults of `row`.

use bytes::Bytes;

use super::{
    blocking::BlockingPop,
    handler::{
        ArgSplit::{self, Each, One},
        Handler, ItemCommand as Item, KeyspaceCommand as Keyspace, RangeCommand as Range,
        ScriptSource, ServerCommand as Server, SortedSupport, SubscriptionChange, Topic,
    },
    key_command::KeyEffect::{self, Adds, Deletes, Renews, Replaces},
    multi_key::{
        ReplyJoin::{self, Array, Sum},
        SetOperation::{Difference, Intersection, Union},
    },
    spec::{
        AccessScope::{self, Public},
        CommandSpec, CostModel,
        Flag::{
            self, Counter, Hash, Immediate, NoAuth, NoData, NoMulti, RemovesTtl, Unordered,
            WhileSubscribed, Write,
        },
        KeyPositions::{self, Counted},
    },
};
use crate::{
    commands::{CommandFn, hashes, keys, lists, sets, strings, zsets},
    resp::Reply,
};

/// All commands, sorted by name.
#[rustfmt::skip]
pub static COMMANDS: &[CommandSpec] = &[
    string("append", 3, &[Write], strings::append),
    server("asking", 1, &[Unordered], Server::Routing).scope(Public),
    server("auth", -2, &[NoAuth, NoMulti], Server::Auth).scope(Public),
    string("bitcount", -2, &[], strings::bitcount).cost(CostModel::Bits),
    cross_key("blmove", FIRST_TWO),
    pop("blpop", BlockingPop::Left),
    pop("brpop", BlockingPop::Right),
    cross_key("brpoplpush", FIRST_TWO),
    pop("bzpopmax", BlockingPop::Max),
    pop("bzpopmin", BlockingPop::Min),
    server("client", -2, &[NoData, Unordered], Server::Client).scope(Public),
    server("cluster", -2, &[NoData], Server::Cluster).scope(Public),
    server("command", -1, &[NoData], Server::Command).scope(Public),
    server("config", -2, &[NoData], Server::Config).scope(Public),
    keyspace("copy", -3, &[Write], Keyspace::Copy).scope(AccessScope::SourceDatabase).keys(FIRST_TWO),
    keyspace("dbsize", 1, &[], Keyspace::DbSize),
    string("decr", 2, &[Write, Counter], strings::decr).effect(|_| Adds(-1)),
    string("decrby", 3, &[Write, Counter], strings::decrby).effect(KeyEffect::of_decrby),
    DEL,
    string("delifeq", 3, &[Write], strings::delifeq),
    server("discard", 1, &[Immediate, Unordered], Server::Discard).scope(Public),
    server("echo", 2, &[NoData, Unordered], Server::Echo).scope(Public),
    script("eval", &[Write, NoData], ScriptSource::Text),
    script("eval_ro", &[NoData], ScriptSource::Text),
    script("evalsha", &[Write, NoData], ScriptSource::Sha),
    script("evalsha_ro", &[NoData], ScriptSource::Sha),
    row("exec", 1, &[Immediate], Handler::Exec).scope(Public),
    key("exists", -2, &[], keys::exists).per_key(1, Sum).range(Range::Exists),
    key("expire", -3, &[Write], keys::expire).effect(|_| Renews),
    key("expireat", -3, &[Write], keys::expireat).effect(|_| Renews),
    key("expiretime", 2, &[], keys::expiretime),
    keyspace("flushall", -1, &[Write], Keyspace::FlushAll).scope(AccessScope::AllDatabases),
    keyspace("flushdb", -1, &[Write], Keyspace::FlushDb),
    server("function", -2, &[], Server::Function).scope(Public),
    string("get", 2, &[], strings::get),
    string("getbit", 3, &[], strings::getbit),
    string("getdel", 2, &[Write], strings::getdel),
    key("getex", -2, &[Write], strings::getex).effect(|_| Renews),
    string("getrange", 4, &[], strings::getrange),
    string("getset", 3, &[Write], strings::getset),
    key("hdel", -3, &[Write, Hash, Counter], hashes::hdel).items(Item::Del, Each(1, Sum))
        .effect(|_| KeyEffect::RemovesFields),
    server("hello", -1, &[NoAuth, NoMulti], Server::Hello).scope(Public),
    key("hexists", 3, &[Hash], hashes::hexists).items(Item::Exists, One),
    key("hget", 3, &[Hash], hashes::hget).items(Item::Get, One),
    key("hgetall", 2, &[Hash], hashes::hgetall).range(Range::HGetAll),
    key("hincrby", 4, &[Write, Hash, Counter], hashes::hincrby).items(Item::IncrBy, One),
    key("hincrbyfloat", 4, &[Write, Hash], hashes::hincrbyfloat).items(Item::IncrByFloat, One),
    key("hkeys", 2, &[Hash], hashes::hkeys).range(Range::HKeys),
    key("hlen", 2, &[Hash], hashes::hlen).range(Range::HLen),
    key("hmget", -3, &[Hash], hashes::hmget).items(Item::Get, Each(1, Array)),
    key("hmset", -4, &[Write, Hash], hashes::hmset).items(Item::Set, Each(2, ReplyJoin::Ok))
        .effect(|_| KeyEffect::SetsFields),
    key("hrandfield", -2, &[Hash], hashes::hrandfield).cost(CostModel::Count),
    key("hscan", -3, &[Hash], hashes::hscan).cost(CostModel::Pattern).range(Range::HScan),
    key("hset", -4, &[Write, Hash], hashes::hset).items(Item::Set, Each(2, Sum))
        .effect(|_| KeyEffect::SetsFields),
    key("hsetnx", 4, &[Write, Hash], hashes::hsetnx).items(Item::SetNx, One),
    key("hstrlen", 3, &[Hash], hashes::hstrlen).items(Item::StrLen, One),
    key("hvals", 2, &[Hash], hashes::hvals).range(Range::HVals),
    string("incr", 2, &[Write, Counter], strings::incr).effect(|_| Adds(1)),
    string("incrby", 3, &[Write, Counter], strings::incrby).effect(KeyEffect::of_incrby),
    string("incrbyfloat", 3, &[Write], strings::incrbyfloat),
    server("info", -1, &[NoData], Server::Info).scope(Public),
    keyspace("keys", 2, &[], Keyspace::Keys),
    key("lindex", 3, &[], lists::lindex),
    key("linsert", 5, &[Write], lists::linsert),
    key("llen", 2, &[], lists::llen),
    cross_key("lmove", FIRST_TWO).same_key(&key("lmove", 5, &[Write], lists::lmove).keys(FIRST_TWO)),
    key("lpop", -2, &[Write], lists::lpop),
    key("lpos", -3, &[], lists::lpos),
    key("lpush", -3, &[Write], lists::lpush),
    key("lpushx", -3, &[Write], lists::lpushx),
    key("lrange", 4, &[], lists::lrange),
    key("lrem", 4, &[Write], lists::lrem),
    key("lset", 4, &[Write], lists::lset),
    key("ltrim", 4, &[Write], lists::ltrim),
    server("memory", -2, &[], Server::Memory),
    string("mget", -2, &[], strings::get_or_nil).per_key(1, Array),
    string("mset", -3, &[Write], strings::set_plain).per_key(2, ReplyJoin::Ok).effect(|_| Replaces),
    cross_key("msetnx", PAIRS),
    server("multi", 1, &[Immediate, Unordered], Server::Multi).scope(Public),
    server("object", -2, &[], Server::Object),
    key("persist", 2, &[Write, RemovesTtl], keys::persist).effect(|_| Renews),
    key("pexpire", -3, &[Write], keys::pexpire).effect(|_| Renews),
    key("pexpireat", -3, &[Write], keys::pexpireat).effect(|_| Renews),
    key("pexpiretime", 2, &[], keys::pexpiretime),
    server("ping", -1, &[WhileSubscribed, NoData, Unordered], Server::Ping).scope(Public),
    string("psetex", 4, &[Write], strings::psetex).effect(KeyEffect::of_setex),
    subscribe("psubscribe", Topic::Pattern),
    key("pttl", 2, &[], keys::pttl),
    server("publish", 3, &[Write, NoData], Server::Publish(Topic::Channel)).scope(AccessScope::FirstChannel),
    server("pubsub", -2, &[NoData], Server::PubSub).scope(AccessScope::NumSub),
    unsubscribe("punsubscribe", Topic::Pattern),
    server("quit", -1, &[NoAuth, WhileSubscribed, Immediate], Server::Quit).scope(Public),
    server("quorate.get", 2, &[], Server::QuorateGet).keys(FIRST),
    server("quorate.put", -3, &[Write], Server::QuoratePut).keys(FIRST),
    keyspace("randomkey", 1, &[], Keyspace::RandomKey),
    server("readonly", 1, &[], Server::Routing).scope(Public),
    server("readwrite", 1, &[], Server::Routing).scope(Public),
    cross_key("rename", FIRST_TWO),
    cross_key("renamenx", FIRST_TWO),
    server("reset", 1, &[NoAuth, WhileSubscribed, Immediate], Server::Reset).scope(Public),
    server("role", 1, &[NoData], Server::Role).scope(Public),
    key("rpop", -2, &[Write], lists::rpop),
    cross_key("rpoplpush", FIRST_TWO)
        .same_key(&key("rpoplpush", 3, &[Write], lists::rpoplpush).keys(FIRST_TWO)),
    key("rpush", -3, &[Write], lists::rpush),
    key("rpushx", -3, &[Write], lists::rpushx),
    key("sadd", -3, &[Write], sets::sadd).items(Item::Set, Each(1, Sum)),
    keyspace("scan", -2, &[], Keyspace::Scan),
    key("scard", 2, &[], sets::scard).range(Range::SCard),
    server("script", -2, &[NoData], Server::Script).scope(Public),
    keyspace("sdiff", -2, &[], Keyspace::Combine(Difference)).keys(ALL),
    cross_key("sdiffstore", ALL),
    server("select", 2, &[NoMulti, Unordered], Server::Select).scope(Public),
    server("sentinel", -2, &[], Server::Sentinel).scope(Public),
    string("set", -3, &[Write], strings::set).effect(KeyEffect::of_set),
    string("setbit", 4, &[Write], strings::setbit).cost(CostModel::Offset),
    string("setex", 4, &[Write], strings::setex).effect(KeyEffect::of_setex),
    string("setnx", 3, &[Write], strings::setnx),
    string("setrange", 4, &[Write], strings::setrange).cost(CostModel::Offset),
    keyspace("sinter", -2, &[], Keyspace::Combine(Intersection)).keys(ALL),
    keyspace("sintercard", -3, &[], Keyspace::SInterCard).keys(Counted(1)),
    cross_key("sinterstore", ALL),
    key("sismember", 3, &[], sets::sismember).items(Item::Exists, One),
    server("slowlog", -2, &[NoData], Server::SlowLog).scope(AccessScope::Admin),
    SMEMBERS,
    key("smismember", -3, &[], sets::smismember).items(Item::Exists, Each(1, Array)),
    cross_key("smove", FIRST_TWO),
    key("spop", -2, &[Write], sets::spop),
    server("spublish", 3, &[Write, NoData], Server::Publish(Topic::Shard)).scope(AccessScope::FirstChannel),
    key("srandmember", -2, &[], sets::srandmember).cost(CostModel::Count),
    key("srem", -3, &[Write], sets::srem).items(Item::Del, Each(1, Sum)),
    key("sscan", -3, &[], sets::sscan).cost(CostModel::Pattern).range(Range::SScan),
    subscribe("ssubscribe", Topic::Shard),
    string("strlen", 2, &[], strings::strlen),
    subscribe("subscribe", Topic::Channel),
    string("substr", 4, &[], strings::getrange),
    keyspace("sunion", -2, &[], Keyspace::Combine(Union)).keys(ALL),
    cross_key("sunionstore", ALL),
    unsubscribe("sunsubscribe", Topic::Shard),
    server("time", 1, &[NoData], Server::Time).scope(Public),
    key("touch", -2, &[], keys::exists).per_key(1, Sum).range(Range::Exists),
    key("ttl", 2, &[], keys::ttl),
    TYPE,
    key("unlink", -2, &[Write, Counter], keys::del).per_key(1, Sum).effect(|_| Deletes).range(Range::Del),
    unsubscribe("unsubscribe", Topic::Channel),
    server("unwatch", 1, &[NoData, Unordered], Server::Unwatch).scope(Public),
    server("wait", 3, &[NoData], Server::Wait),
    server("watch", -2, &[Immediate], Server::Watch).keys(ALL),
    key("zadd", -4, &[Write], zsets::zadd),
    key("zcard", 2, &[], zsets::zcard),
    key("zcount", 4, &[], zsets::zcount),
    key("zincrby", 4, &[Write], zsets::zincrby),
    key("zlexcount", 4, &[], zsets::zlexcount),
    key("zmscore", -3, &[], zsets::zmscore),
    key("zpopmax", -2, &[Write], zsets::zpopmax),
    key("zpopmin", -2, &[Write], zsets::zpopmin),
    key("zrandmember", -2, &[], zsets::zrandmember).cost(CostModel::Count),
    key("zrange", -4, &[], zsets::zrange),
    key("zrangebylex", -4, &[], zsets::zrangebylex),
    key("zrangebyscore", -4, &[], zsets::zrangebyscore),
    key("zrank", -3, &[], zsets::zrank),
    key("zrem", -3, &[Write], zsets::zrem),
    key("zremrangebylex", 4, &[Write], zsets::zremrangebylex),
    key("zremrangebyrank", 4, &[Write], zsets::zremrangebyrank),
    key("zremrangebyscore", 4, &[Write], zsets::zremrangebyscore),
    key("zrevrange", -4, &[], zsets::zrevrange),
    key("zrevrangebylex", -4, &[], zsets::zrevrangebylex),
    key("zrevrangebyscore", -4, &[], zsets::zrevrangebyscore),
    key("zrevrank", -3, &[], zsets::zrevrank),
    key("zscan", -3, &[], zsets::zscan).cost(CostModel::Pattern),
    key("zscore", 3, &[], zsets::zscore),
];

/// `DEL`, which the server also runs as a part of other commands.
pub const DEL: CommandSpec = key("del", -2, &[Write, Counter], keys::del)
    .per_key(1, Sum)
    .effect(|_| Deletes)
    .range(Range::Del);
/// `SMEMBERS`, which the server also runs as a part of other commands.
pub const SMEMBERS: CommandSpec = key("smembers", 2, &[], sets::smembers).range(Range::SMembers);
/// `TYPE`, which the server also runs as a part of other commands.
pub const TYPE: CommandSpec = key("type", 2, &[], keys::key_type).range(Range::Type);

/// Looks up a command by its case-insensitive name.
#[must_use]
pub fn lookup(name: &[u8]) -> Option<&'static CommandSpec> {
    let lower = || name.iter().map(u8::to_ascii_lowercase);
    let found = COMMANDS.binary_search_by(|command| command.name.bytes().cmp(lower()));
    found.ok().map(|index| &COMMANDS[index])
}

/// Looks up the command for `argv`, which holds the name and the arguments.
///
/// # Errors
///
/// If the command is unknown, or the number of arguments is wrong.
pub fn find(argv: &[Bytes]) -> Result<&'static CommandSpec, Reply> {
    let named = argv.first().and_then(|name| lookup(name));
    let named = named.ok_or_else(|| unknown_command(argv))?;
    let same_key = named.if_same_key.filter(|_| argv.get(1) == argv.get(2));
    let command = same_key.unwrap_or(named);
    if command.accepts_arity(argv.len()) {
        Ok(command)
    } else {
        Err(Reply::wrong_arity(command.name))
    }
}

fn unknown_command(argv: &[Bytes]) -> Reply {
    let excerpt =
        |word: &Bytes| -> String { String::from_utf8_lossy(word).chars().take(128).collect() };
    let quoted = |word| format!("'{}' ", excerpt(word));
    let name = argv.first().map(excerpt).unwrap_or_default();
    let arguments: String = argv.iter().skip(1).take(8).map(quoted).collect();
    Reply::error(&format!(
        "unknown command '{name}', with args beginning with: {arguments}"
    ))
}

const FIRST: KeyPositions = KeyPositions::Range { last: 1, step: 1 };
const FIRST_TWO: KeyPositions = KeyPositions::Range { last: 2, step: 1 };
const ALL: KeyPositions = KeyPositions::Range { last: -1, step: 1 };
const ALL_BUT_LAST: KeyPositions = KeyPositions::Range { last: -2, step: 1 };
const PAIRS: KeyPositions = KeyPositions::Range { last: -1, step: 2 };

/// Creates a row with defaults. It requires database access, so that no command is public by mistake.
const fn row(
    name: &'static str,
    arity: i32,
    flags: &'static [Flag],
    handler: Handler,
) -> CommandSpec {
    CommandSpec {
        name,
        arity,
        flags,
        handler,
        keys: KeyPositions::None,
        scope: AccessScope::Database,
        sorted_support: SortedSupport::Unsupported,
        cost: CostModel::Linear,
        effect: |_| KeyEffect::NeedsValue,
        if_same_key: None,
    }
}

const fn key(
    name: &'static str,
    arity: i32,
    flags: &'static [Flag],
    apply: CommandFn,
) -> CommandSpec {
    row(name, arity, flags, Handler::Key(apply, One)).keys(FIRST)
}

/// Like `key`, for a string command, which behaves the same in a sorted bucket.
const fn string(
    name: &'static str,
    arity: i32,
    flags: &'static [Flag],
    apply: CommandFn,
) -> CommandSpec {
    CommandSpec {
        sorted_support: SortedSupport::Unchanged,
        ..key(name, arity, flags, apply)
    }
}

const fn keyspace(
    name: &'static str,
    arity: i32,
    flags: &'static [Flag],
    command: Keyspace,
) -> CommandSpec {
    row(name, arity, flags, Handler::Keyspace(command))
}

const fn server(
    name: &'static str,
    arity: i32,
    flags: &'static [Flag],
    command: Server,
) -> CommandSpec {
    row(name, arity, flags, Handler::Server(command))
}

const fn pop(name: &'static str, pop: BlockingPop) -> CommandSpec {
    row(name, -3, &[Write], Handler::Pop(pop)).keys(ALL_BUT_LAST)
}

const fn script(name: &'static str, flags: &'static [Flag], source: ScriptSource) -> CommandSpec {
    row(name, -3, flags, Handler::Script(source)).keys(Counted(2))
}

const fn subscribe(name: &'static str, topic: Topic) -> CommandSpec {
    let handler = Handler::Subscription(SubscriptionChange::Subscribe(topic));
    row(name, -2, &[WhileSubscribed, NoMulti], handler).scope(AccessScope::Channels)
}

const fn unsubscribe(name: &'static str, topic: Topic) -> CommandSpec {
    let handler = Handler::Subscription(SubscriptionChange::Unsubscribe(topic));
    row(name, -1, &[WhileSubscribed, NoMulti], handler).scope(Public)
}

const fn cross_key(name: &'static str, keys: KeyPositions) -> CommandSpec {
    row(name, -3, &[Write], Handler::CrossKey).keys(keys)
}

impl CommandSpec {
    /// Makes the command take any number of keys, with `step` arguments each.
    const fn per_key(mut self, step: u8, joined: ReplyJoin) -> Self {
        let Handler::Key(_, split) = &mut self.handler else {
            panic!("only a command on a key's value can be split");
        };
        *split = Each(step, joined);
        self.keys(KeyPositions::Range { last: -1, step })
    }

    const fn keys(self, keys: KeyPositions) -> Self {
        Self { keys, ..self }
    }

    const fn scope(self, scope: AccessScope) -> Self {
        Self { scope, ..self }
    }

    const fn cost(self, cost: CostModel) -> Self {
        Self { cost, ..self }
    }

    const fn effect(self, effect: fn(&[Bytes]) -> KeyEffect) -> Self {
        Self { effect, ..self }
    }

    const fn items(mut self, command: Item, split: ArgSplit) -> Self {
        self.sorted_support = SortedSupport::Items(command, split);
        self
    }

    const fn range(mut self, command: Range) -> Self {
        self.sorted_support = SortedSupport::Range(command);
        self
    }

    const fn same_key(mut self, command: &'static Self) -> Self {
        self.if_same_key = Some(command);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Env,
        resp::Argv,
        value::{KeyState, Value},
    };

    #[test]
    fn command_table_is_sorted_and_checks_arity() {
        assert!(COMMANDS.is_sorted_by(|a, b| a.name < b.name));
        let argv = |text: &'static str| -> Argv {
            text.split(' ').map(|word| word.as_bytes().into()).collect()
        };
        assert_eq!(find(&argv("GeT a")).unwrap().name, "get");
        let error = |text| match find(&argv(text)) {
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
    fn lmove_rotates_one_list_but_rejects_two_keys() {
        let argv = |text: &str| -> Argv {
            let argv = text.split(' ');
            argv.map(|word| word.as_bytes().to_vec().into()).collect()
        };
        let elements = ["a", "b", "c"].map(Bytes::from);
        let mut entry = KeyState::default();
        entry.store(Value::List(elements.into()));
        let mut run = |text: &str| {
            let argv = argv(text);
            let Handler::Key(apply, _) = find(&argv).unwrap().handler else {
                panic!("{text} changes two keys");
            };
            apply(&mut entry, &argv[2..], &mut Env::new(0))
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
            find(&argv("RPOPLPUSH l m")).unwrap().handler,
            Handler::CrossKey
        ));
        assert!(find(&argv("LMOVE l l LEFT")).is_err());
    }
}
