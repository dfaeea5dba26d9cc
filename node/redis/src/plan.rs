//! Splits a command into steps on single records, as the kind of its bucket requires.
//!
//! In a sorted bucket, a hash or set is a collection. Each field or member is an item, whose sort key is a
//! letter for the type and then its name. A string is the item with the empty sort key. A step on an item is
//! a command on a string, so one member costs the same in a collection of any size.

use bytes::Bytes;
use quorate_wire::{
    Mode, Name,
    name::{KEY_BYTES_MAX, SORT_BYTES_MAX},
};

use crate::{
    command::{CommandSpec, Joined, KeyCommand, Scope, Shortcut},
    commands::{Apply, Env, Replied, Rest, keys},
    resp::{Reply, Words},
    value::{KeyState, Value},
};

/// The first byte of the sort keys of a hash's fields.
pub const FIELD: &[u8] = b"h";
/// The first byte of the sort keys of a set's members.
pub const MEMBER: &[u8] = b"s";

/// The commands that work on the string of a sorted bucket's key as they do elsewhere.
const ON_STRINGS: &str = "append bitcount decr decrby delifeq get getbit getdel getrange getset incr incrby \
                          incrbyfloat mget mset psetex set setbit setex setnx setrange strlen substr";
/// The commands that read a range of a collection.
const ON_RANGES: &str =
    "del exists hgetall hkeys hlen hscan hvals scard smembers sscan touch type unlink";
/// The commands that may change a counter.
const ON_COUNTERS: &str = "decr decrby del hdel hincrby incr incrby unlink";

/// The settings of a bucket that decide which commands it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketKind {
    /// How the bucket handles concurrent writes.
    pub mode: Mode,
    /// True if its keys are collections.
    pub is_sorted: bool,
}

/// The steps of a command. They are made one by one, because a command may have a million.
pub type Steps<'a> = Box<dyn ExactSizeIterator<Item = (Name, KeyCommand)> + Send + 'a>;

/// How a command is carried out.
#[expect(missing_debug_implementations, reason = "the steps do not exist yet")]
pub enum Plan<'a> {
    /// By independent steps. Their replies are joined, unless the command always has one step.
    Steps(Steps<'a>, Option<Joined>),
    /// By queries of a collection, which the server sends.
    Ranges,
}

/// Checks the length of a key.
///
/// # Errors
///
/// If the key is empty or too long.
pub fn check_key(key: &[u8]) -> Result<(), Reply> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Reply::error(&format!(
            "a key has 1 to {KEY_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|one| one == name)
}

impl BucketKind {
    /// Refuses a command that needs all of a key in one value, unless the bucket has such values.
    ///
    /// # Errors
    ///
    /// If the bucket is sorted, or has counters.
    pub fn check_plain(self, name: &str) -> Result<(), Reply> {
        let why = match (self.is_sorted, self.mode) {
            (true, _) => "a sorted bucket, which changes one member at a time",
            (false, Mode::Counter) => {
                "a bucket of counters, which are only incremented and deleted"
            }
            (false, Mode::Siblings | Mode::Lww | Mode::Strong) => return Ok(()),
        };
        Err(Reply::error(&format!(
            "'{name}' is not possible in {why}; nothing was applied"
        )))
    }

    /// Plans a command on keys. `words` are its name and arguments.
    ///
    /// # Errors
    ///
    /// If the bucket does not take the command, or a key or member is too long. All are checked first, so
    /// that no other one has changed by then.
    pub fn plan<'a>(self, command: &'a CommandSpec, words: &'a [Bytes]) -> Result<Plan<'a>, Reply> {
        let name = command.name;
        let (apply, stride, joined) = match command.scope {
            Scope::Key(apply) => (apply, words.len() - 1, None),
            Scope::Each(apply, stride, joined) => (apply, stride, Some(joined)),
            Scope::Several | Scope::Server => {
                return Err(Reply::error("this command has no single key"));
            }
        };
        words[1..]
            .iter()
            .step_by(stride)
            .try_for_each(|key| check_key(key))?;
        if self.mode == Mode::Counter && command.writes && !is_among(ON_COUNTERS, name) {
            Self {
                is_sorted: false,
                ..self
            }
            .check_plain(name)?;
        }
        if self.mode == Mode::Counter && !self.is_sorted && name.starts_with('h') {
            return Err(Reply::error(
                "a hash of counters needs a bucket that is also sorted",
            ));
        }
        if self.is_sorted && is_among(ON_RANGES, name) {
            return Ok(Plan::Ranges);
        }
        if self.is_sorted && !is_among(ON_STRINGS, name) {
            return self.on_members(command, &words[1], &words[2..]);
        }
        let step = move |words: &[Bytes]| {
            (
                Name::plain(words[0].clone()),
                KeyCommand::new(command, apply, words[1..].to_vec()),
            )
        };
        Ok(Plan::Steps(
            Box::new(words[1..].chunks(stride).map(step)),
            joined,
        ))
    }

    /// Plans a command on some fields of a hash, or members of a set.
    fn on_members<'a>(
        self,
        command: &'a CommandSpec,
        key: &'a Bytes,
        rest: &'a [Bytes],
    ) -> Result<Plan<'a>, Reply> {
        let name = command.name;
        // The command on a string that stands for it, the arguments for each member, and the reply.
        let (same, stride, joined) = match name {
            "hget" => ("get", 1, None),
            "hmget" => ("get", 1, Some(Joined::Array)),
            "hstrlen" => ("strlen", 1, None),
            "hexists" | "sismember" => ("exists", 1, None),
            "smismember" => ("exists", 1, Some(Joined::Array)),
            "hdel" | "srem" => ("del", 1, Some(Joined::Sum)),
            "hset" => ("set", 2, Some(Joined::Sum)),
            "hmset" => ("set", 2, Some(Joined::Ok)),
            "sadd" => ("set", 1, Some(Joined::Sum)),
            "hincrby" if matches!(self.mode, Mode::Strong | Mode::Counter) => ("incrby", 2, None),
            "hsetnx" if self.mode == Mode::Strong => ("setnx", 2, None),
            "hincrbyfloat" if self.mode == Mode::Strong => ("incrbyfloat", 2, None),
            "hincrby" | "hsetnx" | "hincrbyfloat" => {
                return Err(Reply::error(&format!(
                    "'{name}' needs a bucket in strong mode"
                )));
            }
            _ => return self.check_plain(name).map(|()| Plan::Ranges),
        };
        if !rest.len().is_multiple_of(stride) {
            return Err(Reply::wrong_number(name));
        }
        let letter = if name.starts_with('h') { FIELD } else { MEMBER };
        let most = SORT_BYTES_MAX - 1;
        if rest
            .iter()
            .step_by(stride)
            .any(|member| member.len() > most)
        {
            return Err(Reply::error(&format!(
                "a field or member has at most {most} bytes here"
            )));
        }
        let step = move |words: &[Bytes]| {
            let item = Name::new(key.clone(), [letter, &words[0]].concat());
            let rest = words[1..].to_vec();
            let step = match same {
                "set" => Some(by_presence(command, replace, rest)),
                "exists" => Some(by_presence(command, keys::exists, rest)),
                _ => KeyCommand::named(same, rest),
            };
            (item, step.expect("the table has these commands"))
        };
        Ok(Plan::Steps(Box::new(rest.chunks(stride).map(step)), joined))
    }
}

fn by_presence(command: &CommandSpec, apply: Apply, rest: Words) -> KeyCommand {
    let mut step = KeyCommand::new(command, apply, rest);
    step.known = Shortcut::Presence;
    step
}

/// Writes a field or member, and replies whether it is new. It writes even one that is there, so that an add
/// wins over a concurrent removal.
#[expect(
    clippy::unnecessary_wraps,
    reason = "all commands have the same signature"
)]
fn replace(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let is_new = !entry.delete();
    entry.store(Value::String(rest.first().cloned().unwrap_or_default()));
    Ok(Reply::flag(is_new))
}
