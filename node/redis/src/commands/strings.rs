//! The Redis commands on strings, including those that treat a string as a number or as bits.

use bytes::{Bytes, BytesMut};
use quorate_wire::frame::VALUE_BYTES_MAX;

use super::{
    Args, CmdResult, CommandEnv, add_decimals, integer_arg, integer_arg_at, keys::ExpiryOption,
    matches_keyword, parse_integer, resolve_index_range, syntax_error, wrong_type_error,
};
use crate::{
    resp::{ARGUMENT_BYTES_MAX, Reply},
    value::{KeyState, Value},
};

fn too_large_error() -> Reply {
    Reply::error("string exceeds maximum allowed size (proto-max-bulk-len)")
}

/// The string of a key; none if the key does not exist.
fn string_value(entry: &KeyState) -> Result<Option<&Bytes>, Reply> {
    match &entry.value {
        None => Ok(None),
        Some(Value::String(bytes)) => Ok(Some(bytes)),
        Some(Value::Hash(_) | Value::Set(_) | Value::Zset(_) | Value::List(_)) => {
            Err(wrong_type_error())
        }
    }
}

fn string_or_empty(entry: &KeyState) -> Result<Bytes, Reply> {
    Ok(string_value(entry)?.cloned().unwrap_or_default())
}

fn overwrite_and_clear_ttl(entry: &mut KeyState, value: &Bytes) {
    entry.replace_value_keep_expiry(Value::String(value.clone()));
    entry.expires_at_ms = None;
    entry.content_type = None;
}

pub(crate) fn get(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::bulk_or_nil(string_value(entry)?))
}

/// Reads a string for `MGET`: unlike in `GET`, a key that holds a collection counts as missing.
pub(crate) fn get_or_nil_if_wrong_type(
    entry: &mut KeyState,
    _: Args<'_>,
    _: &mut CommandEnv,
) -> CmdResult {
    Ok(string_value(entry).map_or(Reply::Nil, Reply::bulk_or_nil))
}

pub(crate) fn set_without_options(
    entry: &mut KeyState,
    args: Args<'_>,
    _: &mut CommandEnv,
) -> CmdResult {
    overwrite_and_clear_ttl(entry, &args[0]);
    Ok(Reply::OK)
}

pub(crate) fn set(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let mut expiry = ExpiryOption::default();
    let mut if_absent = false;
    let mut if_present = false;
    let mut keeps_ttl = false;
    let mut gets = false;
    let mut if_equal = None;
    let mut options = args[1..].iter();
    while let Some(option) = options.next() {
        if matches_keyword(option, "nx") && !if_present && if_equal.is_none() {
            if_absent = true;
        } else if matches_keyword(option, "xx") && !if_absent && if_equal.is_none() {
            if_present = true;
        } else if matches_keyword(option, "ifeq") && !if_absent && !if_present && if_equal.is_none()
        {
            if_equal = Some(options.next().ok_or_else(syntax_error)?);
        } else if matches_keyword(option, "get") {
            gets = true;
        } else if matches_keyword(option, "keepttl") && !expiry.has_expiry() {
            keeps_ttl = true;
        } else if keeps_ttl || !expiry.parse_expiry_option(option, &mut options, "set", env)? {
            return Err(syntax_error());
        }
    }
    let before = if gets { Some(Reply::bulk_or_nil(string_value(entry)?)) } else { None };
    let differs = if_equal.is_some() && string_value(entry)? != if_equal;
    if differs || (if_absent && entry.value.is_some()) || (if_present && entry.value.is_none()) {
        return Ok(before.unwrap_or(Reply::Nil));
    }
    let old_expiry = entry.expires_at_ms.filter(|_| keeps_ttl);
    overwrite_and_clear_ttl(entry, &args[0]);
    entry.expires_at_ms = old_expiry;
    if expiry.has_expiry() {
        entry.set_expiry(expiry.expires_at_ms(), env.time_ms);
    }
    Ok(before.unwrap_or(Reply::OK))
}

pub(crate) fn setnx(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let is_new = entry.value.is_none();
    if is_new {
        overwrite_and_clear_ttl(entry, &args[0]);
    }
    Ok(Reply::from_bool(is_new))
}

pub(crate) fn setex(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    set_with_ttl(entry, args, "ex", "setex", env)
}

pub(crate) fn psetex(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    set_with_ttl(entry, args, "px", "psetex", env)
}

fn set_with_ttl(
    entry: &mut KeyState,
    args: Args<'_>,
    unit: &'static str,
    name: &str,
    env: &CommandEnv,
) -> CmdResult {
    let mut expiry = ExpiryOption::default();
    let unit = Bytes::from_static(unit.as_bytes());
    expiry.parse_expiry_option(&unit, &mut args[..1].iter(), name, env)?;
    overwrite_and_clear_ttl(entry, &args[1]);
    entry.expires_at_ms = expiry.expires_at_ms();
    Ok(Reply::OK)
}

pub(crate) fn getset(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let before = Reply::bulk_or_nil(string_value(entry)?);
    overwrite_and_clear_ttl(entry, &args[0]);
    Ok(before)
}

pub(crate) fn getdel(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let before = Reply::bulk_or_nil(string_value(entry)?);
    entry.delete();
    Ok(before)
}

pub(crate) fn delifeq(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let is_equal = string_value(entry)? == Some(&args[0]);
    Ok(Reply::from_bool(is_equal && entry.delete()))
}

pub(crate) fn getex(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let mut expiry = ExpiryOption::default();
    let mut persists = false;
    let mut options = args.iter();
    while let Some(option) = options.next() {
        if matches_keyword(option, "persist") && !expiry.has_expiry() {
            env.check_may_persist()?;
            persists = true;
        } else if persists || !expiry.parse_expiry_option(option, &mut options, "getex", env)? {
            return Err(syntax_error());
        }
    }
    let value = Reply::bulk_or_nil(string_value(entry)?);
    if entry.value.is_some() && (expiry.has_expiry() || persists) {
        entry.set_expiry(expiry.expires_at_ms(), env.time_ms);
    }
    Ok(value)
}

pub(crate) fn append(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let current = string_or_empty(entry)?;
    let length = current.len() + args[0].len();
    if length > ARGUMENT_BYTES_MAX {
        return Err(too_large_error());
    }
    if !args[0].is_empty() || entry.value.is_none() {
        entry
            .replace_value_keep_expiry(Value::String([&current[..], &args[0][..]].concat().into()));
    }
    Ok(Reply::from_count(length))
}

pub(crate) fn strlen(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_count(string_or_empty(entry)?.len()))
}

/// Like [`resolve_index_range`], but an end before the start of the string means its first byte, as in
/// `GETRANGE`.
fn substring_range(start: i64, end: i64, len: usize) -> std::ops::Range<usize> {
    if start < 0 && end < start {
        return 0..0;
    }
    let first = i64::try_from(len).unwrap_or(i64::MAX).wrapping_neg();
    resolve_index_range(start, end.max(first), len)
}

pub(crate) fn getrange(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let start = integer_arg_at(args, 0)?;
    let end = integer_arg_at(args, 1)?;
    let current = string_or_empty(entry)?;
    let range = substring_range(start, end, current.len());
    // Copy, because a slice would keep the whole string alive.
    Ok(Reply::Bulk(Bytes::copy_from_slice(&current[range])))
}

pub(crate) fn setrange(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let offset = usize::try_from(integer_arg_at(args, 0)?);
    let offset = offset.map_err(|_| Reply::error("offset is out of range"))?;
    let current = string_or_empty(entry)?;
    if args[1].is_empty() {
        return Ok(Reply::from_count(current.len()));
    }
    let end = offset.saturating_add(args[1].len());
    if end > VALUE_BYTES_MAX {
        return Err(too_large_error());
    }
    let mut current = BytesMut::from(&current[..]);
    current.resize(current.len().max(end), 0);
    current[offset..end].copy_from_slice(&args[1]);
    let length = current.len();
    entry.replace_value_keep_expiry(Value::String(current.freeze()));
    Ok(Reply::from_count(length))
}

fn increment_by(entry: &mut KeyState, by: i64) -> CmdResult {
    let current = string_value(entry)?.map_or(Ok(0), integer_arg)?;
    let sum = current.checked_add(by);
    let sum = sum.ok_or_else(|| Reply::error("increment or decrement would overflow"))?;
    entry.replace_value_keep_expiry(Value::String(sum.to_string().into()));
    Ok(Reply::Integer(sum))
}

pub(crate) fn incr(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    increment_by(entry, 1)
}

pub(crate) fn decr(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    increment_by(entry, -1)
}

pub(crate) fn incrby(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    increment_by(entry, integer_arg_at(args, 0)?)
}

pub(crate) fn decrby(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let by = integer_arg_at(args, 0)?.checked_neg();
    increment_by(entry, by.ok_or_else(|| Reply::error("decrement would overflow"))?)
}

pub(crate) fn incrbyfloat(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let sum = add_decimals(string_value(entry)?, &args[0], "value is not a valid float")?;
    entry.replace_value_keep_expiry(Value::String(sum.clone()));
    Ok(Reply::Bulk(sum))
}

fn parse_bit_offset(text: &Bytes) -> Result<usize, Reply> {
    let offset = parse_integer(text).and_then(|offset| u32::try_from(offset).ok());
    let offset = offset.and_then(|offset| usize::try_from(offset).ok());
    offset.ok_or_else(|| Reply::error("bit offset is not an integer or out of range"))
}

pub(crate) fn setbit(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let offset = parse_bit_offset(&args[0])?;
    let bit = match &args[1][..] {
        b"0" => 0,
        b"1" => 1_u8,
        _ => return Err(Reply::error("bit is not an integer or out of range")),
    };
    let current = string_or_empty(entry)?;
    let byte = offset / 8;
    let shift = 7 - offset % 8;
    if byte >= VALUE_BYTES_MAX {
        return Err(too_large_error());
    }
    let mut current = BytesMut::from(&current[..]);
    current.resize(current.len().max(byte + 1), 0);
    let before = current[byte] >> shift & 1;
    current[byte] = current[byte] & !(1 << shift) | bit << shift;
    entry.replace_value_keep_expiry(Value::String(current.freeze()));
    Ok(Reply::Integer(before.into()))
}

pub(crate) fn getbit(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let offset = parse_bit_offset(&args[0])?;
    let current = string_or_empty(entry)?;
    let byte = current.get(offset / 8).copied().unwrap_or(0);
    Ok(Reply::Integer((byte >> (7 - offset % 8) & 1).into()))
}

pub(crate) fn bitcount(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let current = string_or_empty(entry)?;
    let ones = |bytes: &[u8]| bytes.iter().map(|byte| byte.count_ones() as usize).sum::<usize>();
    let (by_bit, range) = match args {
        [] => return Ok(Reply::from_count(ones(&current))),
        [start, end] => (false, (start, end)),
        [start, end, unit] if matches_keyword(unit, "bit") => (true, (start, end)),
        [start, end, unit] if matches_keyword(unit, "byte") => (false, (start, end)),
        _ => return Err(syntax_error()),
    };
    let start = integer_arg(range.0)?;
    let end = integer_arg(range.1)?;
    if !by_bit {
        return Ok(Reply::from_count(ones(&current[substring_range(start, end, current.len())])));
    }
    let bits = substring_range(start, end, current.len() * 8);
    let set = bits.filter(|bit| current[bit / 8] >> (7 - bit % 8) & 1 == 1);
    Ok(Reply::from_count(set.count()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(apply: super::super::CommandFn, entry: &mut KeyState, args: &'static str) -> Reply {
        let args: Vec<Bytes> = args.split(' ').map(Bytes::from).collect();
        apply(entry, &args, &mut CommandEnv::new(0)).unwrap_or_else(|error| error)
    }

    #[test]
    fn ifeq_sets_or_deletes_only_matching_value() {
        let entry = &mut KeyState::default();
        assert_eq!(run(set, entry, "b IFEQ a"), Reply::Nil);
        assert_eq!(run(delifeq, entry, "a"), Reply::Integer(0));
        assert!(!entry.changed);
        assert_eq!(run(set, entry, "a"), Reply::OK);
        assert_eq!(run(set, entry, "b IFEQ x"), Reply::Nil);
        assert_eq!(run(set, entry, "b IFEQ x GET"), Reply::bulk_text("a"));
        assert_eq!(run(set, entry, "b ifeq a PXAT 5"), Reply::OK);
        assert_eq!(entry.expires_at_ms, Some(5));
        assert_eq!(run(set, entry, "c GET IFEQ b"), Reply::bulk_text("b"));
        for args in ["d IFEQ", "d IFEQ c NX", "d XX IFEQ c", "d IFEQ c IFEQ c"] {
            assert_eq!(run(set, entry, args), syntax_error(), "{args}");
        }
        assert_eq!(run(delifeq, entry, "b"), Reply::Integer(0));
        assert_eq!(run(delifeq, entry, "c"), Reply::Integer(1));
        assert_eq!(entry.value, None);
        entry.replace_value_keep_expiry(Value::List([Bytes::from("a")].into()));
        assert_eq!(run(set, entry, "b IFEQ a"), wrong_type_error());
        assert_eq!(run(delifeq, entry, "a"), wrong_type_error());
    }
}
