//! The single-key Redis commands and their helpers. Each command is a function that takes the key's state and
//! the arguments after the key, and returns a reply.
#![expect(clippy::unnecessary_wraps, reason = "all commands have the same signature")]

mod collection_access;
pub(crate) mod hashes;
pub(crate) mod keys;
pub(crate) mod lists;
pub(crate) mod sets;
pub(crate) mod strings;
pub(crate) mod zsets;

use std::{fmt::Debug, sync::Arc};

use bigdecimal::BigDecimal;
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64Mcg;

use crate::{glob::Glob, resp::Reply, value::KeyState};

/// The arguments of a command after its key.
pub(crate) type Args<'a> = &'a [Bytes];
/// The result of a command. An error is a reply too; `Err` only lets a command end early with `?`.
pub(crate) type CmdResult = Result<Reply, Reply>;
pub(crate) type CommandFn = fn(&mut KeyState, Args<'_>, &mut CommandEnv) -> CmdResult;

/// The time limit that the server sets for a script or transaction.
pub trait ExecutionDeadline: Debug + Send + Sync {
    /// True once the deadline has passed. Must be cheap, because scripts poll it at every step.
    fn has_passed(&self) -> bool;

    /// True if work that misses this deadline fails, instead of being retried with a longer one.
    fn is_hard_deadline(&self) -> bool {
        false
    }
}

/// The environment of a command: time, random numbers and limits.
#[derive(Debug)]
pub struct CommandEnv {
    /// The cluster time in Unix milliseconds. `None` until the node has synchronized its clock.
    pub time_ms: Option<u64>,
    /// The bucket's time to live for values without an expiry, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The bucket's maximum value size, in bytes.
    pub value_bytes_max: usize,
    /// A script or transaction that is still running at this deadline is rolled back.
    pub deadline: Option<Arc<dyn ExecutionDeadline>>,
    rng: Pcg64Mcg,
}

/// Returns the error for a command that needs the cluster time before the node has synchronized its clock.
#[must_use]
pub fn clock_unsynced_error() -> Reply {
    let message = "TRYAGAIN this node has not synchronized its clock with a majority of the nodes since it \
         started";
    Reply::Error(message.to_owned())
}

impl CommandEnv {
    /// Returns an environment with random numbers from this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            time_ms: None,
            ttl_ms: None,
            value_bytes_max: usize::MAX,
            deadline: None,
            rng: Pcg64Mcg::seed_from_u64(seed),
        }
    }

    pub(crate) fn is_past_deadline(&self) -> bool {
        self.deadline.as_deref().is_some_and(ExecutionDeadline::has_passed)
    }

    /// Returns the cluster time, or an error reply if the node's clock is not synchronized yet.
    pub(crate) fn now_ms(&self) -> Result<u64, Reply> {
        self.time_ms.ok_or_else(clock_unsynced_error)
    }

    /// Rejects the removal of an expiry if the bucket has a time to live, which would take its place.
    pub(crate) fn check_may_persist(&self) -> Result<(), Reply> {
        let message =
            "the bucket has a ttl, so every key expires; use EXPIRE to extend a key's life";
        self.ttl_ms.map_or(Ok(()), |_| Err(Reply::error(message)))
    }

    /// Returns a random index below `len`, which must not be zero.
    pub(crate) fn random_index(&mut self, len: usize) -> usize {
        self.rng.random_range(0..len.max(1))
    }

    /// Returns 64 random bits.
    pub fn random(&mut self) -> u64 {
        self.rng.random()
    }
}

pub(crate) fn syntax_error() -> Reply {
    Reply::error("syntax error")
}

/// Returns the indices from `start` to `end`, inclusive, in a sequence of `len` elements. Negative
/// indices count from the end.
pub(crate) fn resolve_index_range(start: i64, end: i64, len: usize) -> std::ops::Range<usize> {
    let length = i64::try_from(len).unwrap_or(i64::MAX);
    let from_start = |position: i64| {
        if position < 0 { position + length } else { position }
    };
    let start = from_start(start).max(0);
    let end = from_start(end).min(length - 1) + 1;
    let index = |position: i64| usize::try_from(position).unwrap_or(0).min(len);
    index(start)..index(end).max(index(start))
}

pub(crate) fn integer_arg_at(args: &[Bytes], at: usize) -> Result<i64, Reply> {
    integer_arg(&args[at])
}

pub(crate) fn matches_keyword(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// Parses the optional count argument of a command such as `LPOP`.
pub(crate) fn parse_optional_count(args: &[Bytes]) -> Result<Option<usize>, Reply> {
    let Some(count) = args.first() else {
        return Ok(None);
    };
    let count = parse_integer(count).and_then(|count| usize::try_from(count).ok());
    let count = count.ok_or_else(|| Reply::error("value is out of range, must be positive"))?;
    Ok(Some(count))
}

/// Parses an integer argument, or returns Redis's error reply.
pub(crate) fn integer_arg(text: &Bytes) -> Result<i64, Reply> {
    parse_integer(text).ok_or_else(|| Reply::error("value is not an integer or out of range"))
}

/// Parses an integer in Redis's canonical form: no leading zeros, no plus.
pub(crate) fn parse_integer(text: &[u8]) -> Option<i64> {
    let text = std::str::from_utf8(text).ok()?;
    let number: i64 = text.parse().ok()?;
    (number.to_string() == text).then_some(number)
}

pub(crate) fn parse_float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    // Accept an explicit `inf`, but reject a number that overflows, such as `1e400`.
    let is_infinity = |number: &f64| number.is_infinite() && !text.contains(char::is_numeric);
    let number = text.parse().ok();
    number.filter(|number: &f64| number.is_finite() || is_infinity(number))
}

/// The most characters, and the most decimal places, of a number that `INCRBYFLOAT` accepts. This bounds its
/// work, and suffices for every sum of 64-bit floats in their usual notation.
const DECIMAL_DIGITS_MAX: usize = 1_024;

/// Adds two decimal numbers exactly. `not_a_number` is the error message if the stored value is not a number.
pub(crate) fn add_decimals(
    current: Option<&Bytes>,
    by: &Bytes,
    not_a_number: &str,
) -> Result<Bytes, Reply> {
    let out_of_range = || Reply::error("increment would produce NaN or Infinity");
    let parse = |text: &[u8], invalid: &str| {
        if parse_float(text).is_some_and(f64::is_infinite) {
            return Err(out_of_range());
        }
        let is_valid = text.len() <= DECIMAL_DIGITS_MAX && parse_float(text).is_some();
        let number = is_valid.then(|| BigDecimal::parse_bytes(text, 10)).flatten();
        let scale = |number: &BigDecimal| number.fractional_digit_count().unsigned_abs();
        let number = number.filter(|number| scale(number) <= DECIMAL_DIGITS_MAX as u64);
        number.ok_or_else(|| Reply::error(invalid))
    };
    let first = parse(current.map_or(b"0", |current| current), not_a_number)?;
    let sum = first + parse(by, "value is not a valid float")?;
    let sum = sum.normalized().to_plain_string();
    // Store only what the next increment can read.
    parse(sum.as_bytes(), "increment would produce a number that is out of range")?;
    Ok(sum.into())
}

/// The maximum number of random elements in one reply, if repetitions are allowed.
const RANDOM_ELEMENTS_MAX: usize = 100_000;

pub(crate) fn wrong_type_error() -> Reply {
    let message = "WRONGTYPE Operation against a key holding the wrong kind of value";
    Reply::Error(message.to_owned())
}

/// Picks random elements as `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER` do: up to `count` distinct ones, or
/// exactly `-count` with repetitions if `count` is negative.
pub(crate) fn pick_random_elements<T: Clone>(
    mut items: Vec<T>,
    count: i64,
    env: &mut CommandEnv,
) -> Result<Vec<T>, Reply> {
    if items.is_empty() {
        return Ok(items);
    }
    let size = usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX);
    if count >= 0 {
        let size = size.min(items.len());
        for at in 0..size {
            let other = at + env.random_index(items.len() - at);
            items.swap(at, other);
        }
        items.truncate(size);
        return Ok(items);
    }
    if size > RANDOM_ELEMENTS_MAX {
        return Err(Reply::error("value is out of range"));
    }
    Ok((0..size).map(|_| items[env.random_index(items.len())].clone()).collect())
}

/// The arguments of `HSCAN`, `SSCAN` or `ZSCAN` after the key.
#[derive(Debug, Default)]
pub struct ScanOptions {
    /// Zero for the first page.
    pub cursor: u64,
    /// The glob pattern that the names must match.
    pub pattern: Option<Glob>,
    /// The requested page size (`COUNT`); zero if not given.
    pub count: i64,
    /// True if the reply omits the values (`NOVALUES`).
    pub names_only: bool,
}

impl ScanOptions {
    /// Parses the arguments after the key. `args` must not be empty.
    ///
    /// # Errors
    ///
    /// If the cursor is not a number, or an option is unknown or invalid.
    pub fn parse(args: &[Bytes]) -> Result<Self, Reply> {
        let cursor = std::str::from_utf8(&args[0]).ok().and_then(|text| text.parse().ok());
        let mut parsed = Self {
            cursor: cursor.ok_or_else(|| Reply::error("invalid cursor"))?,
            ..Self::default()
        };
        let mut pattern = None;
        let mut options = args[1..].iter();
        while let Some(option) = options.next() {
            if matches_keyword(option, "match") {
                pattern = Some(options.next().ok_or_else(syntax_error)?);
            } else if matches_keyword(option, "count") {
                parsed.count = integer_arg(options.next().ok_or_else(syntax_error)?)?;
                if parsed.count < 1 {
                    return Err(syntax_error());
                }
            } else if matches_keyword(option, "novalues") {
                parsed.names_only = true;
            } else {
                return Err(syntax_error());
            }
        }
        parsed.pattern = pattern.map(|pattern| Glob::new(pattern)).transpose()?;
        Ok(parsed)
    }
}

/// Returns the reply to `HSCAN`, `SSCAN` or `ZSCAN`: all matching elements in one page, as Redis does
/// for small collections.
pub(crate) fn scan_reply(
    args: Args<'_>,
    items: impl Iterator<Item = (Bytes, Option<Reply>)>,
) -> Result<Reply, Reply> {
    let options = ScanOptions::parse(args)?;
    let mut found = Vec::new();
    for (name, value) in items.filter(|_| options.cursor == 0) {
        if options.pattern.as_ref().is_none_or(|pattern| pattern.matches(&name)) {
            found.push(Reply::Bulk(name));
            found.extend(value.filter(|_| !options.names_only));
        }
    }
    Ok(Reply::Array(vec![Reply::bulk_text("0"), Reply::Array(found)]))
}
