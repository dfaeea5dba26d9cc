//! Chooses the next record, with the distributions of YCSB (Cooper et al., "Benchmarking cloud
//! serving systems with YCSB", 2010) and the constants of its Java sources.
//!
//! `zipf` is YCSB's scrambled Zipfian: a rank among ten billion by Zipf's law with exponent 0.99,
//! mapped to the records by a hash. So the most popular record gets 3.8 % of the requests, for any
//! number of records. `latest` is YCSB's skewed latest: a rank by Zipf's law over the existing
//! records, counted from the newest.

use rand::RngExt as _;
use rand_pcg::Pcg64Mcg;

use crate::options::KeyDist;

const THETA: f64 = 0.99;
/// Number of ranks in the scrambled Zipfian distribution.
const SCRAMBLED_ITEMS: u64 = 10_000_000_000;
/// The normalising constant of the Zipf distribution: the sum of rank^-0.99 over `SCRAMBLED_ITEMS` ranks.
const SCRAMBLED_ZETA: f64 = 26.469_028_201_783_02;

/// Draws record indexes. The number of records may grow between draws.
#[derive(Clone, Debug)]
pub(crate) enum KeyChooser {
    Uniform,
    Zipf(Zipf),
    Latest(Zipf),
}

/// Draws ranks by Zipf's law, with the method of Gray et al., "Quickly generating billion-record synthetic
/// databases", SIGMOD 1994, section 3.2.
#[derive(Clone, Debug)]
pub(crate) struct Zipf {
    items: u64,
    zeta: f64,
    eta: f64,
}

impl KeyChooser {
    pub(crate) fn new(dist: KeyDist, count: usize) -> Self {
        match dist {
            KeyDist::Uniform => Self::Uniform,
            KeyDist::Zipf => Self::Zipf(Zipf::with_zeta(SCRAMBLED_ITEMS, SCRAMBLED_ZETA)),
            KeyDist::Latest => {
                let mut zipf = Zipf::with_zeta(0, 0.0);
                zipf.grow(count as u64);
                Self::Latest(zipf)
            }
        }
    }

    /// Draws a record index below `count`, which must be positive and never decrease.
    #[expect(clippy::cast_possible_truncation, reason = "below a count that is a usize")]
    pub(crate) fn next(&mut self, rng: &mut Pcg64Mcg, count: usize) -> usize {
        let items = count as u64;
        match self {
            Self::Uniform => rng.random_range(0..count),
            Self::Zipf(zipf) => (fnv(zipf.rank(rng.random())) % items) as usize,
            Self::Latest(zipf) => {
                zipf.grow(items);
                count - 1 - (zipf.rank(rng.random()).min(items - 1)) as usize
            }
        }
    }
}

impl Zipf {
    #[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
    fn with_zeta(items: u64, zeta: f64) -> Self {
        let zeta_two = 1.0 + zipf_weight(2);
        let eta = (1.0 - (2.0 / items.max(1) as f64).powf(1.0 - THETA)) / (1.0 - zeta_two / zeta);
        Self { items, zeta, eta }
    }

    /// Extends the distribution to `items` ranks, by adding their terms to `zeta`.
    fn grow(&mut self, items: u64) {
        if items > self.items {
            let more: f64 = (self.items + 1..=items).map(zipf_weight).sum();
            *self = Self::with_zeta(items, self.zeta + more);
        }
    }

    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a rank is a small number, and clamped"
    )]
    fn rank(&self, uniform: f64) -> u64 {
        let scaled = uniform * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < 1.0 + zipf_weight(2) {
            return 1;
        }
        let base = self.eta * uniform - self.eta + 1.0;
        let rank = self.items as f64 * base.powf(1.0 / (1.0 - THETA));
        (rank as u64).min(self.items.saturating_sub(1))
    }
}

#[expect(clippy::cast_precision_loss, reason = "counts far below 2^52")]
fn zipf_weight(rank: u64) -> f64 {
    (rank as f64).powf(-THETA)
}

/// Returns the 64-bit FNV-1a hash of a number, as in YCSB: interpreted as signed, then made positive.
fn fnv(mut number: u64) -> u64 {
    let mut hash: u64 = 0xCBF2_9CE4_8422_2325;
    for _ in 0..8 {
        hash ^= number & 0xff;
        hash = hash.wrapping_mul(1_099_511_628_211);
        number >>= 8;
    }
    hash.cast_signed().unsigned_abs()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    const DRAWS: usize = 100_000;

    fn draw_counts(dist: KeyDist, count: usize) -> Vec<usize> {
        let mut keys = KeyChooser::new(dist, count);
        let mut rng = Pcg64Mcg::seed_from_u64(1);
        let mut drawn = vec![0; count];
        for _ in 0..DRAWS {
            drawn[keys.next(&mut rng, count)] += 1;
        }
        drawn
    }

    #[test]
    fn scrambled_zipf_gives_hottest_keys_expected_share() {
        // The first rank gets 1 / 26.469 = 3.78 % of the draws, plus its share of the long tail.
        let mut zipf = draw_counts(KeyDist::Zipf, 100_000);
        let hottest = zipf[usize::try_from(fnv(0) % 100_000).unwrap()];
        assert!((3_600..4_000).contains(&hottest), "{hottest}");
        assert!(zipf[0] < 1_000, "the first record is nothing special");
        zipf.sort_unstable_by(|a, b| b.cmp(a));
        assert_eq!(zipf[0], hottest);
        // The second rank gets 2^-0.99 times as many draws as the first.
        assert!((1_750..2_150).contains(&zipf[1]), "{}", zipf[1]);
    }

    #[test]
    fn latest_distribution_favours_newest_records() {
        // The newest record gets 1 / (sum of rank^-0.99 for 1,000 ranks) = 13 % of the draws.
        let latest = draw_counts(KeyDist::Latest, 1_000);
        assert!((12_000..14_000).contains(&latest[999]), "{}", latest[999]);
        assert!((6_000..7_200).contains(&latest[998]), "{}", latest[998]);
        assert!(latest[0] < latest[900]);
    }

    #[test]
    fn latest_distribution_adapts_to_inserted_records() {
        let mut grown = KeyChooser::new(KeyDist::Latest, 10);
        let mut made = KeyChooser::new(KeyDist::Latest, 500);
        let mut one = Pcg64Mcg::seed_from_u64(2);
        for count in 11..500 {
            assert!(grown.next(&mut one, count) < count);
        }
        let mut one = Pcg64Mcg::seed_from_u64(3);
        let mut two = Pcg64Mcg::seed_from_u64(3);
        for _ in 0..1_000 {
            assert_eq!(grown.next(&mut one, 500), made.next(&mut two, 500));
        }
    }

    #[test]
    fn uniform_distribution_draws_keys_evenly() {
        let drawn = draw_counts(KeyDist::Uniform, 100);
        assert!(drawn.iter().all(|times| (800..1_200).contains(times)));
    }

    #[test]
    fn distributions_work_with_one_or_two_records() {
        for dist in [KeyDist::Zipf, KeyDist::Uniform, KeyDist::Latest] {
            assert_eq!(draw_counts(dist, 1), [DRAWS]);
            assert_eq!(draw_counts(dist, 2).iter().sum::<usize>(), DRAWS);
        }
    }

    #[test]
    fn hash_matches_fnv1a_test_vector() {
        // FNV-1a of eight zero bytes, as a negative number made positive.
        assert_eq!(fnv(0), 0xa8c7_f832_281a_39c5_u64.cast_signed().unsigned_abs());
    }
}
