//! The Redis commands on sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Env, Replied, Rest,
    collection::{edit, view},
    draw, integer_of, scanned, some_count,
};
use crate::{resp::Reply, value::KeyState};

type Members = BTreeSet<Bytes>;

fn all(members: Members) -> Vec<Reply> {
    members.into_iter().map(Reply::Bulk).collect()
}

pub(crate) fn sadd(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let mut members = edit::<Members>(entry)?;
    let before = members.len();
    members.extend(rest.iter().cloned());
    let new = members.len() - before;
    if new > 0 {
        members.store();
    }
    Ok(Reply::count(new))
}

pub(crate) fn srem(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let mut members = edit::<Members>(entry)?;
    let gone = rest.iter().filter(|member| members.remove(*member)).count();
    if gone > 0 {
        members.store();
    }
    Ok(Reply::count(gone))
}

pub(crate) fn smembers(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::Set(all(view::<Members>(entry)?.into_owned())))
}

pub(crate) fn scard(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::count(view::<Members>(entry)?.len()))
}

pub(crate) fn sismember(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::flag(view::<Members>(entry)?.contains(&rest[0])))
}

pub(crate) fn smismember(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let members = view::<Members>(entry)?;
    let flags = rest
        .iter()
        .map(|member| Reply::flag(members.contains(member)));
    Ok(Reply::Array(flags.collect()))
}

pub(crate) fn spop(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let count = some_count(rest)?;
    let mut members = edit::<Members>(entry)?;
    let wanted = i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX);
    let drawn = draw(members.iter().cloned().collect(), wanted, env)?;
    if !drawn.is_empty() {
        for member in &drawn {
            members.remove(member);
        }
        members.store();
    }
    if count.is_none() {
        return Ok(Reply::maybe(drawn.first()));
    }
    Ok(Reply::Set(drawn.into_iter().map(Reply::Bulk).collect()))
}

pub(crate) fn srandmember(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let all: Vec<Bytes> = view::<Members>(entry)?.into_owned().into_iter().collect();
    if rest.is_empty() {
        return Ok(Reply::maybe(draw(all, 1, env)?.first()));
    }
    Ok(Reply::strings(&draw(all, integer_of(rest, 0)?, env)?))
}

pub(crate) fn sscan(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let members = view::<Members>(entry)?.into_owned().into_iter();
    scanned(rest, members.map(|member| (member, None)))
}
