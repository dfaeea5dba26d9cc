//! Executes a script's `redis.call` commands on a copy of its key's state.

use bytes::Bytes;
use mlua::{Error, Lua, MultiValue, Result, Value as LuaValue};

use super::{
    limits::{BYTES_PER_CPU_STEP, HostAllocationBudget, ScriptResourceMeter},
    lua_conversion::LuaReplyConverter,
};
use crate::{
    command::{
        self, BlockingPop, CommandHandler, CommandSpec, CpuCostModel, KeyCommand, ServerCommand,
    },
    commands::{CommandEnv, clock_unsynced_error},
    resp::Reply,
    value::{KeyState, Value},
};

/// The maximum number of commands that a script calls.
const CALLS_MAX: usize = 100_000;

/// A script's access to its key.
pub(super) struct RedisCallContext {
    key: Option<Bytes>,
    /// A working copy of the key's state. Its `changed` flag reflects only this script's writes.
    pub(super) state: KeyState,
    pub(super) env: CommandEnv,
    writes: bool,
    /// True after `redis.setresp(3)`.
    pub(super) is_resp3: bool,
    calls: usize,
    command_budget: HostAllocationBudget,
}

impl RedisCallContext {
    pub(super) fn new(
        key: Option<&Bytes>,
        state: &KeyState,
        env: CommandEnv,
        writes: bool,
    ) -> Self {
        Self {
            key: key.cloned(),
            state: KeyState { changed: false, ..state.clone() },
            env,
            writes,
            is_resp3: false,
            calls: 0,
            command_budget: HostAllocationBudget::new("commands and their replies"),
        }
    }

    /// Implements `redis.pcall`. Returns command errors as Lua values, and fails only to abort the
    /// script.
    pub(super) fn pcall(
        &mut self,
        lua: &Lua,
        meter: &mut ScriptResourceMeter,
        lua_args: MultiValue,
    ) -> Result<LuaValue> {
        self.calls += 1;
        if self.calls > CALLS_MAX {
            return Err(meter.abort_for_exceeded_limit(&format!("{CALLS_MAX} commands")));
        }
        let mut converter = self.converter(lua, meter);
        let argv = lua_args.iter().map(|value| converter.lua_to_argument(value));
        let reply = match argv.collect::<Result<Option<Vec<_>>>>()? {
            None => Reply::error("Lua redis lib command arguments must be strings or integers"),
            Some(argv) if argv.is_empty() => {
                Reply::error("Please specify at least one argument for this redis lib call")
            }
            Some(argv) => self.dispatch_command(&argv, meter)?,
        };
        // Abort if the clock is unsynchronized: ignoring a failed `EXPIRE` could leave a permanent lock.
        if let Reply::Error(error) = &reply
            && reply == clock_unsynced_error()
        {
            return Err(meter.abort(format!("{error}; nothing was applied.")));
        }
        self.converter(lua, meter).reply_to_lua(reply)
    }

    fn converter<'a>(
        &'a mut self,
        lua: &'a Lua,
        meter: &'a mut ScriptResourceMeter,
    ) -> LuaReplyConverter<'a> {
        LuaReplyConverter { lua, meter, budget: &mut self.command_budget, is_resp3: self.is_resp3 }
    }

    fn dispatch_command(
        &mut self,
        argv: &[Bytes],
        meter: &mut ScriptResourceMeter,
    ) -> Result<Reply> {
        let command = match command::lookup_and_check_arity(argv) {
            Ok(command) => command,
            Err(_) if argv.first().and_then(|name| command::lookup(name)).is_none() => {
                return Ok(Reply::error("Unknown Redis command called from script"));
            }
            Err(_) => return Ok(wrong_arity_error()),
        };
        let arguments = &argv[1..];
        let is_forbidden = command.may_write() && !self.writes;
        match command.handler {
            CommandHandler::Key(apply, split) => {
                self.check_keys_match_script_key(
                    split.split_arguments(arguments).map(|part| &part[0]),
                    meter,
                )?;
                if is_forbidden {
                    return Ok(read_only_error());
                }
                let mut replies = Vec::new();
                for part in split.split_arguments(arguments) {
                    let step = command.build_partial_key_command(apply, part[1..].to_vec());
                    replies.push(self.run_key_command(
                        &step,
                        self.estimate_cpu_steps(command, &part[1..]),
                        meter,
                    )?);
                }
                Ok(match split.reply_combiner() {
                    Some(joined) => command::combine_replies(replies, joined, false),
                    None => replies.swap_remove(0),
                })
            }
            // A script cannot wait, so a blocking pop makes one attempt.
            CommandHandler::Pop(pop) => {
                self.check_keys_match_script_key(
                    command.extract_keys(argv).into_iter().flatten(),
                    meter,
                )?;
                if let Err(error) = BlockingPop::parse_args(arguments) {
                    return Ok(error);
                }
                if is_forbidden {
                    return Ok(read_only_error());
                }
                self.run_key_command(
                    &pop.non_blocking_pop(arguments[0].clone()),
                    self.estimate_cpu_steps(command, &[]),
                    meter,
                )
            }
            CommandHandler::Keyspace(_) | CommandHandler::CrossKey => Err(
                abort_for_other_key_access(&format!("'{}' uses several keys", command.name), meter),
            ),
            CommandHandler::Server(command) => Ok(self.run_keyless_command(command, arguments)),
            CommandHandler::Script(_) | CommandHandler::Exec | CommandHandler::Subscription(_) => {
                Ok(not_allowed_error())
            }
        }
    }

    fn run_key_command(
        &mut self,
        step: &KeyCommand,
        cost: usize,
        meter: &mut ScriptResourceMeter,
    ) -> Result<Reply> {
        meter.charge_steps(cost)?;
        Ok(step.run(&mut self.state, &mut self.env))
    }

    /// Estimates a command's CPU cost in steps. Most commands scan the whole value.
    fn estimate_cpu_steps(&self, command: &CommandSpec, args: &[Bytes]) -> usize {
        let (elements, bytes) = match &self.state.value {
            None => (0, 0),
            Some(Value::String(bytes)) => (0, bytes.len()),
            Some(Value::Hash(fields)) => (fields.len(), fields.keys().map(Bytes::len).sum()),
            Some(Value::Set(members)) => (members.len(), members.iter().map(Bytes::len).sum()),
            Some(Value::Zset(members)) => (members.len(), members.keys().map(Bytes::len).sum()),
            Some(Value::List(elements)) => (elements.len(), elements.iter().map(Bytes::len).sum()),
        };
        let passes = match command.cost {
            // Each byte of a pattern may be tried on each byte of a name.
            CpuCostModel::Pattern => args.iter().map(Bytes::len).sum(),
            CpuCostModel::Bits => 64,
            CpuCostModel::Linear | CpuCostModel::Offset | CpuCostModel::Count => 1,
        };
        elements + bytes.saturating_mul(passes) / BYTES_PER_CPU_STEP
    }

    fn check_keys_match_script_key<'a>(
        &self,
        mut keys: impl Iterator<Item = &'a Bytes>,
        meter: &mut ScriptResourceMeter,
    ) -> Result<()> {
        let Some(other) = keys.find(|key| Some(*key) != self.key.as_ref()) else {
            return Ok(());
        };
        let other = other[..other.len().min(128)].escape_ascii();
        Err(abort_for_other_key_access(&format!("this one touched '{other}'"), meter))
    }

    fn run_keyless_command(&self, command: ServerCommand, args: &[Bytes]) -> Reply {
        match (command, args) {
            (ServerCommand::Ping, []) => Reply::Simple("PONG"),
            (ServerCommand::Ping | ServerCommand::Echo, [text]) => Reply::Bulk(text.clone()),
            (ServerCommand::Ping, _) => wrong_arity_error(),
            (ServerCommand::Time, _) => {
                self.env.time_ms.map_or_else(clock_unsynced_error, |now_ms| {
                    let parts = [now_ms / 1_000, now_ms % 1_000 * 1_000];
                    Reply::Array(parts.map(|part| Reply::bulk_text(part.to_string())).into())
                })
            }
            _ => not_allowed_error(),
        }
    }
}

fn not_allowed_error() -> Reply {
    Reply::error("This Redis command is not allowed from script")
}

fn read_only_error() -> Reply {
    Reply::error("Write commands are not allowed from read-only scripts.")
}

fn wrong_arity_error() -> Reply {
    Reply::error("Wrong number of args calling Redis command from script")
}

/// Aborts a script that accesses any key other than `KEYS[1]`.
fn abort_for_other_key_access(why: &str, meter: &mut ScriptResourceMeter) -> Error {
    meter.abort(format!(
        "ERR only one key changes at a time: a script may use only KEYS[1], but {why}; nothing \
         was applied."
    ))
}
