//! Says which right each Redis command needs. The table of access decides who has it.
//!
//! Connections share the queues of keys, which act as the node itself. So the session must check each
//! command before it reaches a queue, or the cache of databases.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_core::{
    cluster::{
        access::{AccessTable, Resource, Right},
        buckets::BUCKET_NAME_BYTES_MAX,
    },
    message::{Principal, Role},
};
use quorate_redis::{
    command::{CommandSpec, Scope},
    resp::Reply,
};
use quorate_wire::ErrorBody;

/// What a command reaches.
enum CommandReach<'a> {
    /// No data and no messages.
    Connection,
    /// The selected database, with this role.
    Database(Role),
    AllDatabases,
    /// These channels, or patterns of channels.
    Channels(&'a [Bytes]),
}

const fn role_of(command: &CommandSpec) -> Role {
    if command.writes {
        Role::Write
    } else {
        Role::Read
    }
}

/// A command that is not named here counts as one on the database, so a new one is not open by mistake.
fn reach<'a>(command: &CommandSpec, words: &'a [Bytes]) -> CommandReach<'a> {
    if !matches!(command.scope, Scope::Server) {
        return CommandReach::Database(role_of(command));
    }
    let is_verb = |verb: &str| words[1].eq_ignore_ascii_case(verb.as_bytes());
    match command.name {
        "flushall" => CommandReach::AllDatabases,
        // The destination is checked when its number has been parsed.
        "copy" if words.len() > 3 => CommandReach::Database(Role::Read),
        "publish" | "spublish" => CommandReach::Channels(&words[1..2]),
        "subscribe" | "psubscribe" | "ssubscribe" => CommandReach::Channels(&words[1..]),
        "pubsub" if is_verb("numsub") || is_verb("shardnumsub") => {
            CommandReach::Channels(&words[2..])
        }
        "asking" | "auth" | "client" | "cluster" | "command" | "config" | "discard" | "echo"
        | "exec" | "function" | "hello" | "info" | "multi" | "ping" | "pubsub" | "punsubscribe"
        | "quit" | "readonly" | "readwrite" | "reset" | "role" | "script" | "select"
        | "sentinel" | "sunsubscribe" | "time" | "unsubscribe" | "unwatch" => {
            CommandReach::Connection
        }
        _ => CommandReach::Database(role_of(command)),
    }
}

/// Returns the role that a command needs on the selected database, if it uses that.
pub(super) fn database_role(command: &CommandSpec, words: &[Bytes]) -> Option<Role> {
    match reach(command, words) {
        CommandReach::Database(role) => Some(role),
        CommandReach::Connection | CommandReach::AllDatabases | CommandReach::Channels(_) => None,
    }
}

/// Refuses a command that the user may not run. `bucket` is that of the selected database.
pub(super) fn check_command(
    access: &AccessTable,
    user: &Principal,
    bucket: &str,
    command: &CommandSpec,
    words: &[Bytes],
) -> Result<(), Reply> {
    let role = role_of(command);
    let checked = match reach(command, words) {
        CommandReach::Connection => access.check(user, Right::new(role, Resource::Public)),
        CommandReach::Database(role) => {
            access.check(user, Right::new(role, Resource::Bucket(bucket)))
        }
        CommandReach::AllDatabases => access.check(user, Right::new(role, Resource::Cluster)),
        CommandReach::Channels(names) => names
            .iter()
            .try_for_each(|name| check_channel(access, user, role, name)),
    };
    // Libraries recognise this error by its first words.
    checked.map_err(|why| {
        Reply::Error(format!(
            "NOPERM User {} has no permissions to run the '{}' command: {why}",
            user.name, command.name
        ))
    })
}

/// Refuses a channel, or a pattern of channels, that is outside the user's grant.
pub(super) fn check_channel(
    access: &AccessTable,
    user: &Principal,
    role: Role,
    name: &[u8],
) -> Result<(), ErrorBody> {
    access.check(user, Right::new(role, Resource::Bucket(&bucket_of(name))))
}

/// Returns the bucket whose grants hold for a channel: its name up to the first colon.
///
/// That also suits a pattern. No name in a grant has a character that is special in a pattern. So a grant
/// covers the result only if the pattern spells out the granted text, as every matching channel then does.
fn bucket_of(channel: &[u8]) -> Cow<'_, str> {
    let head = &channel[..channel.len().min(BUCKET_NAME_BYTES_MAX + 1)];
    String::from_utf8_lossy(head.split(|byte| *byte == b':').next().unwrap_or(head))
}
