//! The commands that a script calls, carried out on a copy of its key's state.

use bytes::Bytes;
use mlua::{Error, Lua, MultiValue, Result, Value as LuaValue};

use super::{
    convert::Converter,
    meter::{Allowance, MEMORY, Meter, STEP_BYTES},
};
use crate::{
    command::{self, KeyCommand, Scope},
    commands::{Env, no_time, parse_float},
    resp::Reply,
    value::{KeyState, Value},
};

/// The maximum number of commands that a script calls.
const CALLS_MAX: usize = 100_000;
/// The commands of the server that read or write other keys.
const ON_OTHER_KEYS: &str =
    "copy dbsize flushall flushdb keys randomkey scan sdiff sinter sintercard sunion";
/// A script cannot wait, so a blocking pop acts as the command without the `b`.
const BLOCKING: [&str; 4] = ["blpop", "brpop", "bzpopmax", "bzpopmin"];

/// A script's access to its key.
pub(super) struct Access {
    key: Option<Bytes>,
    /// The copy. It counts as changed only if this script has written.
    pub(super) state: KeyState,
    pub(super) env: Env,
    writes: bool,
    /// True after `redis.setresp(3)`.
    pub(super) is_resp3: bool,
    calls: usize,
    moved: Allowance,
}

impl Access {
    pub(super) fn new(key: Option<&Bytes>, state: &KeyState, env: Env, writes: bool) -> Self {
        Self {
            key: key.cloned(),
            state: KeyState {
                changed: false,
                ..state.clone()
            },
            env,
            writes,
            is_resp3: false,
            calls: 0,
            moved: Allowance::new("commands and their replies"),
        }
    }

    /// `redis.pcall`. Fails only if the script must end; the error of a command is a value.
    pub(super) fn call(
        &mut self,
        lua: &Lua,
        meter: &mut Meter,
        args: MultiValue,
    ) -> Result<LuaValue> {
        self.calls += 1;
        if self.calls > CALLS_MAX {
            return Err(meter.exceed(&format!("{CALLS_MAX} commands")));
        }
        let mut converter = self.converter(lua, meter);
        let words = args.iter().map(|value| converter.word(value));
        let reply = match words.collect::<Result<Option<Vec<_>>>>()? {
            None => Reply::error("Lua redis lib command arguments must be strings or integers"),
            Some(words) if words.is_empty() => {
                Reply::error("Please specify at least one argument for this redis lib call")
            }
            Some(words) => self.command(&words, meter)?,
        };
        // A script that went on without the time could grant a lock that never expires.
        if let Reply::Error(error) = &reply
            && reply == no_time()
        {
            return Err(meter.stop(format!("{error}; nothing was applied.")));
        }
        self.converter(lua, meter).value(reply)
    }

    fn converter<'a>(&'a mut self, lua: &'a Lua, meter: &'a mut Meter) -> Converter<'a> {
        Converter {
            lua,
            meter,
            allowance: &mut self.moved,
            is_resp3: self.is_resp3,
        }
    }

    fn command(&mut self, words: &[Bytes], meter: &mut Meter) -> Result<Reply> {
        let is_called = |name: &&str| words[0].eq_ignore_ascii_case(name.as_bytes());
        if let Some(name) = BLOCKING.into_iter().find(is_called) {
            return self.pop(name, &words[1..], meter);
        }
        let command = match command::find(words) {
            Ok(command) => command,
            Err(Reply::Error(error)) if error.starts_with("ERR unknown") => {
                return Ok(Reply::error("Unknown Redis command called from script"));
            }
            Err(_) => return Ok(wrong_number()),
        };
        let name = command.name;
        let (apply, stride, joined) = if let Scope::Key(apply) = command.scope {
            (apply, words.len() - 1, None)
        } else if let Scope::Each(apply, stride, joined) = command.scope {
            (apply, stride, Some(joined))
        } else if matches!(command.scope, Scope::Several)
            || ON_OTHER_KEYS.split(' ').any(|other| other == name)
        {
            return Err(refuse(&format!("'{name}' works on several"), meter));
        } else {
            return Ok(self.without_key(name, &words[1..]));
        };
        self.check_keys(words[1..].iter().step_by(stride), meter)?;
        if command.writes && !self.writes {
            return Ok(Reply::error(
                "Write commands are not allowed from read-only scripts.",
            ));
        }
        let mut replies = Vec::new();
        for part in words[1..].chunks(stride) {
            meter.spend(self.cost(name, &part[1..]))?;
            let step = KeyCommand::new(command, apply, part[1..].to_vec());
            replies.push(step.run(&mut self.state, &mut self.env));
        }
        // `SETRANGE` and `SETBIT` make a large string from short arguments.
        if matches!(&self.state.value, Some(Value::String(bytes)) if bytes.len() > MEMORY) {
            return Err(meter.out_of_memory());
        }
        Ok(match joined {
            Some(joined) => command::join(replies, joined, false),
            None => replies.swap_remove(0),
        })
    }

    /// Estimates the steps of a command. Most commands go through the whole value.
    fn cost(&self, name: &str, rest: &[Bytes]) -> usize {
        let (elements, bytes) = match &self.state.value {
            None => (0, 0),
            Some(Value::String(bytes)) => (0, bytes.len()),
            Some(Value::Hash(fields)) => (fields.len(), fields.keys().map(Bytes::len).sum()),
            Some(Value::Set(members)) => (members.len(), members.iter().map(Bytes::len).sum()),
            Some(Value::Sorted(members)) => (members.len(), members.keys().map(Bytes::len).sum()),
            Some(Value::List(elements)) => (elements.len(), elements.iter().map(Bytes::len).sum()),
        };
        let passes = match name {
            // Each byte of a pattern may be tried on each byte of a name.
            "hscan" | "sscan" | "zscan" => rest.iter().map(Bytes::len).sum(),
            "bitcount" => 64,
            _ => 1,
        };
        elements + bytes.saturating_mul(passes) / STEP_BYTES
    }

    fn check_keys<'a>(
        &self,
        mut keys: impl Iterator<Item = &'a Bytes>,
        meter: &mut Meter,
    ) -> Result<()> {
        let Some(other) = keys.find(|key| Some(*key) != self.key.as_ref()) else {
            return Ok(());
        };
        let other = other[..other.len().min(128)].escape_ascii();
        Err(refuse(&format!("this one touched '{other}'"), meter))
    }

    /// A blocking pop. `rest` has its keys and its timeout.
    fn pop(&mut self, name: &'static str, rest: &[Bytes], meter: &mut Meter) -> Result<Reply> {
        let [keys @ .., timeout] = rest else {
            return Ok(wrong_number());
        };
        let Some(key) = keys.first() else {
            return Ok(wrong_number());
        };
        self.check_keys(keys.iter(), meter)?;
        match parse_float(timeout) {
            None => return Ok(Reply::error("timeout is not a float or out of range")),
            Some(seconds) if seconds < 0.0 => return Ok(Reply::error("timeout is negative")),
            Some(_) => {}
        }
        let popped = self.command(&[Bytes::from(&name[1..]), key.clone()], meter)?;
        let items = if let Reply::Array(items) = popped {
            items
        } else if let Reply::Bulk(_) = popped {
            vec![popped]
        } else if let Reply::Error(_) = popped {
            return Ok(popped);
        } else {
            Vec::new()
        };
        if items.is_empty() {
            return Ok(Reply::NilArray);
        }
        Ok(Reply::Array(
            [vec![Reply::Bulk(key.clone())], items].concat(),
        ))
    }

    fn without_key(&self, name: &str, rest: &[Bytes]) -> Reply {
        match (name, rest) {
            ("ping", []) => Reply::Simple("PONG"),
            ("ping" | "echo", [text]) => Reply::Bulk(text.clone()),
            ("ping", _) => wrong_number(),
            ("time", _) => self.env.time_ms.map_or_else(no_time, |now_ms| {
                let parts = [now_ms / 1_000, now_ms % 1_000 * 1_000];
                Reply::Array(parts.map(|part| Reply::text(part.to_string())).into())
            }),
            _ => Reply::error("This Redis command is not allowed from script"),
        }
    }
}

fn wrong_number() -> Reply {
    Reply::error("Wrong number of args calling Redis command from script")
}

/// Ends a script that wants another key than its own.
fn refuse(why: &str, meter: &mut Meter) -> Error {
    meter.stop(format!(
        "ERR only one key changes at a time: a script has KEYS[1], but {why}; nothing was applied."
    ))
}
