//! Checks the timestamps (*stamps*) of last-write-wins buckets (P1).
//!
//! - A stamp is above those of the writes that its author had seen.
//! - A stamp is not ahead of the time, unless its key already has such a stamp.
//! - A stamp is not older than its write, whatever the client's clock shows.
//! - A library's delayed write does not overtake an acknowledged one that was first sent after it.
//!
//! The last three are checked only for nodes that know the right time.

use quorate_core::model::versions::Stamp;

use super::{Broken, CheckResult};
use crate::clients::history::{History, OpIndex, OpStatus, Reuse, index_of};

const PROMISE: &str = "stamps (P1)";
/// A write counts as delayed if a node starts to execute it this many nanoseconds after the client sent it.
const PROMPT: u64 = 250_000_000;
/// How long a node may take to learn what the other nodes' clocks show, in nanoseconds. This is the timeout
/// of its request for their time.
const LATE: u64 = 2_000_000_000;
/// The tolerance for timestamps, which count in milliseconds and may run ahead in a burst of writes.
const ROUNDING_MS: u64 = 10;

/// What the oracle knows of one key's timestamps.
#[derive(Clone, Copy, Debug, Default)]
struct KeyStamps {
    /// Among the key's acknowledged writes, the one that was first sent most recently.
    last: Option<OpIndex>,
    /// The greatest timestamp that a write to the key has received.
    greatest: Option<Stamp>,
}

/// The oracle for the last-write-wins timestamps of a run.
#[derive(Debug)]
pub struct Stamps {
    keys: Vec<KeyStamps>,
}

/// A dot that a node minted with a last-write-wins timestamp.
#[derive(Clone, Copy, Debug)]
pub struct Minted {
    /// The operation that got the dot.
    pub op: OpIndex,
    /// The timestamp of the new version.
    pub stamp: Stamp,
    /// The true time in unix milliseconds; `None` if the node cannot know it.
    pub time_ms: Option<u64>,
    /// True if the coordinator read from a majority before it wrote, and no earlier attempt of the write was
    /// executed. Such a write may get its timestamp as late as the end of that read.
    pub asks_first: bool,
}

impl Stamps {
    /// Returns the oracle for this many keys.
    #[must_use]
    pub fn new(keys: usize) -> Self {
        Self {
            keys: vec![KeyStamps::default(); keys],
        }
    }

    /// Records that a write was acknowledged.
    pub fn acknowledged(&mut self, history: &History, index: OpIndex) {
        let op = history.op(index);
        let last = &mut self.keys[index_of(op.key)].last;
        if last.is_none_or(|last| history.op(last).started < op.started) {
            *last = Some(index);
        }
    }

    /// Checks the last-write-wins timestamp that a node has given to a write.
    pub fn minted(&mut self, history: &History, minted: &Minted, at: u64) -> CheckResult {
        let Minted {
            op: index, stamp, ..
        } = *minted;
        let op = history.op(index);
        let known = &mut self.keys[index_of(op.key)];
        let before = known.greatest;
        known.greatest = before.max(Some(stamp));
        // Retries can give a write several timestamps. For each write that this client had read, assume the
        // lowest.
        let seen = op.seen.iter().flat_map(|seen| seen.ops.iter());
        let floor = seen.filter_map(|&seen| history.op(seen).stamps.iter().min());
        if let Some(floor) = floor.max()
            && stamp <= *floor
            && op.reuse == Reuse::No
        {
            let detail = format!("{index:?} is stamped {stamp}, and its author had seen {floor}");
            return Err(Broken::new(PROMISE, at, detail));
        }
        let Some(time_ms) = minted.time_ms else {
            return Ok(());
        };
        let most = before.map_or(0, Stamp::ms).max(time_ms) + ROUNDING_MS;
        let oldest = time_ms - (at.saturating_sub(op.started) + LATE) / 1_000_000;
        if !(oldest..=most).contains(&stamp.ms()) {
            let detail = format!(
                "{index:?} of key {} is stamped {stamp} at {time_ms}, after {before:?}",
                op.key
            );
            return Err(Broken::new(PROMISE, at, detail));
        }
        // Skip writes that reuse an operation id: the history has the send time of the id's first write only.
        let Some(last) = known
            .last
            .filter(|last| *last != index && op.reuse == Reuse::No)
        else {
            return Ok(());
        };
        let other = history.op(last);
        let is_late = op.started + PROMPT + LATE < other.started && !minted.asks_first;
        let winner = other.stamps.iter().min().copied();
        let seen = op.seen.iter().flat_map(|seen| seen.ops.iter());
        let seen = seen.flat_map(|&seen| &history.op(seen).stamps).max();
        // Only its date shows that a write is delayed.
        if is_late
            && op.id.is_some_and(|id| !id.is_foreign)
            && matches!(other.outcome, OpStatus::Acknowledged { .. })
            && winner.is_some_and(|winner| winner < stamp && seen < Some(&winner))
        {
            let detail = format!(
                "{index:?} of key {}, first sent at {}, is stamped {stamp}, above {last:?}, \
                 acknowledged and sent at {} with {winner:?}",
                op.key, op.started, other.started
            );
            return Err(Broken::new(PROMISE, at, detail));
        }
        Ok(())
    }
}
