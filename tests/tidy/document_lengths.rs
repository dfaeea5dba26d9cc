//! Keeps the guides to measuring and testing short, because results tend to accumulate in them.

use std::fs;

use super::root;

/// Words are counted as by `wc -w`.
const WORDS_MAX: usize = 3_500;

#[test]
fn benchmark_and_test_guides_stay_within_word_limit() {
    for path in ["benches/README.md", "tests/README.md"] {
        let words = fs::read_to_string(root().join(path)).unwrap().split_whitespace().count();
        assert!(words <= WORDS_MAX, "{path} has {words} words; keep only the current results");
    }
}
