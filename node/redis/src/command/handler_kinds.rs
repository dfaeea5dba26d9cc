//! The ways in which a Redis command can be executed. Each row of the command table selects one.

use std::slice::Chunks;

use bytes::Bytes;

use super::{
    blocking_pop::BlockingPop,
    multi_key_replies::{ReplyCombiner, SetOperation},
};
use crate::commands::CommandFn;

/// How a Redis command is executed.
#[derive(Clone, Copy, Debug)]
pub enum CommandHandler {
    /// A function that is applied to each key's value, in that key's command queue.
    Key(CommandFn, ArgumentGrouping),
    /// A blocking pop. The server tries each key's queue, and waits between attempts.
    Pop(BlockingPop),
    /// A Lua script. It runs in the queue of its first key.
    Script(ScriptSource),
    /// `EXEC`, which runs the commands queued since `MULTI`.
    Exec,
    /// A change of the connection's subscriptions, with one reply per channel or pattern.
    Subscription(SubscriptionChange),
    /// A multi-key command that the server executes as several requests, not atomically.
    Keyspace(KeyspaceCommand),
    /// A command that the server executes itself, such as `PING` or `INFO`.
    Server(ServerCommand),
    /// The command is rejected, because it would have to change several keys atomically.
    CrossKey,
}

/// How the arguments of a command divide among its keys, or among the members of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArgumentGrouping {
    /// There is one key or member: the first argument.
    One,
    /// Each key or member takes this many arguments, including itself: 1 in `DEL`, 2 in `MSET`.
    Each(u8, ReplyCombiner),
}

impl ArgumentGrouping {
    /// Returns each key or member, followed by its own arguments. `arguments` must not be empty.
    pub(crate) fn split_arguments(self, arguments: &[Bytes]) -> Chunks<'_, Bytes> {
        match self {
            Self::One => arguments.chunks(arguments.len()),
            Self::Each(count, _) => arguments.chunks(count.into()),
        }
    }

    /// Returns how the replies of the parts are combined, if there can be several.
    pub(crate) const fn reply_combiner(self) -> Option<ReplyCombiner> {
        match self {
            Self::One => None,
            Self::Each(_, join) => Some(join),
        }
    }
}

/// What a command on keys does in a sorted bucket, where each field or member is a record of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortedBucketSupport {
    /// The command is rejected, because it needs the whole collection in one value.
    Unsupported,
    /// The command operates on the key's string value, as in unsorted buckets.
    Unchanged,
    /// The command operates on the records of the fields or members in its arguments.
    Items(SortedBucketItemCommand, ArgumentGrouping),
    /// The server executes the command with range queries over the collection.
    Range(SortedBucketRangeCommand),
}

/// The string command that is applied to the record of a field or member.
#[expect(missing_docs, reason = "the variants are named after their Redis commands")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortedBucketItemCommand {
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
#[expect(missing_docs, reason = "the variants are named after their Redis commands")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortedBucketRangeCommand {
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
#[expect(missing_docs, reason = "the variants are named after their Redis commands")]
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
#[expect(missing_docs, reason = "the variants are named after their Redis commands")]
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
    Publish(SubscriptionKind),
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
    /// `ASKING`, `READONLY` or `READWRITE`. These have no effect, because every node serves every key.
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
#[expect(missing_docs, reason = "the variants are named after their Redis commands")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionChange {
    Subscribe(SubscriptionKind),
    Unsubscribe(SubscriptionKind),
}

/// The kind of a pub/sub subscription. Each kind has its own namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscriptionKind {
    /// A channel of `PUBLISH`.
    Channel,
    /// A glob pattern that matches `PUBLISH` channels.
    Pattern,
    /// A channel of `SPUBLISH`.
    Shard,
}
