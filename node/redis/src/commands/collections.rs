//! What all collections have in common: their type, random elements and scans.

use bytes::Bytes;

use super::{
    arguments::{is, syntax},
    numbers::integer,
};
use crate::{
    entry::{Entry, Rest},
    env::Env,
    glob,
    resp::Reply,
    value::Value,
};

/// Most random elements in one answer, if they may repeat.
const DRAWS_MAX: usize = 100_000;

pub(crate) fn wrong_type() -> Reply {
    let message = "WRONGTYPE Operation against a key holding the wrong kind of value";
    Reply::Error(message.to_owned())
}

/// A value, or its default if there is none. An error if it has another type.
pub(crate) fn of_type<T: Default>(
    entry: &Entry,
    read: impl Fn(&Value) -> Option<T>,
) -> Result<T, Reply> {
    match &entry.value {
        None => Ok(T::default()),
        Some(value) => read(value).ok_or_else(wrong_type),
    }
}

/// Random elements, as `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` choose them: distinct ones, or as
/// many as wanted with repetitions if the count is negative.
pub(crate) fn draw<T: Clone>(
    mut items: Vec<T>,
    count: i64,
    env: &mut Env,
) -> Result<Vec<T>, Reply> {
    if items.is_empty() {
        return Ok(items);
    }
    let wanted = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count >= 0 {
        let wanted = wanted.min(items.len());
        for at in 0..wanted {
            let other = at + env.index(items.len() - at);
            items.swap(at, other);
        }
        items.truncate(wanted);
        return Ok(items);
    }
    if wanted > DRAWS_MAX {
        return Err(Reply::error("value is out of range"));
    }
    Ok((0..wanted)
        .map(|_| items[env.index(items.len())].clone())
        .collect())
}

/// The answer to a scan of one collection: everything at once, as Redis does with small ones.
pub(crate) fn scanned(
    rest: Rest<'_>,
    items: impl Iterator<Item = (Bytes, Option<Reply>)>,
) -> Result<Reply, Reply> {
    let invalid = || Reply::error("invalid cursor");
    let cursor = std::str::from_utf8(&rest[0]).map_err(|_| invalid())?;
    cursor.parse::<u64>().map_err(|_| invalid())?;
    let mut pattern = None;
    let mut names_only = false;
    let mut options = rest[1..].iter();
    while let Some(option) = options.next() {
        if is(option, "match") {
            pattern = Some(options.next().ok_or_else(syntax)?);
        } else if is(option, "count") {
            let count = integer(options.next().ok_or_else(syntax)?)?;
            if count < 1 {
                return Err(syntax());
            }
        } else if is(option, "novalues") {
            names_only = true;
        } else {
            return Err(syntax());
        }
    }
    let mut found = Vec::new();
    for (name, value) in items {
        if pattern.is_none_or(|pattern| glob::matches(pattern, &name)) {
            found.push(Reply::Bulk(name));
            found.extend(value.filter(|_| !names_only));
        }
    }
    let all = if cursor == "0" { found } else { Vec::new() };
    Ok(Reply::Array(vec![Reply::text("0"), Reply::Array(all)]))
}
