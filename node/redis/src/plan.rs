//! Splits a command into steps on single records, as the kind of its bucket requires.
//!
//! In a sorted bucket, a hash or set is a collection. Each field or member is an item, whose sort key is a
//! letter for the type and then its name. A string is the item with the empty sort key. A step on an item is
//! a command on a string, so one member costs the same in a collection of any size.

use bytes::Bytes;
use quorate_wire::{
    Mode, Name,
    name::{KEY_BYTES_MAX, SORT_BYTES_MAX},
};

use crate::{
    command::{
        CommandSpec, Flag, Handler, InSorted, ItemCommand, Joined, KeyCommand, Shortcut, Split,
    },
    commands::{Apply, Env, Replied, Rest, keys, strings},
    document,
    resp::Reply,
    value::{KeyState, Value},
};

/// The first byte of the sort keys of a hash's fields.
pub const FIELD: &[u8] = b"h";
/// The first byte of the sort keys of a set's members.
pub const MEMBER: &[u8] = b"s";

/// The settings of a bucket that decide which commands it takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BucketKind {
    /// How the bucket handles concurrent writes.
    pub mode: Mode,
    /// True if its keys are collections.
    pub is_sorted: bool,
}

/// The steps of a command. They are made one by one, because a command may have a million.
pub type Steps<'a> = Box<dyn ExactSizeIterator<Item = (Name, KeyCommand)> + Send + 'a>;

/// How a command is carried out.
#[expect(missing_debug_implementations, reason = "the steps do not exist yet")]
pub enum Plan<'a> {
    /// By independent steps. Their replies are joined, unless the command always has one step.
    Steps(Steps<'a>, Option<Joined>),
    /// By queries of a collection, which the server sends.
    Ranges,
}

/// Checks the length of a key.
///
/// # Errors
///
/// If the key is empty or too long.
pub fn check_key(key: &[u8]) -> Result<(), Reply> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(Reply::error(&format!(
            "a key must be 1 to {KEY_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

impl BucketKind {
    /// Refuses a command that needs all of a key in one value, unless the bucket has such values.
    ///
    /// # Errors
    ///
    /// If the bucket is sorted, or has counters or documents.
    pub fn check_plain(self, name: &str) -> Result<(), Reply> {
        match (self.is_sorted, self.mode) {
            (true, _) => Err(not_in_sorted(name)),
            (false, Mode::Counter) => Err(not_in_counters(name)),
            (false, Mode::Document) => Err(document::refusal(name)),
            (false, Mode::Siblings | Mode::Lww | Mode::Strong) => Ok(()),
        }
    }

    /// Plans a command on keys. `words` are its name and arguments.
    ///
    /// # Errors
    ///
    /// If the bucket does not take the command, or a key or member is too long. All are checked first, so
    /// that no other one has changed by then.
    pub fn plan<'a>(self, command: &'a CommandSpec, words: &'a [Bytes]) -> Result<Plan<'a>, Reply> {
        let Handler::Key(apply, split) = command.handler else {
            return Err(Reply::error(
                "this command does not operate on a single key",
            ));
        };
        let parts = split.parts(&words[1..]);
        parts.clone().try_for_each(|part| check_key(&part[0]))?;
        if self.mode == Mode::Counter {
            if command.writes() && !command.has(Flag::Counter) {
                return Err(not_in_counters(command.name));
            }
            if command.has(Flag::Hash) && !self.is_sorted {
                return Err(Reply::error(
                    "a hash of counters needs a bucket that is also sorted",
                ));
            }
        }
        let is_document = self.mode == Mode::Document;
        if is_document && let Some(first) = parts.clone().next() {
            document::check(
                command.name,
                &command.partial_step(apply, first[1..].to_vec()),
            )?;
        }
        // A document has its fields in one record. Like a string, it is the item with the empty sort key.
        if self.is_sorted && !(is_document && command.has(Flag::Hash)) {
            match command.in_sorted {
                InSorted::Refused => return Err(not_in_sorted(command.name)),
                InSorted::Range(_) => return Ok(Plan::Ranges),
                InSorted::Items(item, split) => {
                    return self.plan_items(command, item, split, words);
                }
                InSorted::Unchanged => {}
            }
        }
        let steps = parts.map(move |part| {
            let step = command.partial_step(apply, part[1..].to_vec());
            (Name::plain(part[0].clone()), step)
        });
        Ok(Plan::Steps(Box::new(steps), split.joined()))
    }

    /// Plans a command on some fields of a hash, or members of a set.
    fn plan_items<'a>(
        self,
        command: &'a CommandSpec,
        item: ItemCommand,
        split: Split,
        words: &'a [Bytes],
    ) -> Result<Plan<'a>, Reply> {
        let name = command.name;
        let is_read_modify_write = matches!(
            item,
            ItemCommand::IncrBy | ItemCommand::IncrByFloat | ItemCommand::SetNx
        );
        if is_read_modify_write && !matches!(self.mode, Mode::Strong | Mode::Counter) {
            return Err(Reply::error(&format!(
                "'{name}' needs a bucket in strong mode"
            )));
        }
        let members = &words[2..];
        if let Split::Each(count, _) = split
            && !members.len().is_multiple_of(count.into())
        {
            return Err(Reply::wrong_number(name));
        }
        let most = SORT_BYTES_MAX - 1;
        if split.parts(members).any(|part| part[0].len() > most) {
            return Err(Reply::error(&format!(
                "a field or member must be at most {most} bytes in this bucket"
            )));
        }
        let prefix = if command.has(Flag::Hash) {
            FIELD
        } else {
            MEMBER
        };
        let steps = split.parts(members).map(move |part| {
            let record = Name::new(words[1].clone(), [prefix, &part[0]].concat());
            (record, item_step(command, item, &part[1..]))
        });
        Ok(Plan::Steps(Box::new(steps), split.joined()))
    }
}

fn not_in_sorted(name: &str) -> Reply {
    Reply::error(&format!(
        "'{name}' is not possible in a sorted bucket, which changes one member at a time; nothing was applied"
    ))
}

fn not_in_counters(name: &str) -> Reply {
    Reply::error(&format!(
        "'{name}' is not possible in a counter bucket, whose keys can only be incremented or \
         deleted; nothing was applied"
    ))
}

/// Returns the step on the record of one field or member. `rest` are the arguments after its name.
fn item_step(command: &CommandSpec, item: ItemCommand, rest: &[Bytes]) -> KeyCommand {
    let step =
        |apply: Apply, shortcut| KeyCommand::new(apply, rest.to_vec(), command.writes(), shortcut);
    match item {
        ItemCommand::Del => step(keys::del, Shortcut::Deletes),
        ItemCommand::Exists => step(keys::exists, Shortcut::Presence),
        ItemCommand::Get => step(strings::get, Shortcut::Nothing),
        ItemCommand::IncrBy => step(strings::incrby, Shortcut::of_incrby(rest)),
        ItemCommand::IncrByFloat => step(strings::incrbyfloat, Shortcut::Nothing),
        ItemCommand::Set => step(replace, Shortcut::Presence),
        ItemCommand::SetNx => step(strings::setnx, Shortcut::Nothing),
        ItemCommand::StrLen => step(strings::strlen, Shortcut::Nothing),
    }
}

/// Writes a field or member, and replies whether it is new. It writes even one that is there, so that an add
/// wins over a concurrent removal.
#[expect(
    clippy::unnecessary_wraps,
    reason = "all commands have the same signature"
)]
fn replace(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let is_new = !entry.delete();
    entry.store(Value::String(rest.first().cloned().unwrap_or_default()));
    Ok(Reply::flag(is_new))
}
