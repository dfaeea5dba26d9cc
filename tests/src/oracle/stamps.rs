//! Checks the timestamps (*stamps*) of last-write-wins buckets (P1).
//!
//! - A stamp is above those of the writes that its author had seen.
//! - A stamp is not ahead of the time, unless its key already has such a stamp.
//! - A delayed write does not overtake an acknowledged one that was first sent after it.
//!
//! The last two are checked only for nodes that know the right time.

use quorate_core::versions::Stamp;

use super::{Broken, Ruling};
use crate::clients::history::{History, OpIndex, OpStatus, Reuse, place};

const PROMISE: &str = "stamps (P1)";
/// A write counts as late if a node begins it this long after it was sent.
const PROMPT: u64 = 250_000_000;
/// The longest delay with which a node learns the clocks of other nodes: the time for which it waits
/// for an answer.
const LATE: u64 = 2_000_000_000;
/// The tolerance for timestamps, which count in milliseconds and may run ahead in a burst of writes.
const ROUNDING_MS: u64 = 10;

/// What the oracle knows of one key's timestamps.
#[derive(Clone, Copy, Debug, Default)]
struct KeyStamps {
    /// Of all acknowledged writes, the one that its client began last.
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
    /// True if the write first read a majority, for the latest timestamp or for its precondition, and
    /// no earlier attempt was executed. Such a write may take effect whenever that read ends.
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
        let last = &mut self.keys[place(op.key)].last;
        if last.is_none_or(|last| history.op(last).started < op.started) {
            *last = Some(index);
        }
    }

    /// Checks the last-write-wins timestamp that a node has given to a write.
    pub fn minted(&mut self, history: &History, minted: &Minted, at: u64) -> Ruling {
        let Minted {
            op: index, stamp, ..
        } = *minted;
        let op = history.op(index);
        let known = &mut self.keys[place(op.key)];
        let before = known.greatest;
        known.greatest = before.max(Some(stamp));
        // A write may have several timestamps; the author saw at least the lowest.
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
        if most < stamp.ms() {
            let detail = format!(
                "{index:?} of key {} is stamped {stamp} at {time_ms}, after {before:?}",
                op.key
            );
            return Err(Broken::new(PROMISE, at, detail));
        }
        // A write that reuses an operation id was not sent at the time that the history records for that id.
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
        if is_late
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
