//! The simulator's own random numbers, so that a seed draws the same numbers in every build.
//!
//! A library might change its distributions. So this is PCG RXS-M-XS with 64 bits of state, with
//! helpers for whole numbers only, since floating point differs between machines. Every part of the
//! world has its own stream, so a change to one part leaves the choices of the others as they are.

use std::time::Duration;

const MULTIPLIER: u64 = 6_364_136_223_846_793_005;

/// A stream of random numbers.
#[derive(Clone, Debug)]
pub struct Rng {
    state: u64,
    increment: u64,
}

impl Rng {
    /// Returns the random stream with the number `stream` for a run's `seed`.
    #[must_use]
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rng = Self {
            state: seed ^ stream.rotate_left(32).wrapping_mul(0x9e37_79b9_7f4a_7c15),
            increment: (stream << 1) | 1,
        };
        for _ in 0..4 {
            rng.next_u64();
        }
        rng
    }

    /// 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        let old = self.state;
        self.state = old.wrapping_mul(MULTIPLIER).wrapping_add(self.increment);
        let word = ((old >> ((old >> 59) + 5)) ^ old).wrapping_mul(12_605_985_483_714_917_081);
        (word >> 43) ^ word
    }

    /// Returns a number in `0..bound`; zero if `bound` is zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        let wide = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).expect("the high half of a 128-bit product has 64 bits")
    }

    /// Returns a number in `low..=high`.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns an index into something of this length.
    pub fn index(&mut self, len: usize) -> usize {
        let bound = u64::try_from(len).expect("lengths have at most 64 bits");
        usize::try_from(self.below(bound)).expect("below a length")
    }

    /// Returns a random item.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.index(items.len())]
    }

    /// Returns true with this probability, in millionths.
    pub fn chance(&mut self, per_million: u32) -> bool {
        per_million > 0 && self.below(1_000_000) < u64::from(per_million)
    }

    /// Returns an exponentially distributed number with this mean, computed with whole numbers only.
    pub fn exponential(&mut self, mean: u64) -> u64 {
        let word = self.next_u64() | 1;
        let zeros = u64::from(word.leading_zeros());
        let fraction = (word << (zeros + 1).min(63)) >> 48;
        let log2 = ((zeros + 1) << 16) - fraction;
        let scaled = (u128::from(mean) * u128::from(log2) * 710) >> 26;
        u64::try_from(scaled).unwrap_or(u64::MAX)
    }

    /// Returns a pause of about `mean` nanoseconds on average. Half of the pauses are about a millisecond, so
    /// that operations overlap even on a fast network.
    pub fn bursty_delay(&mut self, mean: u64) -> u64 {
        let mean = *self.pick(&[1_000_000, 2 * mean]);
        self.exponential(mean)
    }

    /// Returns a duration between two others, both included.
    pub fn duration(&mut self, low: Duration, high: Duration) -> u64 {
        self.between(nanos(low), nanos(high))
    }
}

/// Returns a duration in nanoseconds, the world's unit.
///
/// # Panics
///
/// If the duration is longer than 584 years.
#[must_use]
pub fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).expect("durations here are below 584 years")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rng_output_matches_golden_values() {
        let mut rng = Rng::new(7, 1);
        let first: Vec<u64> = (0..4).map(|_| rng.next_u64()).collect();
        let mut again = Rng::new(7, 1);
        let second: Vec<u64> = (0..4).map(|_| again.next_u64()).collect();
        assert_eq!(first, second);
        assert_eq!(first, GOLDEN);
    }

    const GOLDEN: [u64; 4] = [
        1_316_796_984_502_728_510,
        11_342_687_426_672_326_874,
        6_607_261_059_568_073_546,
        6_190_915_679_215_291_010,
    ];

    #[test]
    fn exponential_samples_have_requested_mean() {
        let mut rng = Rng::new(3, 9);
        let sum: u64 = (0..100_000).map(|_| rng.exponential(1_000)).sum();
        assert!((950..1_080).contains(&(sum / 100_000)), "{}", sum / 100_000);
    }

    #[test]
    fn rng_output_differs_by_stream_and_seed() {
        assert_ne!(Rng::new(1, 1).next_u64(), Rng::new(1, 2).next_u64());
        assert_ne!(Rng::new(1, 1).next_u64(), Rng::new(2, 1).next_u64());
    }
}
