//! The table of Redis commands. Each row gives the name, arity, flags and handler, followed by builder calls
//! that override the defaults of `default_spec`.

use bytes::Bytes;

use super::{
    blocking_pop::BlockingPop,
    handler_kinds::{
        ArgumentGrouping::{self, Each, One},
        CommandHandler, KeyspaceCommand as Keyspace, ScriptSource, ServerCommand as Server,
        SortedBucketItemCommand as Item, SortedBucketRangeCommand as Range, SortedBucketSupport,
        SubscriptionChange, SubscriptionKind,
    },
    key_command::EffectOnValue::{self, Adds, ChangesExpiry, Deletes, Replaces},
    multi_key_replies::{
        ReplyCombiner::{self, Array, Sum},
        SetOperation::{Difference, Intersection, Union},
    },
    spec::{
        CommandFlag::{
            self, Counter, Hash, Immediate, NoAuth, NoData, NoMulti, Unordered, WhileSubscribed,
            Write,
        },
        CommandSpec, CpuCostModel,
        KeyPositions::{self, Counted},
        PermissionScope::{self, Public},
    },
};
use crate::{
    commands::{CommandFn, hashes, keys, lists, sets, strings, zsets},
    resp::Reply,
};

/// All commands, sorted by name.
#[rustfmt::skip]
pub static COMMANDS: &[CommandSpec] = &[
    string_spec("append", 3, &[Write], strings::append),
    server_spec("asking", 1, &[Unordered], Server::Routing).with_permission_scope(Public),
    server_spec("auth", -2, &[NoAuth, NoMulti], Server::Auth).with_permission_scope(Public),
    string_spec("bitcount", -2, &[], strings::bitcount).with_cost(CpuCostModel::Bits),
    cross_key_spec("blmove", TWO_KEYS),
    blocking_pop_spec("blpop", BlockingPop::Left),
    blocking_pop_spec("brpop", BlockingPop::Right),
    cross_key_spec("brpoplpush", TWO_KEYS),
    blocking_pop_spec("bzpopmax", BlockingPop::Max),
    blocking_pop_spec("bzpopmin", BlockingPop::Min),
    server_spec("client", -2, &[NoData, Unordered], Server::Client).with_permission_scope(Public),
    server_spec("cluster", -2, &[NoData], Server::Cluster).with_permission_scope(Public),
    server_spec("command", -1, &[NoData], Server::Command).with_permission_scope(Public),
    server_spec("config", -2, &[NoData], Server::Config).with_permission_scope(Public),
    keyspace_spec("copy", -3, &[Write], Keyspace::Copy)
        .with_permission_scope(PermissionScope::SourceDatabase).with_keys(TWO_KEYS),
    keyspace_spec("dbsize", 1, &[], Keyspace::DbSize),
    string_spec("decr", 2, &[Write, Counter], strings::decr).with_effect(|_| Adds(-1)),
    string_spec("decrby", 3, &[Write, Counter], strings::decrby).with_effect(EffectOnValue::effect_of_decrby),
    DEL,
    string_spec("delifeq", 3, &[Write], strings::delifeq),
    server_spec("discard", 1, &[Immediate, Unordered], Server::Discard).with_permission_scope(Public),
    server_spec("echo", 2, &[NoData, Unordered], Server::Echo).with_permission_scope(Public),
    script_spec("eval", &[Write, NoData], ScriptSource::Text),
    script_spec("eval_ro", &[NoData], ScriptSource::Text),
    script_spec("evalsha", &[Write, NoData], ScriptSource::Sha),
    script_spec("evalsha_ro", &[NoData], ScriptSource::Sha),
    default_spec("exec", 1, &[Immediate], CommandHandler::Exec).with_permission_scope(Public),
    key_spec("exists", -2, &[], keys::exists).with_multiple_keys(1, Sum).with_range_command(Range::Exists),
    key_spec("expire", -3, &[Write], keys::expire).with_effect(|_| ChangesExpiry),
    key_spec("expireat", -3, &[Write], keys::expireat).with_effect(|_| ChangesExpiry),
    key_spec("expiretime", 2, &[], keys::expiretime),
    keyspace_spec("flushall", -1, &[Write], Keyspace::FlushAll)
        .with_permission_scope(PermissionScope::AllDatabases),
    keyspace_spec("flushdb", -1, &[Write], Keyspace::FlushDb),
    server_spec("function", -2, &[], Server::Function).with_permission_scope(Public),
    string_spec("get", 2, &[], strings::get),
    string_spec("getbit", 3, &[], strings::getbit),
    string_spec("getdel", 2, &[Write], strings::getdel),
    key_spec("getex", -2, &[Write], strings::getex).with_effect(|_| ChangesExpiry),
    string_spec("getrange", 4, &[], strings::getrange),
    string_spec("getset", 3, &[Write], strings::getset),
    key_spec("hdel", -3, &[Write, Hash, Counter], hashes::hdel).with_item_command(Item::Del, Each(1, Sum))
        .with_effect(|_| EffectOnValue::RemovesFields),
    server_spec("hello", -1, &[NoAuth, NoMulti], Server::Hello).with_permission_scope(Public),
    key_spec("hexists", 3, &[Hash], hashes::hexists).with_item_command(Item::Exists, One),
    key_spec("hget", 3, &[Hash], hashes::hget).with_item_command(Item::Get, One),
    key_spec("hgetall", 2, &[Hash], hashes::hgetall).with_range_command(Range::HGetAll),
    key_spec("hincrby", 4, &[Write, Hash, Counter], hashes::hincrby).with_item_command(Item::IncrBy, One),
    key_spec("hincrbyfloat", 4, &[Write, Hash], hashes::hincrbyfloat)
        .with_item_command(Item::IncrByFloat, One),
    key_spec("hkeys", 2, &[Hash], hashes::hkeys).with_range_command(Range::HKeys),
    key_spec("hlen", 2, &[Hash], hashes::hlen).with_range_command(Range::HLen),
    key_spec("hmget", -3, &[Hash], hashes::hmget).with_item_command(Item::Get, Each(1, Array)),
    key_spec("hmset", -4, &[Write, Hash], hashes::hmset)
        .with_item_command(Item::Set, Each(2, ReplyCombiner::Ok))
        .with_effect(|_| EffectOnValue::SetsFields),
    key_spec("hrandfield", -2, &[Hash], hashes::hrandfield).with_cost(CpuCostModel::Count),
    key_spec("hscan", -3, &[Hash], hashes::hscan).with_cost(CpuCostModel::Pattern)
        .with_range_command(Range::HScan),
    key_spec("hset", -4, &[Write, Hash], hashes::hset).with_item_command(Item::Set, Each(2, Sum))
        .with_effect(|_| EffectOnValue::SetsFields),
    key_spec("hsetnx", 4, &[Write, Hash], hashes::hsetnx).with_item_command(Item::SetNx, One),
    key_spec("hstrlen", 3, &[Hash], hashes::hstrlen).with_item_command(Item::StrLen, One),
    key_spec("hvals", 2, &[Hash], hashes::hvals).with_range_command(Range::HVals),
    string_spec("incr", 2, &[Write, Counter], strings::incr).with_effect(|_| Adds(1)),
    string_spec("incrby", 3, &[Write, Counter], strings::incrby).with_effect(EffectOnValue::effect_of_incrby),
    string_spec("incrbyfloat", 3, &[Write], strings::incrbyfloat),
    server_spec("info", -1, &[NoData], Server::Info).with_permission_scope(Public),
    keyspace_spec("keys", 2, &[], Keyspace::Keys),
    key_spec("lindex", 3, &[], lists::lindex),
    key_spec("linsert", 5, &[Write], lists::linsert),
    key_spec("llen", 2, &[], lists::llen),
    cross_key_spec("lmove", TWO_KEYS)
        .with_same_key_variant(&key_spec("lmove", 5, &[Write], lists::lmove).with_keys(TWO_KEYS)),
    key_spec("lpop", -2, &[Write], lists::lpop),
    key_spec("lpos", -3, &[], lists::lpos),
    key_spec("lpush", -3, &[Write], lists::lpush),
    key_spec("lpushx", -3, &[Write], lists::lpushx),
    key_spec("lrange", 4, &[], lists::lrange),
    key_spec("lrem", 4, &[Write], lists::lrem),
    key_spec("lset", 4, &[Write], lists::lset),
    key_spec("ltrim", 4, &[Write], lists::ltrim),
    server_spec("memory", -2, &[], Server::Memory),
    string_spec("mget", -2, &[], strings::get_or_nil_if_wrong_type).with_multiple_keys(1, Array),
    string_spec("mset", -3, &[Write], strings::set_without_options)
        .with_multiple_keys(2, ReplyCombiner::Ok).with_effect(|_| Replaces),
    cross_key_spec("msetnx", KEY_VALUE_PAIRS),
    server_spec("multi", 1, &[Immediate, Unordered], Server::Multi).with_permission_scope(Public),
    server_spec("object", -2, &[], Server::Object),
    key_spec("persist", 2, &[Write], keys::persist).with_effect(|_| ChangesExpiry),
    key_spec("pexpire", -3, &[Write], keys::pexpire).with_effect(|_| ChangesExpiry),
    key_spec("pexpireat", -3, &[Write], keys::pexpireat).with_effect(|_| ChangesExpiry),
    key_spec("pexpiretime", 2, &[], keys::pexpiretime),
    server_spec("ping", -1, &[WhileSubscribed, NoData, Unordered], Server::Ping)
        .with_permission_scope(Public),
    string_spec("psetex", 4, &[Write], strings::psetex).with_effect(EffectOnValue::effect_of_setex),
    subscribe_spec("psubscribe", SubscriptionKind::Pattern),
    key_spec("pttl", 2, &[], keys::pttl),
    server_spec("publish", 3, &[Write, NoData], Server::Publish(SubscriptionKind::Channel))
        .with_permission_scope(PermissionScope::FirstChannel),
    server_spec("pubsub", -2, &[NoData], Server::PubSub).with_permission_scope(PermissionScope::NumSub),
    unsubscribe_spec("punsubscribe", SubscriptionKind::Pattern),
    server_spec("quit", -1, &[NoAuth, WhileSubscribed, Immediate], Server::Quit)
        .with_permission_scope(Public),
    server_spec("quorate.get", 2, &[], Server::QuorateGet).with_keys(ONE_KEY),
    server_spec("quorate.put", -3, &[Write], Server::QuoratePut).with_keys(ONE_KEY),
    keyspace_spec("randomkey", 1, &[], Keyspace::RandomKey),
    server_spec("readonly", 1, &[], Server::Routing).with_permission_scope(Public),
    server_spec("readwrite", 1, &[], Server::Routing).with_permission_scope(Public),
    cross_key_spec("rename", TWO_KEYS),
    cross_key_spec("renamenx", TWO_KEYS),
    server_spec("reset", 1, &[NoAuth, WhileSubscribed, Immediate], Server::Reset)
        .with_permission_scope(Public),
    server_spec("role", 1, &[NoData], Server::Role).with_permission_scope(Public),
    key_spec("rpop", -2, &[Write], lists::rpop),
    cross_key_spec("rpoplpush", TWO_KEYS)
        .with_same_key_variant(&key_spec("rpoplpush", 3, &[Write], lists::rpoplpush).with_keys(TWO_KEYS)),
    key_spec("rpush", -3, &[Write], lists::rpush),
    key_spec("rpushx", -3, &[Write], lists::rpushx),
    key_spec("sadd", -3, &[Write], sets::sadd).with_item_command(Item::Set, Each(1, Sum)),
    keyspace_spec("scan", -2, &[], Keyspace::Scan),
    key_spec("scard", 2, &[], sets::scard).with_range_command(Range::SCard),
    server_spec("script", -2, &[NoData], Server::Script).with_permission_scope(Public),
    keyspace_spec("sdiff", -2, &[], Keyspace::Combine(Difference)).with_keys(ALL_KEYS),
    cross_key_spec("sdiffstore", ALL_KEYS),
    server_spec("select", 2, &[NoMulti, Unordered], Server::Select).with_permission_scope(Public),
    server_spec("sentinel", -2, &[], Server::Sentinel).with_permission_scope(Public),
    string_spec("set", -3, &[Write], strings::set).with_effect(EffectOnValue::effect_of_set),
    string_spec("setbit", 4, &[Write], strings::setbit).with_cost(CpuCostModel::Offset),
    string_spec("setex", 4, &[Write], strings::setex).with_effect(EffectOnValue::effect_of_setex),
    string_spec("setnx", 3, &[Write], strings::setnx),
    string_spec("setrange", 4, &[Write], strings::setrange).with_cost(CpuCostModel::Offset),
    keyspace_spec("sinter", -2, &[], Keyspace::Combine(Intersection)).with_keys(ALL_KEYS),
    keyspace_spec("sintercard", -3, &[], Keyspace::SInterCard).with_keys(Counted(1)),
    cross_key_spec("sinterstore", ALL_KEYS),
    key_spec("sismember", 3, &[], sets::sismember).with_item_command(Item::Exists, One),
    server_spec("slowlog", -2, &[NoData], Server::SlowLog).with_permission_scope(PermissionScope::Admin),
    SMEMBERS,
    key_spec("smismember", -3, &[], sets::smismember).with_item_command(Item::Exists, Each(1, Array)),
    cross_key_spec("smove", TWO_KEYS),
    key_spec("spop", -2, &[Write], sets::spop),
    server_spec("spublish", 3, &[Write, NoData], Server::Publish(SubscriptionKind::Shard))
        .with_permission_scope(PermissionScope::FirstChannel),
    key_spec("srandmember", -2, &[], sets::srandmember).with_cost(CpuCostModel::Count),
    key_spec("srem", -3, &[Write], sets::srem).with_item_command(Item::Del, Each(1, Sum)),
    key_spec("sscan", -3, &[], sets::sscan).with_cost(CpuCostModel::Pattern).with_range_command(Range::SScan),
    subscribe_spec("ssubscribe", SubscriptionKind::Shard),
    string_spec("strlen", 2, &[], strings::strlen),
    subscribe_spec("subscribe", SubscriptionKind::Channel),
    string_spec("substr", 4, &[], strings::getrange),
    keyspace_spec("sunion", -2, &[], Keyspace::Combine(Union)).with_keys(ALL_KEYS),
    cross_key_spec("sunionstore", ALL_KEYS),
    unsubscribe_spec("sunsubscribe", SubscriptionKind::Shard),
    server_spec("time", 1, &[NoData], Server::Time).with_permission_scope(Public),
    key_spec("touch", -2, &[], keys::exists).with_multiple_keys(1, Sum).with_range_command(Range::Exists),
    key_spec("ttl", 2, &[], keys::ttl),
    TYPE,
    key_spec("unlink", -2, &[Write, Counter], keys::del)
        .with_multiple_keys(1, Sum).with_effect(|_| Deletes).with_range_command(Range::Del),
    unsubscribe_spec("unsubscribe", SubscriptionKind::Channel),
    server_spec("unwatch", 1, &[NoData, Unordered], Server::Unwatch).with_permission_scope(Public),
    server_spec("wait", 3, &[NoData], Server::Wait),
    server_spec("watch", -2, &[Immediate], Server::Watch).with_keys(ALL_KEYS),
    key_spec("zadd", -4, &[Write], zsets::zadd),
    key_spec("zcard", 2, &[], zsets::zcard),
    key_spec("zcount", 4, &[], zsets::zcount),
    key_spec("zincrby", 4, &[Write], zsets::zincrby),
    key_spec("zlexcount", 4, &[], zsets::zlexcount),
    key_spec("zmscore", -3, &[], zsets::zmscore),
    key_spec("zpopmax", -2, &[Write], zsets::zpopmax),
    key_spec("zpopmin", -2, &[Write], zsets::zpopmin),
    key_spec("zrandmember", -2, &[], zsets::zrandmember).with_cost(CpuCostModel::Count),
    key_spec("zrange", -4, &[], zsets::zrange),
    key_spec("zrangebylex", -4, &[], zsets::zrangebylex),
    key_spec("zrangebyscore", -4, &[], zsets::zrangebyscore),
    key_spec("zrank", -3, &[], zsets::zrank),
    key_spec("zrem", -3, &[Write], zsets::zrem),
    key_spec("zremrangebylex", 4, &[Write], zsets::zremrangebylex),
    key_spec("zremrangebyrank", 4, &[Write], zsets::zremrangebyrank),
    key_spec("zremrangebyscore", 4, &[Write], zsets::zremrangebyscore),
    key_spec("zrevrange", -4, &[], zsets::zrevrange),
    key_spec("zrevrangebylex", -4, &[], zsets::zrevrangebylex),
    key_spec("zrevrangebyscore", -4, &[], zsets::zrevrangebyscore),
    key_spec("zrevrank", -3, &[], zsets::zrevrank),
    key_spec("zscan", -3, &[], zsets::zscan).with_cost(CpuCostModel::Pattern),
    key_spec("zscore", 3, &[], zsets::zscore),
];

/// `DEL`, which the server also runs as a part of other commands.
pub const DEL: CommandSpec = key_spec("del", -2, &[Write, Counter], keys::del)
    .with_multiple_keys(1, Sum)
    .with_effect(|_| Deletes)
    .with_range_command(Range::Del);
/// `SMEMBERS`, which the server also runs as a part of other commands.
pub const SMEMBERS: CommandSpec =
    key_spec("smembers", 2, &[], sets::smembers).with_range_command(Range::SMembers);
/// `TYPE`, which the server also runs as a part of other commands.
pub const TYPE: CommandSpec =
    key_spec("type", 2, &[], keys::key_type).with_range_command(Range::Type);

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
pub fn lookup_and_check_arity(argv: &[Bytes]) -> Result<&'static CommandSpec, Reply> {
    let named = argv.first().and_then(|name| lookup(name));
    let named = named.ok_or_else(|| unknown_command_error(argv))?;
    let same_key = named.if_same_key.filter(|_| argv.get(1) == argv.get(2));
    let command = same_key.unwrap_or(named);
    if command.accepts_arity(argv.len()) {
        Ok(command)
    } else {
        Err(Reply::wrong_arity_error(command.name))
    }
}

fn unknown_command_error(argv: &[Bytes]) -> Reply {
    let excerpt =
        |word: &Bytes| -> String { String::from_utf8_lossy(word).chars().take(128).collect() };
    let quoted = |word| format!("'{}' ", excerpt(word));
    let name = argv.first().map_or_default(excerpt);
    let arguments: String = argv.iter().skip(1).take(8).map(quoted).collect();
    Reply::error(&format!("unknown command '{name}', with args beginning with: {arguments}"))
}

const ONE_KEY: KeyPositions = KeyPositions::Range { last: 1, step: 1 };
const TWO_KEYS: KeyPositions = KeyPositions::Range { last: 2, step: 1 };
const ALL_KEYS: KeyPositions = KeyPositions::Range { last: -1, step: 1 };
const KEYS_EXCEPT_LAST: KeyPositions = KeyPositions::Range { last: -2, step: 1 };
const KEY_VALUE_PAIRS: KeyPositions = KeyPositions::Range { last: -1, step: 2 };

/// Creates a row with defaults. It requires database access, so that no command is public by mistake.
const fn default_spec(
    name: &'static str,
    arity: i32,
    flags: &'static [CommandFlag],
    handler: CommandHandler,
) -> CommandSpec {
    CommandSpec {
        name,
        arity,
        flags,
        handler,
        keys: KeyPositions::None,
        scope: PermissionScope::Database,
        sorted_support: SortedBucketSupport::Unsupported,
        cost: CpuCostModel::Linear,
        effect: |_| EffectOnValue::NeedsValue,
        if_same_key: None,
    }
}

const fn key_spec(
    name: &'static str,
    arity: i32,
    flags: &'static [CommandFlag],
    apply: CommandFn,
) -> CommandSpec {
    default_spec(name, arity, flags, CommandHandler::Key(apply, One)).with_keys(ONE_KEY)
}

/// Like `key_spec`, for a string command, which behaves the same in a sorted bucket.
const fn string_spec(
    name: &'static str,
    arity: i32,
    flags: &'static [CommandFlag],
    apply: CommandFn,
) -> CommandSpec {
    CommandSpec {
        sorted_support: SortedBucketSupport::Unchanged,
        ..key_spec(name, arity, flags, apply)
    }
}

const fn keyspace_spec(
    name: &'static str,
    arity: i32,
    flags: &'static [CommandFlag],
    command: Keyspace,
) -> CommandSpec {
    default_spec(name, arity, flags, CommandHandler::Keyspace(command))
}

const fn server_spec(
    name: &'static str,
    arity: i32,
    flags: &'static [CommandFlag],
    command: Server,
) -> CommandSpec {
    default_spec(name, arity, flags, CommandHandler::Server(command))
}

const fn blocking_pop_spec(name: &'static str, pop: BlockingPop) -> CommandSpec {
    default_spec(name, -3, &[Write], CommandHandler::Pop(pop)).with_keys(KEYS_EXCEPT_LAST)
}

const fn script_spec(
    name: &'static str,
    flags: &'static [CommandFlag],
    source: ScriptSource,
) -> CommandSpec {
    default_spec(name, -3, flags, CommandHandler::Script(source)).with_keys(Counted(2))
}

const fn subscribe_spec(name: &'static str, topic: SubscriptionKind) -> CommandSpec {
    let handler = CommandHandler::Subscription(SubscriptionChange::Subscribe(topic));
    default_spec(name, -2, &[WhileSubscribed, NoMulti], handler)
        .with_permission_scope(PermissionScope::Channels)
}

const fn unsubscribe_spec(name: &'static str, topic: SubscriptionKind) -> CommandSpec {
    let handler = CommandHandler::Subscription(SubscriptionChange::Unsubscribe(topic));
    default_spec(name, -1, &[WhileSubscribed, NoMulti], handler).with_permission_scope(Public)
}

const fn cross_key_spec(name: &'static str, keys: KeyPositions) -> CommandSpec {
    default_spec(name, -3, &[Write], CommandHandler::CrossKey).with_keys(keys)
}

impl CommandSpec {
    /// Makes the command take any number of keys, with `step` arguments each.
    const fn with_multiple_keys(mut self, step: u8, joined: ReplyCombiner) -> Self {
        let CommandHandler::Key(_, split) = &mut self.handler else {
            panic!("only a command on a key's value can be split");
        };
        *split = Each(step, joined);
        self.with_keys(KeyPositions::Range { last: -1, step })
    }

    const fn with_keys(self, keys: KeyPositions) -> Self {
        Self { keys, ..self }
    }

    const fn with_permission_scope(self, scope: PermissionScope) -> Self {
        Self { scope, ..self }
    }

    const fn with_cost(self, cost: CpuCostModel) -> Self {
        Self { cost, ..self }
    }

    const fn with_effect(self, effect: fn(&[Bytes]) -> EffectOnValue) -> Self {
        Self { effect, ..self }
    }

    const fn with_item_command(mut self, command: Item, split: ArgumentGrouping) -> Self {
        self.sorted_support = SortedBucketSupport::Items(command, split);
        self
    }

    const fn with_range_command(mut self, command: Range) -> Self {
        self.sorted_support = SortedBucketSupport::Range(command);
        self
    }

    const fn with_same_key_variant(mut self, command: &'static Self) -> Self {
        self.if_same_key = Some(command);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        CommandEnv,
        resp::Argv,
        value::{KeyState, Value},
    };

    #[test]
    fn command_table_is_sorted_and_checks_arity() {
        assert!(COMMANDS.is_sorted_by(|a, b| a.name < b.name));
        let argv = |text: &'static str| -> Argv {
            text.split(' ').map(|word| word.as_bytes().into()).collect()
        };
        assert_eq!(lookup_and_check_arity(&argv("GeT a")).unwrap().name, "get");
        let error = |text| match lookup_and_check_arity(&argv(text)) {
            Err(Reply::Error(error)) => error,
            other => panic!("{other:?}"),
        };
        assert_eq!(error("mset a 1 b"), "ERR wrong number of arguments for 'mset' command");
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
        entry.replace_value_keep_expiry(Value::List(elements.into()));
        let mut run = |text: &str| {
            let argv = argv(text);
            let CommandHandler::Key(apply, _) = lookup_and_check_arity(&argv).unwrap().handler
            else {
                panic!("{text} changes two keys");
            };
            apply(&mut entry, &argv[2..], &mut CommandEnv::new(0))
        };
        assert_eq!(run("RPOPLPUSH l l"), Ok(Reply::bulk_text("c")));
        assert_eq!(run("LMOVE l l LEFT right"), Ok(Reply::bulk_text("c")));
        assert_eq!(run("LMOVE l l right RIGHT"), Ok(Reply::bulk_text("c")));
        assert!(run("LMOVE l l up down").is_err());
        assert_eq!(run("LRANGE l 0 -1"), Ok(Reply::bulk_array(&["a", "b", "c"].map(Bytes::from))));
        assert!(matches!(
            lookup_and_check_arity(&argv("RPOPLPUSH l m")).unwrap().handler,
            CommandHandler::CrossKey
        ));
        assert!(lookup_and_check_arity(&argv("LMOVE l l LEFT")).is_err());
    }
}
