//! A row of the table of commands, and what follows from it for one call.
//!
//! `words` are always the name and the arguments of a call whose arity has been checked.

use bytes::Bytes;

use super::{
    handler::{ArgSplit, Handler, SortedSupport},
    key_command::{KeyCommand, KeyEffect},
    multi_key::ReplyJoin,
};
use crate::{
    commands::CommandFn,
    resp::{ARGUMENT_BYTES_MAX, Argv},
};

/// All that is known of a Redis command.
#[derive(Clone, Copy, Debug)]
pub struct CommandSpec {
    /// The command's name in lower case.
    pub name: &'static str,
    /// The number of words including the name, as in Redis. A negative number -n means at least n.
    pub arity: i32,
    pub(super) flags: &'static [Flag],
    /// Which of its words are keys.
    pub keys: KeyPositions,
    /// On what the user needs a right: the right to write if the command may write, otherwise to read.
    pub scope: AccessScope,
    /// What carries it out.
    pub handler: Handler,
    /// What replaces a [`Handler::Key`] in a sorted bucket.
    pub sorted_support: SortedSupport,
    pub(crate) cost: CostModel,
    /// Takes the arguments after the key.
    pub(super) effect: fn(&[Bytes]) -> KeyEffect,
    /// The row that applies instead if the source and the destination are the same key.
    pub(super) if_same_key: Option<&'static Self>,
}

/// A property of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    /// It may write.
    Write,
    /// It may write even in a bucket of counters.
    Counter,
    /// It works on a hash.
    Hash,
    /// It removes a key's expiry, so a bucket with a time to live refuses it.
    RemovesTtl,
    /// It is allowed before the client has authenticated.
    NoAuth,
    /// It is allowed on a RESP2 connection that has subscriptions.
    WhileSubscribed,
    /// It is refused after `MULTI`.
    NoMulti,
    /// It runs at once after `MULTI`, instead of being queued.
    Immediate,
    /// Without a key it touches no data, so a transaction that contains it is still atomic.
    NoData,
    /// It need not wait for the earlier commands of its pipeline.
    Unordered,
}

/// The resource on which a command needs a right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessScope {
    /// No data and no messages: every user may run it.
    Public,
    /// The selected database.
    Database,
    /// The selected database. It is only read if options follow the two keys, as these may name another
    /// destination. The handler checks the destination.
    SourceDatabase,
    /// All databases.
    AllDatabases,
    /// What all users do. It needs the role `admin`.
    Admin,
    /// The channel in the first argument.
    FirstChannel,
    /// The channels or patterns in all arguments.
    Channels,
    /// The channels after the subcommand `NUMSUB` or `SHARDNUMSUB`. Other subcommands are public.
    NumSub,
}

/// With what the work of a command grows, besides the sizes of its arguments and of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CostModel {
    /// With nothing else.
    Linear,
    /// With the bits of the value.
    Bits,
    /// With an offset, up to which the value grows.
    Offset,
    /// With a count of random elements, which may repeat.
    Count,
    /// With the length of a pattern times that of the names.
    Pattern,
}

/// Which words of a command are keys. The name is word 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyPositions {
    /// No word.
    None,
    /// A range that begins at the first argument.
    Range {
        /// The index of the last key. A negative one counts from the end.
        last: i8,
        /// The distance from one key to the next.
        step: u8,
    },
    /// The word at this index is the number of the keys that follow it.
    Counted(u8),
}

impl CommandSpec {
    /// True if the command has this flag.
    #[must_use]
    pub fn has(&self, flag: Flag) -> bool {
        self.flags.contains(&flag)
    }

    /// True if the command may write.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.has(Flag::Write)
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
    pub fn keys_of<'a>(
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

    /// Returns the key of a call that is one step in that key's queue.
    #[must_use]
    pub fn queue_key<'a>(&self, argv: &'a [Bytes]) -> Option<&'a Bytes> {
        let mut keys = self.keys_of(argv)?;
        let first = keys.next()?;
        match self.handler {
            Handler::Key(_, ArgSplit::One) | Handler::Script(_) => Some(first),
            Handler::Key(_, ArgSplit::Each(..)) | Handler::Pop(_) => {
                keys.next().is_none().then_some(first)
            }
            Handler::Exec
            | Handler::Subscription(_)
            | Handler::Keyspace(_)
            | Handler::Server(_)
            | Handler::CrossKey => None,
        }
    }

    /// Returns the step for a call with one key, and the arguments `args` after it. Its reply is that of the
    /// whole command. `None` unless the handler is a [`Handler::Key`].
    #[must_use]
    pub fn step(&self, args: &[Bytes]) -> Option<KeyCommand> {
        let Handler::Key(apply, split) = self.handler else {
            return None;
        };
        let mut step = self.partial_step(apply, args.to_vec());
        step.wraps_reply = split.reply_join() == Some(ReplyJoin::Array);
        Some(step)
    }

    /// Returns the step for one of the command's keys. The caller joins the replies.
    pub(crate) fn partial_step(&self, apply: CommandFn, args: Argv) -> KeyCommand {
        let effect = (self.effect)(&args);
        let mut step = KeyCommand::new(apply, args, self.writes(), effect);
        step.repeats_elements = self.cost == CostModel::Count;
        match self.cost {
            CostModel::Linear | CostModel::Bits => {}
            // A tiny argument can cause any amount of work, so assume the most.
            CostModel::Offset | CostModel::Count | CostModel::Pattern => {
                step.cost_bytes = ARGUMENT_BYTES_MAX;
            }
        }
        step
    }
}
