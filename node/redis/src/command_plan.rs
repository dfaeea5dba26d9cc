//! Splits a Redis command into steps on single records, depending on the kind of bucket.
//!
//! In a sorted bucket, each hash field or set member is a separate item, whose sort key is a type letter
//! followed by its name. A string is the item with the empty sort key. Items are accessed with string
//! commands, so the cost per member does not depend on the size of the collection.

use bytes::Bytes;
use quorate_wire::{
    Mode, Name,
    record_name::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX},
};

use crate::{
    command::{
        ArgumentGrouping, CommandFlag, CommandHandler, CommandSpec, EffectOnValue, KeyCommand,
        ReplyCombiner, SortedBucketItemCommand, SortedBucketSupport,
    },
    commands::{Args, CmdResult, CommandEnv, CommandFn, keys, strings},
    document_as_hash,
    resp::Reply,
    value::{KeyState, Value},
};

/// The first byte of the sort keys of a hash's fields.
pub const HASH_FIELD_SORT_KEY_PREFIX: &[u8] = b"h";
/// The first byte of the sort keys of a set's members.
pub const SET_MEMBER_SORT_KEY_PREFIX: &[u8] = b"s";

/// The bucket settings that determine which Redis commands are supported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketKind {
    /// How the bucket handles concurrent writes.
    pub mode: Mode,
    /// True if its keys are collections.
    pub is_sorted: bool,
}

/// The per-record steps of a command. They are generated lazily, because there may be a million.
pub type PerRecordSteps<'a> = Box<dyn ExactSizeIterator<Item = (Name, KeyCommand)> + Send + 'a>;

/// How a command is executed in a particular bucket.
#[expect(missing_debug_implementations, reason = "the steps are a boxed iterator")]
pub enum CommandPlan<'a> {
    /// Independent steps, and how to combine their replies. `None` if there is always exactly one step.
    Steps(PerRecordSteps<'a>, Option<ReplyCombiner>),
    /// The server executes the command with range queries over the collection.
    RangeQueries,
}

/// Checks the length of a key.
///
/// # Errors
///
/// If the key is empty or longer than [`KEY_BYTES_MAX`].
pub fn check_key_length(key: &[u8]) -> Result<(), Reply> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Reply::error(&format!("a key must be 1 to {KEY_BYTES_MAX} bytes")));
    }
    Ok(())
}

impl BucketKind {
    /// Checks that the bucket stores each key as one plain value, as the command `name` requires.
    ///
    /// # Errors
    ///
    /// If the bucket is sorted, or has counters or documents.
    pub fn check_plain_value_bucket(self, name: &str) -> Result<(), Reply> {
        match (self.is_sorted, self.mode) {
            (true, _) => Err(sorted_bucket_error(name)),
            (false, Mode::Counter) => Err(counter_bucket_error(name)),
            (false, Mode::Document) => Err(document_as_hash::unsupported_error(name)),
            (false, Mode::Siblings | Mode::Lww | Mode::Strong) => Ok(()),
        }
    }

    /// Plans a command on keys. `argv` are its name and arguments.
    ///
    /// # Errors
    ///
    /// If the bucket does not support the command, or a key or member is too long. All arguments are
    /// validated before any step runs, so nothing has been applied.
    pub fn plan_command<'a>(
        self,
        command: &'a CommandSpec,
        argv: &'a [Bytes],
    ) -> Result<CommandPlan<'a>, Reply> {
        let CommandHandler::Key(apply, split) = command.handler else {
            return Err(Reply::error("this command does not operate on a single key"));
        };
        let parts = split.split_arguments(&argv[1..]);
        parts.clone().try_for_each(|part| check_key_length(&part[0]))?;
        if self.mode == Mode::Counter {
            if command.may_write() && !command.has_flag(CommandFlag::Counter) {
                return Err(counter_bucket_error(command.name));
            }
            if command.has_flag(CommandFlag::Hash) && !self.is_sorted {
                return Err(Reply::error("a hash of counters needs a bucket that is also sorted"));
            }
        }
        let is_document = self.mode == Mode::Document;
        if is_document && let Some(first) = parts.clone().next() {
            document_as_hash::check_command_supported(
                command.name,
                &command.build_partial_key_command(apply, first[1..].to_vec()),
            )?;
        }
        // A document is a single record even in a sorted bucket, so its hash commands are not split.
        if self.is_sorted && !(is_document && command.has_flag(CommandFlag::Hash)) {
            match command.sorted_support {
                SortedBucketSupport::Unsupported => return Err(sorted_bucket_error(command.name)),
                SortedBucketSupport::Range(_) => return Ok(CommandPlan::RangeQueries),
                SortedBucketSupport::Items(item, split) => {
                    return self.plan_fields_or_members(command, item, split, argv);
                }
                SortedBucketSupport::Unchanged => {}
            }
        }
        let steps = parts.map(move |part| {
            let step = command.build_partial_key_command(apply, part[1..].to_vec());
            (Name::from_key(part[0].clone()), step)
        });
        Ok(CommandPlan::Steps(Box::new(steps), split.reply_combiner()))
    }

    /// Plans a command on some fields of a hash, or members of a set.
    fn plan_fields_or_members<'a>(
        self,
        command: &'a CommandSpec,
        item: SortedBucketItemCommand,
        split: ArgumentGrouping,
        argv: &'a [Bytes],
    ) -> Result<CommandPlan<'a>, Reply> {
        let name = command.name;
        let is_read_modify_write = matches!(
            item,
            SortedBucketItemCommand::IncrBy
                | SortedBucketItemCommand::IncrByFloat
                | SortedBucketItemCommand::SetNx
        );
        if is_read_modify_write && !matches!(self.mode, Mode::Strong | Mode::Counter) {
            return Err(Reply::error(&format!("'{name}' needs a bucket in strong mode")));
        }
        let members = &argv[2..];
        if let ArgumentGrouping::Each(count, _) = split
            && !members.len().is_multiple_of(count.into())
        {
            return Err(Reply::wrong_arity_error(name));
        }
        let max = SORT_KEY_BYTES_MAX - 1;
        if split.split_arguments(members).any(|part| part[0].len() > max) {
            return Err(Reply::error(&format!(
                "a field or member must be at most {max} bytes in this bucket"
            )));
        }
        let prefix = if command.has_flag(CommandFlag::Hash) {
            HASH_FIELD_SORT_KEY_PREFIX
        } else {
            SET_MEMBER_SORT_KEY_PREFIX
        };
        let steps = split.split_arguments(members).map(move |part| {
            let record = Name::new(argv[1].clone(), [prefix, &part[0]].concat());
            (record, field_or_member_command(command, item, &part[1..]))
        });
        Ok(CommandPlan::Steps(Box::new(steps), split.reply_combiner()))
    }
}

fn sorted_bucket_error(name: &str) -> Reply {
    Reply::error(&format!(
        "'{name}' is not possible in a sorted bucket, which changes one member at a time; nothing was applied"
    ))
}

fn counter_bucket_error(name: &str) -> Reply {
    Reply::error(&format!(
        "'{name}' is not possible in a counter bucket, whose keys can only be incremented or \
         deleted; nothing was applied"
    ))
}

/// Returns the step on the record of one field or member. `args` are the arguments after its name.
fn field_or_member_command(
    command: &CommandSpec,
    item: SortedBucketItemCommand,
    args: &[Bytes],
) -> KeyCommand {
    let step = |apply: CommandFn, effect| {
        KeyCommand::new(apply, args.to_vec(), command.may_write(), effect)
    };
    match item {
        SortedBucketItemCommand::Del => step(keys::del, EffectOnValue::Deletes),
        SortedBucketItemCommand::Exists => step(keys::exists, EffectOnValue::NeedsPresence),
        SortedBucketItemCommand::Get => step(strings::get, EffectOnValue::NeedsValue),
        SortedBucketItemCommand::IncrBy => {
            step(strings::incrby, EffectOnValue::effect_of_incrby(args))
        }
        SortedBucketItemCommand::IncrByFloat => {
            step(strings::incrbyfloat, EffectOnValue::NeedsValue)
        }
        SortedBucketItemCommand::Set => step(replace_item_value, EffectOnValue::NeedsPresence),
        SortedBucketItemCommand::SetNx => step(strings::setnx, EffectOnValue::NeedsValue),
        SortedBucketItemCommand::StrLen => step(strings::strlen, EffectOnValue::NeedsValue),
    }
}

/// Writes a field or member, and replies whether it is new. An existing one is rewritten, so that an add wins
/// over a concurrent removal.
#[expect(clippy::unnecessary_wraps, reason = "all commands have the same signature")]
fn replace_item_value(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let is_new = !entry.delete();
    entry.replace_value_keep_expiry(Value::String(args.first().cloned().unwrap_or_default()));
    Ok(Reply::from_bool(is_new))
}
