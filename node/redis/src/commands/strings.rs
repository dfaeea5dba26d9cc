//! The Redis commands on strings, including those that treat a string as a number or as bits.

use bytes::{Bytes, BytesMut};

use super::{
    Env, Replied, Rest, add_decimals, index_range, integer, integer_of, is, keys::ExpiryOption,
    parse_integer, syntax, wrong_type,
};
use crate::{
    resp::{ARGUMENT_BYTES_MAX, Reply},
    value::{KeyState, Value},
};

fn too_large() -> Reply {
    Reply::error("string exceeds maximum allowed size (proto-max-bulk-len)")
}

/// The string of a key; none if the key does not exist.
fn string(entry: &KeyState) -> Result<Option<&Bytes>, Reply> {
    match &entry.value {
        None => Ok(None),
        Some(Value::String(bytes)) => Ok(Some(bytes)),
        Some(Value::Hash(_) | Value::Set(_) | Value::Sorted(_) | Value::List(_)) => {
            Err(wrong_type())
        }
    }
}

fn bytes(entry: &KeyState) -> Result<Bytes, Reply> {
    Ok(string(entry)?.cloned().unwrap_or_default())
}

fn replace(entry: &mut KeyState, value: &Bytes) {
    entry.store(Value::String(value.clone()));
    entry.expires_at_ms = None;
}

pub(crate) fn get(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::maybe(string(entry)?))
}

/// Reads a string for `MGET`: unlike in `GET`, a key that holds a collection counts as missing.
pub(crate) fn get_any(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(string(entry).map_or(Reply::Nil, Reply::maybe))
}

pub(crate) fn set_plain(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    replace(entry, &rest[0]);
    Ok(Reply::OK)
}

pub(crate) fn set(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let mut expiry = ExpiryOption::default();
    let mut if_absent = false;
    let mut if_present = false;
    let mut keeps = false;
    let mut gets = false;
    let mut if_equal = None;
    let mut options = rest[1..].iter();
    while let Some(option) = options.next() {
        if is(option, "nx") && !if_present && if_equal.is_none() {
            if_absent = true;
        } else if is(option, "xx") && !if_absent && if_equal.is_none() {
            if_present = true;
        } else if is(option, "ifeq") && !if_absent && !if_present && if_equal.is_none() {
            if_equal = Some(options.next().ok_or_else(syntax)?);
        } else if is(option, "get") {
            gets = true;
        } else if is(option, "keepttl") && !expiry.is_given() {
            keeps = true;
        } else if keeps || !expiry.take(option, &mut options, "set", env)? {
            return Err(syntax());
        }
    }
    let before = if gets {
        Some(Reply::maybe(string(entry)?))
    } else {
        None
    };
    let differs = if_equal.is_some() && string(entry)? != if_equal;
    if differs || (if_absent && entry.value.is_some()) || (if_present && entry.value.is_none()) {
        return Ok(before.unwrap_or(Reply::Nil));
    }
    let kept = entry.expires_at_ms.filter(|_| keeps);
    replace(entry, &rest[0]);
    entry.expires_at_ms = kept;
    if expiry.is_given() {
        entry.expire(expiry.at_ms(), env.time_ms);
    }
    Ok(before.unwrap_or(Reply::OK))
}

pub(crate) fn setnx(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let is_new = entry.value.is_none();
    if is_new {
        replace(entry, &rest[0]);
    }
    Ok(Reply::flag(is_new))
}

pub(crate) fn setex(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    expiring(entry, rest, "ex", "setex", env)
}

pub(crate) fn psetex(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    expiring(entry, rest, "px", "psetex", env)
}

fn expiring(
    entry: &mut KeyState,
    rest: Rest<'_>,
    unit: &'static str,
    name: &str,
    env: &Env,
) -> Replied {
    let mut expiry = ExpiryOption::default();
    let unit = Bytes::from_static(unit.as_bytes());
    expiry.take(&unit, &mut rest[..1].iter(), name, env)?;
    replace(entry, &rest[1]);
    entry.expires_at_ms = expiry.at_ms();
    Ok(Reply::OK)
}

pub(crate) fn getset(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let before = Reply::maybe(string(entry)?);
    replace(entry, &rest[0]);
    Ok(before)
}

pub(crate) fn getdel(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    let before = Reply::maybe(string(entry)?);
    entry.delete();
    Ok(before)
}

pub(crate) fn delifeq(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let is_equal = string(entry)? == Some(&rest[0]);
    Ok(Reply::flag(is_equal && entry.delete()))
}

pub(crate) fn getex(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let mut expiry = ExpiryOption::default();
    let mut persists = false;
    let mut options = rest.iter();
    while let Some(option) = options.next() {
        if is(option, "persist") && !expiry.is_given() {
            persists = true;
        } else if persists || !expiry.take(option, &mut options, "getex", env)? {
            return Err(syntax());
        }
    }
    let value = Reply::maybe(string(entry)?);
    if entry.value.is_some() && (expiry.is_given() || persists) {
        entry.expire(expiry.at_ms(), env.time_ms);
    }
    Ok(value)
}

pub(crate) fn append(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let held = bytes(entry)?;
    let length = held.len() + rest[0].len();
    if length > ARGUMENT_BYTES_MAX {
        return Err(too_large());
    }
    if !rest[0].is_empty() || entry.value.is_none() {
        entry.store(Value::String([&held[..], &rest[0][..]].concat().into()));
    }
    Ok(Reply::count(length))
}

pub(crate) fn strlen(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::count(bytes(entry)?.len()))
}

/// Like [`index_range`], but an end before the start of the string means its first byte, as in `GETRANGE`.
fn part(start: i64, end: i64, len: usize) -> std::ops::Range<usize> {
    if start < 0 && end < start {
        return 0..0;
    }
    let first = i64::try_from(len).unwrap_or(i64::MAX).wrapping_neg();
    index_range(start, end.max(first), len)
}

pub(crate) fn getrange(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let start = integer_of(rest, 0)?;
    let end = integer_of(rest, 1)?;
    let held = bytes(entry)?;
    Ok(Reply::Bulk(held.slice(part(start, end, held.len()))))
}

pub(crate) fn setrange(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let offset = usize::try_from(integer_of(rest, 0)?);
    let offset = offset.map_err(|_| Reply::error("offset is out of range"))?;
    let held = bytes(entry)?;
    if rest[1].is_empty() {
        return Ok(Reply::count(held.len()));
    }
    let end = offset.saturating_add(rest[1].len());
    if end > ARGUMENT_BYTES_MAX {
        return Err(too_large());
    }
    let mut held = BytesMut::from(&held[..]);
    held.resize(held.len().max(end), 0);
    held[offset..end].copy_from_slice(&rest[1]);
    let length = held.len();
    entry.store(Value::String(held.freeze()));
    Ok(Reply::count(length))
}

fn add(entry: &mut KeyState, by: i64) -> Replied {
    let held = string(entry)?.map_or(Ok(0), integer)?;
    let sum = held.checked_add(by);
    let sum = sum.ok_or_else(|| Reply::error("increment or decrement would overflow"))?;
    entry.store(Value::String(sum.to_string().into()));
    Ok(Reply::Integer(sum))
}

pub(crate) fn incr(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    add(entry, 1)
}

pub(crate) fn decr(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    add(entry, -1)
}

pub(crate) fn incrby(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    add(entry, integer_of(rest, 0)?)
}

pub(crate) fn decrby(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let by = integer_of(rest, 0)?.checked_neg();
    add(
        entry,
        by.ok_or_else(|| Reply::error("decrement would overflow"))?,
    )
}

pub(crate) fn incrbyfloat(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let sum = add_decimals(string(entry)?, &rest[0], "value is not a valid float")?;
    entry.store(Value::String(sum.clone()));
    Ok(Reply::Bulk(sum))
}

fn bit_offset(text: &Bytes) -> Result<usize, Reply> {
    let offset = parse_integer(text).and_then(|offset| u32::try_from(offset).ok());
    let offset = offset.and_then(|offset| usize::try_from(offset).ok());
    offset.ok_or_else(|| Reply::error("bit offset is not an integer or out of range"))
}

pub(crate) fn setbit(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let offset = bit_offset(&rest[0])?;
    let bit = match &rest[1][..] {
        b"0" => 0,
        b"1" => 1_u8,
        _ => return Err(Reply::error("bit is not an integer or out of range")),
    };
    let held = bytes(entry)?;
    let byte = offset / 8;
    let shift = 7 - offset % 8;
    if byte >= ARGUMENT_BYTES_MAX {
        return Err(too_large());
    }
    let mut held = BytesMut::from(&held[..]);
    held.resize(held.len().max(byte + 1), 0);
    let before = held[byte] >> shift & 1;
    held[byte] = held[byte] & !(1 << shift) | bit << shift;
    entry.store(Value::String(held.freeze()));
    Ok(Reply::Integer(before.into()))
}

pub(crate) fn getbit(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let offset = bit_offset(&rest[0])?;
    let held = bytes(entry)?;
    let byte = held.get(offset / 8).copied().unwrap_or(0);
    Ok(Reply::Integer((byte >> (7 - offset % 8) & 1).into()))
}

pub(crate) fn bitcount(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let held = bytes(entry)?;
    let ones = |bytes: &[u8]| {
        bytes
            .iter()
            .map(|byte| byte.count_ones() as usize)
            .sum::<usize>()
    };
    let (by_bit, range) = match rest {
        [] => return Ok(Reply::count(ones(&held))),
        [start, end] => (false, (start, end)),
        [start, end, unit] if is(unit, "bit") => (true, (start, end)),
        [start, end, unit] if is(unit, "byte") => (false, (start, end)),
        _ => return Err(syntax()),
    };
    let start = integer(range.0)?;
    let end = integer(range.1)?;
    if !by_bit {
        return Ok(Reply::count(ones(&held[part(start, end, held.len())])));
    }
    let bits = part(start, end, held.len() * 8);
    let set = bits.filter(|bit| held[bit / 8] >> (7 - bit % 8) & 1 == 1);
    Ok(Reply::count(set.count()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(apply: super::super::Apply, entry: &mut KeyState, rest: &'static str) -> Reply {
        let rest: Vec<Bytes> = rest.split(' ').map(Bytes::from).collect();
        apply(entry, &rest, &mut Env::new(0)).unwrap_or_else(|error| error)
    }

    #[test]
    fn a_string_is_replaced_or_deleted_only_if_it_is_the_expected_one() {
        let entry = &mut KeyState::default();
        assert_eq!(run(set, entry, "b IFEQ a"), Reply::Nil);
        assert_eq!(run(delifeq, entry, "a"), Reply::Integer(0));
        assert!(!entry.changed);
        assert_eq!(run(set, entry, "a"), Reply::OK);
        assert_eq!(run(set, entry, "b IFEQ x"), Reply::Nil);
        assert_eq!(run(set, entry, "b IFEQ x GET"), Reply::text("a"));
        assert_eq!(run(set, entry, "b ifeq a PXAT 5"), Reply::OK);
        assert_eq!(entry.expires_at_ms, Some(5));
        assert_eq!(run(set, entry, "c GET IFEQ b"), Reply::text("b"));
        for rest in ["d IFEQ", "d IFEQ c NX", "d XX IFEQ c", "d IFEQ c IFEQ c"] {
            assert_eq!(run(set, entry, rest), syntax(), "{rest}");
        }
        assert_eq!(run(delifeq, entry, "b"), Reply::Integer(0));
        assert_eq!(run(delifeq, entry, "c"), Reply::Integer(1));
        assert_eq!(entry.value, None);
        entry.store(Value::List([Bytes::from("a")].into()));
        assert_eq!(run(set, entry, "b IFEQ a"), wrong_type());
        assert_eq!(run(delifeq, entry, "a"), wrong_type());
    }
}
