//! The Redis commands on lists.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{
    Args, CmdResult, CommandEnv,
    collection_access::{borrow_collection, edit_collection},
    integer_arg, integer_arg_at, matches_keyword, parse_optional_count, resolve_index_range,
    syntax_error,
};
use crate::{
    resp::Reply,
    value::{KeyState, Value},
};

type Elements = VecDeque<Bytes>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListEnd {
    Left,
    Right,
}

impl ListEnd {
    fn parse(word: &Bytes) -> Result<Self, Reply> {
        let sides = [("left", Self::Left), ("right", Self::Right)];
        let named = sides.into_iter().find(|(name, _)| matches_keyword(word, name));
        named.map(|(_, side)| side).ok_or_else(syntax_error)
    }

    fn push(self, elements: &mut Elements, element: Bytes) {
        match self {
            Self::Left => elements.push_front(element),
            Self::Right => elements.push_back(element),
        }
    }

    fn pop(self, elements: &mut Elements) -> Option<Bytes> {
        match self {
            Self::Left => elements.pop_front(),
            Self::Right => elements.pop_back(),
        }
    }
}

/// Returns the position for a list index. Negative indices count from the end.
fn resolve_index(index: i64, len: usize) -> Option<usize> {
    let length = i64::try_from(len).ok()?;
    let position = if index < 0 { index + length } else { index };
    usize::try_from(position).ok().filter(|position| *position < len)
}

fn push(entry: &mut KeyState, items: Args<'_>, side: ListEnd) -> CmdResult {
    let mut elements = edit_collection::<Elements>(entry)?;
    for item in items {
        side.push(&mut elements, item.clone());
    }
    let length = elements.len();
    elements.commit_edit();
    Ok(Reply::from_count(length))
}

fn push_if_exists(entry: &mut KeyState, items: Args<'_>, side: ListEnd) -> CmdResult {
    if entry.value.is_none() {
        return Ok(Reply::from_count(0));
    }
    push(entry, items, side)
}

pub(crate) fn lpush(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    push(entry, args, ListEnd::Left)
}

pub(crate) fn rpush(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    push(entry, args, ListEnd::Right)
}

pub(crate) fn lpushx(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    push_if_exists(entry, args, ListEnd::Left)
}

pub(crate) fn rpushx(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    push_if_exists(entry, args, ListEnd::Right)
}

fn pop(entry: &mut KeyState, args: Args<'_>, side: ListEnd) -> CmdResult {
    if args.len() > 1 {
        let name = if side == ListEnd::Left { "lpop" } else { "rpop" };
        return Err(Reply::wrong_arity_error(name));
    }
    let count = parse_optional_count(args)?;
    let mut elements = edit_collection::<Elements>(entry)?;
    if elements.is_empty() {
        return Ok(count.map_or(Reply::Nil, |_| Reply::NilArray));
    }
    let take = |_| side.pop(&mut elements);
    let taken: Vec<Bytes> = (0..count.unwrap_or(1)).map_while(take).collect();
    if !taken.is_empty() {
        elements.commit_edit();
    }
    if count.is_none() {
        return Ok(Reply::bulk_or_nil(taken.first()));
    }
    Ok(Reply::bulk_array(&taken))
}

pub(crate) fn lpop(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    pop(entry, args, ListEnd::Left)
}

pub(crate) fn rpop(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    pop(entry, args, ListEnd::Right)
}

/// Pops an element from one end of a list, and pushes it onto an end of the same list.
fn move_within_list(entry: &mut KeyState, from: ListEnd, to: ListEnd) -> CmdResult {
    let mut elements = edit_collection::<Elements>(entry)?;
    let Some(element) = from.pop(&mut elements) else {
        return Ok(Reply::Nil);
    };
    to.push(&mut elements, element.clone());
    elements.commit_edit();
    Ok(Reply::Bulk(element))
}

/// `LMOVE` within one list. The first argument is the destination, which equals the key.
pub(crate) fn lmove(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    move_within_list(entry, ListEnd::parse(&args[1])?, ListEnd::parse(&args[2])?)
}

pub(crate) fn rpoplpush(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    move_within_list(entry, ListEnd::Right, ListEnd::Left)
}

pub(crate) fn llen(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_count(borrow_collection::<Elements>(entry)?.len()))
}

pub(crate) fn lindex(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let index = integer_arg_at(args, 0)?;
    let elements = borrow_collection::<Elements>(entry)?;
    let position = resolve_index(index, elements.len());
    Ok(Reply::bulk_or_nil(position.and_then(|position| elements.get(position))))
}

pub(crate) fn lrange(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let start = integer_arg_at(args, 0)?;
    let end = integer_arg_at(args, 1)?;
    let elements = borrow_collection::<Elements>(entry)?;
    Ok(Reply::bulk_array(elements.range(resolve_index_range(start, end, elements.len()))))
}

pub(crate) fn ltrim(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let start = integer_arg_at(args, 0)?;
    let end = integer_arg_at(args, 1)?;
    let elements = borrow_collection::<Elements>(entry)?;
    let kept = resolve_index_range(start, end, elements.len());
    if kept.len() < elements.len() {
        entry.replace_value_keep_expiry(Value::List(elements.range(kept).cloned().collect()));
    }
    Ok(Reply::OK)
}

pub(crate) fn lset(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let mut elements = edit_collection::<Elements>(entry)?;
    if elements.is_empty() {
        return Err(Reply::error("no such key"));
    }
    let position = resolve_index(integer_arg_at(args, 0)?, elements.len());
    let position = position.ok_or_else(|| Reply::error("index out of range"))?;
    elements[position] = args[1].clone();
    elements.commit_edit();
    Ok(Reply::OK)
}

pub(crate) fn linsert(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let after = matches_keyword(&args[0], "after");
    if !after && !matches_keyword(&args[0], "before") {
        return Err(syntax_error());
    }
    let mut elements = edit_collection::<Elements>(entry)?;
    if elements.is_empty() {
        return Ok(Reply::from_count(0));
    }
    let Some(pivot) = elements.iter().position(|element| *element == args[1]) else {
        return Ok(Reply::Integer(-1));
    };
    elements.insert(pivot + usize::from(after), args[2].clone());
    let length = elements.len();
    elements.commit_edit();
    Ok(Reply::from_count(length))
}

pub(crate) fn lrem(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let count = integer_arg_at(args, 0)?;
    let mut elements = edit_collection::<Elements>(entry)?;
    let max = match usize::try_from(count.unsigned_abs()) {
        Ok(0) | Err(_) => usize::MAX,
        Ok(max) => max,
    };
    let mut removed = 0;
    let mut keep = |element: &Bytes| {
        let is_match = removed < max && *element == args[1];
        removed += usize::from(is_match);
        !is_match
    };
    if count < 0 {
        let mut kept: Elements = elements.drain(..).rev().filter(|e| keep(e)).collect();
        kept.make_contiguous().reverse();
        *elements = kept;
    } else {
        elements.retain(|element| keep(element));
    }
    if removed > 0 {
        elements.commit_edit();
    }
    Ok(Reply::from_count(removed))
}

pub(crate) fn lpos(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let mut rank = 1;
    let mut count = None;
    let mut max = usize::MAX;
    let mut options = args[1..].iter();
    while let Some(option) = options.next() {
        let number = integer_arg(options.next().ok_or_else(syntax_error)?)?;
        let positive = |name: &str| {
            let message = format!("{name} can't be negative");
            usize::try_from(number).map_err(|_| Reply::error(&message))
        };
        if matches_keyword(option, "rank") {
            rank = number;
            if rank == 0 || rank == i64::MIN {
                let message = "RANK can't be zero: use 1 to start from the first match, 2 from the \
                               second ... or use negative to start from the end of the list";
                return Err(Reply::error(message));
            }
        } else if matches_keyword(option, "count") {
            count = Some(positive("COUNT")?);
        } else if matches_keyword(option, "maxlen") {
            max = match positive("MAXLEN")? {
                0 => usize::MAX,
                max => max,
            };
        } else {
            return Err(syntax_error());
        }
    }
    let elements = borrow_collection::<Elements>(entry)?;
    let skip = usize::try_from(rank.unsigned_abs() - 1).unwrap_or(usize::MAX);
    let limit = match count {
        None => 1,
        Some(0) => usize::MAX,
        Some(count) => count,
    };
    let all = elements.iter().enumerate();
    let is_match = |(_, element): &(usize, &Bytes)| **element == args[0];
    let found: Vec<usize> = if rank < 0 {
        let found = all.rev().take(max).filter(is_match).skip(skip).take(limit);
        found.map(|(at, _)| at).collect()
    } else {
        let found = all.take(max).filter(is_match).skip(skip).take(limit);
        found.map(|(at, _)| at).collect()
    };
    if count.is_none() {
        return Ok(found.first().map_or(Reply::Nil, |at| Reply::from_count(*at)));
    }
    Ok(Reply::Array(found.into_iter().map(Reply::from_count).collect()))
}

#[cfg(test)]
mod tests {
    use super::{super::parse_integer, *};

    #[test]
    fn negative_indices_count_from_end() {
        assert_eq!(resolve_index(-1, 3), Some(2));
        assert_eq!(resolve_index(-4, 3), None);
        assert_eq!(resolve_index_range(-2, -1, 5), 3..5);
        assert_eq!(resolve_index_range(1, 0, 5), 1..1);
        assert_eq!(resolve_index_range(-100, 100, 5), 0..5);
        assert_eq!(resolve_index_range(7, 9, 5), 5..5);
        assert_eq!(parse_integer(b"-0"), None);
    }
}
