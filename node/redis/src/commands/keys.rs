//! Redis commands about a key's existence, type and expiry.

use std::slice::Iter;

use bytes::Bytes;

use super::{
    Args, CmdResult, CommandEnv, integer_arg, integer_arg_at, matches_keyword, syntax_error,
};
use crate::{
    resp::Reply,
    value::{KeyState, Value},
};

/// When a key expires, from the options `EX`, `PX`, `EXAT` and `PXAT`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExpiryOption(Option<u64>);

impl ExpiryOption {
    pub(crate) const fn has_expiry(self) -> bool {
        self.0.is_some()
    }

    /// The expiry time in Unix milliseconds, if the options set one.
    pub(crate) const fn expires_at_ms(self) -> Option<u64> {
        self.0
    }

    /// Parses one expiry option and its value. Returns false if the option is not about expiry.
    pub(crate) fn parse_expiry_option(
        &mut self,
        option: &Bytes,
        args: &mut Iter<'_, Bytes>,
        command: &str,
        env: &CommandEnv,
    ) -> Result<bool, Reply> {
        let units =
            [("ex", 1_000, true), ("px", 1, true), ("exat", 1_000, false), ("pxat", 1, false)];
        let unit = units.into_iter().find(|(name, ..)| matches_keyword(option, name));
        let Some((_, factor, is_relative)) = unit.filter(|_| !self.has_expiry()) else {
            return Ok(false);
        };
        let time = integer_arg(args.next().ok_or_else(syntax_error)?)?;
        let base = if is_relative { env.now_ms()? } else { 0 };
        let at = (time > 0).then(|| absolute_expiry_ms(time, factor, base)).flatten();
        let invalid = || Reply::error(&format!("invalid expire time in '{command}' command"));
        self.0 = Some(at.ok_or_else(invalid)?);
        Ok(true)
    }
}

/// Returns `base + time * factor` in Unix milliseconds, or `None` if that overflows 63 bits.
fn absolute_expiry_ms(time: i64, factor: i64, base: u64) -> Option<u64> {
    let base = i64::try_from(base).ok()?;
    let at = time.checked_mul(factor)?.checked_add(base)?;
    Some(u64::try_from(at).unwrap_or(0))
}

pub(crate) fn del(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_bool(entry.delete()))
}

pub(crate) fn exists(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_bool(entry.value.is_some()))
}

pub(crate) fn key_type(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::Simple(entry.value.as_ref().map_or("none", Value::type_name)))
}

fn run_expire_command(
    entry: &mut KeyState,
    args: Args<'_>,
    env: &CommandEnv,
    name: &str,
    factor: i64,
    is_relative: bool,
) -> CmdResult {
    let time = integer_arg_at(args, 0)?;
    let now_ms = env.now_ms()?;
    let base = if is_relative { now_ms } else { 0 };
    let invalid = || Reply::error(&format!("invalid expire time in '{name}' command"));
    let at = absolute_expiry_ms(time, factor, base).ok_or_else(invalid)?;
    let mut if_none = false;
    let mut if_some = false;
    let mut if_later = false;
    let mut if_sooner = false;
    for option in &args[1..] {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => if_none = true,
            b"xx" => if_some = true,
            b"gt" => if_later = true,
            b"lt" => if_sooner = true,
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(Reply::error(&format!("Unsupported option {option}")));
            }
        }
    }
    if if_none && (if_some || if_later || if_sooner) {
        let message = "NX and XX, GT or LT options at the same time are not compatible";
        return Err(Reply::error(message));
    }
    if if_later && if_sooner {
        let message = "GT and LT options at the same time are not compatible";
        return Err(Reply::error(message));
    }
    // A key without expiry counts as one that expires after all others.
    let current = entry.expires_at_ms;
    let rejected = entry.value.is_none()
        || (if_none && current.is_some())
        || (if_some && current.is_none())
        || (if_later && current.is_none_or(|current| at <= current))
        || (if_sooner && current.is_some_and(|current| current <= at));
    if rejected {
        return Ok(Reply::from_bool(false));
    }
    if at <= now_ms {
        entry.delete();
    } else {
        entry.changed = true;
        entry.expires_at_ms = Some(at);
    }
    Ok(Reply::from_bool(true))
}

pub(crate) fn expire(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    run_expire_command(entry, args, env, "expire", 1_000, true)
}

pub(crate) fn pexpire(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    run_expire_command(entry, args, env, "pexpire", 1, true)
}

pub(crate) fn expireat(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    run_expire_command(entry, args, env, "expireat", 1_000, false)
}

pub(crate) fn pexpireat(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    run_expire_command(entry, args, env, "pexpireat", 1, false)
}

/// Replies with the key's expiry time, converted by `time` from Unix milliseconds. As in Redis,
/// replies -2 if there is no such key, and -1 if it does not expire.
fn expiry_reply(entry: &KeyState, time: impl Fn(u64) -> u64) -> CmdResult {
    let number = match (&entry.value, entry.expires_at_ms) {
        (None, _) => -2,
        (Some(_), None) => -1,
        (Some(_), Some(at)) => i64::try_from(time(at)).unwrap_or(i64::MAX),
    };
    Ok(Reply::Integer(number))
}

pub(crate) fn ttl(entry: &mut KeyState, _: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let now_ms = env.now_ms()?;
    expiry_reply(entry, |at| (at.saturating_sub(now_ms) + 500) / 1_000)
}

pub(crate) fn pttl(entry: &mut KeyState, _: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let now_ms = env.now_ms()?;
    expiry_reply(entry, |at| at.saturating_sub(now_ms))
}

pub(crate) fn expiretime(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    expiry_reply(entry, |at| at / 1_000)
}

pub(crate) fn pexpiretime(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    expiry_reply(entry, |at| at)
}

pub(crate) fn persist(entry: &mut KeyState, _: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    env.check_may_persist()?;
    let had_expiry = entry.value.is_some() && entry.expires_at_ms.take().is_some();
    entry.changed |= had_expiry;
    Ok(Reply::from_bool(had_expiry))
}
