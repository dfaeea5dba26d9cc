//! Commands about the connection and the server, such as `HELLO`, `CLIENT`, `CONFIG` and `TIME`.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_redis::{clock_unsynced_error, glob::Glob, resp::Reply};

use super::{info::REDIS_VERSION, shared_state::RedisFrontend};

/// The maximum length of a connection's name, in bytes.
const CLIENT_NAME_BYTES_MAX: usize = 1 << 10;
/// The maximum number of patterns of one `CONFIG GET`.
const CONFIG_GET_PATTERNS_MAX: usize = 64;

/// The id, name, RESP version and selected database of a connection.
pub(super) struct ClientState {
    pub(super) id: u64,
    name: Bytes,
    /// The RESP protocol version of this connection: 2 or 3.
    pub(super) resp_version: u8,
    pub(super) database: u32,
}

impl ClientState {
    pub(super) const fn new(id: u64) -> Self {
        Self { id, name: Bytes::new(), resp_version: 2, database: 0 }
    }

    pub(super) fn set_name(&mut self, name: &[u8]) -> Result<(), Reply> {
        if name.len() > CLIENT_NAME_BYTES_MAX {
            return Err(Reply::error(&format!(
                "a client name must be at most {CLIENT_NAME_BYTES_MAX} bytes"
            )));
        }
        if !name.iter().all(u8::is_ascii_graphic) {
            let message = "Client names cannot contain spaces, newlines or special characters.";
            return Err(Reply::error(message));
        }
        // Copy the name, because a slice would keep the whole command's buffer alive.
        self.name = Bytes::copy_from_slice(name);
        Ok(())
    }
}

/// The settings that `CONFIG GET` reports.
const CONFIG_GET_SETTINGS: [(&str, &str); 8] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "16"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("proto-max-bulk-len", "67108864"),
    ("save", ""),
    ("timeout", "0"),
];

/// Name fragments of the Redis settings that only tune in-memory encodings. `CONFIG SET` accepts and
/// ignores these settings, since clients cannot observe their effect.
const IGNORED_ENCODING_SETTINGS: [&str; 5] =
    ["-listpack-", "-ziplist-", "-intset-", "list-compress", "lazyfree"];

/// Handles `PING`. `database` is `None` if the user has no access, so the reply reveals nothing about it.
pub(super) fn on_ping(
    frontend: &RedisFrontend,
    database: Option<u32>,
    args: &[Bytes],
) -> Result<Reply, Reply> {
    let reply = match args {
        [] => Reply::Simple("PONG"),
        [text] => Reply::Bulk(text.clone()),
        _ => return Err(Reply::wrong_arity_error("ping")),
    };
    frontend.readiness.check_can_serve_database(database).map(|()| reply)
}

/// Handles `TIME` with the cluster's time: seconds and microseconds.
pub(super) fn on_time(frontend: &RedisFrontend) -> Result<Reply, Reply> {
    let now_ms = frontend.host.cluster_time_ms().ok_or_else(clock_unsynced_error)?;
    let parts = [now_ms / 1_000, now_ms % 1_000 * 1_000];
    Ok(Reply::Array(parts.map(|part| Reply::bulk_text(part.to_string())).into()))
}

/// Handles `FUNCTION`. No functions are stored, so flushing them succeeds.
pub(super) fn on_function(args: &[Bytes]) -> Result<Reply, Reply> {
    if args[0].eq_ignore_ascii_case(b"flush") {
        return Ok(Reply::OK);
    }
    Err(Reply::error("functions are not supported; use EVAL"))
}

/// The response to `HELLO`.
pub(super) fn hello_reply(client: &ClientState) -> Reply {
    let id = i64::try_from(client.id).unwrap_or(i64::MAX);
    let pair = |name: &str, value| (Reply::bulk_text(name), value);
    Reply::Map(vec![
        pair("server", Reply::bulk_text("redis")),
        pair("version", Reply::bulk_text(REDIS_VERSION)),
        pair("proto", Reply::Integer(client.resp_version.into())),
        pair("id", Reply::Integer(id)),
        pair("mode", Reply::bulk_text("standalone")),
        pair("role", Reply::bulk_text("master")),
        pair("modules", Reply::Array(Vec::new())),
    ])
}

/// Truncates an argument for quoting in an error message.
fn truncate_arg(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(128)]).into_owned()
}

pub(super) fn on_client(client: &mut ClientState, args: &[Bytes]) -> Result<Reply, Reply> {
    let id = i64::try_from(client.id).unwrap_or(i64::MAX);
    let described = |client: &ClientState| {
        format!(
            "id={id} name={} db={} resp={}",
            String::from_utf8_lossy(&client.name),
            client.database,
            client.resp_version
        )
    };
    match (&args[0].to_ascii_lowercase()[..], &args[1..]) {
        (b"id", []) => Ok(Reply::Integer(id)),
        (b"getname", []) if client.name.is_empty() => Ok(Reply::Nil),
        (b"getname", []) => Ok(Reply::Bulk(client.name.clone())),
        (b"setname", [name]) => client.set_name(name).map(|()| Reply::OK),
        // These give the client library's name, version and capabilities. Accept and ignore them.
        (b"setinfo", [_, _]) | (b"capa", [_, ..]) => Ok(Reply::OK),
        // No-ops: clients are never evicted for their memory use, and keys have no access time.
        (b"no-evict" | b"no-touch", [mode]) => match &mode.to_ascii_lowercase()[..] {
            b"on" | b"off" => Ok(Reply::OK),
            _ => Err(Reply::error("syntax error")),
        },
        (b"info", []) => Ok(Reply::bulk_text(described(client))),
        _ => {
            let name = truncate_arg(&args[0]);
            Err(Reply::error(&format!("CLIENT {name} is not supported")))
        }
    }
}

pub(super) fn on_config(args: &[Bytes]) -> Result<Reply, Reply> {
    match (&args[0].to_ascii_lowercase()[..], &args[1..]) {
        (b"get", patterns) if patterns.len() > CONFIG_GET_PATTERNS_MAX => Err(Reply::error(
            &format!("CONFIG GET takes at most {CONFIG_GET_PATTERNS_MAX} patterns"),
        )),
        (b"get", patterns @ [_, ..]) => {
            let mut found = BTreeSet::new();
            // Compile one pattern at a time, because each takes over 30 times its length.
            for pattern in patterns {
                let glob = Glob::new(&pattern.to_ascii_lowercase())?;
                found.extend(
                    CONFIG_GET_SETTINGS.iter().filter(|(name, _)| glob.matches(name.as_bytes())),
                );
            }
            let pairs = found
                .into_iter()
                .map(|&(name, value)| (Reply::bulk_text(name), Reply::bulk_text(value)));
            Ok(Reply::Map(pairs.collect()))
        }
        (b"set", [name, value]) => {
            let name = truncate_arg(name).to_lowercase();
            let is_unchanged = |set: &(&str, &str)| set.0 == name && set.1.as_bytes() == value;
            if CONFIG_GET_SETTINGS.iter().any(is_unchanged)
                || IGNORED_ENCODING_SETTINGS.iter().any(|part| name.contains(part))
            {
                return Ok(Reply::OK);
            }
            let message =
                format!("'{name}' cannot be set: nodes are configured only through node.toml");
            Err(Reply::error(&message))
        }
        (b"resetstat", []) => Ok(Reply::OK),
        _ => Err(Reply::error("only CONFIG GET, RESETSTAT and SET are supported")),
    }
}
