//! The part of a Redis command that applies to one key, called a *step*. It runs in that key's queue.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use quorate_wire::Version;

use crate::{
    commands::{CommandEnv, CommandFn, integer_arg, matches_keyword},
    resp::{ARGUMENT_BYTES_MAX, Argv, Reply, argv_memory_bytes},
    value::{KeyState, Value},
};

/// A command with its arguments, ready to be applied to one key.
#[derive(Clone, Debug)]
pub struct KeyCommand {
    action: KeyCommandKind,
    /// True if the command may write.
    pub writes: bool,
    /// The kind of change, which may let the queue skip reading the key first.
    pub(crate) effect: EffectOnValue,
    /// An estimate of the bytes that this command has to process, not counting the key's stored value.
    pub(crate) cost_bytes: usize,
    /// True if the command's reply must be wrapped in a one-element array.
    pub(super) wraps_reply: bool,
    /// True if a count argument can make the reply far larger than the value, as in `SRANDMEMBER`.
    pub(crate) repeats_elements: bool,
}

type KeyStateClosure = dyn Fn(&mut KeyState, &mut CommandEnv) -> Reply + Send + Sync;

#[derive(Clone)]
enum KeyCommandKind {
    /// A command of the table, with the arguments after the key.
    Builtin(CommandFn, Argv),
    Custom(Arc<KeyStateClosure>),
    CausalPut(Box<PutWithCausalContext>),
}

/// A put that the queue forwards unchanged, as only the replicas know which siblings its context replaces.
#[derive(Clone, Debug)]
pub(crate) struct PutWithCausalContext {
    pub(crate) value: Bytes,
    pub(crate) context: Option<Bytes>,
}

impl fmt::Debug for KeyCommandKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Builtin(_, args) => args.fmt(out),
            Self::Custom(_) => out.write_str("custom"),
            Self::CausalPut(put) => put.fmt(out),
        }
    }
}

/// How a command depends on and changes the key's current value. The queue uses this to skip the read, or to
/// send a more specific write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EffectOnValue {
    /// The general case: the command must read the key's current value.
    NeedsValue,
    /// The command overwrites the key, whatever its present value is.
    Replaces,
    /// The command deletes the key, whatever its present value is.
    Deletes,
    /// The command depends only on whether the key exists, so it also works on a key with siblings.
    NeedsPresence,
    /// The command changes only the expiry time.
    ChangesExpiry,
    /// The command adds this amount to a number.
    Adds(i64),
    /// The command sets hash fields. Its arguments are pairs of field and value.
    SetsFields,
    /// The command removes the hash fields listed in its arguments.
    RemovesFields,
}

impl EffectOnValue {
    /// Returns the effect of `SET`, given the arguments after the key.
    pub(super) fn effect_of_set(args: &[Bytes]) -> Self {
        match args {
            [_] => Self::Replaces,
            [_, unit, _] if matches_keyword(unit, "ex") || matches_keyword(unit, "px") => {
                Self::effect_of_setex(&args[2..])
            }
            _ => Self::NeedsValue,
        }
    }

    /// Returns the effect of `SETEX`. The read is skipped only if the TTL is certainly valid, because a
    /// failed command keeps the old value.
    pub(super) fn effect_of_setex(args: &[Bytes]) -> Self {
        match integer_arg(&args[0]) {
            Ok(ttl) if (1..1 << 40).contains(&ttl) => Self::Replaces,
            Ok(_) | Err(_) => Self::NeedsValue,
        }
    }

    pub(crate) fn effect_of_incrby(args: &[Bytes]) -> Self {
        integer_arg(&args[0]).map_or(Self::NeedsValue, Self::Adds)
    }

    pub(super) fn effect_of_decrby(args: &[Bytes]) -> Self {
        let amount = integer_arg(&args[0]).ok().and_then(i64::checked_neg);
        amount.map_or(Self::NeedsValue, Self::Adds)
    }
}

impl KeyCommand {
    /// Returns a step that calls `apply` with `args`, the arguments after the key.
    pub(crate) fn new(apply: CommandFn, args: Argv, writes: bool, effect: EffectOnValue) -> Self {
        Self {
            cost_bytes: argv_memory_bytes(&args),
            action: KeyCommandKind::Builtin(apply, args),
            writes,
            effect,
            wraps_reply: false,
            repeats_elements: false,
        }
    }

    /// Returns a put with a client-supplied causal context. It replies 1, or 0 if the context acts as a
    /// precondition and does not match. It must not be combined with other commands in a transaction.
    #[must_use]
    pub fn put_with_causal_context(value: Bytes, context: Option<Bytes>) -> Self {
        Self {
            cost_bytes: 0,
            action: KeyCommandKind::CausalPut(Box::new(PutWithCausalContext { value, context })),
            writes: true,
            effect: EffectOnValue::NeedsValue,
            wraps_reply: false,
            repeats_elements: false,
        }
    }

    /// True for a script, or any other command whose cost is not bounded by its size.
    pub(crate) const fn has_unknown_cost(&self) -> bool {
        self.cost_bytes >= ARGUMENT_BYTES_MAX
    }

    /// Returns the arguments after the key. Empty unless this is a built-in command.
    pub(crate) fn arguments(&self) -> &[Bytes] {
        match &self.action {
            KeyCommandKind::Builtin(_, args) => args,
            KeyCommandKind::Custom(_) | KeyCommandKind::CausalPut(_) => &[],
        }
    }

    pub(crate) fn as_put_with_causal_context(&self) -> Option<&PutWithCausalContext> {
        match &self.action {
            KeyCommandKind::CausalPut(put) => Some(put),
            KeyCommandKind::Builtin(..) | KeyCommandKind::Custom(_) => None,
        }
    }

    /// Wraps a custom operation, such as a script. `function` runs again if writing its result conflicts with
    /// another writer. `bytes` estimates how much data it processes.
    pub fn from_closure(
        writes: bool,
        bytes: usize,
        function: impl Fn(&mut KeyState, &mut CommandEnv) -> Reply + Send + Sync + 'static,
    ) -> Self {
        Self {
            action: KeyCommandKind::Custom(Arc::new(function)),
            writes,
            effect: EffectOnValue::NeedsValue,
            cost_bytes: bytes,
            wraps_reply: false,
            repeats_elements: false,
        }
    }

    /// Returns the command that writes the destination of `COPY`.
    #[must_use]
    pub fn for_copy_destination(source: Version, replaces: bool) -> Self {
        let Version { value, expires_at_ms, content_type, .. } = source;
        let stored = value.unwrap_or_default();
        // A cost of `ARGUMENT_BYTES_MAX` would mean that the cost is unknown.
        let cost_bytes = Value::decoded_memory_bytes(&stored).min(ARGUMENT_BYTES_MAX - 1);
        Self::from_closure(true, cost_bytes, move |entry, _| {
            if entry.value.is_some() && !replaces {
                return Reply::from_bool(false);
            }
            let Some(value) = Value::decode(&stored) else {
                return Reply::error("the source looks like a collection, but is corrupt");
            };
            entry.replace_value_keep_expiry(value);
            entry.expires_at_ms = expires_at_ms;
            entry.content_type.clone_from(&content_type);
            Reply::from_bool(true)
        })
    }

    /// Applies the command to the key's state, and returns its reply.
    pub fn run(&self, entry: &mut KeyState, env: &mut CommandEnv) -> Reply {
        let result = match &self.action {
            KeyCommandKind::Builtin(apply, args) => apply(entry, args, env),
            KeyCommandKind::Custom(function) => Ok(function(entry, env)),
            KeyCommandKind::CausalPut(_) => {
                Err(Reply::error("a put with a context must run alone"))
            }
        };
        // Apply the bucket's default TTL now, not in the node, so that later commands of the batch see it.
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
