//! The encoding of a counter.
//!
//! ```text
//! shards: actor | newest state | deleted state | window end | dedup horizon | recent: (n, id, amount, time)
//! duplicates:  id | amount | time | dots
//! base:   (end, sum) of each window | actors | time | round
//! voted_round | base_deleted | deleted_ms | expired_until
//! ```
//!
//! The `n` and time of each recent increment are stored as differences from the previous increment.

use bytes::{BufMut as _, BytesMut};
use quorate_ring::NodeUuid;

use crate::model::versions::{
    Actor, Dot, OpHash,
    codec::{Malformed, Reader, put_count, put_signed_varint, put_varint},
    counter::{
        CompactedBase, CompactionRound, Counter, DuplicateIncrementDots, IncrementIdentity,
        RecentIncrement, Shard, ShardTotal, TtlWindowEnd,
    },
};

const ACTOR_BYTES: usize = 16 + 1;
const INCREMENT_BYTES: usize = OpHash::BYTES + 1;

/// Estimates the size of the encoding.
pub(super) fn estimated_size(counter: &Counter) -> usize {
    let shards = counter.shards.values();
    let shards: usize = shards.map(|shard| 56 + 16 * shard.recent.len()).sum();
    shards + 40 * counter.duplicates.len() + 20 * counter.base.actors.len() + 40
}

pub(super) fn put_counter(out: &mut BytesMut, counter: &Counter) {
    put_count(out, counter.shards.len());
    for (actor, shard) in &counter.shards {
        put_actor(out, *actor);
        put_shard(out, shard);
    }
    put_count(out, counter.duplicates.len());
    for (increment, duplicate) in &counter.duplicates {
        put_increment(out, *increment);
        put_varint(out, duplicate.at_ms);
        put_count(out, duplicate.dots.len());
        for dot in &duplicate.dots {
            put_actor(out, dot.actor);
            put_varint(out, dot.n);
        }
    }
    let base = &counter.base;
    put_count(out, base.sums.len());
    for (end, sum) in &base.sums {
        put_ttl_window_end(out, *end);
        put_signed_varint(out, *sum);
    }
    put_count(out, base.actors.len());
    base.actors.iter().for_each(|actor| put_actor(out, *actor));
    put_varint(out, base.upto_ms);
    for round in [base.round, counter.voted_round, counter.base_deleted] {
        put_varint(out, round.epoch);
        put_varint(out, round.number);
    }
    put_varint(out, counter.deleted_ms);
    put_ttl_window_end(out, counter.expired_until);
}

pub(super) fn read_counter(reader: &mut Reader<'_>) -> Result<Counter, Malformed> {
    let shards = read_list(reader, ACTOR_BYTES, |reader| {
        Ok((read_actor(reader)?, read_shard(reader)?))
    })?;
    let duplicates = read_list(reader, INCREMENT_BYTES, |reader| {
        Ok((read_increment(reader)?, read_duplicate_increment(reader)?))
    })?;
    let sums = read_list(reader, 2, |reader| {
        Ok((read_ttl_window_end(reader)?, reader.read_signed_varint()?))
    })?;
    let actors = read_list(reader, ACTOR_BYTES, read_actor)?;
    let upto_ms = reader.varint()?;
    let is_canonical = shards.is_sorted_by(|a, b| a.0 < b.0)
        && duplicates.is_sorted_by(|a, b| a.0 < b.0)
        && sums.is_sorted_by(|a, b| a.0 < b.0);
    if !is_canonical {
        return Err(Malformed);
    }
    Ok(Counter {
        shards: shards.into_iter().collect(),
        duplicates: duplicates.into_iter().collect(),
        base: CompactedBase {
            round: read_compaction_round(reader)?,
            sums: sums.into_iter().collect(),
            actors,
            upto_ms,
        },
        voted_round: read_compaction_round(reader)?,
        base_deleted: read_compaction_round(reader)?,
        deleted_ms: reader.varint()?,
        expired_until: read_ttl_window_end(reader)?,
    })
}

fn put_shard(out: &mut BytesMut, shard: &Shard) {
    for tally in [shard.current, shard.deleted] {
        put_varint(out, tally.n);
        put_signed_varint(out, tally.total);
    }
    put_ttl_window_end(out, shard.window_end);
    put_varint(out, shard.dedup_horizon_ms);
    put_count(out, shard.recent.len());
    let mut before = (0, 0);
    for recent in shard.recent.iter() {
        put_varint(out, recent.n - before.0);
        put_increment(out, recent.increment);
        put_signed_varint(out, recent.at_ms.wrapping_sub(before.1).cast_signed());
        before = (recent.n, recent.at_ms);
    }
}

fn read_shard(reader: &mut Reader<'_>) -> Result<Shard, Malformed> {
    let mut tally = || {
        let n = reader.varint()?;
        let total = reader.read_signed_varint()?;
        Ok(ShardTotal { n, total })
    };
    let current = tally()?;
    let deleted = tally()?;
    let window_end = read_ttl_window_end(reader)?;
    let dedup_horizon_ms = reader.varint()?;
    let mut n = 0_u64;
    let mut at_ms = 0_u64;
    let recent = read_list(reader, INCREMENT_BYTES, |reader| {
        n = n.checked_add(reader.varint()?).ok_or(Malformed)?;
        let increment = read_increment(reader)?;
        at_ms = at_ms.wrapping_add_signed(reader.read_signed_varint()?);
        Ok(RecentIncrement {
            n,
            increment,
            at_ms,
        })
    })?;
    let shard = Shard {
        current,
        deleted,
        window_end,
        recent: recent.into(),
        dedup_horizon_ms,
    };
    (current.n > 0).then_some(shard).ok_or(Malformed)
}

fn read_duplicate_increment(reader: &mut Reader<'_>) -> Result<DuplicateIncrementDots, Malformed> {
    let at_ms = reader.varint()?;
    let dots = read_list(reader, ACTOR_BYTES, |reader| {
        let actor = read_actor(reader)?;
        let n = reader.varint()?;
        Ok(Dot { actor, n })
    })?;
    if dots.is_empty() || !dots.is_sorted_by(|a, b| a < b) {
        return Err(Malformed);
    }
    let dots = dots.into_iter().collect();
    Ok(DuplicateIncrementDots { at_ms, dots })
}

/// Reads a count, and then that many items of at least `bytes` each.
fn read_list<'a, T>(
    reader: &mut Reader<'a>,
    bytes: usize,
    mut item: impl FnMut(&mut Reader<'a>) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let count = reader.read_count(bytes)?;
    let mut items = Vec::with_capacity(count);
    for _ in 0..count {
        items.push(item(reader)?);
    }
    Ok(items)
}

fn put_actor(out: &mut BytesMut, actor: Actor) {
    out.put_u128(actor.uuid.get());
    put_varint(out, actor.epoch);
}

fn read_actor(reader: &mut Reader<'_>) -> Result<Actor, Malformed> {
    let uuid = NodeUuid::new(u128::from_be_bytes(reader.read_array()?));
    let epoch = reader.varint()?;
    Ok(Actor { uuid, epoch })
}

fn put_ttl_window_end(out: &mut BytesMut, end: TtlWindowEnd) {
    // Most increments never expire. This encoding stores that in one byte.
    put_varint(out, end.0.wrapping_add(1));
}

fn read_ttl_window_end(reader: &mut Reader<'_>) -> Result<TtlWindowEnd, Malformed> {
    Ok(TtlWindowEnd(reader.varint()?.wrapping_sub(1)))
}

fn put_increment(out: &mut BytesMut, increment: IncrementIdentity) {
    out.put_slice(&increment.op.to_bytes());
    put_signed_varint(out, increment.amount);
}

fn read_increment(reader: &mut Reader<'_>) -> Result<IncrementIdentity, Malformed> {
    let op = OpHash::from_bytes(reader.read_array()?);
    let amount = reader.read_signed_varint()?;
    Ok(IncrementIdentity { op, amount })
}

fn read_compaction_round(reader: &mut Reader<'_>) -> Result<CompactionRound, Malformed> {
    let epoch = reader.varint()?;
    let number = reader.varint()?;
    Ok(CompactionRound { epoch, number })
}
