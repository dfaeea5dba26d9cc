//! The sandboxed Lua VM.
//!
//! Creating a VM costs far more than running a short script, so each thread reuses one. No state leaks
//! between scripts: they see only the read-only tables that `library.lua` returns. Only `KEYS`, `ARGV` and
//! the random number generator are mutable, and these are reset for each run.

use std::{cell::RefCell, rc::Rc};

use bytes::Bytes;
use mlua::{
    Error, FromLuaMulti, Function, IntoLua, Lua, LuaOptions, LuaString, MultiValue, Result, StdLib,
    Table, Value, VmState,
    chunk::{ChunkMode, Compiler},
};

use super::{
    interrupt_checks, json,
    limits::{BYTES_PER_CPU_STEP, HostAllocationBudget, MEMORY_BYTES_MAX, ScriptResourceMeter},
    lua_conversion::{self, LuaReplyConverter},
    redis_call::RedisCallContext,
};
use crate::{resp::Reply, value::KeyState};

/// A VM is not reused if its heap exceeds this size after a script, so that idle threads use little memory.
const REUSABLE_VM_HEAP_BYTES_MAX: usize = 4 << 20;
/// The error that Luau raises when an allocation would exceed the memory limit.
const OUT_OF_MEMORY_MESSAGE: &str = "not enough memory";
/// The steps charged for a caught error. Luau implements errors as C++ exceptions, which are slow.
const CAUGHT_ERROR_STEP_COST: usize = 200;

thread_local! {
    static IDLE_VM: RefCell<Option<LuaVm>> = const { RefCell::new(None) };
}

pub(super) fn sha1_hex(bytes: &[u8]) -> String {
    sha1_smol::Sha1::from(bytes).digest().to_string()
}

/// Compiles a script to interruptible bytecode, or returns the compiler's error message.
pub(super) fn compile(source: &[u8]) -> std::result::Result<Vec<u8>, String> {
    // Allow `@` only in strings and comments: `@native` enables the optimizer, which can take exponential
    // time. To check, compile a copy with each `@` replaced by a control character, which is invalid in code.
    if source.contains(&b'@') {
        let masked = |byte: &u8| if *byte == b'@' { 1 } else { *byte };
        let probe: Vec<u8> = source.iter().map(masked).collect();
        compile_unoptimized(&probe).map_err(|why| why.replace('\x01', "@"))?;
    }
    interrupt_checks::insert_checks_in_bytecode(&compile_unoptimized(source)?).ok_or_else(|| {
        "user_script: a branch or loop is too long; move a part into a function".to_owned()
    })
}

fn compile_unoptimized(source: &[u8]) -> std::result::Result<Vec<u8>, String> {
    // The optimizer replaces library calls with unmetered built-ins. A `--!optimize` comment before the first
    // statement would enable it, so prepend an empty statement.
    let compiler = Compiler::new().set_optimization_level(0);
    let bytecode = compiler.compile([b"do end ", source].concat());
    bytecode.map_err(|error| {
        if let Error::SyntaxError { message, .. } = error {
            format!("user_script:{message}")
        } else {
            error.to_string()
        }
    })
}

/// How a script has ended.
pub(super) struct ScriptOutcome {
    /// The script's reply, or the error that has ended it.
    pub(super) result: std::result::Result<Reply, String>,
    /// The line of the error, if it is known.
    pub(super) line: Option<usize>,
    /// The copy of the key's state, with the script's writes.
    pub(super) state: KeyState,
}

/// Runs bytecode from [`compile`] on this thread's Lua VM.
pub(super) fn run(
    bytecode: &[u8],
    keys: &[Bytes],
    args: &[Bytes],
    access: RedisCallContext,
    meter: ScriptResourceMeter,
) -> ScriptOutcome {
    // Take the VM out of the thread-local cache, so that it is not reused after a panic.
    let vm = IDLE_VM.take().unwrap_or_else(|| {
        LuaVm::new().expect("the library is valid, and has no limit of memory yet")
    });
    vm.running.replace(Some(RunningScriptState { access, meter, line: None }));
    let returned = vm.call_script(bytecode, keys, args);
    let mut run = vm.running.take().expect("only this function takes the run");
    let result = returned.and_then(|(is_ok, value)| {
        if is_ok {
            run.return_value_to_reply(&vm.lua, &value).map(Ok)
        } else {
            run.uncaught_error_text(&value).map(Err)
        }
    });
    // Luau itself fails only when out of memory. Any other limit has already set `abort_error`.
    let result = result.unwrap_or_else(|_| Err(run.meter.abort_for_memory_limit().to_string()));
    let is_clean = vm.set_keys_and_argv(Value::Nil, Value::Nil).is_ok();
    if is_clean
        && run.meter.abort_error.is_none()
        && vm.lua.used_memory() <= REUSABLE_VM_HEAP_BYTES_MAX
    {
        IDLE_VM.set(Some(vm));
    }
    ScriptOutcome {
        result: run.meter.abort_error.map_or(result, Err),
        line: run.line,
        state: run.access.state,
    }
}

/// The state of the script that is running.
struct RunningScriptState {
    access: RedisCallContext,
    meter: ScriptResourceMeter,
    /// The line of the error that the script has not caught.
    line: Option<usize>,
}

impl RunningScriptState {
    fn return_value_to_reply(&mut self, lua: &Lua, value: &Value) -> Result<Reply> {
        let mut converter = LuaReplyConverter {
            lua,
            meter: &mut self.meter,
            budget: &mut HostAllocationBudget::new("reply"),
            is_resp3: self.access.is_resp3,
        };
        converter.lua_to_reply(value, 0)
    }

    /// Aborts the script if `error` means out of memory. Rust errors reach Lua only for that reason, or after
    /// the script has already been aborted.
    fn abort_if_out_of_memory(&mut self, error: &Value) -> Result<()> {
        if error.is_error() || error.as_string().is_some_and(|text| *text == OUT_OF_MEMORY_MESSAGE)
        {
            return Err(self.meter.abort_for_memory_limit());
        }
        Ok(())
    }

    /// Returns the text for an error that the script has not caught.
    fn uncaught_error_text(&mut self, error: &Value) -> Result<String> {
        self.abort_if_out_of_memory(error)?;
        if let Some(table) = error.as_table()
            && let Value::String(text) = table.raw_get("err")?
        {
            return Ok(lua_conversion::truncate_to_single_line(&text));
        }
        let text = error.as_string().map(lua_conversion::truncate_to_single_line);
        let text = text.unwrap_or_else(|| "unknown error".to_owned());
        // Capitalise this message, as Redis does.
        let text = text.replace("attempt to modify a readonly", "Attempt to modify a readonly");
        Ok(format!("ERR {text}"))
    }
}

type SharedRunState = Rc<RefCell<Option<RunningScriptState>>>;

struct LuaVm {
    /// The global variables of scripts.
    globals: Table,
    /// Takes a script and a seed, and returns what `xpcall` returns.
    launcher: Function,
    running: SharedRunState,
    lua: Lua,
}

impl LuaVm {
    fn new() -> Result<Self> {
        let libraries = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::BIT;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let running = SharedRunState::default();
        let natives = NativeFunctions { lua: &lua, running: &running, table: lua.create_table()? };
        natives.register_all_functions()?;
        // Compile the library without line numbers, so that errors report a line of the user's script.
        let compiler = Compiler::new().set_optimization_level(0).set_debug_level(0);
        let library = lua.load(include_str!("library.lua")).set_name("=library");
        let (globals, launcher) = library.set_compiler(compiler).call(natives.table)?;
        lua.gc_stop();
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        let metered = Rc::clone(&running);
        lua.set_interrupt(move |lua| {
            if let Some(run) = &mut *metered.borrow_mut() {
                run.meter.on_vm_interrupt(lua)?;
            }
            Ok(VmState::Continue)
        });
        Ok(Self { globals, launcher, running, lua })
    }

    fn set_keys_and_argv(&self, keys: Value, args: Value) -> Result<()> {
        self.globals.set_readonly(false);
        self.globals.raw_set("KEYS", keys)?;
        self.globals.raw_set("ARGV", args)?;
        self.globals.set_readonly(true);
        Ok(())
    }

    fn create_string_array(&self, words: &[Bytes]) -> Result<Value> {
        let table = self.lua.create_table_with_capacity(words.len(), 0)?;
        for (word, position) in words.iter().zip(1..) {
            // Check the limits for each string, because interning is quadratic if hashes collide.
            if let Some(run) = &mut *self.running.borrow_mut() {
                run.meter.charge_steps(1)?;
            }
            table.raw_seti(position, self.lua.create_string(word)?)?;
        }
        Ok(Value::Table(table))
    }

    /// Returns true and the script's value, or false and its error.
    fn call_script(
        &self,
        bytecode: &[u8],
        keys: &[Bytes],
        args: &[Bytes],
    ) -> Result<(bool, Value)> {
        let seed = self.running.borrow_mut().as_mut().map(|run| {
            run.meter.record_initial_heap(&self.lua);
            // Luau takes a seed of 31 bits.
            run.access.env.random() >> 33
        });
        self.set_keys_and_argv(self.create_string_array(keys)?, self.create_string_array(args)?)?;
        let chunk = self.lua.load(bytecode).set_mode(ChunkMode::Binary);
        let chunk = chunk.set_name("@user_script").set_environment(self.globals.clone());
        self.launcher.call((chunk.into_function()?, seed))
    }
}

/// Collects the functions that `library.lua` gets from Rust.
struct NativeFunctions<'a> {
    lua: &'a Lua,
    running: &'a SharedRunState,
    table: Table,
}

impl NativeFunctions<'_> {
    /// Registers a Rust function, which must not call Lua code. In Lua, it returns its value, or nil and an
    /// error message. Raising the error instead would allocate an object outside the VM's memory limit.
    fn register_function<A: FromLuaMulti, R: IntoLua>(
        &self,
        name: &str,
        native: impl Fn(&Lua, &mut RunningScriptState, A) -> Result<R> + 'static,
    ) -> Result<()> {
        let running = Rc::clone(self.running);
        let function = self.lua.create_function(move |lua, args: MultiValue| {
            let mut running = running.borrow_mut();
            let run = running.as_mut().ok_or_else(|| Error::runtime("no script is running"))?;
            let result = lua.unpack_multi(args).and_then(|args| native(lua, run, args));
            let error = match result.and_then(|value| value.into_lua(lua)) {
                Ok(value) => return Ok((value, None)),
                Err(Error::RuntimeError(message)) => message,
                Err(Error::MemoryError(_) | Error::StackError) => {
                    run.meter.abort_for_memory_limit().to_string()
                }
                Err(other) => other.to_string(),
            };
            Ok((Value::Nil, Some(error)))
        })?;
        self.table.raw_set(name, function)
    }

    fn register_all_functions(&self) -> Result<()> {
        self.table.raw_set("null", Value::NULL)?;
        self.register_function("call", |lua, run, args| {
            run.access.pcall(lua, &mut run.meter, args)
        })?;
        self.register_function("setresp", |_, run, version: Value| {
            let version = version.as_integer().filter(|version| [2, 3].contains(version));
            let version = version.ok_or_else(|| Error::runtime("RESP version must be 2 or 3."))?;
            run.access.is_resp3 = version == 3;
            Ok(Value::Nil)
        })?;
        self.register_function("sha1hex", |_, run, text: Option<LuaString>| {
            let text = text.ok_or_else(|| Error::runtime("wrong number of arguments"))?;
            let bytes = text.as_bytes();
            run.meter.charge_steps(20 + bytes.len() * 16 / BYTES_PER_CPU_STEP)?;
            Ok(sha1_hex(&bytes))
        })?;
        self.register_function("encode", |lua, run, value: Value| {
            lua.create_string(json::encode(&value, &mut run.meter)?)
        })?;
        self.register_function("decode", |lua, run, text: LuaString| {
            json::decode(lua, &text.as_bytes(), &mut run.meter)
        })?;
        self.register_function("spend", |_, run, steps| {
            run.meter.charge_steps(float_to_step_count(steps)).map(|()| true)
        })?;
        self.register_function("weigh", |_, run, steps| {
            run.meter.increase_interrupt_step_cost(float_to_step_count(steps));
            Ok(true)
        })?;
        self.register_function("caught", |_, run, error: Value| {
            run.abort_if_out_of_memory(&error)?;
            run.meter.charge_steps(CAUGHT_ERROR_STEP_COST).map(|()| true)
        })?;
        // Records the line of an uncaught error, skipping the library's frames, which have no line numbers.
        self.register_function("locate", |lua, run, error: Value| {
            let line = |level| lua.inspect_stack(level, |frame| frame.current_line().unwrap_or(0));
            run.line = (0..16).map_while(line).find(|line| *line > 0);
            Ok(error)
        })
    }
}

/// Converts an untrusted step count, computed from a script's arguments. NaN counts as the maximum.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn float_to_step_count(steps: f64) -> usize {
    if steps.is_nan() { usize::MAX } else { steps as usize }
}
