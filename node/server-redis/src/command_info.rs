//! Handles `COMMAND`, in the form of Redis 7. Cluster clients and proxies learn from it where the keys of a
//! command are.

use bytes::Bytes;
use quorate_redis::{
    command::{
        COMMANDS, CommandHandler, CommandSpec, KeyPositions, lookup, lookup_and_check_arity,
    },
    resp::Reply,
};

fn fields_to_map_reply<const N: usize>(fields: [(&str, Reply); N]) -> Reply {
    Reply::Map(fields.map(|(name, value)| (Reply::bulk_text(name), value)).into())
}

/// Returns the Redis key specification: at which argument the keys start, and how to find the others.
fn key_spec(command: &CommandSpec) -> Option<Reply> {
    let number = |number: i8| Reply::Integer(number.into());
    let (index, kind, spec) = match command.keys {
        KeyPositions::None => return None,
        KeyPositions::Range { last, step } => {
            // In a key specification, a non-negative `lastkey` is relative to the first key.
            let last = if last < 0 { last } else { last - 1 };
            let step = Reply::Integer(step.into());
            let spec = [("lastkey", number(last)), ("keystep", step), ("limit", number(0))];
            (1, "range", spec)
        }
        KeyPositions::Counted(at) => {
            let spec = [("keynumidx", 0), ("firstkey", 1), ("keystep", 1)];
            (at, "keynum", spec.map(|(name, value)| (name, number(value))))
        }
    };
    let typed =
        |kind, spec| fields_to_map_reply([("type", Reply::bulk_text(kind)), ("spec", spec)]);
    let index = fields_to_map_reply([("index", Reply::Integer(index.into()))]);
    let access = if command.may_write() { "RW" } else { "RO" };
    Some(fields_to_map_reply([
        ("flags", Reply::Set(vec![Reply::Simple(access)])),
        ("begin_search", typed("index", index)),
        ("find_keys", typed(kind, fields_to_map_reply(spec))),
    ]))
}

fn describe_command(command: &CommandSpec) -> Reply {
    let keys = command.keys;
    let mut flags = Vec::new();
    let mut categories = Vec::new();
    if command.may_write() {
        flags.push(Reply::Simple("write"));
        categories.push(Reply::Simple("@write"));
    } else if keys != KeyPositions::None || matches!(command.handler, CommandHandler::Keyspace(_)) {
        flags.push(Reply::Simple("readonly"));
        categories.push(Reply::Simple("@read"));
    }
    let (first, last, step) = match keys {
        KeyPositions::None => (0, 0, 0),
        KeyPositions::Range { last, step } => (1, last, step),
        KeyPositions::Counted(_) => {
            flags.push(Reply::Simple("movablekeys"));
            (0, 0, 0)
        }
    };
    let tips = Reply::Set(Vec::new());
    let subcommands = Reply::Array(Vec::new());
    Reply::Array(vec![
        Reply::bulk_text(command.name),
        Reply::Integer(command.arity.into()),
        Reply::Set(flags),
        Reply::Integer(first),
        Reply::Integer(last.into()),
        Reply::Integer(step.into()),
        Reply::Set(categories),
        tips,
        Reply::Array(key_spec(command).into_iter().collect()),
        subcommands,
    ])
}

/// Handles `COMMAND GETKEYS`. Clients match the error messages, so keep their wording.
fn on_getkeys(argv: &[Bytes]) -> Result<Reply, Reply> {
    let invalid = || Reply::error("Invalid arguments specified for command");
    let command = lookup_and_check_arity(argv).map_err(|_| invalid())?;
    if command.keys == KeyPositions::None {
        return Err(Reply::error("The command has no key arguments"));
    }
    Ok(Reply::bulk_array(command.extract_keys(argv).ok_or_else(invalid)?))
}

/// Handles `COMMAND`.
pub(super) fn on_command(args: &[Bytes]) -> Result<Reply, Reply> {
    let all = || Reply::Array(COMMANDS.iter().map(describe_command).collect());
    let Some((subcommand, operands)) = args.split_first() else {
        return Ok(all());
    };
    let describe = |name: &Bytes| lookup(name).map_or(Reply::Nil, describe_command);
    match (&subcommand.to_ascii_lowercase()[..], operands) {
        (b"count", []) => Ok(Reply::from_count(COMMANDS.len())),
        (b"info", []) => Ok(all()),
        // Limit the names, because each description takes about 100 times the memory of its name.
        (b"info", names) if names.len() > 4 * COMMANDS.len() => Err(Reply::error(
            "COMMAND INFO has too many names; without names it describes all commands",
        )),
        (b"info", names) => Ok(Reply::Array(names.iter().map(describe).collect())),
        (b"getkeys", [_, ..]) => on_getkeys(operands),
        (b"list", []) => {
            let names = COMMANDS.iter().map(|command| Reply::bulk_text(command.name));
            Ok(Reply::Array(names.collect()))
        }
        // The server has no help texts.
        (b"docs", _) => Ok(Reply::Map(Vec::new())),
        _ => Err(Reply::error(
            "only COMMAND COUNT, DOCS, GETKEYS, INFO and LIST (without a filter) are supported",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_args(line: &'static str) -> Vec<Bytes> {
        line.split_whitespace().map(Bytes::from).collect()
    }

    #[test]
    fn command_getkeys_returns_key_arguments() {
        for (line, keys) in [
            ("SET a 1", "a"),
            ("MSET a 1 b 2", "a b"),
            ("MSETNX a 1 b 2", "a b"),
            ("COPY a b REPLACE", "a b"),
            ("LMOVE a a LEFT LEFT", "a a"),
            ("SUNIONSTORE a b c", "a b c"),
            ("WATCH a b", "a b"),
            ("SINTERCARD 2 a b LIMIT 1", "a b"),
        ] {
            let keys = Reply::bulk_array(&split_args(keys));
            assert_eq!(on_getkeys(&split_args(line)), Ok(keys), "{line}");
        }
        for line in ["PING", "GET", "NOTHING a", "SINTERCARD 3 a b", "SINTERCARD x a"] {
            on_getkeys(&split_args(line)).unwrap_err();
        }
    }

    #[test]
    fn command_getkeys_skips_timeouts_and_script_arguments() {
        for (line, keys) in [("blpop a b 0", "a b"), ("eval s 1 a b", "a"), ("evalsha s 0 a", "")] {
            assert_eq!(on_getkeys(&split_args(line)), Ok(Reply::bulk_array(&split_args(keys))));
        }
    }

    #[test]
    fn command_info_entry_has_ten_elements() {
        let Reply::Array(mset) =
            describe_command(lookup_and_check_arity(&split_args("MSET a 1")).unwrap())
        else {
            panic!("not an array");
        };
        assert_eq!(mset.len(), 10);
        assert_eq!(mset[3..6], [1, -1, 2].map(Reply::Integer));
    }
}
