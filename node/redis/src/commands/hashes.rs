//! The Redis commands on hashes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Args, CmdResult, CommandEnv, add_decimals,
    collection_access::{borrow_collection, edit_collection},
    integer_arg_at, matches_keyword, parse_float, parse_integer, pick_random_elements, scan_reply,
    syntax_error,
};
use crate::{resp::Reply, value::KeyState};

type Fields = BTreeMap<Bytes, Bytes>;

/// Sets pairs of fields and values, and counts the new fields.
fn set_fields(entry: &mut KeyState, pairs: Args<'_>, name: &str) -> Result<usize, Reply> {
    if !pairs.len().is_multiple_of(2) {
        return Err(Reply::wrong_arity_error(name));
    }
    let mut fields = edit_collection::<Fields>(entry)?;
    let mut new = 0;
    for pair in pairs.as_chunks::<2>().0 {
        new += usize::from(fields.insert(pair[0].clone(), pair[1].clone()).is_none());
    }
    fields.commit_edit();
    Ok(new)
}

pub(crate) fn hset(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    set_fields(entry, args, "hset").map(Reply::from_count)
}

pub(crate) fn hmset(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    set_fields(entry, args, "hmset").map(|_| Reply::OK)
}

pub(crate) fn hsetnx(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    if borrow_collection::<Fields>(entry)?.contains_key(&args[0]) {
        return Ok(Reply::from_bool(false));
    }
    set_fields(entry, args, "hsetnx").map(Reply::from_count)
}

pub(crate) fn hget(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::bulk_or_nil(borrow_collection::<Fields>(entry)?.get(&args[0])))
}

pub(crate) fn hmget(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let fields = borrow_collection::<Fields>(entry)?;
    let values = args.iter().map(|field| Reply::bulk_or_nil(fields.get(field)));
    Ok(Reply::Array(values.collect()))
}

pub(crate) fn hgetall(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let pairs = borrow_collection::<Fields>(entry)?.into_owned().into_iter();
    let pairs = pairs.map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value)));
    Ok(Reply::Map(pairs.collect()))
}

pub(crate) fn hkeys(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::bulk_array(borrow_collection::<Fields>(entry)?.keys()))
}

pub(crate) fn hvals(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::bulk_array(borrow_collection::<Fields>(entry)?.values()))
}

pub(crate) fn hlen(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_count(borrow_collection::<Fields>(entry)?.len()))
}

pub(crate) fn hstrlen(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_count(borrow_collection::<Fields>(entry)?.get(&args[0]).map_or(0, Bytes::len)))
}

pub(crate) fn hexists(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_bool(borrow_collection::<Fields>(entry)?.contains_key(&args[0])))
}

pub(crate) fn hdel(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let mut fields = edit_collection::<Fields>(entry)?;
    let removed = args.iter().filter(|field| fields.remove(*field).is_some());
    let removed = removed.count();
    if removed > 0 {
        fields.commit_edit();
    }
    Ok(Reply::from_count(removed))
}

pub(crate) fn hincrby(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let by = integer_arg_at(args, 1)?;
    let mut fields = edit_collection::<Fields>(entry)?;
    let current = fields.get(&args[0]);
    let current = current.map_or(Some(0), |current| parse_integer(current));
    let current = current.ok_or_else(|| Reply::error("hash value is not an integer"))?;
    let sum = current.checked_add(by);
    let sum = sum.ok_or_else(|| Reply::error("increment or decrement would overflow"))?;
    fields.insert(args[0].clone(), sum.to_string().into());
    fields.commit_edit();
    Ok(Reply::Integer(sum))
}

pub(crate) fn hincrbyfloat(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    if parse_float(&args[1]).is_some_and(f64::is_infinite) {
        return Err(Reply::error("value is NaN or Infinity"));
    }
    let mut fields = edit_collection::<Fields>(entry)?;
    let sum = add_decimals(fields.get(&args[0]), &args[1], "hash value is not a float")?;
    fields.insert(args[0].clone(), sum.clone());
    fields.commit_edit();
    Ok(Reply::Bulk(sum))
}

pub(crate) fn hrandfield(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let all: Vec<(Bytes, Bytes)> =
        borrow_collection::<Fields>(entry)?.into_owned().into_iter().collect();
    let with_values = match args {
        [] => {
            let one = pick_random_elements(all, 1, env)?.pop();
            return Ok(Reply::bulk_or_nil(one.map(|(field, _)| field).as_ref()));
        }
        [_] => false,
        [_, option] if matches_keyword(option, "withvalues") => true,
        _ => return Err(syntax_error()),
    };
    let drawn = pick_random_elements(all, integer_arg_at(args, 0)?, env)?.into_iter();
    Ok(if with_values {
        let pairs = drawn.map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value)));
        Reply::Pairs(pairs.collect())
    } else {
        Reply::Array(drawn.map(|(field, _)| Reply::Bulk(field)).collect())
    })
}

pub(crate) fn hscan(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let pairs = borrow_collection::<Fields>(entry)?.into_owned().into_iter();
    scan_reply(args, pairs.map(|(field, value)| (field, Some(Reply::Bulk(value)))))
}
