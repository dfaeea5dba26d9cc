//! Operation ids that let a frequently written key deduplicate retries with little memory.
//!
//! A *writer* numbers its writes, and has one in progress at a time. It is reused only if its last write took
//! a single attempt. Only a writer's last write can therefore be retried, and a key need not remember the
//! earlier ones. Raft's client sessions work in this way (Ongaro, 2014, section 6.3).
//!
//! Client libraries and nodes encode these ids as version 8 UUIDs:
//!
//! ```text
//! date: 48 bits | version: 4 | writer: 12 | variant: 2 | writer: 46 | number: 16
//! ```
//!
//! The date is the cluster's time at the first attempt, in Unix milliseconds.
//!
//! Processes that were restored from one memory snapshot have the same idle writers. So a writer is reused
//! only for a few seconds, and a client discards its writers when it has to connect again.

use std::time::Duration;

use crate::{ErrorBody, ErrorCode, Response};

const TIMESTAMP_SHIFT: u32 = 80;
const UUID_VERSION_VARIANT_MASK: u128 = 0xf << 76 | 0b11 << 62;
const UUID_VERSION_7: u128 = 7 << 76 | 0b10 << 62;
const UUID_VERSION_8: u128 = 8 << 76 | 0b10 << 62;
/// The bits that all ids of one writer share.
const WRITER_ID_MASK: u128 = (u64::MAX as u128) << 16;
/// How long after its last write a writer is reused, by both the monotonic and the wall clock.
const WRITER_IDLE_MAX: Duration = Duration::from_secs(5);

/// The decoded fields of an operation id. An id that is really a hash may match any variant by chance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpIdParts {
    /// An id from a [`OpIdAllocator`], with a writer id and a sequence number.
    Sequenced {
        /// The cluster's time at the first attempt, in Unix milliseconds; zero if it was unknown.
        date_ms: u64,
        /// A random number that identifies the writer.
        writer: u64,
        /// The sequence number among this writer's writes to all keys.
        number: u16,
    },
    /// A UUID of version 7.
    UuidV7 {
        /// The creation time by the creator's own clock, in Unix milliseconds.
        clock_ms: u64,
    },
    /// Any other id.
    Opaque,
}

impl OpIdParts {
    /// Decodes an operation id.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "each cast cuts out a field")]
    pub const fn from_op_id(id: u128) -> Self {
        let time_ms = (id >> TIMESTAMP_SHIFT) as u64;
        match id & UUID_VERSION_VARIANT_MASK {
            UUID_VERSION_8 => {
                Self::Sequenced { date_ms: time_ms, writer: (id >> 16) as u64, number: id as u16 }
            }
            UUID_VERSION_7 => Self::UuidV7 { clock_ms: time_ms },
            _ => Self::Opaque,
        }
    }
}

/// Allocates operation ids from reusable writers. It grows to the peak number of concurrent writes.
#[derive(Debug, Default)]
pub struct OpIdAllocator {
    /// The last id of each idle writer, and when its write ended. The most recent one is used first, so that
    /// keys see few writers.
    idle: Vec<(u128, Clocks)>,
    now: Clocks,
}

/// The monotonic and the wall clock, each since any fixed moment.
type Clocks = [Duration; 2];

impl OpIdAllocator {
    /// Sets the present time, and discards the idle writers if even the most recent is too old. Call this
    /// before each other method, unless the process cannot be copied, as in a simulation.
    pub fn set_clocks(&mut self, monotonic: Duration, wall: Duration) {
        self.now = [monotonic, wall];
        let is_recent = |(now, ended): (&Duration, &Duration)| {
            now.checked_sub(*ended).is_some_and(|idle| idle < WRITER_IDLE_MAX)
        };
        if self.idle.last().is_some_and(|(_, ended)| !self.now.iter().zip(ended).all(is_recent)) {
            self.discard_idle_writers();
        }
    }

    /// Makes the next writes use new writers.
    pub fn discard_idle_writers(&mut self) {
        self.idle.clear();
    }

    /// Returns the id for a new write. `date_ms` is the cluster's time, or zero if that is unknown.
    /// `random` supplies the id of a new writer if no writer is idle.
    pub fn allocate_op_id(&mut self, date_ms: u64, random: impl FnOnce() -> u64) -> u128 {
        let undated = match self.idle.pop() {
            Some((last, _)) => (last + 1) & !(u128::MAX << TIMESTAMP_SHIFT),
            None => u128::from(random()) << 16 & !UUID_VERSION_VARIANT_MASK | UUID_VERSION_8,
        };
        u128::from(date_ms) << TIMESTAMP_SHIFT | undated
    }

    /// Completes the write with this `id` from [`allocate_op_id`](Self::allocate_op_id). Its writer is reused
    /// only if the write succeeded in one attempt or failed its precondition. Without this call, it is never
    /// reused.
    pub fn release_op_id(&mut self, id: u128, response: Result<&Response, &ErrorBody>) {
        let is_definite = match response {
            Ok(Response::Written(reply)) => !reply.resent,
            Ok(Response::Error(error)) | Err(error) => {
                matches!(error.code, ErrorCode::Conflict | ErrorCode::NotFound)
            }
            Ok(_) => false,
        };
        let has_numbers_left = (id + 1) & WRITER_ID_MASK == id & WRITER_ID_MASK;
        if is_definite && has_numbers_left {
            self.idle.push((id, self.now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WriteReply;

    fn written(resent: bool) -> Response {
        Response::Written(WriteReply { resent, ..WriteReply::default() })
    }

    #[test]
    fn op_ids_are_sequential_until_counter_overflows_and_new_sequence_starts() {
        let mut writers = OpIdAllocator::default();
        for number in 0..=0xffff {
            let id = writers.allocate_op_id(0x0123_4567_89ab, || u64::MAX);
            assert_eq!(id, 0x0123_4567_89ab_8fff_bfff_ffff_ffff_0000 + number);
            writers.release_op_id(id, Ok(&written(false)));
        }
        let fresh = OpIdParts::Sequenced { date_ms: 5, writer: 0x8000_8000_0000_0007, number: 0 };
        assert_eq!(OpIdParts::from_op_id(writers.allocate_op_id(5, || 7)), fresh);
    }

    #[test]
    fn writer_is_reused_only_if_both_clocks_say_that_it_was_just_used() {
        let seconds = Duration::from_secs;
        for (monotonic, wall, is_reused) in
            [(4, 104, true), (5, 100, false), (0, 105, false), (0, 99, false)]
        {
            let mut writers = OpIdAllocator::default();
            writers.set_clocks(seconds(0), seconds(100));
            let id = writers.allocate_op_id(1, || 1);
            writers.release_op_id(id, Ok(&written(false)));
            writers.set_clocks(seconds(monotonic), seconds(wall));
            assert_eq!(writers.allocate_op_id(1, || 2) == id + 1, is_reused, "{monotonic} {wall}");
        }
    }

    #[test]
    fn op_id_sequence_is_abandoned_if_its_last_write_may_be_retried() {
        let error = |code| Response::Error(ErrorBody::new(code, ""));
        for (response, is_reused) in [
            (written(false), true),
            (error(ErrorCode::Conflict), true),
            (written(true), false),
            (error(ErrorCode::UnknownOutcome), false),
            (error(ErrorCode::Unavailable), false),
        ] {
            let mut writers = OpIdAllocator::default();
            let id = writers.allocate_op_id(1, || 1);
            assert_ne!(writers.allocate_op_id(1, || 2), id + 1, "one write at a time");
            writers.release_op_id(id, Ok(&response));
            assert_eq!(writers.allocate_op_id(1, || 3) == id + 1, is_reused, "{response:?}");
        }
    }
}
