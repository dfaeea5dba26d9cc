//! Keeps the compiled scripts of a node, and turns `EVAL` into a step for a key's queue.

use std::{
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_redis::{
    ExecutionDeadline,
    command::{CommandSpec, KeyCommand, ScriptSource},
    key_queue::error_reply,
    resp::{ARGUMENT_BYTES_MAX, Reply},
    script::{Script, ScriptCall, script_sha1_hex},
};
use quorate_runtime::message::Role;

use super::{
    caller_identity::{RedisCaller, client_gone_error},
    key_queues::KeyQueues,
    per_user_lru::FairCache,
    script_limits::FIRST_ATTEMPT_CPU_TIME_MAX,
};

/// The maximum bytes of compiled scripts.
const CACHE_BYTES: usize = 8 << 20;
/// The memory of an entry in the cache, in addition to its script.
const CACHE_ENTRY_OVERHEAD_BYTES: usize = 192;
/// The longest time for a script, and for all slow scripts of one pipeline together. The engine's own limits
/// stop nearly every script earlier; this one is for work that they cannot count.
const SCRIPT_RUN_TIME_MAX: Duration = Duration::from_secs(2);

/// The time that the slow scripts of one connection have taken since it last had none in progress.
#[derive(Clone, Default)]
pub(super) struct SlowScriptTimeTracker(Arc<AtomicU64>);

/// A deadline that has already passed, which rolls a script back and defers it to a slow thread.
#[derive(Debug)]
struct ExpiredDeadline;

impl ExecutionDeadline for ExpiredDeadline {
    fn has_passed(&self) -> bool {
        true
    }
}

impl SlowScriptTimeTracker {
    pub(super) fn is_zero(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }

    /// Returns the step that runs `call`.
    pub(super) fn script_to_key_command(
        &self,
        caller: Arc<RedisCaller>,
        call: ScriptCall,
    ) -> KeyCommand {
        let spent_ms = self.0.clone();
        // Declare the maximum size, so that a script, which may be expensive, never runs on a request thread.
        KeyCommand::from_closure(call.may_write(), ARGUMENT_BYTES_MAX, move |entry, env| {
            if !call.may_write() && caller.disconnected.is_cancelled() {
                return error_reply(&client_gone_error());
            }
            // Roll back through an expired deadline. An error would let the rest of a transaction apply.
            if caller.aborted.is_cancelled() {
                env.deadline = Some(Arc::new(ExpiredDeadline));
                return Reply::Nil;
            }
            let first_slice = env.deadline.clone().filter(|deadline| !deadline.is_hard_deadline());
            let left = SCRIPT_RUN_TIME_MAX
                .saturating_sub(Duration::from_millis(spent_ms.load(Ordering::Relaxed)));
            if left.is_zero() {
                let message =
                    "TRYAGAIN earlier scripts of this client took too long; nothing was applied";
                return Reply::Error(message.to_owned());
            }
            // After one slow script, the later scripts of the pipeline skip the first time slice.
            if left < SCRIPT_RUN_TIME_MAX && first_slice.is_some() {
                env.deadline = Some(Arc::new(ExpiredDeadline));
                return Reply::Nil;
            }
            let began = Instant::now();
            let reply = call.run_with_deadline(entry, env, move || began.elapsed() > left);
            // Measure a first time slice by its CPU deadline, because a busy machine inflates wall time.
            let took = match first_slice {
                Some(first_slice) if first_slice.has_passed() => {
                    began.elapsed().min(FIRST_ATTEMPT_CPU_TIME_MAX)
                }
                Some(_) => Duration::ZERO,
                None => began.elapsed(),
            };
            if took >= FIRST_ATTEMPT_CPU_TIME_MAX {
                spent_ms.fetch_add(u64::try_from(took.as_millis()).unwrap_or(0), Ordering::Relaxed);
            }
            reply
        })
    }
}

/// Compiles a script on a thread of its own, so that the memory of a deep stack is freed afterwards.
fn compile(source: Bytes) -> Result<Script, Reply> {
    let compiler = thread::Builder::new()
        .name("compiler".to_owned())
        .stack_size(Script::stack_bytes_to_compile(&source))
        .spawn(|| Script::compile(source));
    let compiler = compiler.map_err(|error| {
        Reply::Error(format!(
            "TRYAGAIN the node cannot start a thread to compile the script ({error}); nothing was applied"
        ))
    })?;
    compiler.join().expect("a panic ends the process")
}

/// Each user's compiled scripts, by SHA-1. They are neither persisted nor replicated, because clients resend
/// a script after `NOSCRIPT`.
pub(super) struct CompiledScripts(Mutex<ScriptCache>);

type ScriptCache = FairCache<String, Arc<Script>>;

impl CompiledScripts {
    pub(super) fn new() -> Self {
        Self(Mutex::new(FairCache::new(CACHE_BYTES)))
    }

    fn lock_cache(&self) -> MutexGuard<'_, ScriptCache> {
        self.0.lock().expect("a panic ends the process")
    }

    fn find_by_sha(&self, user: &str, sha: &[u8]) -> Option<Arc<Script>> {
        let sha = std::str::from_utf8(sha.get(..40).filter(|_| sha.len() == 40)?).ok()?;
        self.lock_cache().get(user, &sha.to_ascii_lowercase())
    }

    async fn get_or_compile(
        &self,
        keys: &KeyQueues,
        user: &str,
        source: &Bytes,
    ) -> Result<Arc<Script>, Reply> {
        let is_short = source.len() <= quorate_redis::script::SOURCE_BYTES_MAX;
        if is_short && let Some(script) = self.find_by_sha(user, script_sha1_hex(source).as_bytes())
        {
            return Ok(script);
        }
        let source = source.clone();
        let script = Arc::new(keys.quotas.run_blocking(user, || compile(source)).await?);
        let bytes = CACHE_ENTRY_OVERHEAD_BYTES + script.memory_bytes();
        self.lock_cache().put(user, script.sha().to_owned(), script.clone(), bytes);
        Ok(script)
    }

    /// Reads `EVAL JAVASCRIPT_CONTENT_TYPE COUNT KEY... ARGUMENT...`, or one of its other forms.
    pub(super) async fn parse_eval(
        &self,
        keys: &KeyQueues,
        user: &str,
        command: &CommandSpec,
        source: ScriptSource,
        args: &[Bytes],
    ) -> Result<ScriptCall, Reply> {
        let count = std::str::from_utf8(&args[1]).ok().and_then(|text| text.parse::<i64>().ok());
        let count = count.ok_or_else(|| Reply::error("value is not an integer or out of range"))?;
        let count =
            usize::try_from(count).map_err(|_| Reply::error("Number of keys can't be negative"))?;
        let too_many = || Reply::error("Number of keys can't be greater than number of args");
        let (names, script_args) = args[2..].split_at_checked(count).ok_or_else(too_many)?;
        let script = if source == ScriptSource::Sha {
            let unknown =
                || Reply::Error("NOSCRIPT No matching script. Please use EVAL.".to_owned());
            self.find_by_sha(user, &args[0]).ok_or_else(unknown)?
        } else {
            self.get_or_compile(keys, user, &args[0]).await?
        };
        Ok(ScriptCall {
            script,
            keys: names.to_vec(),
            args: script_args.to_vec(),
            read_only: !command.may_write(),
        })
    }

    /// Handles `JAVASCRIPT_CONTENT_TYPE`.
    pub(super) async fn on_script(
        &self,
        keys: &KeyQueues,
        user: &str,
        role: Role,
        args: &[Bytes],
    ) -> Result<Reply, Reply> {
        let is_flush_mode =
            |word: &Bytes| matches!(&word.to_ascii_lowercase()[..], b"sync" | b"async");
        match (&args[0].to_ascii_lowercase()[..], &args[1..]) {
            (b"load", [source]) => {
                Ok(Reply::bulk_text(self.get_or_compile(keys, user, source).await?.sha()))
            }
            (b"exists", shas @ [_, ..]) => {
                let known =
                    shas.iter().map(|sha| Reply::from_bool(self.find_by_sha(user, sha).is_some()));
                Ok(Reply::Array(known.collect()))
            }
            (b"flush", mode @ ([] | [_])) if mode.iter().all(is_flush_mode) => {
                if role == Role::Read {
                    return Err(Reply::Error(format!(
                        "NOPERM User {user} needs the role write for SCRIPT FLUSH"
                    )));
                }
                if role == Role::Admin {
                    *self.lock_cache() = FairCache::new(CACHE_BYTES);
                } else {
                    self.lock_cache().remove_user(user);
                }
                Ok(Reply::OK)
            }
            // There is no need to kill a script: each has a time limit, and blocks only its own key.
            (b"kill", []) => {
                Err(Reply::Error("NOTBUSY No scripts in execution right now.".to_owned()))
            }
            _ => Err(Reply::error(
                "SCRIPT takes LOAD SOURCE, EXISTS SHA1..., FLUSH [SYNC|ASYNC] or KILL",
            )),
        }
    }
}
