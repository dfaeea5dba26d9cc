//! Authorizes Redis commands by checking the permission from the command table against the access table.
//!
//! Key queues are shared by all connections, and run with the node's own permissions. The session must
//! therefore check each command before it reaches a queue or the cache of databases.

use std::borrow::Cow;

use bytes::Bytes;
use quorate_redis::{
    command::{CommandSpec, PermissionScope},
    resp::Reply,
};
use quorate_runtime::{
    cluster::{
        authorization::{AccessRight, AccessTable, Resource},
        buckets::BUCKET_NAME_BYTES_MAX,
    },
    message::{Principal, Role},
};
use quorate_wire::ErrorBody;

fn required_role(command: &CommandSpec, argv: &[Bytes]) -> Role {
    let may_write_elsewhere = command.scope == PermissionScope::SourceDatabase && argv.len() > 3;
    if command.may_write() && !may_write_elsewhere { Role::Write } else { Role::Read }
}

/// Returns the role that a command needs on the selected database, or `None` if it does not use it.
pub(super) fn required_database_role(command: &CommandSpec, argv: &[Bytes]) -> Option<Role> {
    matches!(command.scope, PermissionScope::Database | PermissionScope::SourceDatabase)
        .then(|| required_role(command, argv))
}

/// Rejects a command that the user may not run. `bucket` is that of the selected database.
pub(super) fn check_command(
    access: &AccessTable,
    user: &Principal,
    bucket: &str,
    command: &CommandSpec,
    argv: &[Bytes],
) -> Result<(), Reply> {
    let role = required_role(command, argv);
    let check = |resource| access.authorize(user, AccessRight::new(role, resource));
    let check_channels =
        |names: &[Bytes]| names.iter().try_for_each(|name| check_channel(access, user, role, name));
    let is_subcommand = |name: &str| argv[1].eq_ignore_ascii_case(name.as_bytes());
    let checked = match command.scope {
        PermissionScope::Database | PermissionScope::SourceDatabase => {
            check(Resource::Bucket(bucket))
        }
        PermissionScope::AllDatabases => check(Resource::Cluster),
        PermissionScope::Admin => access.authorize(user, AccessRight::ADMIN),
        PermissionScope::FirstChannel => check_channels(&argv[1..2]),
        PermissionScope::Channels => check_channels(&argv[1..]),
        PermissionScope::NumSub if is_subcommand("numsub") || is_subcommand("shardnumsub") => {
            check_channels(&argv[2..])
        }
        PermissionScope::NumSub | PermissionScope::Public => check(Resource::Public),
    };
    // Client libraries match the beginning of this message.
    checked.map_err(|why| {
        Reply::Error(format!(
            "NOPERM User {} has no permissions to run the '{}' command: {why}",
            user.name, command.name
        ))
    })
}

/// Rejects a channel, or a pattern of channels, that is outside the user's grant.
pub(super) fn check_channel(
    access: &AccessTable,
    user: &Principal,
    role: Role,
    name: &[u8],
) -> Result<(), ErrorBody> {
    access.authorize(
        user,
        AccessRight::new(role, Resource::Channel(&channel_prefix_for_grants(name))),
    )
}

/// Returns the part of a channel's name that grants are compared with: the text up to the first colon.
///
/// This is also safe for patterns. Names in grants contain no glob characters, so a grant covers a pattern
/// only if the pattern begins with the literal granted text, and then so does every matching channel.
fn channel_prefix_for_grants(channel: &[u8]) -> Cow<'_, str> {
    let head = &channel[..channel.len().min(BUCKET_NAME_BYTES_MAX + 1)];
    String::from_utf8_lossy(head.split(|byte| *byte == b':').next().unwrap_or(head))
}
