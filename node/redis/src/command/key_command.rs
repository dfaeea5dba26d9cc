//! A step: the part of a command that is applied to one key, in that key's queue.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use crate::{
    commands::{CommandFn, Env, integer, is_keyword},
    resp::{Argv, Reply, argv_bytes},
    value::{KeyState, Value},
};

/// A command with its arguments, ready to be applied to one key.
#[derive(Clone, Debug)]
pub struct KeyCommand {
    action: KeyAction,
    /// True if the command may write.
    pub writes: bool,
    /// The command's effect, if it can be carried out without reading the key first.
    pub(crate) effect: KeyEffect,
    /// An estimate of the bytes that this command has to process, not counting the key's stored value.
    pub(crate) cost_bytes: usize,
    /// True if the command's reply must be wrapped in a one-element array.
    pub(super) wraps_reply: bool,
    /// True if a count can make the reply far larger than the value.
    pub(crate) repeats_elements: bool,
}

type CustomFn = dyn Fn(&mut KeyState, &mut Env) -> Reply + Send + Sync;

#[derive(Clone)]
enum KeyAction {
    /// A command of the table, with the arguments after the key.
    Builtin(CommandFn, Argv),
    Custom(Arc<CustomFn>),
    CausalPut(Box<CausalPut>),
}

/// A put that the queue sends as it is. Only the replicas can tell which siblings its context covers.
#[derive(Clone, Debug)]
pub(crate) struct CausalPut {
    pub(crate) value: Bytes,
    pub(crate) context: Option<Bytes>,
}

impl fmt::Debug for KeyAction {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Builtin(_, args) => args.fmt(out),
            Self::Custom(_) => out.write_str("custom"),
            Self::CausalPut(put) => put.fmt(out),
        }
    }
}

/// The effect of a command that does not depend on the key's present value, so that the queue can skip
/// the read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyEffect {
    /// No shortcut: the command must read the key's present value.
    NeedsValue,
    /// The command overwrites the key, whatever its present value is.
    Replaces,
    /// The command deletes the key, whatever its present value is.
    Deletes,
    /// The command needs to know only whether the key has a value, so siblings do not stop it.
    NeedsPresence,
    /// The command changes only when the value expires.
    Renews,
    /// The command adds this amount to a number.
    Adds(i64),
    /// The command sets the fields of a hash that its arguments name, each before its value.
    SetsFields,
    /// The command removes the fields of a hash that its arguments name.
    RemovesFields,
}

impl KeyEffect {
    /// Returns the shortcut of `SET` with these arguments after the key.
    pub(super) fn of_set(args: &[Bytes]) -> Self {
        match args {
            [_] => Self::Replaces,
            [_, unit, _] if is_keyword(unit, "ex") || is_keyword(unit, "px") => {
                Self::of_setex(&args[2..])
            }
            _ => Self::NeedsValue,
        }
    }

    /// The read is skipped only if the time to live is certainly valid. With an invalid one the command
    /// fails, and the old value stays.
    pub(super) fn of_setex(args: &[Bytes]) -> Self {
        match integer(&args[0]) {
            Ok(ttl) if (1..1 << 40).contains(&ttl) => Self::Replaces,
            Ok(_) | Err(_) => Self::NeedsValue,
        }
    }

    pub(crate) fn of_incrby(args: &[Bytes]) -> Self {
        integer(&args[0]).map_or(Self::NeedsValue, Self::Adds)
    }

    pub(super) fn of_decrby(args: &[Bytes]) -> Self {
        let amount = integer(&args[0]).ok().and_then(i64::checked_neg);
        amount.map_or(Self::NeedsValue, Self::Adds)
    }
}

impl KeyCommand {
    /// Returns a step that calls `apply` with `args`, the arguments after the key.
    pub(crate) fn new(apply: CommandFn, args: Argv, writes: bool, effect: KeyEffect) -> Self {
        Self {
            cost_bytes: argv_bytes(&args),
            action: KeyAction::Builtin(apply, args),
            writes,
            effect,
            wraps_reply: false,
            repeats_elements: false,
        }
    }

    /// Returns a put with the client's own causal context. It replies 1, or 0 if the context is a condition
    /// that fails. It must be the only step of its submission.
    #[must_use]
    pub fn causal_put(value: Bytes, context: Option<Bytes>) -> Self {
        Self {
            cost_bytes: 0,
            action: KeyAction::CausalPut(Box::new(CausalPut { value, context })),
            writes: true,
            effect: KeyEffect::NeedsValue,
            wraps_reply: false,
            repeats_elements: false,
        }
    }

    /// Returns the arguments after the key. Only a command of the table has any.
    pub(crate) fn arguments(&self) -> &[Bytes] {
        match &self.action {
            KeyAction::Builtin(_, args) => args,
            KeyAction::Custom(_) | KeyAction::CausalPut(_) => &[],
        }
    }

    pub(crate) fn as_causal_put(&self) -> Option<&CausalPut> {
        match &self.action {
            KeyAction::CausalPut(put) => Some(put),
            KeyAction::Builtin(..) | KeyAction::Custom(_) => None,
        }
    }

    /// Returns a step that is not in the table, such as a script. `function` runs again if the write of its
    /// result loses a race. `bytes` estimates its work.
    pub fn custom(
        writes: bool,
        bytes: usize,
        function: impl Fn(&mut KeyState, &mut Env) -> Reply + Send + Sync + 'static,
    ) -> Self {
        Self {
            action: KeyAction::Custom(Arc::new(function)),
            writes,
            effect: KeyEffect::NeedsValue,
            cost_bytes: bytes,
            wraps_reply: false,
            repeats_elements: false,
        }
    }

    /// Returns the step of `COPY` on its destination. `stored` is the source's value as the bucket holds it.
    #[must_use]
    pub fn copy_of(stored: Bytes, expires_at_ms: Option<u64>, replaces: bool) -> Self {
        Self::custom(true, stored.len(), move |entry, _| {
            if entry.value.is_some() && !replaces {
                return Reply::flag(false);
            }
            let Some(value) = Value::decode(&stored) else {
                return Reply::error("the source looks like a collection, but is corrupt");
            };
            entry.store(value);
            entry.expires_at_ms = expires_at_ms;
            Reply::flag(true)
        })
    }

    /// Applies the command to the key's state, and returns its reply.
    pub fn run(&self, entry: &mut KeyState, env: &mut Env) -> Reply {
        let result = match &self.action {
            KeyAction::Builtin(apply, args) => apply(entry, args, env),
            KeyAction::Custom(function) => Ok(function(entry, env)),
            KeyAction::CausalPut(_) => Err(Reply::error("a put with a context must run alone")),
        };
        // The node would add this expiry too, but only after the later commands of the same write.
        if entry.changed && entry.value.is_some() && entry.expires_at_ms.is_none() {
            let times = env.time_ms.zip(env.ttl_ms);
            entry.expires_at_ms = times.map(|(now_ms, ttl_ms)| now_ms.saturating_add(ttl_ms));
        }
        match result {
            Ok(reply) if self.wraps_reply => Reply::Array(vec![reply]),
            Ok(reply) | Err(reply) => reply,
        }
    }
}
