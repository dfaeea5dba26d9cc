//! Sorted sets: members ordered by score, and by their bytes where scores are equal.

use std::{cmp::Ordering, collections::BTreeMap, ops::Range};

use bytes::Bytes;

use super::{
    Args, CmdResult, CommandEnv,
    collection_access::{borrow_collection, edit_collection},
    integer_arg, integer_arg_at, matches_keyword, parse_float, parse_optional_count,
    pick_random_elements, resolve_index_range, scan_reply, syntax_error,
};
use crate::{
    resp::Reply,
    value::{KeyState, Value},
};

type ScoresByMember = BTreeMap<Bytes, f64>;
type RankedMembers = Vec<(Bytes, f64)>;

fn sorted_by_score(members: ScoresByMember) -> RankedMembers {
    let mut all: RankedMembers = members.into_iter().collect();
    // -0 and 0 are the same score.
    all.sort_by(|a, b| {
        let score = a.1.partial_cmp(&b.1).unwrap_or(Ordering::Equal);
        score.then_with(|| a.0.cmp(&b.0))
    });
    all
}

fn parse_score(text: &[u8]) -> Result<f64, Reply> {
    parse_float(text).ok_or_else(|| Reply::error("value is not a valid float"))
}

/// Returns the reply that lists these members, with their scores if `with_scores`.
fn members_reply(members: RankedMembers, with_scores: bool) -> Reply {
    let members = members.into_iter();
    if !with_scores {
        return Reply::Array(members.map(|(member, _)| Reply::Bulk(member)).collect());
    }
    let pairs = members.map(|(member, score)| (Reply::Bulk(member), Reply::Double(score)));
    Reply::Pairs(pairs.collect())
}

#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "these are the options of ZADD")]
struct ZaddOptions {
    if_absent: bool,
    if_present: bool,
    if_greater: bool,
    if_less: bool,
}

impl ZaddOptions {
    fn allows_score_update(self, before: Option<f64>, after: f64) -> bool {
        before.map_or(!self.if_present, |before| {
            !self.if_absent
                && (!self.if_greater || before < after)
                && (!self.if_less || after < before)
        })
    }
}

pub(crate) fn zadd(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let mut options = ZaddOptions::default();
    let mut counts_changes = false;
    let mut increments = false;
    let mut first = 0;
    for option in args {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => options.if_absent = true,
            b"xx" => options.if_present = true,
            b"gt" => options.if_greater = true,
            b"lt" => options.if_less = true,
            b"ch" => counts_changes = true,
            b"incr" => increments = true,
            _ => break,
        }
        first += 1;
    }
    let pairs = &args[first..];
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(syntax_error());
    }
    if options.if_absent && options.if_present {
        let message = "XX and NX options at the same time are not compatible";
        return Err(Reply::error(message));
    }
    let compares = usize::from(options.if_greater) + usize::from(options.if_less);
    if 1 < compares + usize::from(options.if_absent) {
        let message = "GT, LT, and/or NX options at the same time are not compatible";
        return Err(Reply::error(message));
    }
    if increments && pairs.len() > 2 {
        return Err(Reply::error("INCR option supports a single increment-element pair"));
    }
    let scores = pairs.as_chunks::<2>().0.iter().map(|pair| parse_score(&pair[0]));
    let scores: Vec<f64> = scores.collect::<Result<_, _>>()?;
    let mut members = edit_collection::<ScoresByMember>(entry)?;
    let mut new = 0;
    let mut changed = 0;
    let mut last = None;
    for (pair, score) in pairs.as_chunks::<2>().0.iter().zip(scores) {
        let before = members.get(&pair[1]).copied();
        let after = if increments { before.unwrap_or(0.0) + score } else { score };
        if after.is_nan() {
            return Err(Reply::error("resulting score is not a number (NaN)"));
        }
        if !options.allows_score_update(before, after) {
            continue;
        }
        last = Some(after);
        new += usize::from(before.is_none());
        changed += usize::from(before.is_some_and(|before| before.total_cmp(&after).is_ne()));
        members.insert(pair[1].clone(), after);
    }
    if new + changed > 0 {
        members.commit_edit();
    }
    if increments {
        return Ok(last.map_or(Reply::Nil, Reply::Double));
    }
    Ok(Reply::from_count(if counts_changes { new + changed } else { new }))
}

pub(crate) fn zincrby(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let words = [Bytes::from_static(b"incr"), args[0].clone(), args[1].clone()];
    zadd(entry, &words, env)
}

pub(crate) fn zrem(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let mut members = edit_collection::<ScoresByMember>(entry)?;
    let removed = args.iter().filter(|member| members.remove(*member).is_some());
    let removed = removed.count();
    if removed > 0 {
        members.commit_edit();
    }
    Ok(Reply::from_count(removed))
}

pub(crate) fn zcard(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_count(borrow_collection::<ScoresByMember>(entry)?.len()))
}

pub(crate) fn zscore(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let score = borrow_collection::<ScoresByMember>(entry)?.get(&args[0]).copied();
    Ok(score.map_or(Reply::Nil, Reply::Double))
}

pub(crate) fn zmscore(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let members = borrow_collection::<ScoresByMember>(entry)?;
    let score = |member| members.get(member).copied().map_or(Reply::Nil, Reply::Double);
    Ok(Reply::Array(args.iter().map(score).collect()))
}

fn rank(entry: &KeyState, args: Args<'_>, reverse: bool) -> CmdResult {
    let with_score = match args {
        [_] => false,
        [_, option] if matches_keyword(option, "withscore") => true,
        _ => return Err(syntax_error()),
    };
    let all = sorted_by_score(borrow_collection::<ScoresByMember>(entry)?.into_owned());
    let Some(at) = all.iter().position(|(member, _)| *member == args[0]) else {
        return Ok(if with_score { Reply::NilArray } else { Reply::Nil });
    };
    let rank = Reply::from_count(if reverse { all.len() - 1 - at } else { at });
    if with_score {
        return Ok(Reply::Array(vec![rank, Reply::Double(all[at].1)]));
    }
    Ok(rank)
}

pub(crate) fn zrank(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    rank(entry, args, false)
}

pub(crate) fn zrevrank(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    rank(entry, args, true)
}

/// What the bounds of a range refer to: rank, score or member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeBy {
    Rank,
    Score,
    Lex,
}

/// Returns the indices of a range among the members in ascending order.
fn bounds_to_index_range(
    all: &RankedMembers,
    by: RangeBy,
    min: &Bytes,
    max: &Bytes,
) -> Result<Range<usize>, Reply> {
    let (start, end) = match by {
        RangeBy::Rank => {
            return Ok(resolve_index_range(integer_arg(min)?, integer_arg(max)?, all.len()));
        }
        RangeBy::Score => {
            let bound = |text: &Bytes| {
                let (open, text) =
                    text.strip_prefix(b"(").map_or((false, &text[..]), |t| (true, t));
                let invalid = || Reply::error("min or max is not a float");
                Ok::<_, Reply>((open, parse_float(text).ok_or_else(invalid)?))
            };
            let (after, min) = bound(min)?;
            let (before, max) = bound(max)?;
            let below = |score: f64| score < min || (after && score <= min);
            let within = |score: f64| score < max || (!before && score <= max);
            (
                all.partition_point(|(_, score)| below(*score)),
                all.partition_point(|(_, score)| within(*score)),
            )
        }
        RangeBy::Lex => {
            let invalid = || Reply::error("min or max not valid string range item");
            // Counts the members below the bound, and those equal to it if `included`.
            let under = |bound: &Bytes, included: bool| {
                let point = match &bound[..] {
                    b"-" => 0,
                    b"+" => all.len(),
                    [mark @ (b'[' | b'('), text @ ..] => all.partition_point(|(member, _)| {
                        &member[..] < text || ((*mark == b'[') == included && member == text)
                    }),
                    _ => return Err(invalid()),
                };
                Ok(point)
            };
            (under(min, false)?, under(max, true)?)
        }
    };
    Ok(start..end.max(start))
}

/// Implements `ZRANGE` and its older variants. Only `ZRANGE` itself (`is_zrange`) takes `REV`, `BYSCORE`
/// and `BYLEX`.
fn range_reply(
    entry: &KeyState,
    args: Args<'_>,
    mut by: RangeBy,
    mut reverse: bool,
    is_zrange: bool,
) -> CmdResult {
    let mut with_scores = false;
    let mut limit = None;
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        if matches_keyword(option, "withscores") {
            with_scores = true;
        } else if matches_keyword(option, "limit") {
            let mut number = || integer_arg(options.next().ok_or_else(syntax_error)?);
            limit = Some((number()?, number()?));
        } else if is_zrange && matches_keyword(option, "rev") {
            reverse = true;
        } else if is_zrange && matches_keyword(option, "byscore") {
            by = RangeBy::Score;
        } else if is_zrange && matches_keyword(option, "bylex") {
            by = RangeBy::Lex;
        } else {
            return Err(syntax_error());
        }
    }
    if by == RangeBy::Rank && limit.is_some() {
        let message = "syntax error, LIMIT is only supported in combination with either BYSCORE or \
                       BYLEX";
        return Err(Reply::error(message));
    }
    if by == RangeBy::Lex && with_scores {
        let message = "syntax error, WITHSCORES not supported in combination with BYLEX";
        return Err(Reply::error(message));
    }
    let mut all = sorted_by_score(borrow_collection::<ScoresByMember>(entry)?.into_owned());
    let mut chosen = if by == RangeBy::Rank {
        if reverse {
            all.reverse();
        }
        let indices = bounds_to_index_range(&all, by, &args[0], &args[1])?;
        all[indices].to_vec()
    } else {
        // In reverse, the first bound is the greater one.
        let (min, max) = if reverse { (&args[1], &args[0]) } else { (&args[0], &args[1]) };
        let indices = bounds_to_index_range(&all, by, min, max)?;
        let mut chosen = all[indices].to_vec();
        if reverse {
            chosen.reverse();
        }
        chosen
    };
    if let Some((offset, count)) = limit {
        let skip = usize::try_from(offset).unwrap_or(usize::MAX).min(chosen.len());
        chosen.drain(..skip);
        chosen.truncate(usize::try_from(count).unwrap_or(usize::MAX));
    }
    Ok(members_reply(chosen, with_scores))
}

pub(crate) fn zrange(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    range_reply(entry, args, RangeBy::Rank, false, true)
}

pub(crate) fn zrevrange(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    range_reply(entry, args, RangeBy::Rank, true, false)
}

pub(crate) fn zrangebyscore(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    range_reply(entry, args, RangeBy::Score, false, false)
}

pub(crate) fn zrevrangebyscore(
    entry: &mut KeyState,
    args: Args<'_>,
    _: &mut CommandEnv,
) -> CmdResult {
    range_reply(entry, args, RangeBy::Score, true, false)
}

pub(crate) fn zrangebylex(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    range_reply(entry, args, RangeBy::Lex, false, false)
}

pub(crate) fn zrevrangebylex(
    entry: &mut KeyState,
    args: Args<'_>,
    _: &mut CommandEnv,
) -> CmdResult {
    range_reply(entry, args, RangeBy::Lex, true, false)
}

fn count_range(entry: &KeyState, args: Args<'_>, by: RangeBy) -> CmdResult {
    let all = sorted_by_score(borrow_collection::<ScoresByMember>(entry)?.into_owned());
    Ok(Reply::from_count(bounds_to_index_range(&all, by, &args[0], &args[1])?.len()))
}

pub(crate) fn zcount(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    count_range(entry, args, RangeBy::Score)
}

pub(crate) fn zlexcount(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    count_range(entry, args, RangeBy::Lex)
}

fn remove_range(entry: &mut KeyState, args: Args<'_>, by: RangeBy) -> CmdResult {
    let mut all = sorted_by_score(borrow_collection::<ScoresByMember>(entry)?.into_owned());
    let indices = bounds_to_index_range(&all, by, &args[0], &args[1])?;
    let removed = all.drain(indices).count();
    if removed > 0 {
        entry.replace_value_keep_expiry(Value::Zset(all.into_iter().collect()));
    }
    Ok(Reply::from_count(removed))
}

pub(crate) fn zremrangebyrank(
    entry: &mut KeyState,
    args: Args<'_>,
    _: &mut CommandEnv,
) -> CmdResult {
    remove_range(entry, args, RangeBy::Rank)
}

pub(crate) fn zremrangebyscore(
    entry: &mut KeyState,
    args: Args<'_>,
    _: &mut CommandEnv,
) -> CmdResult {
    remove_range(entry, args, RangeBy::Score)
}

pub(crate) fn zremrangebylex(
    entry: &mut KeyState,
    args: Args<'_>,
    _: &mut CommandEnv,
) -> CmdResult {
    remove_range(entry, args, RangeBy::Lex)
}

fn pop(entry: &mut KeyState, args: Args<'_>, greatest: bool) -> CmdResult {
    let count = parse_optional_count(args)?;
    let limit = count.unwrap_or(1);
    let mut all = sorted_by_score(borrow_collection::<ScoresByMember>(entry)?.into_owned());
    if greatest {
        all.reverse();
    }
    let taken: RankedMembers = all.drain(..limit.min(all.len())).collect();
    if !taken.is_empty() {
        entry.replace_value_keep_expiry(Value::Zset(all.into_iter().collect()));
    }
    match (count, taken.first()) {
        (None, Some((member, score))) => {
            let pair = vec![Reply::Bulk(member.clone()), Reply::Double(*score)];
            Ok(Reply::Array(pair))
        }
        _ => Ok(members_reply(taken, true)),
    }
}

pub(crate) fn zpopmin(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    pop(entry, args, false)
}

pub(crate) fn zpopmax(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    pop(entry, args, true)
}

pub(crate) fn zrandmember(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let all = sorted_by_score(borrow_collection::<ScoresByMember>(entry)?.into_owned());
    let with_scores = match args {
        [] => {
            let one = pick_random_elements(all, 1, env)?.pop();
            return Ok(Reply::bulk_or_nil(one.map(|(member, _)| member).as_ref()));
        }
        [_] => false,
        [_, option] if matches_keyword(option, "withscores") => true,
        _ => return Err(syntax_error()),
    };
    Ok(members_reply(pick_random_elements(all, integer_arg_at(args, 0)?, env)?, with_scores))
}

pub(crate) fn zscan(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let members = borrow_collection::<ScoresByMember>(entry)?.into_owned().into_iter();
    let score_reply = |score: f64| Reply::bulk_text(crate::resp::format_double(score));
    scan_reply(args, members.map(|(member, score)| (member, Some(score_reply(score)))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_bounds_are_inclusive_by_default() {
        let all: RankedMembers =
            (0..5_u8).map(|at| (Bytes::from(vec![b'a' + at]), f64::from(at))).collect();
        let of = |by, min: &'static str, max: &'static str| {
            bounds_to_index_range(
                &all,
                by,
                &Bytes::from_static(min.as_bytes()),
                &Bytes::from_static(max.as_bytes()),
            )
        };
        assert_eq!(of(RangeBy::Score, "1", "3"), Ok(1..4));
        assert_eq!(of(RangeBy::Score, "(1", "(3"), Ok(2..3));
        assert_eq!(of(RangeBy::Score, "-inf", "+inf"), Ok(0..5));
        assert_eq!(of(RangeBy::Lex, "[b", "(d"), Ok(1..3));
        assert_eq!(of(RangeBy::Lex, "-", "[c"), Ok(0..3));
        assert_eq!(of(RangeBy::Lex, "(b", "+"), Ok(2..5));
        assert_eq!(of(RangeBy::Rank, "-2", "-1"), Ok(3..5));
        assert!(of(RangeBy::Lex, "b", "+").is_err());
    }
}
