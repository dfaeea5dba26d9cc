//! The Redis errors for conflicting values and for failed requests.

use quorate_wire::{ErrorBody, ErrorCode, Version};

use crate::resp::Reply;

/// Returns a `SIBLINGS` error if the record has conflicting values. For a hash field or set member (a
/// non-empty `sort`), siblings with equal values do not conflict.
#[must_use]
pub fn error_if_siblings_conflict(sort: &[u8], siblings: &[Version]) -> Option<Reply> {
    let count = siblings.len();
    let Some((_, field)) = sort.split_first() else {
        return (count > 1).then(|| key_siblings_error(count));
    };
    siblings.iter().any(|other| other.value != siblings[0].value).then(|| {
        let field = field.escape_ascii();
        Reply::Error(format!(
            "SIBLINGS the field '{field}' has {count} conflicting values; HSET replaces them"
        ))
    })
}

/// Returns the error for a command that finds siblings instead of one value.
#[must_use]
pub fn key_siblings_error(count: usize) -> Reply {
    Reply::Error(format!(
        "SIBLINGS the key has {count} conflicting values; read them with QUORATE.GET, and write the \
         merged one with QUORATE.PUT"
    ))
}

/// Converts a node's error into a Redis error, whose first word tells client libraries whether to
/// retry.
#[must_use]
pub fn error_reply(error: &ErrorBody) -> Reply {
    if error.code == ErrorCode::UnknownOutcome {
        // Replace the node's message, which mentions operation ids; Redis clients do not have those.
        let message = "UNKNOWN the command may have been applied: too few replicas responded in \
             time. Read the key before you try again";
        return Reply::Error(message.to_owned());
    }
    if error.code == ErrorCode::UnknownBucket {
        let message = "TRYAGAIN the bucket of this database was just dropped or replaced, or cannot be \
             created until the current ring change finishes";
        return Reply::Error(message.to_owned());
    }
    let kinds = [
        (ErrorCode::Unavailable, "CLUSTERDOWN"),
        (ErrorCode::Stale, "CLUSTERDOWN"),
        (ErrorCode::Overloaded, "TRYAGAIN"),
        (ErrorCode::Denied, "NOPERM"),
    ];
    let kind = kinds.iter().find(|(code, _)| *code == error.code);
    let kind = kind.map_or("ERR", |(_, kind)| kind);
    Reply::Error(format!("{kind} {}", error.message))
}
