//! Keeps the README and the guides to measuring and testing short, because text tends to accumulate in them.

use std::fs;

use super::root;

/// Words are counted as by `wc -w`.
const WORDS_MAX: [(&str, usize); 3] =
    [("README.md", 1_200), ("benches/README.md", 3_500), ("tests/README.md", 3_500)];

#[test]
fn readme_and_guides_stay_within_word_limits() {
    for (path, max) in WORDS_MAX {
        let words = fs::read_to_string(root().join(path)).unwrap().split_whitespace().count();
        assert!(words <= max, "{path} has {words} words; shorten it to {max}");
    }
}
