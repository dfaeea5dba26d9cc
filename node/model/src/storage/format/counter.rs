//! The encoding of a counter.
//!
//! ```text
//! subtotals:  actor | (0, window TTL)? | newest state | deleted state | window end | dedup horizon
//!             | recent: (n, id, amount, time)
//! duplicates: id | amount | time | dots
//! base:       (end, sum) of each window | actors | time | round
//! voted_round | base_deleted | deleted_ms | expired_until
//! ```
//!
//! The `n` and time of each recent increment are stored as differences from the previous increment. The
//! newest state begins with an `n` above zero, so a zero announces the window's TTL.

use bytes::{BufMut as _, BytesMut};

use crate::versions::{
    OpHash,
    codec::{ACTOR_BYTES, Malformed, Reader, put_actor, put_count, put_signed_varint, put_varint},
    counter::{
        CompactedBase, CompactionRound, Counter, DuplicateIncrements, IncrementIdentity,
        RecentIncrement, Subtotal, Tally, TtlWindowEnd,
    },
};

const ENCODED_INCREMENT_BYTES: usize = OpHash::BYTES + 1;

/// Estimates the size of the encoding.
pub(super) fn estimated_size(counter: &Counter) -> usize {
    let subtotals = counter.subtotals.values();
    let subtotals: usize = subtotals.map(|subtotal| 56 + 16 * subtotal.recent.len()).sum();
    subtotals + counter.duplicates.bytes().len() + 20 * counter.base.actors.len() + 40
}

pub(super) fn put_counter(out: &mut BytesMut, counter: &Counter) {
    put_count(out, counter.subtotals.len());
    for (actor, subtotal) in &counter.subtotals {
        put_actor(out, *actor);
        put_subtotal(out, subtotal);
    }
    put_count(out, counter.duplicates.len());
    out.put_slice(counter.duplicates.bytes());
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
    let subtotals = read_list(reader, ACTOR_BYTES, |reader| {
        Ok((reader.read_actor()?, read_subtotal(reader)?))
    })?;
    let count = reader.read_count(ENCODED_INCREMENT_BYTES)?;
    let duplicates = DuplicateIncrements::decode(reader, count)?;
    let sums = read_list(reader, 2, |reader| {
        Ok((read_ttl_window_end(reader)?, reader.read_signed_varint()?))
    })?;
    let actors = read_list(reader, ACTOR_BYTES, Reader::read_actor)?;
    let upto_ms = reader.read_varint()?;
    let is_canonical =
        subtotals.is_sorted_by(|a, b| a.0 < b.0) && sums.is_sorted_by(|a, b| a.0 < b.0);
    if !is_canonical {
        return Err(Malformed);
    }
    Ok(Counter {
        subtotals: subtotals.into_iter().collect(),
        duplicates,
        base: CompactedBase {
            round: read_compaction_round(reader)?,
            sums: sums.into_iter().collect(),
            actors,
            upto_ms,
        },
        voted_round: read_compaction_round(reader)?,
        base_deleted: read_compaction_round(reader)?,
        deleted_ms: reader.read_varint()?,
        expired_until: read_ttl_window_end(reader)?,
    })
}

fn put_subtotal(out: &mut BytesMut, subtotal: &Subtotal) {
    if subtotal.window_ttl_ms != 0 {
        out.put_u8(0);
        put_varint(out, subtotal.window_ttl_ms);
    }
    for tally in [subtotal.current, subtotal.deleted] {
        put_varint(out, tally.n);
        put_signed_varint(out, tally.total);
    }
    put_ttl_window_end(out, subtotal.window_end);
    put_varint(out, subtotal.dedup_horizon_ms);
    put_count(out, subtotal.recent.len());
    let mut before = (0, 0);
    for recent in subtotal.recent.iter() {
        put_varint(out, recent.n - before.0);
        recent.increment.encode(out);
        put_signed_varint(out, recent.at_ms.wrapping_sub(before.1).cast_signed());
        before = (recent.n, recent.at_ms);
    }
}

fn read_subtotal(reader: &mut Reader<'_>) -> Result<Subtotal, Malformed> {
    let mut ahead = *reader;
    let mut window_ttl_ms = 0;
    if ahead.read_byte()? == 0 {
        window_ttl_ms = Some(ahead.read_varint()?).filter(|ms| *ms != 0).ok_or(Malformed)?;
        *reader = ahead;
    }
    let mut tally = || {
        let n = reader.read_varint()?;
        let total = reader.read_signed_varint()?;
        Ok(Tally { n, total })
    };
    let current = tally()?;
    let deleted = tally()?;
    let window_end = read_ttl_window_end(reader)?;
    let dedup_horizon_ms = reader.read_varint()?;
    let mut n = 0_u64;
    let mut at_ms = 0_u64;
    let recent = read_list(reader, ENCODED_INCREMENT_BYTES, |reader| {
        n = n.checked_add(reader.read_varint()?).ok_or(Malformed)?;
        let increment = IncrementIdentity::decode(reader)?;
        at_ms = at_ms.wrapping_add_signed(reader.read_signed_varint()?);
        Ok(RecentIncrement { n, increment, at_ms })
    })?;
    let subtotal = Subtotal {
        current,
        deleted,
        window_end,
        window_ttl_ms,
        recent: recent.into(),
        dedup_horizon_ms,
    };
    (current.n > 0).then_some(subtotal).ok_or(Malformed)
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

fn put_ttl_window_end(out: &mut BytesMut, end: TtlWindowEnd) {
    // Most increments never expire. This encoding stores that in one byte.
    put_varint(out, end.0.wrapping_add(1));
}

fn read_ttl_window_end(reader: &mut Reader<'_>) -> Result<TtlWindowEnd, Malformed> {
    Ok(TtlWindowEnd(reader.read_varint()?.wrapping_sub(1)))
}

fn read_compaction_round(reader: &mut Reader<'_>) -> Result<CompactionRound, Malformed> {
    let epoch = reader.read_varint()?;
    let number = reader.read_varint()?;
    Ok(CompactionRound { epoch, number })
}
