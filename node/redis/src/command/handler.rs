//! The ways in which a command can be carried out. Each row of the table names one.

use std::slice::Chunks;

use bytes::Bytes;

use super::{
    blocking::BlockingPop,
    multi_key::{ReplyJoin, SetOperation},
};
use crate::commands::CommandFn;

/// What carries out a command.
#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// A function of a key's value. It runs in the queue of each key.
    Key(CommandFn, ArgSplit),
    /// Attempts in the queues of its keys, between which the server waits.
    Pop(BlockingPop),
    /// A Lua script. It runs in the queue of its first key.
    Script(ScriptSource),
    /// The commands that were queued since `MULTI`.
    Exec,
    /// A change of the connection's subscriptions. It has one reply for each name.
    Subscription(SubscriptionChange),
    /// The server, by several requests that are not atomic together.
    Keyspace(KeyspaceCommand),
    /// The server.
    Server(ServerCommand),
    /// Nothing: the command is refused, because several keys would have to change atomically.
    CrossKey,
}

/// How the arguments of a command divide among its keys, or among the members of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgSplit {
    /// There is one key or member: the first argument.
    One,
    /// Each has this many arguments, including itself: 1 in `DEL`, 2 in `MSET`.
    Each(u8, ReplyJoin),
}

impl ArgSplit {
    /// Returns each key or member, followed by its own arguments. `arguments` must not be empty.
    pub(crate) fn parts(self, arguments: &[Bytes]) -> Chunks<'_, Bytes> {
        match self {
            Self::One => arguments.chunks(arguments.len()),
            Self::Each(count, _) => arguments.chunks(count.into()),
        }
    }

    /// Returns how the replies of the parts are combined, if there can be several.
    pub(crate) const fn reply_join(self) -> Option<ReplyJoin> {
        match self {
            Self::One => None,
            Self::Each(_, join) => Some(join),
        }
    }
}

/// What a command on keys does in a sorted bucket, where each field or member is a record of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortedSupport {
    /// It is refused, because it needs the whole collection in one value.
    Unsupported,
    /// It works on the key's string, as in other buckets.
    Unchanged,
    /// It works on the records of the fields or members that it names.
    Items(ItemCommand, ArgSplit),
    /// The server carries it out by range queries.
    Range(RangeCommand),
}

/// The string command that is applied to the record of a field or member.
#[expect(
    missing_docs,
    reason = "the variants are named after their Redis commands"
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ItemCommand {
    Del,
    Exists,
    Get,
    IncrBy,
    IncrByFloat,
    Set,
    SetNx,
    StrLen,
}

/// A command that reads a range of a collection's records.
#[expect(
    missing_docs,
    reason = "the variants are named after their Redis commands"
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeCommand {
    Del,
    Exists,
    HGetAll,
    HKeys,
    HLen,
    HScan,
    HVals,
    SCard,
    SMembers,
    SScan,
    Type,
}

/// A command on several or all keys of a database.
#[expect(
    missing_docs,
    reason = "the variants are named after their Redis commands"
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyspaceCommand {
    Copy,
    DbSize,
    FlushAll,
    FlushDb,
    Keys,
    RandomKey,
    Scan,
    SInterCard,
    /// `SDIFF`, `SINTER` or `SUNION`.
    Combine(SetOperation),
}

/// A command about the connection, the server, or the stored form of a key.
#[expect(
    missing_docs,
    reason = "the variants are named after their Redis commands"
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerCommand {
    Auth,
    Client,
    Cluster,
    Command,
    Config,
    Discard,
    Echo,
    Function,
    Hello,
    Info,
    Memory,
    Multi,
    Object,
    Ping,
    Publish(Topic),
    PubSub,
    Quit,
    QuorateGet,
    QuoratePut,
    Reset,
    Role,
    Script,
    Select,
    Sentinel,
    SlowLog,
    Time,
    Unwatch,
    Wait,
    Watch,
    /// A routing mode of Redis Cluster. It changes nothing, because every node serves every key.
    Routing,
}

/// How a command names its script.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScriptSource {
    /// By its source text.
    Text,
    /// By the SHA-1 of a text that was sent before.
    Sha,
}

/// What a command does to the subscriptions of its connection.
#[expect(
    missing_docs,
    reason = "the variants are named after their Redis commands"
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionChange {
    Subscribe(Topic),
    Unsubscribe(Topic),
}

/// The kind of a subscription. Each kind has its own names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// A channel of `PUBLISH`.
    Channel,
    /// A glob pattern of such channels.
    Pattern,
    /// A channel of `SPUBLISH`.
    Shard,
}
