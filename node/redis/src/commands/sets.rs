//! The Redis commands on sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Env, Replied, Rest, draw, integer_of, of_type, scanned, some_count};
use crate::{
    resp::Reply,
    value::{KeyState, Value},
};

type Members = BTreeSet<Bytes>;

/// The members of a set.
pub(crate) fn members(entry: &KeyState) -> Result<Members, Reply> {
    of_type(entry, |value| match value {
        Value::Set(members) => Some(members.clone()),
        Value::String(_) | Value::Hash(_) | Value::Sorted(_) | Value::List(_) => None,
    })
}

fn all(members: Members) -> Vec<Reply> {
    members.into_iter().map(Reply::Bulk).collect()
}

pub(crate) fn sadd(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let mut members = members(entry)?;
    let before = members.len();
    members.extend(rest.iter().cloned());
    let new = members.len() - before;
    if new > 0 {
        entry.store(Value::Set(members));
    }
    Ok(Reply::count(new))
}

pub(crate) fn srem(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let mut members = members(entry)?;
    let gone = rest.iter().filter(|member| members.remove(*member)).count();
    if gone > 0 {
        entry.store(Value::Set(members));
    }
    Ok(Reply::count(gone))
}

pub(crate) fn smembers(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::Set(all(members(entry)?)))
}

pub(crate) fn scard(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::count(members(entry)?.len()))
}

pub(crate) fn sismember(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::flag(members(entry)?.contains(&rest[0])))
}

pub(crate) fn smismember(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let members = members(entry)?;
    let flags = rest
        .iter()
        .map(|member| Reply::flag(members.contains(member)));
    Ok(Reply::Array(flags.collect()))
}

pub(crate) fn spop(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let count = some_count(rest)?;
    let mut members = members(entry)?;
    let wanted = i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX);
    let drawn = draw(members.iter().cloned().collect(), wanted, env)?;
    if !drawn.is_empty() {
        for member in &drawn {
            members.remove(member);
        }
        entry.store(Value::Set(members));
    }
    if count.is_none() {
        return Ok(Reply::maybe(drawn.first()));
    }
    Ok(Reply::Set(drawn.into_iter().map(Reply::Bulk).collect()))
}

pub(crate) fn srandmember(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let all: Vec<Bytes> = members(entry)?.into_iter().collect();
    if rest.is_empty() {
        return Ok(Reply::maybe(draw(all, 1, env)?.first()));
    }
    Ok(Reply::strings(&draw(all, integer_of(rest, 0)?, env)?))
}

pub(crate) fn sscan(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let members = members(entry)?.into_iter();
    scanned(rest, members.map(|member| (member, None)))
}
