//! A step: the part of a command that is applied to one key, in that key's queue.

use std::{fmt, sync::Arc};

use bytes::Bytes;

use crate::{
    commands::{Apply, Env, integer, is},
    resp::{Reply, Words, held_by},
    value::{KeyState, Value},
};

/// A command with its arguments, ready to be applied to one key.
#[derive(Clone, Debug)]
pub struct KeyCommand {
    action: KeyAction,
    /// True if the command may write.
    pub writes: bool,
    /// The command's effect, if it can be carried out without reading the key first.
    pub(crate) shortcut: Shortcut,
    /// An estimate of the bytes that this command has to process, not counting the key's stored value.
    pub(crate) bytes: usize,
    /// True if the command's reply must be wrapped in a one-element array.
    pub(super) wraps_reply: bool,
    /// True if a count can make the reply far larger than the value.
    pub(crate) repeats: bool,
}

type Function = dyn Fn(&mut KeyState, &mut Env) -> Reply + Send + Sync;

#[derive(Clone)]
enum KeyAction {
    /// A command of the table, with the arguments after the key.
    Builtin(Apply, Words),
    Custom(Arc<Function>),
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
            Self::Builtin(_, rest) => rest.fmt(out),
            Self::Custom(_) => out.write_str("custom"),
            Self::CausalPut(put) => put.fmt(out),
        }
    }
}

/// The effect of a command that does not depend on the key's present value, so that the queue can skip
/// the read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shortcut {
    /// No shortcut: the command must read the key's present value.
    Nothing,
    /// The command overwrites the key, whatever its present value is.
    Replaces,
    /// The command deletes the key, whatever its present value is.
    Deletes,
    /// The command needs to know only whether the key has a value, so siblings do not stop it.
    Presence,
    /// The command changes only when the value expires.
    Renews,
    /// The command adds this amount to a number.
    Adds(i64),
    /// The command sets the fields of a hash that its arguments name, each before its value.
    SetsFields,
    /// The command removes the fields of a hash that its arguments name.
    RemovesFields,
}

impl Shortcut {
    /// Returns the shortcut of `SET` with these arguments after the key.
    pub(super) fn of_set(rest: &[Bytes]) -> Self {
        match rest {
            [_] => Self::Replaces,
            [_, unit, _] if is(unit, "ex") || is(unit, "px") => Self::of_setex(&rest[2..]),
            _ => Self::Nothing,
        }
    }

    /// The read is skipped only if the time to live is certainly valid. With an invalid one the command
    /// fails, and the old value stays.
    pub(super) fn of_setex(rest: &[Bytes]) -> Self {
        match integer(&rest[0]) {
            Ok(ttl) if (1..1 << 40).contains(&ttl) => Self::Replaces,
            Ok(_) | Err(_) => Self::Nothing,
        }
    }

    pub(crate) fn of_incrby(rest: &[Bytes]) -> Self {
        integer(&rest[0]).map_or(Self::Nothing, Self::Adds)
    }

    pub(super) fn of_decrby(rest: &[Bytes]) -> Self {
        let amount = integer(&rest[0]).ok().and_then(i64::checked_neg);
        amount.map_or(Self::Nothing, Self::Adds)
    }
}

impl KeyCommand {
    /// Returns a step that calls `apply` with `rest`, the arguments after the key.
    pub(crate) fn new(apply: Apply, rest: Words, writes: bool, shortcut: Shortcut) -> Self {
        Self {
            bytes: held_by(&rest),
            action: KeyAction::Builtin(apply, rest),
            writes,
            shortcut,
            wraps_reply: false,
            repeats: false,
        }
    }

    /// Returns a put with the client's own causal context. It replies 1, or 0 if the context is a condition
    /// that fails. It must be the only step of its submission.
    #[must_use]
    pub fn causal_put(value: Bytes, context: Option<Bytes>) -> Self {
        Self {
            bytes: 0,
            action: KeyAction::CausalPut(Box::new(CausalPut { value, context })),
            writes: true,
            shortcut: Shortcut::Nothing,
            wraps_reply: false,
            repeats: false,
        }
    }

    /// Returns the arguments after the key. Only a command of the table has any.
    pub(crate) fn arguments(&self) -> &[Bytes] {
        match &self.action {
            KeyAction::Builtin(_, rest) => rest,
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
            shortcut: Shortcut::Nothing,
            bytes,
            wraps_reply: false,
            repeats: false,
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
        let replied = match &self.action {
            KeyAction::Builtin(apply, rest) => apply(entry, rest, env),
            KeyAction::Custom(function) => Ok(function(entry, env)),
            KeyAction::CausalPut(_) => Err(Reply::error("a put with a context must run alone")),
        };
        // The node would add this expiry too, but only after the later commands of the same write.
        if entry.changed && entry.value.is_some() && entry.expires_at_ms.is_none() {
            let times = env.time_ms.zip(env.ttl_ms);
            entry.expires_at_ms = times.map(|(now_ms, ttl_ms)| now_ms.saturating_add(ttl_ms));
        }
        match replied {
            Ok(reply) if self.wraps_reply => Reply::Array(vec![reply]),
            Ok(reply) | Err(reply) => reply,
        }
    }
}
