//! Sorted sets: members ordered by score, and by their bytes where scores are equal.

use std::{cmp::Ordering, collections::BTreeMap, ops::Range};

use bytes::Bytes;

use super::{
    Env, Replied, Rest,
    collection::{edit, view},
    draw, index_range, integer, integer_of, is, parse_float, scanned, some_count, syntax,
};
use crate::{
    resp::Reply,
    value::{KeyState, Value},
};

type Scores = BTreeMap<Bytes, f64>;
type Ordered = Vec<(Bytes, f64)>;

fn ordered(members: Scores) -> Ordered {
    let mut all: Ordered = members.into_iter().collect();
    // -0 and 0 are the same score.
    all.sort_by(|a, b| {
        let score = a.1.partial_cmp(&b.1).unwrap_or(Ordering::Equal);
        score.then_with(|| a.0.cmp(&b.0))
    });
    all
}

fn score(text: &[u8]) -> Result<f64, Reply> {
    parse_float(text).ok_or_else(|| Reply::error("value is not a valid float"))
}

/// Returns the reply that lists these members, with their scores if `with_scores`.
fn shown(members: Ordered, with_scores: bool) -> Reply {
    let members = members.into_iter();
    if !with_scores {
        return Reply::Array(members.map(|(member, _)| Reply::Bulk(member)).collect());
    }
    let pairs = members.map(|(member, score)| (Reply::Bulk(member), Reply::Double(score)));
    Reply::Pairs(pairs.collect())
}

#[derive(Clone, Copy, Debug, Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "these are the options of ZADD"
)]
struct Adding {
    if_absent: bool,
    if_present: bool,
    if_greater: bool,
    if_less: bool,
}

impl Adding {
    fn allows(self, before: Option<f64>, after: f64) -> bool {
        before.map_or(!self.if_present, |before| {
            !self.if_absent
                && (!self.if_greater || before < after)
                && (!self.if_less || after < before)
        })
    }
}

pub(crate) fn zadd(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let mut adding = Adding::default();
    let mut counts_changes = false;
    let mut increments = false;
    let mut first = 0;
    for option in rest {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => adding.if_absent = true,
            b"xx" => adding.if_present = true,
            b"gt" => adding.if_greater = true,
            b"lt" => adding.if_less = true,
            b"ch" => counts_changes = true,
            b"incr" => increments = true,
            _ => break,
        }
        first += 1;
    }
    let pairs = &rest[first..];
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(syntax());
    }
    if adding.if_absent && adding.if_present {
        let message = "XX and NX options at the same time are not compatible";
        return Err(Reply::error(message));
    }
    let compares = usize::from(adding.if_greater) + usize::from(adding.if_less);
    if 1 < compares + usize::from(adding.if_absent) {
        let message = "GT, LT, and/or NX options at the same time are not compatible";
        return Err(Reply::error(message));
    }
    if increments && pairs.len() > 2 {
        return Err(Reply::error(
            "INCR option supports a single increment-element pair",
        ));
    }
    let scores = pairs.chunks_exact(2).map(|pair| score(&pair[0]));
    let scores: Vec<f64> = scores.collect::<Result<_, _>>()?;
    let mut members = edit::<Scores>(entry)?;
    let mut new = 0;
    let mut changed = 0;
    let mut last = None;
    for (pair, score) in pairs.chunks_exact(2).zip(scores) {
        let before = members.get(&pair[1]).copied();
        let after = if increments {
            before.unwrap_or(0.0) + score
        } else {
            score
        };
        if after.is_nan() {
            return Err(Reply::error("resulting score is not a number (NaN)"));
        }
        if !adding.allows(before, after) {
            continue;
        }
        last = Some(after);
        new += usize::from(before.is_none());
        changed += usize::from(before.is_some_and(|before| before.total_cmp(&after).is_ne()));
        members.insert(pair[1].clone(), after);
    }
    if new + changed > 0 {
        members.store();
    }
    if increments {
        return Ok(last.map_or(Reply::Nil, Reply::Double));
    }
    Ok(Reply::count(if counts_changes {
        new + changed
    } else {
        new
    }))
}

pub(crate) fn zincrby(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let words = [
        Bytes::from_static(b"incr"),
        rest[0].clone(),
        rest[1].clone(),
    ];
    zadd(entry, &words, env)
}

pub(crate) fn zrem(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let mut members = edit::<Scores>(entry)?;
    let gone = rest
        .iter()
        .filter(|member| members.remove(*member).is_some());
    let gone = gone.count();
    if gone > 0 {
        members.store();
    }
    Ok(Reply::count(gone))
}

pub(crate) fn zcard(entry: &mut KeyState, _: Rest<'_>, _: &mut Env) -> Replied {
    Ok(Reply::count(view::<Scores>(entry)?.len()))
}

pub(crate) fn zscore(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let score = view::<Scores>(entry)?.get(&rest[0]).copied();
    Ok(score.map_or(Reply::Nil, Reply::Double))
}

pub(crate) fn zmscore(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let members = view::<Scores>(entry)?;
    let score = |member| {
        members
            .get(member)
            .copied()
            .map_or(Reply::Nil, Reply::Double)
    };
    Ok(Reply::Array(rest.iter().map(score).collect()))
}

fn rank(entry: &KeyState, rest: Rest<'_>, reverse: bool) -> Replied {
    let with_score = match rest {
        [_] => false,
        [_, option] if is(option, "withscore") => true,
        _ => return Err(syntax()),
    };
    let all = ordered(view::<Scores>(entry)?.into_owned());
    let Some(at) = all.iter().position(|(member, _)| *member == rest[0]) else {
        return Ok(if with_score {
            Reply::NilArray
        } else {
            Reply::Nil
        });
    };
    let rank = Reply::count(if reverse { all.len() - 1 - at } else { at });
    if with_score {
        return Ok(Reply::Array(vec![rank, Reply::Double(all[at].1)]));
    }
    Ok(rank)
}

pub(crate) fn zrank(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    rank(entry, rest, false)
}

pub(crate) fn zrevrank(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    rank(entry, rest, true)
}

/// What the bounds of a range refer to: rank, score or member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Rank,
    Score,
    Bytes,
}

/// Returns the indices of a range among the members in ascending order.
fn range(all: &Ordered, by: By, min: &Bytes, max: &Bytes) -> Result<Range<usize>, Reply> {
    let (start, end) = match by {
        By::Rank => {
            return Ok(index_range(integer(min)?, integer(max)?, all.len()));
        }
        By::Score => {
            let bound = |text: &Bytes| {
                let (open, text) = text
                    .strip_prefix(b"(")
                    .map_or((false, &text[..]), |t| (true, t));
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
        By::Bytes => {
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

/// Implements `ZRANGE` and its older variants. Only `ZRANGE` itself (`is_new`) takes `REV`, `BYSCORE`
/// and `BYLEX`.
fn show(entry: &KeyState, rest: Rest<'_>, mut by: By, mut reverse: bool, is_new: bool) -> Replied {
    let mut with_scores = false;
    let mut limit = None;
    let mut options = rest[2..].iter();
    while let Some(option) = options.next() {
        if is(option, "withscores") {
            with_scores = true;
        } else if is(option, "limit") {
            let mut number = || integer(options.next().ok_or_else(syntax)?);
            limit = Some((number()?, number()?));
        } else if is_new && is(option, "rev") {
            reverse = true;
        } else if is_new && is(option, "byscore") {
            by = By::Score;
        } else if is_new && is(option, "bylex") {
            by = By::Bytes;
        } else {
            return Err(syntax());
        }
    }
    if by == By::Rank && limit.is_some() {
        let message = "syntax error, LIMIT is only supported in combination with either BYSCORE or \
                       BYLEX";
        return Err(Reply::error(message));
    }
    if by == By::Bytes && with_scores {
        let message = "syntax error, WITHSCORES not supported in combination with BYLEX";
        return Err(Reply::error(message));
    }
    let mut all = ordered(view::<Scores>(entry)?.into_owned());
    let mut chosen = if by == By::Rank {
        if reverse {
            all.reverse();
        }
        let index_range = range(&all, by, &rest[0], &rest[1])?;
        all[index_range].to_vec()
    } else {
        // In reverse, the first bound is the greater one.
        let (min, max) = if reverse {
            (&rest[1], &rest[0])
        } else {
            (&rest[0], &rest[1])
        };
        let index_range = range(&all, by, min, max)?;
        let mut chosen = all[index_range].to_vec();
        if reverse {
            chosen.reverse();
        }
        chosen
    };
    if let Some((offset, count)) = limit {
        let skip = usize::try_from(offset)
            .unwrap_or(usize::MAX)
            .min(chosen.len());
        chosen.drain(..skip);
        chosen.truncate(usize::try_from(count).unwrap_or(usize::MAX));
    }
    Ok(shown(chosen, with_scores))
}

pub(crate) fn zrange(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    show(entry, rest, By::Rank, false, true)
}

pub(crate) fn zrevrange(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    show(entry, rest, By::Rank, true, false)
}

pub(crate) fn zrangebyscore(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    show(entry, rest, By::Score, false, false)
}

pub(crate) fn zrevrangebyscore(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    show(entry, rest, By::Score, true, false)
}

pub(crate) fn zrangebylex(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    show(entry, rest, By::Bytes, false, false)
}

pub(crate) fn zrevrangebylex(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    show(entry, rest, By::Bytes, true, false)
}

fn count(entry: &KeyState, rest: Rest<'_>, by: By) -> Replied {
    let all = ordered(view::<Scores>(entry)?.into_owned());
    Ok(Reply::count(range(&all, by, &rest[0], &rest[1])?.len()))
}

pub(crate) fn zcount(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    count(entry, rest, By::Score)
}

pub(crate) fn zlexcount(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    count(entry, rest, By::Bytes)
}

fn remove(entry: &mut KeyState, rest: Rest<'_>, by: By) -> Replied {
    let mut all = ordered(view::<Scores>(entry)?.into_owned());
    let index_range = range(&all, by, &rest[0], &rest[1])?;
    let gone = all.drain(index_range).count();
    if gone > 0 {
        entry.store(Value::Sorted(all.into_iter().collect()));
    }
    Ok(Reply::count(gone))
}

pub(crate) fn zremrangebyrank(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    remove(entry, rest, By::Rank)
}

pub(crate) fn zremrangebyscore(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    remove(entry, rest, By::Score)
}

pub(crate) fn zremrangebylex(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    remove(entry, rest, By::Bytes)
}

fn pop(entry: &mut KeyState, rest: Rest<'_>, greatest: bool) -> Replied {
    let count = some_count(rest)?;
    let wanted = count.unwrap_or(1);
    let mut all = ordered(view::<Scores>(entry)?.into_owned());
    if greatest {
        all.reverse();
    }
    let taken: Ordered = all.drain(..wanted.min(all.len())).collect();
    if !taken.is_empty() {
        entry.store(Value::Sorted(all.into_iter().collect()));
    }
    match (count, taken.first()) {
        (None, Some((member, score))) => {
            let pair = vec![Reply::Bulk(member.clone()), Reply::Double(*score)];
            Ok(Reply::Array(pair))
        }
        _ => Ok(shown(taken, true)),
    }
}

pub(crate) fn zpopmin(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    pop(entry, rest, false)
}

pub(crate) fn zpopmax(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    pop(entry, rest, true)
}

pub(crate) fn zrandmember(entry: &mut KeyState, rest: Rest<'_>, env: &mut Env) -> Replied {
    let all = ordered(view::<Scores>(entry)?.into_owned());
    let with_scores = match rest {
        [] => {
            let one = draw(all, 1, env)?.pop();
            return Ok(Reply::maybe(one.map(|(member, _)| member).as_ref()));
        }
        [_] => false,
        [_, option] if is(option, "withscores") => true,
        _ => return Err(syntax()),
    };
    Ok(shown(draw(all, integer_of(rest, 0)?, env)?, with_scores))
}

pub(crate) fn zscan(entry: &mut KeyState, rest: Rest<'_>, _: &mut Env) -> Replied {
    let members = view::<Scores>(entry)?.into_owned().into_iter();
    let shown = |score: f64| Reply::text(crate::resp::double(score));
    scanned(
        rest,
        members.map(|(member, score)| (member, Some(shown(score)))),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_include_their_bounds_unless_told_otherwise() {
        let all: Ordered = (0..5_u8)
            .map(|at| (Bytes::from(vec![b'a' + at]), f64::from(at)))
            .collect();
        let of = |by, min: &'static str, max: &'static str| {
            range(
                &all,
                by,
                &Bytes::from_static(min.as_bytes()),
                &Bytes::from_static(max.as_bytes()),
            )
        };
        assert_eq!(of(By::Score, "1", "3"), Ok(1..4));
        assert_eq!(of(By::Score, "(1", "(3"), Ok(2..3));
        assert_eq!(of(By::Score, "-inf", "+inf"), Ok(0..5));
        assert_eq!(of(By::Bytes, "[b", "(d"), Ok(1..3));
        assert_eq!(of(By::Bytes, "-", "[c"), Ok(0..3));
        assert_eq!(of(By::Bytes, "(b", "+"), Ok(2..5));
        assert_eq!(of(By::Rank, "-2", "-1"), Ok(3..5));
        assert!(of(By::Bytes, "b", "+").is_err());
    }
}
