//! The Redis commands on hashes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Env, Replied, Rest, add_decimals,
    collection::{edit, view},
    draw, integer_of, is, parse_float, parse_integer, scanned, syntax,
};
use crate::{resp::Reply, value::KeyState};

type Fields = BTreeMap<Bytes, Bytes>;

/// Sets pairs of fields and values, and counts the new fields.
fn set(entry: &mut KeyState, pairs: Rest<'_>, name: &str) -> Result<usize, Reply> {
    if !pairs.len().is_multiple_of(2) {
        return Err(Reply::wrong_number(name));
    }
    let mut fields = edit::<Fields>(entry)?;
    let mut new = 0;
    for pair in pairs.chunks_exact(2) {
        new += usize::from(fields.insert(pair[0].clone(), pair[1].clone()).is_none());
    }
    fields.store();
    Ok(new)
}

pub(crate) fn hset(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    set(entry, rest, "hset").map(Reply::count)
}

pub(crate) fn hmset(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    set(entry, rest, "hmset").map(|_| Reply::OK)
}

pub(crate) fn hsetnx(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    if view::<Fields>(entry)?.contains_key(&rest[0]) {
        return Ok(Reply::flag(false));
    }
    set(entry, rest, "hsetnx").map(Reply::count)
}

pub(crate) fn hget(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::maybe(view::<Fields>(entry)?.get(&rest[0])))
}

pub(crate) fn hmget(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let fields = view::<Fields>(entry)?;
    let values = rest.iter().map(|field| Reply::maybe(fields.get(field)));
    Ok(Reply::Array(values.collect()))
}

pub(crate) fn hgetall(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    let pairs = view::<Fields>(entry)?.into_owned().into_iter();
    let pairs = pairs.map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value)));
    Ok(Reply::Map(pairs.collect()))
}

pub(crate) fn hkeys(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::strings(view::<Fields>(entry)?.keys()))
}

pub(crate) fn hvals(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::strings(view::<Fields>(entry)?.values()))
}

pub(crate) fn hlen(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::count(view::<Fields>(entry)?.len()))
}

pub(crate) fn hstrlen(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::count(
        view::<Fields>(entry)?.get(&rest[0]).map_or(0, Bytes::len),
    ))
}

pub(crate) fn hexists(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::flag(view::<Fields>(entry)?.contains_key(&rest[0])))
}

pub(crate) fn hdel(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let mut fields = edit::<Fields>(entry)?;
    let gone = rest.iter().filter(|field| fields.remove(*field).is_some());
    let gone = gone.count();
    if gone > 0 {
        fields.store();
    }
    Ok(Reply::count(gone))
}

pub(crate) fn hincrby(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let by = integer_of(rest, 1)?;
    let mut fields = edit::<Fields>(entry)?;
    let held = fields.get(&rest[0]);
    let held = held.map_or(Some(0), |held| parse_integer(held));
    let held = held.ok_or_else(|| Reply::error("hash value is not an integer"))?;
    let sum = held.checked_add(by);
    let sum = sum.ok_or_else(|| Reply::error("increment or decrement would overflow"))?;
    fields.insert(rest[0].clone(), sum.to_string().into());
    fields.store();
    Ok(Reply::Integer(sum))
}

pub(crate) fn hincrbyfloat(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    if parse_float(&rest[1]).is_some_and(f64::is_infinite) {
        return Err(Reply::error("value is NaN or Infinity"));
    }
    let mut fields = edit::<Fields>(entry)?;
    let sum = add_decimals(fields.get(&rest[0]), &rest[1], "hash value is not a float")?;
    fields.insert(rest[0].clone(), sum.clone());
    fields.store();
    Ok(Reply::Bulk(sum))
}

pub(crate) fn hrandfield(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let all: Vec<(Bytes, Bytes)> = view::<Fields>(entry)?.into_owned().into_iter().collect();
    let with_values = match rest {
        [] => {
            let one = draw(all, 1, env)?.pop();
            return Ok(Reply::maybe(one.map(|(field, _)| field).as_ref()));
        }
        [_] => false,
        [_, option] if is(option, "withvalues") => true,
        _ => return Err(syntax()),
    };
    let drawn = draw(all, integer_of(rest, 0)?, env)?.into_iter();
    Ok(if with_values {
        let pairs = drawn.map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value)));
        Reply::Pairs(pairs.collect())
    } else {
        Reply::Array(drawn.map(|(field, _)| Reply::Bulk(field)).collect())
    })
}

pub(crate) fn hscan(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let pairs = view::<Fields>(entry)?.into_owned().into_iter();
    scanned(
        rest,
        pairs.map(|(field, value)| (field, Some(Reply::Bulk(value)))),
    )
}
