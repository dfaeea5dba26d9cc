//! A row of the Redis command table, and the methods that apply it to a call.
//!
//! `argv` is always the command name followed by the arguments, with the arity already checked.

use bytes::Bytes;

use super::{
    handler_kinds::{ArgumentGrouping, CommandHandler, SortedBucketSupport},
    key_command::{EffectOnValue, KeyCommand},
    multi_key_replies::ReplyCombiner,
};
use crate::{
    commands::CommandFn,
    resp::{ARGUMENT_BYTES_MAX, Argv},
};

/// The definition of a Redis command: its syntax, permissions and implementation.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec {
    /// The command's name in lower case.
    pub name: &'static str,
    /// The number of words including the name, as in Redis. A negative number -n means at least n.
    pub arity: i32,
    pub(super) flags: &'static [CommandFlag],
    /// Which arguments are keys.
    pub keys: KeyPositions,
    /// The resource that the user needs access to: write access if the command may write, else read access.
    pub scope: PermissionScope,
    /// How the command is executed.
    pub handler: CommandHandler,
    /// How a [`CommandHandler::Key`] command is executed in a sorted bucket.
    pub sorted_support: SortedBucketSupport,
    pub(crate) cost: CpuCostModel,
    /// Derives the command's [`EffectOnValue`] from the arguments after the key.
    pub(super) effect: fn(&[Bytes]) -> EffectOnValue,
    /// The row that applies instead if the source and the destination are the same key.
    pub(super) if_same_key: Option<&'static Self>,
}

/// A property of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandFlag {
    /// The command may write.
    Write,
    /// The command may write even in a counter bucket.
    Counter,
    /// The command operates on a hash.
    Hash,
    /// The command is allowed before the client has authenticated.
    NoAuth,
    /// The command is allowed on a RESP2 connection that has subscriptions.
    WhileSubscribed,
    /// The command is rejected inside `MULTI`.
    NoMulti,
    /// The command runs immediately inside `MULTI`, instead of being queued.
    Immediate,
    /// Unless given a key, the command accesses no data, so it does not affect a transaction's atomicity.
    NoData,
    /// The command need not wait for earlier commands in its pipeline.
    Unordered,
}

/// The resource for which a command requires permission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionScope {
    /// Every user may run the command, because it accesses neither data nor pub/sub messages.
    Public,
    /// The selected database.
    Database,
    /// The selected database, as the source of `COPY`. Read access suffices if options follow the two keys,
    /// because they may select another destination database. The handler checks the destination.
    SourceDatabase,
    /// All databases.
    AllDatabases,
    /// The activity of all users, as in `SLOWLOG`. Requires the role `admin`.
    Admin,
    /// The channel in the first argument.
    FirstChannel,
    /// The channels or patterns in all arguments.
    Channels,
    /// The channels after the subcommand `NUMSUB` or `SHARDNUMSUB`. Other subcommands are public.
    NumSub,
}

/// How a command's CPU cost scales, beyond the size of its arguments and of the stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CpuCostModel {
    /// The cost is linear in the size of the arguments and the value.
    Linear,
    /// The cost grows with the number of bits in the value, as in `BITCOUNT`.
    Bits,
    /// The cost grows with an offset argument, to which the value is extended, as in `SETRANGE`.
    Offset,
    /// The cost grows with a requested number of random elements, which may repeat.
    Count,
    /// The cost grows with the length of a glob pattern times the length of the matched names.
    Pattern,
}

/// The positions of the keys in a command's `argv`. The command name has index 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPositions {
    /// The command has no keys.
    None,
    /// A range that begins at the first argument.
    Range {
        /// The index of the last key. A negative one counts from the end.
        last: i8,
        /// The distance from one key to the next.
        step: u8,
    },
    /// The argument at this index is the number of keys that follow it, as in `EVAL`.
    Counted(u8),
}

impl CommandSpec {
    /// True if the command has this flag.
    #[must_use]
    pub fn has_flag(&self, flag: CommandFlag) -> bool {
        self.flags.contains(&flag)
    }

    /// True if the command may write.
    #[must_use]
    pub fn may_write(&self) -> bool {
        self.has_flag(CommandFlag::Write)
    }

    /// True if a call may have this many words, including the name.
    pub(super) fn accepts_arity(&self, word_count: usize) -> bool {
        let min = self.arity.unsigned_abs() as usize;
        let step = match self.keys {
            KeyPositions::Range { step, .. } => step.into(),
            KeyPositions::None | KeyPositions::Counted(_) => 1,
        };
        let fits = word_count == min || (self.arity < 0 && word_count > min);
        fits && (word_count - 1).is_multiple_of(step)
    }

    /// Returns the keys of a call. `None` if it states an invalid number of keys.
    #[must_use]
    pub fn extract_keys<'a>(
        &self,
        argv: &'a [Bytes],
    ) -> Option<impl Iterator<Item = &'a Bytes> + use<'a>> {
        Some(match self.keys {
            KeyPositions::None => [].iter().step_by(1),
            KeyPositions::Range { last, step } => {
                let from_end = || argv.len().checked_add_signed(last.into());
                let last = usize::try_from(last).ok().or_else(from_end)?;
                argv.get(1..=last)?.iter().step_by(step.into())
            }
            KeyPositions::Counted(at) => {
                let (count, keys) = argv.get(usize::from(at)..)?.split_first()?;
                let count: usize = std::str::from_utf8(count).ok()?.parse().ok()?;
                keys.get(..count)?.iter().step_by(1)
            }
        })
    }

    /// Returns the call's key if the whole call can run in that one key's queue, and `None` otherwise.
    #[must_use]
    pub fn sole_key<'a>(&self, argv: &'a [Bytes]) -> Option<&'a Bytes> {
        let mut keys = self.extract_keys(argv)?;
        let first = keys.next()?;
        match self.handler {
            CommandHandler::Key(_, ArgumentGrouping::One) | CommandHandler::Script(_) => {
                Some(first)
            }
            CommandHandler::Key(_, ArgumentGrouping::Each(..)) | CommandHandler::Pop(_) => {
                keys.next().is_none().then_some(first)
            }
            CommandHandler::Exec
            | CommandHandler::Subscription(_)
            | CommandHandler::Keyspace(_)
            | CommandHandler::Server(_)
            | CommandHandler::CrossKey => None,
        }
    }

    /// Builds the [`KeyCommand`] for a single-key call, given the arguments after the key. It produces the
    /// call's complete reply. `None` unless the handler is a [`CommandHandler::Key`].
    #[must_use]
    pub fn to_key_command(&self, args: &[Bytes]) -> Option<KeyCommand> {
        let CommandHandler::Key(apply, split) = self.handler else {
            return None;
        };
        let mut step = self.build_partial_key_command(apply, args.to_vec());
        step.wraps_reply = split.reply_combiner() == Some(ReplyCombiner::Array);
        Some(step)
    }

    /// Builds the [`KeyCommand`] for one of the call's keys. The caller combines the replies.
    pub(crate) fn build_partial_key_command(&self, apply: CommandFn, args: Argv) -> KeyCommand {
        let effect = (self.effect)(&args);
        let mut step = KeyCommand::new(apply, args, self.may_write(), effect);
        step.repeats_elements = self.cost == CpuCostModel::Count;
        match self.cost {
            CpuCostModel::Linear | CpuCostModel::Bits => {}
            // A short argument can cause any amount of work, so assume the worst case.
            CpuCostModel::Offset | CpuCostModel::Count | CpuCostModel::Pattern => {
                step.cost_bytes = ARGUMENT_BYTES_MAX;
            }
        }
        step
    }
}
