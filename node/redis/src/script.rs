//! Lua scripts on one key, as `EVAL` runs them.
//!
//! A [`Script`] is compiled once. A [`ScriptCall`] runs it on a copy of the key's state, and keeps the copy
//! only if the script succeeds. A call is therefore atomic, and can be retried after a write conflict.
//!
//! The language is Luau, a Lua 5.1 derivative designed for untrusted code. `sandbox` sets up the VM, `limits`
//! meters resource use, `redis_call` executes the script's Redis commands, and `interrupt_checks` makes all
//! code interruptible.

mod interrupt_checks;
mod json;
mod limits;
mod lua_conversion;
mod redis_call;
mod sandbox;

use std::sync::Arc;

use bytes::Bytes;

pub use self::limits::MEMORY_BYTES_MAX;
use self::{limits::ScriptResourceMeter, redis_call::RedisCallContext, sandbox::ScriptOutcome};
use crate::{
    commands::{CommandEnv, ExecutionDeadline},
    resp::Reply,
    value::KeyState,
};

/// The maximum size of a script's source, in bytes. The compiler has no other limit on its time and memory.
pub const SOURCE_BYTES_MAX: usize = 64 << 10;

/// The stack size needed to run a [`ScriptCall`], in bytes. Luau nests at most 200 native calls, and the
/// innermost may recurse another 200 levels for a pattern or JSON.
pub const RUN_STACK_BYTES: usize = 4 << 20;
/// The compiler's stack size per byte of source. The compiler recurses over the syntax tree, whose depth is
/// bounded only by the source length. The deepest known scripts need a tenth of this, in both debug and
/// release builds.
const STACK_PER_SOURCE_BYTE: usize = 2 << 10;

/// Redis's shebang flags other than `no-writes`. They concern server states that Quorate does not have.
const IGNORED_SHEBANG_FLAGS: [&str; 4] =
    ["allow-cross-slot-keys", "allow-oom", "allow-stale", "no-cluster"];

/// Returns the name of a script: the SHA-1 of its source, in lower-case hexadecimal.
#[must_use]
pub fn script_sha1_hex(source: &[u8]) -> String {
    sandbox::sha1_hex(source)
}

/// A compiled script.
#[derive(Debug)]
pub struct Script {
    sha: String,
    bytecode: Box<[u8]>,
    /// Whether the script may write, by its `#!` line. `None` if it has no such line.
    writes: Option<bool>,
}

impl Script {
    /// Returns the stack that a thread needs to compile this source, in bytes. An ordinary script touches
    /// little of it.
    #[must_use]
    pub fn stack_bytes_to_compile(source: &[u8]) -> usize {
        RUN_STACK_BYTES + source.len().min(SOURCE_BYTES_MAX) * STACK_PER_SOURCE_BYTE
    }

    /// Compiles a script. Call this on a thread with [enough stack](Self::stack_bytes_to_compile): an
    /// overflow ends the process.
    ///
    /// # Errors
    ///
    /// If the source is too long, is bytecode, or has an error in its syntax or its `#!` line.
    pub fn compile(source: Bytes) -> Result<Self, Reply> {
        let invalid =
            |why: &str| Reply::error(&format!("Error compiling script (new function): {why}"));
        if source.len() > SOURCE_BYTES_MAX {
            return Err(invalid(&format!("a script must be at most {SOURCE_BYTES_MAX} bytes")));
        }
        // Reject bytecode, and NUL bytes, at which the compiler would silently truncate the source.
        if source.starts_with(b"\x1b") || source.contains(&0) {
            return Err(invalid("a script must be text, not bytecode; write a zero byte as \\0"));
        }
        let (writes, body) = parse_shebang(&source)?;
        let bytecode = sandbox::compile(body).map_err(|why| invalid(&why))?;
        Ok(Self { sha: script_sha1_hex(&source), bytecode: bytecode.into(), writes })
    }

    /// Returns the SHA-1 of the source, in lower-case hexadecimal.
    #[must_use]
    pub fn sha(&self) -> &str {
        &self.sha
    }

    /// Returns the bytes of memory that the script holds.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.sha.len() + self.bytecode.len()
    }
}

/// Parses the optional `#!` line. Returns whether it allows writes, and the remaining source, which includes
/// the line break so that line numbers are preserved.
fn parse_shebang(source: &[u8]) -> Result<(Option<bool>, &[u8]), Reply> {
    if !source.starts_with(b"#!") {
        return Ok((None, source));
    }
    let end = source.iter().position(|byte| *byte == b'\n');
    let (line, body) = source.split_at(end.ok_or_else(|| Reply::error("Invalid script shebang"))?);
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_ascii_whitespace();
    let reject = |what: &str, word: &str| Reply::error(&format!("{what}: {word}"));
    if let Some(engine) = words.next().filter(|engine| *engine != "#!lua") {
        return Err(reject("Unexpected engine in script shebang", engine));
    }
    let mut writes = true;
    for option in words {
        let flags = option.strip_prefix("flags=");
        let flags = flags.ok_or_else(|| reject("Unknown lua shebang option", option))?;
        for flag in flags.split_terminator(',') {
            if flag == "no-writes" {
                writes = false;
            } else if !IGNORED_SHEBANG_FLAGS.contains(&flag) {
                return Err(reject("Unexpected flag in script shebang", flag));
            }
        }
    }
    Ok((Some(writes), body))
}

/// A script with its arguments.
#[derive(Clone, Debug)]
pub struct ScriptCall {
    /// The script.
    pub script: Arc<Script>,
    /// `KEYS`. The script may touch only the first.
    pub keys: Vec<Bytes>,
    /// `ARGV`.
    pub args: Vec<Bytes>,
    /// True for `EVAL_RO` and `EVALSHA_RO`.
    pub read_only: bool,
}

impl ScriptCall {
    /// True if the call may change its key.
    #[must_use]
    pub fn may_write(&self) -> bool {
        !self.read_only && self.script.writes != Some(false)
    }

    /// Runs the script on the state of its first key, and returns its reply. The state stays as it is if the
    /// script raises an error, exceeds a limit or touches another key.
    ///
    /// The limits count steps and bytes rather than time, so the result does not depend on machine speed.
    pub fn run(&self, entry: &mut KeyState, env: &mut CommandEnv) -> Reply {
        self.run_with_deadline(entry, env, || false)
    }

    /// Like [`run`](Self::run), but also aborts the script once `is_late` returns true. That callback is
    /// polled at every step, and must be cheap. Both methods also stop at the deadline of `env`.
    ///
    /// A server needs a time limit against hostile scripts, because the step count ignores operand sizes:
    /// comparing two huge strings counts the same as comparing two numbers.
    pub fn run_with_deadline(
        &self,
        entry: &mut KeyState,
        env: &mut CommandEnv,
        is_late: impl Fn() -> bool + 'static,
    ) -> Reply {
        if self.read_only && self.script.writes == Some(true) {
            return Reply::error("Can not execute a script with write flag using *_ro command.");
        }
        let mut own_env = CommandEnv::new(env.random());
        own_env.time_ms = env.time_ms;
        own_env.ttl_ms = env.ttl_ms;
        let access = RedisCallContext::new(self.keys.first(), entry, own_env, self.may_write());
        let deadline = env.deadline.clone();
        let is_late =
            move || is_late() || deadline.as_deref().is_some_and(ExecutionDeadline::has_passed);
        let meter = ScriptResourceMeter::new(self.script.bytecode.len(), Box::new(is_late));
        let ScriptOutcome { result, line, state } =
            sandbox::run(&self.script.bytecode, &self.keys, &self.args, access, meter);
        match result {
            Ok(reply) => {
                if state.changed {
                    *entry = state;
                }
                reply
            }
            Err(error) => {
                let position = line.map(|line| format!(", on @user_script:{line}"));
                let sha = self.script.sha();
                let position = position.unwrap_or_default();
                // Mention the rollback in the error, because Redis would have kept the writes.
                let undone = if state.changed { " Its writes were undone." } else { "" };
                Reply::Error(format!("{error} script: {sha}{position}.{undone}"))
            }
        }
    }
}

#[cfg(test)]
mod tests;
